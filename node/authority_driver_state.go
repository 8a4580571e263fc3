package node

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/state/runstore"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/raftgroup"
	"github.com/coordd/coordd/tokens"
)

// formerMember looks up a member of a previous Raft group in the root register.
func (a *authorityDriver) formerMember(name string) (string, bool) {
	root, _ := a.root()
	m, listed := root.Member(name)
	return m.ServerID, listed
}

// mayVote reports whether a member is a takeover candidate, which it must be before it votes (W6).
func (a *authorityDriver) mayVote(name string) (candidate bool) {
	if !a.inUse() || !a.cfg.hooks.Rules.On(rules.CandidatesVoters) { // a is nil without an arbiter
		return true
	}
	a.view(func(m *authority.Machine, _ clock.Instant) { candidate = m.IsCandidate(name) })
	return candidate
}

// arbiterUsable reports whether the arbiter responds, has this cluster's root register, and is not known
// to reject writes.
func (a *authorityDriver) arbiterUsable() (ok bool) {
	if a.writes.Err() != nil {
		return false
	}
	if !a.active.Load() {
		last := clock.Instant(a.probed.Load())
		return last != 0 && a.clock.Now().Sub(last) < 5*a.cfg.ElectionTimeout
	}
	a.view(func(m *authority.Machine, now clock.Instant) { ok = m.ArbiterReachable(now) })
	return ok && a.err() == nil
}

// checkSuccessor returns an error if a new leader might not serve. Without the arbiter it needs every member (W11).
// Its name is empty if Raft chooses it. a may be nil.
func (a *authorityDriver) checkSuccessor(successor directory.Peer) error {
	if root, known := a.root(); !known || root.Mode != authority.Raft {
		return nil
	}

	var proved, rejected bool
	a.view(func(m *authority.Machine, now clock.Instant) {
		proved, rejected = slices.Contains(m.Successors(now), successor.Name), m.WriteRejected()
	})

	name := "the current leader"
	began := a.clock.Now()
	switch {
	case a.err() != nil: // other registers may still accept writes
	case proved:
		return nil
	case successor.NoArbiter:
		name = successor.Name
	case !rejected: // members report failing writes only after several seconds
		a.probe()
		if a.writes.Succeeded(a.clock.Now().Sub(began) + time.Millisecond) {
			return nil
		}
	}
	return errs.Errorf(leases.ErrUnavailable, "cannot transfer leadership: %s cannot write to the arbiter, "+
		"so a new leader might not serve; run coordd arbiter check", name)
}

// epochConfig returns the current settings of a fallback epoch, or false if it has ended.
func (a *authorityDriver) epochConfig(epoch uint32) (r fallback.EpochConfig, ok bool) {
	a.view(func(m *authority.Machine, now clock.Instant) {
		root, _, _ := m.Root()
		var present uint32
		if present, ok = m.FallbackEpoch(); present != epoch {
			ok = false
			return
		}
		r = fallback.EpochConfig{
			Epoch: epoch, RaftEpoch: root.RaftEpoch, GraceDone: root.GraceDone,
			GraceEnd: now.Add(m.GraceRemaining(now)), Ceiling: root.Ceiling(),
		}
	})
	return r, ok
}

