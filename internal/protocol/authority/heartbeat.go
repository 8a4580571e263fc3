package authority

import (
	"errors"
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
)

// Heartbeats distinguish a partitioned member from a dead one (H1). A wrong verdict costs only
// availability. A fully connected cluster with a working leader neither writes nor reads them.

// HeartbeatKey returns the key of a member's heartbeat register. Only its version matters.
func (r *Root) HeartbeatKey(member string) string { return "heartbeat/" + r.RegisterName(member) }

// WriteHeartbeat writes this node's heartbeat register. Report the result to HeartbeatWritten. Report
// arbiter.ErrUnknown only if a later read finds the register unchanged.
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

// deadAfter is the number of unchanged reads after which a member is dead. Counting reads instead
// of time keeps an arbiter outage or a pause of the reader from making members look dead.
const deadAfter = 4

// heartbeat is the state of the periodic requests to one heartbeat register.
type heartbeat struct {
	version arbiter.Version
	busy    bool
	next    clock.Instant
}

// start reports whether a request is due, and marks it as in flight if so.
func (h *heartbeat) start(now clock.Instant) bool {
	if h.busy || now.Before(h.next) {
		return false
	}
	h.busy = true
	return true
}

// ownHeartbeat is the state of this node's register.
type ownHeartbeat struct {
	heartbeat
	wroteAt clock.Instant // end of the latest write, or 0 if that failed
	lost    int           // writes with an unknown outcome since one succeeded or the root register changed
}

// finish records the result of a write. It reports whether the arbiter showed the register's version.
func (h *ownHeartbeat) finish(now clock.Instant, from arbiter.Version, err error) (responded bool) {
	h.busy = false
	h.wroteAt = 0
	if errors.Is(err, arbiter.ErrUnknown) {
		h.lost++
	} else if !errors.Is(err, arbiter.ErrUnreachable) { // a failure does not show that writes no longer hang
		h.lost = 0
	}
	if err == nil {
		h.version = from + 1
		h.wroteAt = now
	} else if conflict, ok := errors.AsType[*arbiter.ConflictError](err); ok { // after a restart or a lost response
		h.version = conflict.Found.Version
	} else {
		return false
	}
	return true
}

// absentPeer is a member that this node cannot reach. At first it is neither alive nor dead.
type absentPeer struct {
	heartbeat
	name      string
	readAt    clock.Instant // start of the last successful read; 0 if none
	advanced  bool          // the version has changed since the first read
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
func (a absentPeers) names(match func(*absentPeer) bool) (names []string) {
	for _, p := range a {
		if match(p) {
			names = append(names, p.name)
		}
	}
	slices.Sort(names)
	return names
}

func (m *Machine) reaches(name string) bool {
	return name == m.cfg.Name || slices.Contains(m.node.Alive, name)
}

// trackAbsent updates m.absent from the node's state and the root register.
func (m *Machine) trackAbsent() {
	names := make([]string, 0, 16) // stays on the stack
	names = append(append(names, m.r.root.Candidates...), m.node.Candidates...)
	for _, member := range m.r.root.Members {
		names = append(names, member.Name)
	}
	m.absent.set(slices.DeleteFunc(names, m.reaches))

	for _, p := range m.absent {
		p.unlisted = m.isUnlisted(p.name)
	}
}

// isUnlisted reports whether the cluster has ephemeral members, and name is not one of them.
func (m *Machine) isUnlisted(name string) bool {
	return m.r.root.Ephemeral && !m.r.root.Lists(name)
}

// cutOff reports whether a node that could exclude this one may be out of reach: the owner or, in
// fallback mode, any member. Any ephemeral node may then remove this one, even over a link that works one way.
func (m *Machine) cutOff() bool {
	if m.r.root.Mode == Fallback {
		return m.r.root.Ephemeral || len(m.absent) > 0 || !m.node.HasLeader
	}
	return !m.reaches(m.r.root.Owner.Node)
}

// leaderStalled reports whether the leader has missed two writes, and may soon need a successor.
func (m *Machine) leaderStalled(now clock.Instant) bool {
	return m.r.root.Mode == Raft && m.ArbiterReachable(now) &&
		m.unchangedTo.Sub(m.unchangedFrom) >= m.durations.StallTimeout
}

// leaderMayNeedSuccessor reports whether the last write's window has closed, and a member is out of reach, so that
// promises cannot keep it open.
func (m *Machine) leaderMayNeedSuccessor(now clock.Instant) bool {
	return len(m.absent) > 0 && !now.Before(m.windowsClosed)
}

// CanLead reports whether this node could open a window as a new leader. Reads do not show that, because an
// arbiter may reject only writes (V29). It is meaningful only while the leader makes no writes.
func (m *Machine) CanLead(now clock.Instant) bool {
	wrote := m.heartbeat.wroteAt != 0 && now.Sub(m.heartbeat.wroteAt) <= m.durations.OutageTimeout
	return m.ArbiterReachable(now) && (wrote || !m.on(rules.TransferWritable))
}

// exchangeHeartbeats reads the heartbeats of absent members. It writes this node's heartbeat while it is
// cut off, and to learn which node could lead.
func (m *Machine) exchangeHeartbeats(now clock.Instant) Action {
	needed := m.cutOff() || m.leaderStalled(now)
	if needed && !m.isUnlisted(m.cfg.Name) && m.heartbeat.start(now) {
		return WriteHeartbeat{
			Key:   m.r.root.HeartbeatKey(m.cfg.Name),
			From:  m.heartbeat.version,
			Write: arbiter.Write{Nonce: m.cfg.Nonce(), Data: []byte("{}"), By: m.cfg.Name},
			sent:  now,
		}
	}

	for _, p := range m.absent {
		if !p.unlisted && p.start(now) {
			return LoadHeartbeat{Member: p.name, Key: m.r.root.HeartbeatKey(p.name), peer: p, sent: now}
		}
	}
	return nil
}

// HeartbeatWritten reports the result of a WriteHeartbeat.
func (m *Machine) HeartbeatWritten(now clock.Instant, a WriteHeartbeat, err error) {
	h := &m.heartbeat
	switch responded := h.finish(now, a.From, err); {
	case !responded && h.lost > 0 && m.cutOff(): // a takeover may wait for the next one (V30)
		h.next = a.sent.Add(m.durations.RetryDelay)
	case err != nil && (responded || m.cutOff() || m.leaderMayNeedSuccessor(now)): // holders may have only seconds left
		h.next = now.Add(m.durations.RetryDelay)
	default: // after a failure, this leaves a throttled arbiter to the leader
		h.next = now.Add(m.durations.HeartbeatInterval)
	}
}

// HeartbeatLoaded reports the result of a LoadHeartbeat.
func (m *Machine) HeartbeatLoaded(now clock.Instant, a LoadHeartbeat, version arbiter.Version, err error) {
	p := a.peer
	p.busy, p.next = false, now.Add(m.durations.HeartbeatInterval)
	switch {
	case err != nil:
		return
	case p.readAt == 0:
	case version == p.version:
		p.unchanged++
	default:
		p.advanced = true
		p.unchanged = 0
	}

	p.version = version
	p.readAt = a.sent
}

// Partitioned returns the sorted names of the members that this node cannot reach although their
// heartbeats advance. During an arbiter outage it returns the last known state.
func (m *Machine) Partitioned() []string { return m.absent.names((*absentPeer).alive) }
