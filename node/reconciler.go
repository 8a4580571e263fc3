package node

import (
	"context"
	"errors"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/faults"
	"github.com/coordd/coordd/node/internal/raftgroup"
)

const (
	// membershipPolls is how often per election timeout an ephemeral member checks for work on the membership.
	membershipPolls = 10
	// maxPromotionLag is how many log entries a new voter may have yet to apply. Under load, no follower has all.
	maxPromotionLag = 256
)

// reconciler makes the Raft configuration of an ephemeral cluster follow the members in the root register, while this
// node leads. It keeps no state, so the next leader continues wherever this one has stopped.
type reconciler struct {
	*env
	dir     *directory.Directory
	local   *localMember
	driver  *authorityDriver
	prober  *prober
	members *membership
}

// run reconciles until the node stops.
func (r *reconciler) run() {
	for r.ctx.Err() == nil {
		changed, err := r.step()
		if err != nil && !r.stopping.Load() {
			r.log.Warn("failed to change the Raft configuration", "err", err)
			r.pause(r.cfg.ElectionTimeout)
		} else if err != nil || !changed {
			r.pause(r.cfg.ElectionTimeout / membershipPolls)
		}
	}
}

// step makes at most one change. Promotions come first, so that the group keeps its tolerance for failures.
func (r *reconciler) step() (changed bool, err error) {
	g := r.local.leadingGroup()
	if g == nil {
		return false, nil
	}

	r.members.changing <- struct{}{}
	defer func() { <-r.members.changing }()

	root, _ := r.driver.root()
	if !r.mayChange(root) {
		return false, nil
	}

	ctx, cancel := context.WithTimeout(r.ctx, 4*r.cfg.ElectionTimeout)
	defer cancel()

	servers := r.servers(g, root)
	planned := planVoters(servers, r.driver.lostQuorumWithin(faults.Window))
	voters := raftgroup.Voters(g.Servers())

	for _, s := range servers {
		missing := !s.votes() && slices.Contains(planned, s.ID)
		if missing && voters <= MaxVoters && r.mayPromote(g, s) {
			return true, r.members.addVoter(ctx, g, s.Server)
		}
	}

	for _, s := range servers {
		if s.self || !keepsQuorum(servers, s) {
			continue
		}

		if isGone(s, root) {
			return true, r.remove(ctx, g, s)
		}

		surplus := s.votes() && !slices.Contains(planned, s.ID)
		if surplus && voters > len(planned) {
			return true, r.demote(ctx, g, s.ID)
		}
	}

	return false, nil
}

// mayChange reports whether root is recent enough to act on, and no survey or import depends on the voters.
func (r *reconciler) mayChange(root authority.Root) bool {
	if root.Group != r.local.identity().Group || !r.driver.arbiterUsable() {
		return false
	}

	if root.Mode == authority.Fallback {
		return root.GraceDone
	}

	return root.Mode == authority.Raft && root.Owner.Node == r.cfg.Name
}

// servers describes the configuration, in the order in which the servers have joined.
func (r *reconciler) servers(g *group, root authority.Root) (all []serverState) {
	self := r.local.identity().ServerID()

	for _, server := range g.Servers() {
		id := string(server.ID)
		member, _ := root.Member(identity.NameOf(id))

		s := serverState{Server: server, self: id == self, listed: member.ServerID == id}
		if s.self {
			s.peer = directory.Peer{Site: r.cfg.Site, Stopping: r.stopping.Load()}
			s.reachable = true
		} else {
			s.peer, s.reachable = r.dir.Alive(id)
			s.unstable = r.faults.LinkUnstable(member.Name)
		}

		all = append(all, s)
	}

	return all
}

// isGone tells a server that has left or was removed from one that the root register has yet to list.
func isGone(s serverState, root authority.Root) bool {
	if s.listed {
		return false
	}

	return s.peer.Leaving || !s.reachable || slices.Contains(root.Removed, string(s.ID))
}

// keepsQuorum reports whether most voters other than without are reachable.
func keepsQuorum(servers []serverState, without serverState) bool {
	var voters, reachable int
	for _, s := range servers {
		if !s.votes() || s.ID == without.ID {
			continue
		}

		voters++
		if s.reachable {
			reachable++
		}
	}

	return 2*reachable > voters
}

// mayPromote reports whether s is a takeover candidate (W6), responds now, and has caught up.
func (r *reconciler) mayPromote(g *group, s serverState) bool {
	if !r.driver.mayVote(s.peer.Name) {
		return false
	}

	commit := g.Raft.CommitIndex()
	resp, ok := r.prober.probeStaying(s.peer)

	return ok && resp.GetApplied() > 0 && resp.GetApplied()+maxPromotionLag >= commit
}

func (r *reconciler) demote(ctx context.Context, g *group, id raft.ServerID) error {
	r.log.Info("demoting member to non-voter", "member", id)

	return r.members.changeVoters(ctx, g, id, func() raft.IndexFuture {
		return g.Raft.DemoteVoter(id, 0, r.cfg.ElectionTimeout)
	})
}

func (r *reconciler) remove(ctx context.Context, g *group, s serverState) error {
	r.log.Info("removing member", "member", s.ID, "requested", s.peer.Leaving)
	defer g.CloseIdleConns()

	return r.members.removeServer(ctx, g, s.Server)
}

var (
	errLastMember  = errors.New("no reachable member stays")
	errNoSuccessor = errors.New("no other member is ready to lead")
)

// transferLeadership makes a member that stays the leader. After errNoSuccessor, a promotion may let a retry succeed.
func (r *reconciler) transferLeadership(ctx context.Context, g *group, root authority.Root) error {
	// A successor that was demoted meanwhile would end this term without winning the next.
	select {
	case r.members.changing <- struct{}{}:
		defer func() { <-r.members.changing }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}

	staying := slices.DeleteFunc(r.servers(g, root), func(s serverState) bool { return !s.stays() || !s.reachable })
	if len(staying) == 0 {
		return errLastMember
	}

	// A deploy stops the newest member last, so this order saves further transfers.
	for _, s := range slices.Backward(staying) {
		if !s.votes() {
			continue
		}

		// A leader grants nothing while it tries to reach a dead successor.
		if resp, ok := r.prober.probeStaying(s.peer); ok && resp.GetReachesArbiter() {
			return g.TransferLeadership(ctx, s.Server)
		}
	}

	return errNoSuccessor
}
