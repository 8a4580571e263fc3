package statesync

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/gossip"
	"github.com/coordd/coordd/vclock/peers"
)

// gossipRetryDelay is the pause after a failed start.
const gossipRetryDelay = 5 * time.Second

// GossipStatus describes gossip activity since the node started.
type GossipStatus struct {
	Enabled bool
	Members int // live members, including this node; 0 until gossip starts
	gossip.Counts
}

// gossiper uses gossip to speed up address discovery, which also happens without it. A nil gossiper
// means that gossip is disabled.
type gossiper struct {
	syncer    *Syncer
	announced string // the server ID last announced; owned by the tick loop

	mu     sync.Mutex // guards the fields below
	closed bool
	gossip *gossip.Gossip // nil until it starts
}

// run starts gossip once the cluster ID is known. Failures are retried and never fatal.
func (g *gossiper) run() {
	s := g.syncer
	for s.ctx.Err() == nil {
		cluster := s.cfg.Membership.Identity().Cluster
		pause := s.cfg.ElectionTimeout / 4
		if !cluster.IsZero() {
			err := g.start(cluster)
			if err == nil || errors.Is(err, leases.ErrClosed) {
				return
			}
			s.cfg.Log.Warn("failed to start gossip; retrying", "err", err, "in", gossipRetryDelay)
			pause = gossipRetryDelay
		}
		_ = clock.Wait(s.ctx, s.cfg.Clock, s.cfg.Clock.Now().Add(pause))
	}
}

func (g *gossiper) start(cluster leases.ID) error {
	s := g.syncer
	cfg := s.cfg.Gossip(cluster)
	cfg.ServerID = s.cfg.Membership.Identity().ServerID()
	cfg.Seeds = s.cfg.Membership.GossipSeeds
	cfg.Log = s.cfg.Log
	pool, err := gossip.New(cfg)
	if err != nil {
		return err
	}

	g.mu.Lock()
	if g.closed {
		g.mu.Unlock()
		return leases.ErrClosed
	}

	g.gossip = pool
	g.mu.Unlock()
	if err := pool.Start(s.ctx); err != nil {
		g.mu.Lock()
		g.gossip = nil
		g.mu.Unlock()
		return err
	}

	s.cfg.Log.Info("gossip started", "address", pool.Address())
	return nil
}

// close leaves the gossip pool and prevents later starts.
func (g *gossiper) close(ctx context.Context) error {
	if g == nil {
		return nil
	}
	g.mu.Lock()
	g.closed = true
	running := g.gossip
	g.mu.Unlock()
	if running == nil {
		return nil
	}
	return running.Close(ctx)
}

func (g *gossiper) running() *gossip.Gossip {
	if g == nil {
		return nil
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.gossip
}

// GossipAddress returns the advertised gossip address, or "" if gossip is not running.
func (s *Syncer) GossipAddress() string {
	if running := s.gossip.running(); running != nil {
		return running.Address()
	}
	return ""
}

// GossipMembers returns the members that gossip considers alive, including this node.
func (s *Syncer) GossipMembers() []gossip.Hint {
	if running := s.gossip.running(); running != nil {
		return running.Members()
	}
	return nil
}

func (g *gossiper) status() GossipStatus {
	if g == nil {
		return GossipStatus{}
	}
	s := GossipStatus{Enabled: true}
	if running := g.running(); running != nil {
		s.Members, s.Counts = len(running.Members()), running.Counts()
	}
	return s
}

// tick announces this node's server ID and records the addresses of the members.
func (g *gossiper) tick(self string, members []peers.Member) {
	running := g.running()
	if running == nil {
		return
	}
	if g.announced != self {
		if err := running.SetServerID(self); err != nil {
			g.syncer.cfg.Log.Warn("failed to gossip the server ID", "err", err)
		}
		g.announced = self
	}
	g.recordAddresses(running.Members(), members)
}

// recordAddresses passes on the gossiped addresses of other members. Gossip cannot add members.
func (g *gossiper) recordAddresses(hints []gossip.Hint, members []peers.Member) {
	cfg := &g.syncer.cfg
	for _, h := range hints {
		known := slices.ContainsFunc(members, func(m peers.Member) bool {
			return m.ID == h.ServerID && m.Name == h.Name
		})
		if known && h.Name != cfg.Name {
			cfg.Membership.Hint(identity.Member{ServerID: h.ServerID, Address: h.Address}) // has the lowest precedence
		}
	}
}
