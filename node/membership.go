package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/raftgroup"
)

// membership changes the members and the leader of the Raft group while this node leads it.
type membership struct {
	*env
	dir       *directory.Directory
	local     *localMember
	driver    *authorityDriver
	removed   *removedSet
	prober    *prober
	quorum    *quorumChecker
	timeOfDay *clusterClock
	reporter  *reporter
	levels    *levelNegotiator

	changing chan struct{} // semaphore that serializes membership changes
}

// remove permanently removes a member. Removing a reachable member requires force. A removal that
// would leave the cluster without a quorum always fails.
func (ms *membership) remove(ctx context.Context, g *group, name string, force bool) (string, error) {
	if ms.cfg.Ephemeral {
		return "", errs.Errorf(leases.ErrInvalid,
			"cannot remove ephemeral member %q: stop it, and the cluster removes it", truncate(name))
	}
	if !force {
		ms.prober.awaitSilence(ctx, name)
	}

	ms.changing <- struct{}{}
	defer func() { <-ms.changing }()
	server, err := g.ServerByName(name)
	if former, known := ms.driver.formerMember(name); err != nil && known {
		if e, alive := ms.prober.isReachable(former); alive && !force {
			return "", errs.Errorf(leases.ErrInvalid,
				"cannot remove %q of a previous Raft group: it is still reachable at %s; stop it first or use --force",
				name, e.Address)
		}
		return former, ms.removeFormer(ctx, former)
	}
	if err != nil {
		return "", err
	}

	id := string(server.ID)
	if id == ms.local.identity().ServerID() {
		return "", errs.Errorf(leases.ErrInvalid,
			"cannot remove leader %q: run coordd member transfer-leadership first", name)
	}
	if e, alive := ms.prober.isReachable(id); alive && !force {
		return "", errs.Errorf(leases.ErrInvalid,
			"cannot remove %q: it is still reachable at %s; stop it first or use --force%s",
			name, e.Address, ms.unsyncedWarning(g, id))
	}
	if reachable, all := ms.quorumWithout(g, server.ID); reachable < all/2+1 {
		return "", errs.Errorf(leases.ErrInvalid,
			"cannot remove %q: only %d of the %d remaining voters are reachable, need %d; "+
				"restart or remove the unreachable ones first", name, reachable, all, all/2+1)
	}

	ms.log.Info("removing member", "member", id, "force", force)
	if err := ms.removeServer(ctx, g, server); err != nil {
		return "", err
	}

	ms.removed.add(id)
	if !ms.canRecordRemoval() {
		return id, nil
	}
	return id, ms.awaitRemovalRecord(ctx, id)
}

func (ms *membership) canRecordRemoval() bool {
	root, _ := ms.driver.root()
	return root.Mode == authority.Raft && ms.driver.arbiterUsable()
}

// removeFormer removes a member of a previous Raft group. The root register is the only lasting
// record of that.
func (ms *membership) removeFormer(ctx context.Context, id string) error {
	if !ms.canRecordRemoval() {
		return errs.Errorf(leases.ErrUnavailable,
			"removing a member of a previous Raft group needs Raft mode and the arbiter; see coordd status")
	}
	ms.log.Info("removing member of a previous Raft group", "member", id)
	ms.removed.add(id)
	return ms.awaitRemovalRecord(ctx, id)
}

// awaitRemovalRecord waits until the root register no longer lists a removed member. The same write
// tells that member to stop (H3).
func (ms *membership) awaitRemovalRecord(ctx context.Context, id string) error {
	ms.driver.notify()
	ctx, cancel := context.WithTimeoutCause(ctx, ms.driver.durations().RemovalTimeout,
		errors.New("the arbiter has not recorded the removal; run the command again"))
	defer cancel()
	err := ms.driver.waitUntil(ctx, func(m *authority.Machine, _ clock.Instant) bool {
		root, _, _ := m.Root()
		return !slices.ContainsFunc(root.Members, func(o authority.Member) bool { return o.ServerID == id })
	})
	if err != nil {
		return await.Unknown(ctx)
	}
	return nil
}

