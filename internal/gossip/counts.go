package gossip

import "sync/atomic"

// Counts are of what happened since New, for metrics.
type Counts struct {
	Dropped    uint64 // messages dropped for want of room
	Rejected   uint64 // packets, streams and announcements of another cluster, of another key, or malformed
	Rejoins    uint64 // attempts to find missing members, one for each address
	UDPBlocked uint64 // probes that were answered over TCP alone: something blocks UDP between two members
	Conflicts  uint64 // announcements under the name of a member that lives at another address
}

type counters struct {
	dropped, rejected, rejoins, udpBlocked, conflicts atomic.Uint64
}

func (c *counters) counts() Counts {
	return Counts{
		Dropped:    c.dropped.Load(),
		Rejected:   c.rejected.Load(),
		Rejoins:    c.rejoins.Load(),
		UDPBlocked: c.udpBlocked.Load(),
		Conflicts:  c.conflicts.Load(),
	}
}