// nodeState collects the authority state machine's inputs.
func (a *authorityDriver) nodeState() authority.NodeState {
	self, g := a.local.identityAndGroup()
	root, known := a.root()
	f := authority.NodeState{Self: a.local.asMember(), Level: a.levels.proposed(), Now: time.Now()}
	var counter uint32
	a.fsm.View(func(t *table.Table) { f.Epoch, counter = t.Epoch(), t.Counter() })
	f.Alive, f.HasLeader = a.dir.LiveNames(self.Name, root.Group)
	f.QuorumLosses = a.quorumLosses()
	if shards := a.shards.Load(); shards != nil {
		f.UnrenewedLeases = shards.HasUnrenewed(root.Params.MaxAwaitedTTL())
	}
	if g == nil {
		return f
	}

	f.Group = self.Group
	f.QuorumLost = a.quorumLost(g.Servers())
	if _, id := g.Raft.LeaderWithID(); id != "" && self.Group == root.Group {
		f.HasLeader = true
	}

	f.Leading, f.Term = g.Raft.State() == raft.Leader, g.Raft.CurrentTerm()
	if !f.Leading {
		return f
	}

	r := a.term.Load()
	f.Ready = r != nil && r.group == g && r.term == f.Term
	f.Bump, f.Raise = counter >= tokens.MaxCounter/2, a.raise.Load()
	for _, s := range g.Servers() {
		if s.Suffrage == raft.Voter {
			f.VoterNames = append(f.VoterNames, identity.NameOf(string(s.ID)))
		}
	}

	f.Members, f.Removed = a.rootMembers(g, root)
	f.Candidates = takeoverCandidates(g, f.Members)
	if known {
		f.Ceiling = a.ceilingFor(root, r)
	} else if shards, ok := a.local.adopted(); ok && !self.HasArbiter {
		f.Adoption, f.Ceiling = shards, a.local.longestTTL()
	}
	return f
}

// quorumLost reports whether at least half of the voters do not respond to this node.
func (a *authorityDriver) quorumLost(servers []raft.Server) bool {
	lost := 0
	for _, s := range servers {
		if s.Suffrage == raft.Voter && a.dir.Unresponsive(string(s.ID)) {
			lost++
		}
	}
	return lost > 0 && 2*lost >= raftgroup.Voters(servers)
}

// quorumLosses returns the latest losses of this node and of its peers.
func (a *authorityDriver) quorumLosses() []authority.QuorumLoss {
	return slices.Concat(a.faults.QuorumLosses(), a.dir.QuorumLosses())
}

// lostQuorumWithin reports whether any leader is known to have lost its quorum within the last d.
func (a *authorityDriver) lostQuorumWithin(d time.Duration) bool {
	since := a.clock.Now().Add(-d)

	return slices.ContainsFunc(a.quorumLosses(), func(loss authority.QuorumLoss) bool { return since.Before(loss.At) })
}

// rootMembers returns the members that the root register should list, and the server IDs that it should
// record as removed. It keeps members of previous groups until they are removed, because they may hold
// checkpoints and topic messages.
func (a *authorityDriver) rootMembers(g *group, root authority.Root) (members []authority.Member, removed []string) {
	members = []authority.Member{a.local.asMember()}
	for _, s := range g.Servers() {
		if e, ok := a.dir.Get(string(s.ID)); ok && e.Address != "" && !e.Leaving {
			members = append(members, authority.Member{
				Name: identity.NameOf(string(s.ID)), ServerID: string(s.ID), Address: e.Address, Site: e.Site,
			})
		}
	}

	for _, m := range root.Members {
		included := slices.ContainsFunc(members, func(o authority.Member) bool { return o.Name == m.Name })
		if e, _ := a.dir.Get(m.ServerID); e.Leaving || a.removed.has(m.ServerID) {
			removed = append(removed, m.ServerID)
		} else if !included && len(members) < MaxMembers {
			members = append(members, m)
		}
	}

	slices.SortStableFunc(members, func(a, b authority.Member) int { return strings.Compare(a.Name, b.Name) })
	return slices.CompactFunc(members, func(a, b authority.Member) bool { return a.Name == b.Name }), removed
}

// notRaftError returns an error unless the root register is known and in Raft mode.
func (a *authorityDriver) notRaftError() error {
	root, known := a.root()
	name := a.cfg.Name
	switch {
	case a.err() != nil:
		// no name, so that clients merge equal causes
		return errs.Errorf(leases.ErrUnavailable, "cannot use the arbiter: %v", a.err())
	case !known:
		return &leases.UnavailableError{Reason: name + " has not read the arbiter's root register yet"}
	case root.Mode == authority.Importing:
		return &leases.UnavailableError{
			Reason: fmt.Sprintf("%s is importing leases from the arbiter for epoch %d", root.Owner.Node, root.Epoch),
		}
	case root.Mode == authority.Fallback:
		return &leases.UnavailableError{
			Reason: fmt.Sprintf("%s is starting to serve in fallback mode (epoch %d)", name, root.Epoch),
		}
	}
	return nil
}

