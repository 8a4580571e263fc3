package authority

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Ephemeral members have no disk and a new name at every start, like the replicas of an application
// (docs/design/protocol.md, section 7b). Two things are different in a cluster of them.
//
// The root register, the value in the external arbiter that says who may grant leases, decides who
// is a member, and the Raft configuration follows it. Raft cannot decide that itself, because
// members also come and go while it has no quorum.
//
// The other difference is in the takeover, by which a node replaces a silent leader with fallback
// mode, where every node serves from the arbiter. A leader serves only during its window, a period
// in which no takeover is possible. It extends the window to one authority lease (2 s by default)
// ahead by writing the root register, or by getting a promise not to take over from every takeover
// candidate. Normally only those nodes, which the register lists, may take over.
//
// But ephemeral candidates may all be permanently lost, so a new node must be able to take over,
// although it has promised nothing. So promises keep the window open only for a limited time after
// the leader's last write (30 s by default), and the new node waits that long. Each write states that
// limit, so the nodes need not agree on it in advance.

// DefaultPromiseLimit returns the promise limit of a root register that states none. That is part of
// the register's format. To change the limit, change setPromiseLimit.
func (p Params) DefaultPromiseLimit() time.Duration { return 15 * p.Lease() }

// PromiseLimit returns how long after this write the promises of ephemeral members can keep the
// leader's window open (E1). It is also how long new members wait after all others have crashed (E2).
func (r *Root) PromiseLimit() time.Duration {
	if r.PromiseLimitMs == 0 {
		return r.Params.DefaultPromiseLimit()
	}

	return time.Duration(r.PromiseLimitMs) * time.Millisecond
}

// setPromiseLimit chooses the promise limit for a leader's write, whose candidates must be set.
func (r *Root) setPromiseLimit() {
	if !r.Ephemeral {
		return
	}

	// With a single candidate, one crash leaves none. Its replacement should not have to wait for
	// promises that it could have made only to itself.
	if len(r.Candidates) == 1 {
		r.PromiseLimitMs = r.Params.LeaseMs
		return
	}

	r.PromiseLimitMs = r.Params.DefaultPromiseLimit().Milliseconds()
}

// promisesEnd returns the time up to which promises may extend a window after a write of root.
func promisesEnd(root *Root, sent clock.Instant) clock.Instant {
	return sent.Add(leases.SubDrift(root.PromiseLimit()))
}

// ErrMemberKind means that an ephemeral node found a cluster of fixed members, or the reverse.
var ErrMemberKind = errors.New("ephemeral and fixed members cannot be mixed")

// checkMemberKind returns an error unless this node is of the same kind as the members in root.
func (m *Machine) checkMemberKind(root *Root) error {
	if root.Ephemeral == m.cfg.Ephemeral {
		return nil
	}

	if root.Ephemeral {
		return errs.Errorf(ErrMemberKind,
			"the cluster in the arbiter has ephemeral members; make this one ephemeral, or use another arbiter")
	}

	return errs.Errorf(ErrMemberKind,
		"the cluster in the arbiter has fixed members, but this one is ephemeral; give it its own arbiter")
}

// limitPromisedWindow returns the end of a window that promises would extend to until (E1).
func (m *Machine) limitPromisedWindow(until clock.Instant) clock.Instant {
	if !m.root.Ephemeral || !m.on(rules.PromiseLimit) { // m.on is always true outside tests
		return until
	}

	return min(until, m.leader.promisesEnd)
}

// awaitsPromiseLimit reports whether this node is no takeover candidate, but may take over once the
// promise limit has passed (E2). A takeover that an operator is forcing does not wait for that
// limit.
func (m *Machine) awaitsPromiseLimit() bool {
	root := &m.root
	if !root.Ephemeral || root.Mode != Raft || m.Forcing() {
		return false
	}

	return m.on(rules.TakeoverAnyNode) && !slices.Contains(root.Candidates, m.cfg.Name)
}

// RegisterName returns the part of a key that identifies a member's own registers, such as its
// heartbeat. Registers are never deleted, so ephemeral members use numbered slots, which later ones
// reuse (E3). Nodes that are not members share slot 0.
func (r *Root) RegisterName(member string) string {
	if !r.Ephemeral {
		return member
	}

	m, _ := r.Member(member)
	return fmt.Sprintf("slot-%d", m.Slot)
}