// unsyncedWarning returns a warning if any other member is not synced, because the member being
// removed may then hold the only copy of confirmed writes.
func (ms *membership) unsyncedWarning(g *group, without string) string {
	var names []string
	for _, s := range g.Servers() {
		if id := string(s.ID); id != without && ms.reporter.memberStatus(s, 0).Unsynced {
			names = append(names, identity.NameOf(id))
		}
	}
	if len(names) == 0 {
		return ""
	}
	slices.Sort(names)
	return fmt.Sprintf(" (it may hold the only copy of confirmed writes: %s not synced yet, see coordd status)",
		isAre(names))
}

// removedSet holds the server IDs removed through this node, to be dropped from the root register.
type removedSet struct{ ids sync.Map }

func (s *removedSet) add(id string) { s.ids.Store(id, nil) }

func (s *removedSet) has(id string) bool {
	_, ok := s.ids.Load(id)
	return ok
}

// quorumWithout counts the reachable and total voters, excluding one server.
func (ms *membership) quorumWithout(g *group, excluded raft.ServerID) (reachable, all int) {
	for _, s := range g.Servers() {
		if s.Suffrage != raft.Voter || s.ID == excluded {
			continue
		}
		all++
		if string(s.ID) == ms.local.identity().ServerID() {
			reachable++
		} else if _, alive := ms.prober.isReachable(string(s.ID)); alive {
			reachable++
		}
	}
	return reachable, all
}

// transferLeadership makes another voter the leader and returns its name.
func (ms *membership) transferLeadership(ctx context.Context, g *group, to string) (string, error) {
	self := ms.local.identity().ServerID()
	term := g.Raft.CurrentTerm()
	var failed error
	if to == "" {
		if raftgroup.Voters(g.Servers()) < 2 {
			return "", &leases.UnavailableError{Reason: ms.cfg.Name + " is the only voter, so no other member can lead"}
		}
		if err := ms.driver.checkSuccessor(directory.Peer{}); err != nil {
			return "", err
		}
		failed = await.Future(ctx, g.Raft.LeadershipTransfer())
	} else {
		server, err := g.ServerByName(to)
		if err != nil {
			return "", err
		}
		if string(server.ID) == self {
			return to, nil
		}
		if server.Suffrage != raft.Voter {
			return "", errs.Errorf(leases.ErrInvalid, "%s is not a voter and cannot become leader", to)
		}
		// Check first, because a leader grants nothing while it attempts a transfer.
		if e, alive := ms.prober.isReachable(string(server.ID)); !alive {
			return "", &leases.UnavailableError{
				Reason: fmt.Sprintf("%s is unreachable at %s and cannot become leader", to, e.Address),
			}
		} else if err := ms.driver.checkSuccessor(e); err != nil {
			return "", err
		}
		failed = g.TransferLeadership(ctx, server)
	}
	if ctx.Err() != nil {
		return "", await.Unknown(ctx)
	} else if failed != nil {
		return "", errs.Errorf(leases.ErrUnavailable, "cannot transfer leadership: %v", failed)
	}

	for ctx.Err() == nil && ms.ctx.Err() == nil {
		_, id := g.Raft.LeaderWithID()
		name := identity.NameOf(string(id))
		switch {
		case g.Raft.State() == raft.Leader && g.Raft.CurrentTerm() != term:
			return "", &leases.UnavailableError{
				Reason: "leadership was transferred, but " + ms.cfg.Name + " was elected again",
			}
		case id == "" || string(id) == self: // wait for the new leader's first heartbeat
			ms.pause(10 * time.Millisecond)
		case to != "" && name != to:
			return "", &leases.UnavailableError{
				Reason: "leadership was transferred, but " + name + " was elected, not " + to,
			}
		default:
			return name, nil
		}
	}
	if ctx.Err() == nil {
		return "", fmt.Errorf("%w: %s is stopping", leases.ErrUnknownOutcome, ms.cfg.Name)
	}
	return "", await.Unknown(ctx)
}

