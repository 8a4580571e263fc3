package authority

import (
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
)

// A member that this node cannot reach may be dead, or only on the other side of a partition. The
// difference decides whether it stays a takeover candidate (a node that may take authority from a
// stopped leader), and whether a new Raft group may leave it out. The arbiter, the external store
// that both sides may still reach, settles the question. Each member has a heartbeat register
// there, which it writes while it is cut off from the others. They read that register, and see
// whether its version advances (H1).
//
// A heartbeat also shows its writer whether the arbiter accepts its writes. A node needs to know
// that before it offers to lead or tries to take over.
//
// A wrong verdict costs only availability. A fully connected cluster with a working leader neither
// writes nor reads heartbeats.

// HeartbeatKey returns the key of a member's heartbeat register. Only its version matters.
func (r *Root) HeartbeatKey(member string) string { return "heartbeat/" + r.RegisterName(member) }

// WriteHeartbeat writes this node's heartbeat register. Report the result to HeartbeatWritten.
// Report arbiter.ErrUnknown only if a later read finds the register unchanged.
type WriteHeartbeat struct {
	Key   string
	From  arbiter.Version
	Write arbiter.Write
	sent  clock.Instant
}

// LoadHeartbeat reads a member's heartbeat register. Report the result to HeartbeatLoaded.
type LoadHeartbeat struct {
	Member string
	Key    string
	peer   *absentPeer
	sent   clock.Instant
}

func (WriteHeartbeat) action() {}
func (LoadHeartbeat) action()  {}

const (
	// deadAfter is the number of unchanged reads after which a member is dead. Counting reads instead
	// of time keeps an arbiter outage or a pause of the reader from making members look dead.
	deadAfter = 4

	// hangingAfter is the number of lost heartbeats after which this node assumes that its other
	// writes would hang too (V30).
	hangingAfter = 2
)

// heartbeat is the state of the periodic requests to one heartbeat register.
type heartbeat struct {
	version arbiter.Version // the latest that is known
	busy    bool            // a request is in flight
	next    clock.Instant   // earliest start of the next request
}

// due reports whether the next request may start.
func (h *heartbeat) due(now clock.Instant) bool { return !h.busy && !now.Before(h.next) }

// ownHeartbeat is the state of this node's register.
type ownHeartbeat struct {
	heartbeat
	succeeded bool          // the latest finished write took effect
	wroteAt   clock.Instant // end of the latest successful write

	// lostWrites counts the writes with an unknown outcome since the arbiter last responded to one,
	// or the root register changed.
	lostWrites int
}

// finish records the result of a write from the given version. It reports whether the arbiter
// showed the register's version.
func (h *ownHeartbeat) finish(now clock.Instant, from arbiter.Version, err error) (responded bool) {
	h.busy = false
	h.succeeded = err == nil

	switch {
	case errors.Is(err, arbiter.ErrUnknown):
		h.lostWrites++
	case errors.Is(err, arbiter.ErrUnreachable):
		// A write that fails without effect does not show that writes have stopped hanging.
	default:
		h.lostWrites = 0
	}

	if err == nil {
		h.version = from + 1
		h.wroteAt = now
		return true
	}

	// The known version is out of date after a restart or a lost response.
	if conflict, ok := errors.AsType[*arbiter.ConflictError](err); ok {
		h.version = conflict.Found.Version
		return true
	}

	return false
}

// absentPeer is a member that this node cannot reach. At first it is neither alive nor dead. For
// example, if its heartbeat reads as versions 7, 8, 8, 8, 8, 8, it is alive from the second read,
// and dead at the sixth. Any later change makes it alive again.
type absentPeer struct {
	heartbeat
	name      string
	read      bool          // a read has succeeded, so version and readAt are valid
	readAt    clock.Instant // start of the last successful read
	advanced  bool          // the version has changed since the first read; see also trackMembership
	unlisted  bool          // it is ephemeral and not a member, so it has no register
	unchanged int           // reads since the version last changed
}

func (p *absentPeer) dead() bool  { return p.unlisted || p.unchanged >= deadAfter }
func (p *absentPeer) alive() bool { return p.advanced && !p.dead() }

// absentPeers holds what this node knows of the members that it cannot reach.
type absentPeers []*absentPeer

// set replaces the members, and keeps the state of those that stay.
func (a *absentPeers) set(names []string) {
	*a = slices.DeleteFunc(*a, func(p *absentPeer) bool { return !slices.Contains(names, p.name) })

	for _, name := range names {
		if a.find(name) == nil {
			*a = append(*a, &absentPeer{name: name})
		}
	}
}

// find returns nil if name is reachable or not a member.
func (a absentPeers) find(name string) *absentPeer {
	for _, p := range a {
		if p.name == name {
			return p
		}
	}

	return nil
}

// names returns the sorted names of the peers that match.
func (a absentPeers) names(match func(*absentPeer) bool) []string {
	var names []string
	for _, p := range a {
		if match(p) {
			names = append(names, p.name)
		}
	}

	slices.Sort(names)

	return names
}

// reaches reports whether name is this node or one that is connected to it.
func (m *Machine) reaches(name string) bool {
	return name == m.cfg.Name || slices.Contains(m.node.Alive, name)
}

// trackAbsent updates m.absent from the node's state and the root register.
func (m *Machine) trackAbsent() {
	names := make([]string, 0, 16) // a constant capacity keeps the list on the stack
	names = append(names, m.root.Candidates...)
	names = append(names, m.node.Candidates...)
	for _, member := range m.root.Members {
		names = append(names, member.Name)
	}

	m.absent.set(slices.DeleteFunc(names, m.reaches))
	for _, peer := range m.absent {
		peer.unlisted = m.isUnlisted(peer.name)
	}
}

