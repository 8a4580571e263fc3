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
// (section 7b). Two things are different in a cluster of them.
//
// The root register in the arbiter decides who is a member, and the Raft configuration follows it.
// Raft cannot decide that itself, because members also come and go while it has no quorum.
//
// And all takeover candidates may be gone for good, so a new node must be able to take over. The
// leader does not ask that node for a promise not to. So promises keep the leader's window open only
// for a limited time after its last write of the root register, and the new node waits that long.

// promiseLimitLeases is Params.PromiseLimit in authority leases. Safety needs all nodes to agree on it.
const promiseLimitLeases = 15

// PromiseLimit returns how long after a leader's last write the promises of ephemeral members can
// keep its window open (E1). It is also how long new members wait after all others have crashed (E2).
func (p Params) PromiseLimit() time.Duration { return promiseLimitLeases * p.Lease() }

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
	root := &m.root
	if !root.Ephemeral || !m.on(rules.PromiseLimit) {
		return until
	}

	limit := m.leader.lastWriteSent.Add(leases.SubDrift(root.Params.PromiseLimit()))
	return min(until, limit)
}

// awaitsPromiseLimit reports whether this node is no takeover candidate, but may take over once the
// promise limit has passed (E2).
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

	// A member that had no reason to write heartbeats until now must not count as dead (V37).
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
func (m *Machine) wasRemoved() bool {
	root := &m.root
	return root.Ephemeral && (m.mustRejoin || slices.Contains(root.Removed, m.node.Self.ServerID))
}

// Leave makes an ephemeral node stop joining groups and failing back, and remove itself in fallback
// mode (E5). A later Handover does not pin the cluster. In Raft mode, the caller must ask the leader
// for the removal.
func (m *Machine) Leave() { m.leaving = true }

// mayLeaveFallback reports whether this node is leaving, and is no longer likely to be needed for
// copying the leases to the arbiter, by its own handover or by a survey of its Raft log.
func (m *Machine) mayLeaveFallback(now clock.Instant) bool {
	root := &m.root
	if !m.leaving || root.Mode != Fallback || m.handover != nil {
		return false
	}

	return root.GraceDone || now.Sub(m.epochFrom) >= m.durations.SurveyRetryDelay
}

// LeftInFallback reports whether the cluster is in fallback mode, and Leave has completed.
func (m *Machine) LeftInFallback(now clock.Instant) bool {
	return m.mayLeaveFallback(now) && !m.root.Lists(m.cfg.Name)
}