// run sends Hello to the other members once per election timeout to learn their addresses,
// latency, versions and liveness. On the leader it also promotes members that have caught up.
func (ms *membership) run() {
	caughtUp := map[raft.ServerID]uint64{} // commit index at each non-voter's previous probe
	changes := memberLog{log: ms.log}
	for ms.ctx.Err() == nil {
		began := ms.clock.Now()
		pause := ms.cfg.ElectionTimeout
		if g := ms.local.raftGroup(); g != nil {
			commit := g.Raft.CommitIndex()
			changes.update(g, ms.dir, ms.prober.probeMembers(g))
			ms.timeOfDay.refresh()
			ms.prober.persistMembers(g)
			ms.negotiateLevel(g)
			if !ms.cfg.Ephemeral { // see reconciler
				ms.promote(g, caughtUp, commit)
			}
			if len(caughtUp) > 0 {
				pause /= 4 // a member is waiting for promotion
			}
		}
		// Measure from the start, because an unresponsive member uses up the whole interval.
		_ = clock.Wait(ms.ctx, ms.clock, began.Add(pause))
	}
}

// negotiateLevel skips its turn during a membership change, which must not delay the probes.
func (ms *membership) negotiateLevel(g *group) {
	select {
	case ms.changing <- struct{}{}:
		ms.levels.step(g)
		<-ms.changing
	default:
	}
}

// promote makes a non-voter a voter once it has applied the commit index of its previous probe.
func (ms *membership) promote(g *group, target map[raft.ServerID]uint64, commit uint64) {
	if g.Raft.State() != raft.Leader {
		clear(target)
		return
	}

	servers := g.Servers()
	free := MaxVoters - raftgroup.Voters(servers)
	for _, s := range servers {
		if s.Suffrage == raft.Voter {
			delete(target, s.ID)
			continue
		}
		e, alive := ms.dir.Alive(string(s.ID))
		before, probed := target[s.ID]
		if free == 0 {
			delete(target, s.ID)
			continue
		}
		target[s.ID] = commit
		if !alive || !probed || e.Applied < before || e.Applied == 0 || !ms.driver.mayVote(e.Name) {
			continue
		}
		free--
		ctx, cancel := context.WithTimeout(ms.ctx, 4*ms.cfg.ElectionTimeout)
		ms.changing <- struct{}{}
		var err error
		if _, in := g.Server(string(s.ID)); in { // it may have been removed meanwhile
			err = ms.addVoter(ctx, g, s)
		}
		<-ms.changing
		cancel()
		if err != nil {
			ms.log.Warn("failed to promote member", "member", s.ID, "err", err)
		}
	}
}

// addVoter promotes a server. The caller must hold changing.
func (ms *membership) addVoter(ctx context.Context, g *group, s raft.Server) error {
	ms.log.Info("promoting member to voter", "member", s.ID)

	return ms.changeVoters(ctx, g, s.ID, func() raft.IndexFuture {
		return g.Raft.AddVoter(s.ID, s.Address, 0, ms.cfg.ElectionTimeout)
	})
}

