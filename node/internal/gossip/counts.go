package gossip

import "sync/atomic"

// Counts holds totals since New, for metrics.
type Counts struct {
	Dropped    uint64 // messages dropped because a queue or table was full
	Rejected   uint64 // messages that were malformed or had the wrong cluster or key
	Rejoins    uint64 // attempts to contact a missing member, per address
	UDPBlocked uint64 // probes that succeeded only over TCP
	Conflicts  uint64 // announcements of a live member's name from another address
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
