package statesync

import (
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/gossip"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
)

const (
	// gossipRetryDelay is the pause after a failed start.
	gossipRetryDelay = 5 * time.Second
	// mismatchDelay is how long two hashes must differ, both unchanged, before a sync is triggered.
	// Most changes arrive over the stream sooner.
	mismatchDelay = 500 * time.Millisecond
)

// GossipStatus describes gossip activity since the node started.
type GossipStatus struct {
	Enabled bool
	Members int    // live members, including this node; 0 until gossip starts
	Hints   uint64 // checkpoint syncs triggered by a hash mismatch
	gossip.Counts
}

// gossiper uses gossip to speed up checkpoint syncs and address discovery. Both also happen without
// it. A nil gossiper means that gossip is disabled.
type gossiper struct {
	syncer *Syncer
	actor  vclock.Actor // identifies this run of the process

	// These fields are owned by the tick loop.
	members    []gossip.Hint
	announced  string                  // the server ID last announced
	mismatches map[string]hashMismatch // by server ID

	mu     sync.Mutex // guards the fields below
	closed bool
	gossip *gossip.Gossip // nil until it starts
	hints  uint64
}

type hashMismatch struct {
	theirs, mine uint64
	since        clock.Instant
	triggered    bool
}

// run starts gossip once the cluster ID is known. Failures are retried and never fatal.
func (g *gossiper) run() {
	s := g.syncer
	for s.ctx.Err() == nil {
		cluster, pause := s.cfg.Membership.Identity().Cluster, s.cfg.ElectionTimeout/4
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
	cfg := s.cfg.Gossip(cluster, g.actor)
	cfg.ServerID, cfg.Seeds, cfg.Log = s.cfg.Membership.Identity().ServerID(), s.cfg.Membership.GossipSeeds, s.cfg.Log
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
	g.mu.Lock()
	defer g.mu.Unlock()
	s.Hints = g.hints
	return s
}

// tick announces this node's server ID and checkpoint hash, and processes those of the members.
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
	mine := g.syncer.hash()
	running.SetHash(mine)
	select {
	case <-running.Changed():
		g.members = running.Members()
	default:
	}
	g.triggerSync(g.processHints(mine, members))
}

// processHints records gossiped addresses and returns the members whose hash has differed for
// mismatchDelay. Each pair of hashes triggers one sync; periodic syncs repair the rest.
func (g *gossiper) processHints(mine uint64, members []peers.Member) (ids []string) {
	s := g.syncer
	now, connected := s.cfg.Clock.Now(), s.links.connected()
	before := g.mismatches
	g.mismatches = map[string]hashMismatch{}
	for _, h := range g.members {
		if h.Name == s.cfg.Name || !slices.ContainsFunc(members, func(m peers.Member) bool { return m.ID == h.ServerID && m.Name == h.Name }) {
			continue // gossip cannot add members
		}
		s.cfg.Membership.Hint(identity.Member{ServerID: h.ServerID, Address: h.Address}) // has the lowest precedence
		if h.Changes == 0 || h.Hash == mine {
			continue
		}
		d := before[h.ServerID]
		if d.theirs != h.Hash || d.mine != mine {
			d = hashMismatch{theirs: h.Hash, mine: mine, since: now}
		}
		if !d.triggered && now.Sub(d.since) >= mismatchDelay && slices.Contains(connected, h.ServerID) {
			d.triggered = true
			ids = append(ids, h.ServerID)
		}
		g.mismatches[h.ServerID] = d
	}
	return ids
}

func (g *gossiper) triggerSync(ids []string) {
	if len(ids) == 0 {
		return
	}
	g.syncer.links.update(func() {
		for _, id := range ids {
			g.syncer.checkpoints.Hint(id)
		}
	})
	g.mu.Lock()
	defer g.mu.Unlock()
	g.hints += uint64(len(ids))
}

// hash returns a digest of the local checkpoints.
func (s *Syncer) hash() (h uint64) {
	s.links.update(func() {
		all := s.checkpoints.Hash()
		h = binary.BigEndian.Uint64(all[:8]) ^ binary.BigEndian.Uint64(all[8:])
	})
	return h
}