// isUnlisted reports whether the cluster has ephemeral members, and name is not one of them.
func (m *Machine) isUnlisted(name string) bool {
	return m.root.Ephemeral && !m.root.Lists(name)
}

// cutOff reports whether a node that could exclude this one may be unable to reach it.
func (m *Machine) cutOff() bool {
	// Outside fallback mode, only the owner of the root register, the leader that last wrote it,
	// drops candidates and members.
	if m.root.Mode != Fallback {
		return !m.reaches(m.root.Owner.Node)
	}

	// In fallback mode, where all nodes serve from the arbiter, any ephemeral (diskless) node may
	// remove this one. Their link may work in only one direction, so it is not enough that this
	// node reaches all others.
	if m.root.Ephemeral {
		return true
	}

	// Any other member may form a new Raft group without this one.
	return len(m.absent) > 0 || !m.node.HasLeader
}

// leaderStalled reports whether the leader has missed two writes of the root register, and may soon
// need a successor. This node can tell that only while its own reads succeed.
func (m *Machine) leaderStalled(now clock.Instant) bool {
	if m.root.Mode != Raft || !m.ArbiterReachable(now) {
		return false
	}

	return m.unchangedFor() >= m.durations.StallTimeout
}

// unchangedFor returns for how long this node's reads have shown the root register to be unchanged.
func (m *Machine) unchangedFor() time.Duration { return m.unchangedTo.Sub(m.unchangedFrom) }

// leaderMayNeedSuccessor reports whether the leader may have lost the right to serve. The time that
// its last write gave it is over, and a member is out of reach, so the leader cannot extend that
// time by getting everyone's promise not to take over.
func (m *Machine) leaderMayNeedSuccessor(now clock.Instant) bool {
	return len(m.absent) > 0 && !now.Before(m.windowsClosed)
}

// CanLead reports whether this node could write the root register as a new leader. Reads do not
// show that, because an arbiter may reject only writes (V29). The result is meaningful only while
// the leader makes no writes, because this node may write no heartbeats otherwise.
func (m *Machine) CanLead(now clock.Instant) bool {
	if !m.ArbiterReachable(now) {
		return false
	}
	if !m.on(rules.TransferWritable) { // m.on is always true outside tests
		return true
	}

	return m.heartbeat.succeeded && now.Sub(m.heartbeat.wroteAt) <= m.durations.OutageTimeout
}

// exchangeHeartbeats starts the next heartbeat request that is due.
func (m *Machine) exchangeHeartbeats(now clock.Instant) Action {
	// Write while others may think that this node is dead, and to learn whether it could lead.
	needed := m.cutOff() || m.leaderStalled(now)
	if needed && !m.isUnlisted(m.cfg.Name) && m.heartbeat.due(now) {
		m.heartbeat.busy = true

		return WriteHeartbeat{
			Key:   m.root.HeartbeatKey(m.cfg.Name),
			From:  m.heartbeat.version,
			Write: arbiter.Write{Nonce: m.cfg.Nonce(), Data: []byte("{}"), By: m.cfg.Name},
			sent:  now,
		}
	}

	for _, peer := range m.absent {
		if !peer.unlisted && peer.due(now) {
			peer.busy = true
			return LoadHeartbeat{Member: peer.name, Key: m.root.HeartbeatKey(peer.name), peer: peer, sent: now}
		}
	}

	return nil
}

// HeartbeatWritten reports the result of a WriteHeartbeat.
func (m *Machine) HeartbeatWritten(now clock.Instant, a WriteHeartbeat, err error) {
	own := &m.heartbeat
	responded := own.finish(now, a.From, err)
	if err == nil {
		own.next = now.Add(m.durations.HeartbeatInterval)
		return
	}

	switch {
	case responded:
		// The write had the wrong version. The next one has the right one.
		own.next = now.Add(m.durations.RetryDelay)

	case own.lostWrites > 0 && m.cutOff():
		// This node's takeover may be waiting for a heartbeat to succeed (V30). The time that this
		// write took counts toward the delay.
		own.next = a.sent.Add(m.durations.RetryDelay)

	case m.cutOff() || m.leaderMayNeedSuccessor(now):
		// Service may depend on this node, and lease holders may have only seconds left.
		own.next = now.Add(m.durations.RetryDelay)

	default:
		// The arbiter may be throttling requests, so leave its capacity to the leader.
		own.next = now.Add(m.durations.HeartbeatInterval)
	}
}

// HeartbeatLoaded reports the result of a LoadHeartbeat.
func (m *Machine) HeartbeatLoaded(now clock.Instant, a LoadHeartbeat, version arbiter.Version, err error) {
	peer := a.peer
	peer.busy = false
	peer.next = now.Add(m.durations.HeartbeatInterval)
	if err != nil {
		return
	}

	switch {
	case !peer.read:
		// There is nothing to compare the first read with.
	case version == peer.version:
		peer.unchanged++
	default:
		peer.advanced = true
		peer.unchanged = 0
	}

	peer.read = true
	peer.readAt = a.sent
	peer.version = version
}

// Partitioned returns the sorted names of the members that this node cannot reach although their
// heartbeats advance. During an arbiter outage it returns the last known state.
func (m *Machine) Partitioned() []string { return m.absent.names((*absentPeer).alive) }