// assignSlots gives each ephemeral member the slot that it has in previous, or the lowest free one.
func (r *Root) assignSlots(previous *Root) {
	if !r.Ephemeral {
		return
	}

	used := map[int]bool{}
	for _, m := range previous.Members {
		used[m.Slot] = true
	}

	free := 1
	for i := range r.Members {
		if old, listed := previous.Member(r.Members[i].Name); listed {
			r.Members[i].Slot = old.Slot
			continue
		}

		for used[free] {
			free++
		}
		used[free] = true
		r.Members[i].Slot = free
	}
}

// deadMembers returns the server IDs of the ephemeral members that this node may remove because their
// heartbeats have stopped (E4). Outside fallback mode, only the owner of the root register can tell,
// because a member that reaches the owner writes no heartbeats.
func (m *Machine) deadMembers() []string {
	root := &m.root
	mayJudge := root.Mode == Fallback || root.Owner.Node == m.cfg.Name
	if !root.Ephemeral || !mayJudge {
		return nil
	}

	var ids []string
	for _, member := range root.Members {
		if peer := m.absent.find(member.Name); peer != nil && peer.dead() {
			ids = append(ids, member.ServerID)
		}
	}

	return ids
}

// trackMembership follows an ephemeral cluster from the current version of the root register to next.
func (m *Machine) trackMembership(next *Root) {
	root := &m.root
	if !next.Ephemeral {
		return
	}

	if root.Lists(m.cfg.Name) && !next.Lists(m.cfg.Name) {
		m.mustRejoin = true
	}

	// A member that this node cannot reach is dead after deadAfter reads in a row that find its
	// heartbeat unchanged. It is alive if it is not dead and its heartbeat has ever advanced, and
	// otherwise undecided. But a member that reached the old owner had no reason to write
	// heartbeats, so the count starts again (V37). A live member stays alive, and a dead one
	// becomes undecided.
	authorityMoved := next.Mode != root.Mode || next.Owner.Node != root.Owner.Node
	if authorityMoved && m.on(rules.VerdictsReset) {
		for _, peer := range m.absent {
			peer.advanced = peer.alive() // or resetting the count would make a dead member look alive
			peer.unchanged = 0
		}
	}
}

// removeInFallback removes dead members, and this one if it is leaving. Fallback mode may have no
// leader to do that.
func (m *Machine) removeInFallback(now clock.Instant) Action {
	root := &m.root
	if !root.Ephemeral || root.Mode != Fallback {
		return nil
	}

	ids := m.deadMembers()
	if self, listed := root.Member(m.cfg.Name); listed && m.mayLeaveFallback(now) {
		ids = append(ids, self.ServerID)
	}
	if len(ids) == 0 {
		return nil
	}

	next := root.clone()
	next.remove(ids)

	return m.write(now, forMember, next)
}

// wasRemoved reports whether this ephemeral node still has the identity under which it was removed.
// Either sign alone could miss that. Root.Removed keeps only the latest removals, and mustRejoin is
// set only if this node saw a version of the register that listed it.
func (m *Machine) wasRemoved() bool {
	root := &m.root
	return root.Ephemeral && (m.mustRejoin || slices.Contains(root.Removed, m.node.Self.ServerID))
}

// Leave prepares an ephemeral node to stop (E5). It no longer forms or joins a Raft group, or
// starts a return from fallback mode to Raft mode. A later Handover does not pin the cluster in
// fallback mode, so the other nodes can make that return.
//
// In fallback mode, the node removes itself from the members. In Raft mode, the caller must ask the
// leader for the removal.
func (m *Machine) Leave() { m.leaving = true }

// mayLeaveFallback reports whether this node is leaving, and is no longer likely to be needed for
// copying the leases to the arbiter at the start of fallback mode. Either its own handover does
// that, or a survey, which collects the leases from the voters' Raft logs.
func (m *Machine) mayLeaveFallback(now clock.Instant) bool {
	root := &m.root
	if !m.leaving || root.Mode != Fallback || m.handover != nil {
		return false
	}

	// The copying ends the grace period, in which nothing new is granted. The first survey starts
	// with the epoch, so one that has not succeeded after SurveyRetryDelay may never do so. Leaving
	// too soon is safe: at worst the grace period runs its full length, and holders reclaim their
	// leases.
	surveyOverdue := now.Sub(m.epochFrom) >= m.durations.SurveyRetryDelay

	return root.GraceDone || surveyOverdue
}

// LeftInFallback reports whether the cluster is in fallback mode, and Leave has completed.
func (m *Machine) LeftInFallback(now clock.Instant) bool {
	return m.mayLeaveFallback(now) && !m.root.Lists(m.cfg.Name)
}