func (a *authorityDriver) status(term uint64, shardUsage []uint32) *AuthorityStatus {
	s := &AuthorityStatus{
		ShardUsage: shardUsage, RunsPaused: a.runsPaused.Load(), Err: cmp.Or(a.err(), a.store.Err()),
	}

	a.view(func(m *authority.Machine, now clock.Instant) {
		root, version, _ := m.Root()
		root.ProofKey = proof.Key{} // status is public
		s.root, s.Sequence = root, uint64(version)
		s.Mode, s.Epoch, s.Owner, s.GraceDone, s.History = root.Mode, root.Epoch, root.Owner.Node, root.GraceDone,
			slices.Clone(root.History)
		s.WindowRemaining, s.windowSource = m.Window(now, term)
		s.Partitioned, s.RebootstrapWait, s.FailbackWait = m.Partitioned(), m.RebootstrapWait(now), m.FailbackWait()
		s.candidatesDead = m.CandidatesDead(now)
		s.HolderWait = m.HolderWait(now)
		s.StabilityWait = m.StabilityWait(now)
		s.GraceRemaining = m.GraceRemaining(now)
		s.Arbiter = arbiter.Health{Store: "memory", Reachable: m.ArbiterReachable(now)}
	})
	if h, ok := a.cfg.Arbiter.(interface{ Health() arbiter.Health }); ok {
		s.Arbiter = h.Health()
	}
	if err := a.writes.Err(); err != nil && s.Arbiter.Reachable {
		s.Arbiter.Reachable = false
		s.Arbiter.Err = err
		if len(s.Arbiter.Stores) == 1 { // an only store reports just its reads
			s.Arbiter.Stores[0].Reachable = false
			s.Arbiter.Stores[0].Err = err
		}
	}
	if len(s.Arbiter.Stores) == 0 {
		s.Arbiter.Stores = []arbiter.Health{s.Arbiter}
	}

	s.Arbiter.RoundTrip = a.clientCalls.RoundTrip() // one slow call must not cause a warning
	return s
}

// checkRestartable fails during an outage of the arbiter, when the leader's window needs a promise from
// every member (W1). A short interruption does not count.
func (a *authorityDriver) checkRestartable() error {
	var down, read bool
	a.view(func(m *authority.Machine, now clock.Instant) {
		down = m.ArbiterDown(now)
		_, _, read = m.Root()
	})
	if down || a.writes.ErrAfter(a.durations().OutageTimeout) != nil {
		return errs.Errorf(leases.ErrUnavailable,
			"%s cannot use the arbiter, so stopping any member may stop the cluster; run coordd arbiter check",
			a.cfg.Name)
	}
	if !read {
		return &leases.UnavailableError{Reason: a.cfg.Name + " has not read the arbiter's root register yet"}
	}
	return nil
}

// peerAddresses returns the addresses of the other members in the root register.
func (a *authorityDriver) peerAddresses() (addresses []string) {
	root, _ := a.root()
	for _, m := range root.Members {
		if m.Name != a.cfg.Name {
			addresses = append(addresses, m.Address)
		}
	}
	return addresses
}

// runArbiter returns the registers for run records.
func (a *authorityDriver) runArbiter() (arbiter.Store, error) {
	if _, known := a.root(); !known {
		return nil, errs.Errorf(leases.ErrUnavailable, "%s does not use its arbiter yet; see coordd status", a.cfg.Name)
	}
	return a.clientCalls.Limit(a.cfg.Arbiter), nil
}

// lastRecovery returns the last recovery in the root register. It reads the register only after a failed read,
// because a store that has been away may have been rolled back.
func (a *authorityDriver) lastRecovery(ctx context.Context) (runstore.Recovery, error) {
	root, known := a.root()
	err := a.err()
	if err == nil && (!known || a.unreachable.Load()) {
		root, err = registers.LoadRoot(ctx, a.clientCalls.Limit(a.store))
	}
	return runstore.Recovery{Epoch: root.RunsLost, AtMs: root.RecoveredAtMs}, err
}
