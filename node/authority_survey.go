package node

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/fallback"
	"github.com/coordd/coordd/internal/survey"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/surveyor"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

var errGraceEnded = errors.New("the grace period has ended")

// survey installs the leases from the voters' logs in the shards (protocol section 5a). It stops if
// the grace period ends first.
func (a *authorityDriver) survey(action authority.Survey) error {
	n := a.node
	ctx, cancel := context.WithCancelCause(n.ctx)
	defer cancel(nil)
	n.loops.Go(func() {
		if a.waitUntil(ctx, func(m *authority.Machine, now clock.Instant) bool {
			epoch, _ := m.FallbackEpoch()
			return epoch != action.Epoch || m.GraceRemaining(now) == 0
		}) == nil {
			cancel(errGraceEnded)
		}
	})
	root, _ := a.root()
	self, began, log := n.identity().ServerID(), n.clock.Now(), n.log.With("epoch", action.Epoch)
	log.Info("surveying the voters' logs to end the grace period early", "voters", len(action.Voters), "needed", survey.Needed(len(action.Voters)))
	found, err := surveyor.Collect(ctx, surveyor.Config{
		Cluster: root.Cluster, Self: self, Voters: action.Voters, Timeout: 2 * a.lease(), Clock: n.clock, Rules: n.cfg.hooks.Rules, Log: log,
		Local: func() (survey.Response, error) { return n.readLog(root.Cluster, self) },
		Dial: func(id string) (peerv1.PeerClient, error) {
			address := n.addressOf(id)
			if address == "" {
				return nil, errors.New("its address is not known yet")
			}
			return n.addresses.dial(address, n.cfg.TLS, n.cfg.Network)
		},
	})
	if err == nil {
		cfg := a.fallbackConfig(root)
		cfg.Standby = root.Owner.Node != n.cfg.Name
		err = fallback.InstallAll(ctx, cfg, action.Epoch, action.RaftEpoch, found.Leases)
	}
	outcome := "failed"
	switch {
	case err == nil:
		outcome = "completed"
		log.Info("survey completed", "leases", len(found.Leases), "term", found.Last.Term, "index", found.Last.Index, "took", n.clock.Now().Sub(began))
	case errors.Is(context.Cause(ctx), errGraceEnded):
		outcome, err = "canceled", errGraceEnded
	}
	n.metrics.surveys.WithLabelValues(outcome).Inc()
	return err
}

// Survey returns the leases at the end of this voter's log.
func (p *peerServer) Survey(req *peerv1.SurveyRequest, stream peerv1.Peer_SurveyServer) error {
	cluster, err := parseID(req.GetCluster())
	if err != nil {
		return err
	}
	r, err := p.node.readLog(cluster, req.GetServerId())
	if err != nil {
		return err
	}
	return surveyor.Respond(req, r, stream.Send)
}

// readLog returns this node's survey response, provided that it is still the given server (A3).
func (n *Node) readLog(cluster leases.ID, serverID string) (survey.Response, error) {
	self, g := n.identityAndGroup()
	if g == nil || self.Cluster != cluster || self.ServerID() != serverID {
		return survey.Response{}, &leases.UnavailableError{Reason: fmt.Sprintf("%s does not have the log of %s", self.ServerID(), truncate(serverID))}
	}
	r, err := surveyor.Read(n.cfg.hooks.Rules, g, n.fsm)
	if n.raftGroup() != g || n.ctx.Err() != nil { // the log may have been discarded or damaged
		return survey.Response{}, survey.ErrLogChanged
	}
	return r, err
}

// voters returns the voters of the latest configuration. They are stable only while this node leads
// term, because a later leader can truncate a configuration under which entries were committed.
func (g *group) voters(term uint64) authority.Voters {
	c := g.Configuration()
	ids := make([]string, 0, len(c.Servers))
	for _, s := range c.Servers {
		if s.Suffrage == raft.Voter {
			ids = append(ids, string(s.ID))
		}
	}
	slices.Sort(ids)
	return authority.Voters{IDs: ids, Stable: c.Stable && g.Leads(term)}
}

// stabilizeVoters commits a barrier after each configuration change in a term, so that the voters
// can be recorded again (A4).
func (a *authorityDriver) stabilizeVoters(ctx context.Context, g *group) {
	unstable := func(*authority.Machine, clock.Instant) bool { return !g.Configuration().Stable }
	for ctx.Err() == nil && a.waitUntil(ctx, unstable) == nil {
		if g.Barrier(ctx) != nil {
			_ = clock.Wait(ctx, a.node.clock, a.node.clock.Now().Add(a.node.cfg.ElectionTimeout/10))
		}
		a.notify()
	}
}

// changeVoters adds or removes a voter. It first clears the voter record, because the leader could
// acknowledge nothing if the arbiter then failed with the old voters on record (A4). The caller must
// hold membershipSem.
func (n *Node) changeVoters(ctx context.Context, change func() raft.IndexFuture) error {
	if a := n.driver; n.usesArbiter() {
		a.update(func(*authority.Machine, clock.Instant) { a.changingVoters = true })
		defer a.update(func(*authority.Machine, clock.Instant) { a.changingVoters = false })
		wait, cancel := context.WithTimeout(ctx, a.lease()/2)
		defer cancel()
		if a.waitUntil(wait, func(m *authority.Machine, _ clock.Instant) bool { return m.MayChangeVoters() }) != nil {
			return &leases.UnavailableError{Reason: "cannot change the voters while the leader cannot write to the arbiter; run coordd arbiter check"}
		}
	}
	return n.awaitConfigChange(ctx, change())
}

// removeServer removes a server from the configuration. The caller must hold membershipSem.
func (n *Node) removeServer(ctx context.Context, g *group, s raft.Server) error {
	remove := func() raft.IndexFuture { return g.Raft.RemoveServer(s.ID, 0, n.cfg.ElectionTimeout) }
	if s.Suffrage == raft.Voter {
		return n.changeVoters(ctx, remove)
	}
	return n.awaitConfigChange(ctx, remove())
}