func (ms *membership) addMember(ctx context.Context, g *group, req *peerv1.JoinRequest) (voter bool, err error) {
	joiner := req.GetSelf()
	id := raft.ServerID(joiner.GetServerId())
	if level := ms.local.identity().AcceptedLevel; joiner.GetMaxLevel() < level {
		return false, errs.Errorf(leases.ErrInvalid,
			"%s supports feature levels up to %d, but this cluster needs %d; upgrade it first",
			joiner.GetName(), joiner.GetMaxLevel(), level)
	}

	for _, s := range g.Servers() {
		if s.ID == id {
			ms.dir.RecordContact(joiner, nil)
			return s.Suffrage == raft.Voter, nil
		}
		if identity.NameOf(string(s.ID)) != joiner.GetName() {
			continue
		}
		if s.ID == raft.ServerID(ms.local.identity().ServerID()) {
			return false, errs.Errorf(leases.ErrInvalid, "the leader at %s uses this name; choose a unique name",
				ms.cfg.Advertise)
		}
		switch e, alive := ms.dir.Alive(string(s.ID)); {
		case alive && e.Address == joiner.GetAddress(): // it has probably just restarted, or switched groups
			return false, &leases.UnavailableError{
				Reason: "a member with this name and address was in contact under another ID just now",
			}
		case alive:
			return false, errs.Errorf(leases.ErrInvalid, "a live member at %s uses this name; choose a unique name",
				e.Address)
		}
		ms.log.Info("removing previous incarnation of member", "member", s.ID, "for", id)
		if err := ms.removeServer(ctx, g, s); err != nil {
			return false, err
		}
	}
	if len(g.Servers()) >= MaxMembers {
		return false, errs.Advise(&leases.ExhaustedError{Resource: "cluster members", Limit: MaxMembers},
			"remove dead members first")
	}

	ms.dir.RecordContact(joiner, nil)

	if err := ms.quorum.checkBeforeChange(ctx, g, id); err != nil {
		return false, err
	}

	ms.log.Info("adding member", "member", id, "at", joiner.GetAddress())
	return false, ms.awaitConfigChange(ctx, g.Raft.AddNonvoter(id, raft.ServerAddress(id), 0, ms.cfg.ElectionTimeout))
}

func (ms *membership) awaitConfigChange(ctx context.Context, f raft.IndexFuture) error {
	if ms.driver.inUse() {
		defer ms.driver.notify() // see stabilizeVoters
	}

	switch err := await.Future(ctx, f); {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return await.Unknown(ctx)
	case errors.Is(err, raft.ErrLeadershipLost) || errors.Is(err, raft.ErrRaftShutdown):
		return fmt.Errorf("%w: the membership may have changed: %w", leases.ErrUnknownOutcome, err)
	default:
		return errs.Errorf(leases.ErrUnavailable, "cannot change the membership: %v", err)
	}
}

// changeVoters adds or removes a voter. It first clears the voter record, because the leader could
// acknowledge nothing if the arbiter then failed with the old voters on record (A4). The caller must
// hold changing.
func (ms *membership) changeVoters(
	ctx context.Context, g *group, id raft.ServerID, change func() raft.IndexFuture,
) error {
	if err := ms.quorum.checkBeforeChange(ctx, g, id); err != nil {
		return err
	}

	if a := ms.driver; ms.driver.inUse() {
		a.update(func(*authority.Machine, clock.Instant) { a.changingVoters = true })
		defer a.update(func(*authority.Machine, clock.Instant) { a.changingVoters = false })
		wait, cancel := context.WithTimeout(ctx, a.durations().StallTimeout)
		defer cancel()
		if a.waitUntil(wait, func(m *authority.Machine, _ clock.Instant) bool { return m.MayChangeVoters() }) != nil {
			return errs.Errorf(leases.ErrUnavailable,
				"cannot change the voters while the leader cannot write to the arbiter; run coordd arbiter check")
		}
	}
	return ms.awaitConfigChange(ctx, change())
}

// removeServer removes a server from the configuration. The caller must hold changing.
func (ms *membership) removeServer(ctx context.Context, g *group, s raft.Server) error {
	remove := func() raft.IndexFuture { return g.Raft.RemoveServer(s.ID, 0, ms.cfg.ElectionTimeout) }
	if s.Suffrage == raft.Voter {
		return ms.changeVoters(ctx, g, s.ID, remove)
	}

	if err := ms.quorum.checkBeforeChange(ctx, g, s.ID); err != nil {
		return err
	}

	return ms.awaitConfigChange(ctx, remove())
}
