package node

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/gossip"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
)

const (
	// gossipRetryDelay is the pause after a failed start.
	gossipAgain = 5 * time.Second
	// mismatchDelay is how long two hashes must differ, both unchanged, before a sync is triggered.
	// Most changes arrive over the stream sooner.
	differTime = 500 * time.Millisecond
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
	node  *Node
	actor vclock.Actor // identifies this run of the process

	// These fields are owned by the tick loop.
	heard  []gossip.Hint
	told   string                // the server ID last announced
	differ map[string]difference // by server ID

	mu     sync.Mutex // guards what follows
	closed bool
	gossip *gossip.Gossip // nil until it starts
	hints  uint64
}

type difference struct {
	theirs, mine uint64
	since        clock.Instant
	passedOn     bool
}

func newGossiper(n *Node, actor vclock.Actor) *gossiper {
	if n.cfg.Gossip == "" {
		return nil
	}
	return &gossiper{node: n, actor: actor}
}

// run starts gossip once the cluster ID is known. Failures are retried and never fatal.
func (g *gossiper) run() {
	n := g.node
	for n.ctx.Err() == nil {
		cluster, pause := n.who().Cluster, n.cfg.ElectionTimeout/4
		if !cluster.IsZero() {
			err := g.start(cluster)
			if err == nil || errors.Is(err, leases.ErrClosed) {
				return
			}
			n.log.Warn("failed to start gossip; retrying", "err", err, "in", gossipAgain)
			pause = gossipAgain
		}
		n.pause(pause)
	}
}

func (g *gossiper) start(cluster leases.ID) error {
	n := g.node
	cfg := n.cfg.gossip(cluster, g.actor)
	cfg.ServerID, cfg.Seeds, cfg.Log = n.who().ServerID(), n.book.gossips, n.log
	begun, err := gossip.New(cfg)
	if err != nil {
		return err
	}
	g.mu.Lock()
	if g.closed {
		g.mu.Unlock()
		return leases.ErrClosed
	}
	g.gossip = begun
	g.mu.Unlock()
	if err := begun.Start(n.ctx); err != nil {
		g.mu.Lock()
		g.gossip = nil
		g.mu.Unlock()
		return err
	}
	n.log.Info("gossiping", "at", begun.Address())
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
func (g *gossiper) address() string {
	if running := g.running(); running != nil {
		return running.Address()
	}
	return ""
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
func (g *gossiper) look(self string, members []peers.Member) {
	running := g.running()
	if running == nil {
		return
	}
	if g.told != self {
		if err := running.SetServerID(self); err != nil {
			g.node.log.Warn("failed to gossip the server ID", "err", err)
		}
		g.told = self
	}
	mine := g.node.shared.hash()
	running.SetHash(mine)
	select {
	case <-running.Changed():
		g.heard = running.Members()
	default:
	}
	g.passOn(g.different(mine, members))
}

// processHints records gossiped addresses and returns the members whose hash has differed for
// mismatchDelay. Each pair of hashes triggers one sync; periodic syncs repair the rest.
func (g *gossiper) different(mine uint64, members []peers.Member) (ids []string) {
	n := g.node
	now, connected := n.clock.Now(), n.shared.links.connected()
	before := g.differ
	g.differ = map[string]difference{}
	for _, h := range g.heard {
		if h.Name == n.cfg.Name || !slices.ContainsFunc(members, func(m peers.Member) bool { return m.ID == h.ServerID && m.Name == h.Name }) {
			continue // gossip cannot add members
		}
		n.book.hint(identity.Member{ServerID: h.ServerID, Address: h.Address}) // has the lowest precedence
		if h.Changes == 0 || h.Hash == mine {
			continue
		}
		d := before[h.ServerID]
		if d.theirs != h.Hash || d.mine != mine {
			d = difference{theirs: h.Hash, mine: mine, since: now}
		}
		if !d.passedOn && now.Sub(d.since) >= differTime && slices.Contains(connected, h.ServerID) {
			d.passedOn = true
			ids = append(ids, h.ServerID)
		}
		g.differ[h.ServerID] = d
	}
	return ids
}

func (g *gossiper) passOn(ids []string) {
	if len(ids) == 0 {
		return
	}
	g.node.shared.links.with(func() {
		for _, id := range ids {
			g.node.shared.checkpoints.Hint(id)
		}
	})
	g.mu.Lock()
	defer g.mu.Unlock()
	g.hints += uint64(len(ids))
}

// hash returns a digest of the local checkpoints.
func (s *shared) hash() (h uint64) {
	s.links.with(func() {
		all := s.checkpoints.Hash()
		h = binary.BigEndian.Uint64(all[:8]) ^ binary.BigEndian.Uint64(all[8:])
	})
	return h
}

// changeGossipKeys applies an optional change to the keyring and its file. It returns the
// fingerprints of all keys.
func (g *gossiper) changeKey(change func(*gossip.Keyring) error) ([]string, error) {
	if g == nil || g.node.cfg.gossipKeys == nil {
		return nil, &leases.InvalidError{Field: "keyring", Value: "none", Want: "a member started with --gossip-keyring"}
	}
	keys, path := g.node.cfg.gossipKeys, g.node.cfg.GossipKeyring
	if change != nil {
		if err := change(keys); err != nil {
			return nil, err
		}
		if err := keys.Save(path); err != nil {
			return nil, fmt.Errorf("the key change applies only until restart; update the keyring file by hand: %w", err)
		}
		g.node.log.Info("changed gossip keys", "keys", keys.Fingerprints())
	}
	return keys.Fingerprints(), nil
}

func (c *Config) gossip(cluster leases.ID, actor vclock.Actor) gossip.Config {
	return gossip.Config{
		Cluster: cluster, Name: c.Name, Site: c.Site, Address: cmp.Or(c.Advertise, c.Listen), Actor: actor,
		Bind: c.Gossip, Advertise: c.GossipAdvertise, Keyring: c.gossipKeys, Insecure: c.Insecure, WAN: c.GossipWAN,
	}
}

// validateGossip loads the keyring and returns all problems with the gossip settings.
func (c *Config) validateGossip() []error {
	if c.Gossip == "" {
		if c.GossipAdvertise != "" || c.GossipKeyring != "" || c.GossipWAN {
			return []error{&leases.InvalidError{Field: "gossip address", Want: "the IP address and port to listen on, because other gossip options are set"}}
		}
		return nil
	}
	c.gossipKeys = nil
	if c.GossipKeyring != "" {
		keys, err := gossip.LoadKeyring(c.GossipKeyring)
		if err != nil {
			return []error{&leases.InvalidError{Field: "gossip keyring", Value: c.GossipKeyring, Want: "a file of keys: " + err.Error()}}
		}
		c.gossipKeys = keys
	}
	_, err := gossip.New(c.gossip(leases.ID{1}, vclock.Actor{1}))
	if all, joined := err.(interface{ Unwrap() []error }); joined {
		return all.Unwrap()
	}
	return nil
}

var shownGossip = map[string]gauge{
	"gossip_members":           {help: "Live members according to gossip, including this one. 0 if gossip is disabled.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Members) }},
	"gossip_hints_total":       {help: "Checkpoint syncs triggered by gossip.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Hints) }, counts: true},
	"gossip_rejected_total":    {help: "Gossip messages rejected as malformed or for a wrong cluster or key.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Rejected) }, counts: true},
	"gossip_dropped_total":     {help: "Gossip messages dropped because a queue was full.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Dropped) }, counts: true},
	"gossip_rejoins_total":     {help: "Attempts to contact members missing from gossip, counted per address.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Rejoins) }, counts: true},
	"gossip_udp_blocked_total": {help: "Probes that succeeded only over TCP, which suggests that UDP is blocked.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.UDPBlocked) }, counts: true},
	"gossip_conflicts_total":   {help: "Announcements that used a live member's name with a different address.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Conflicts) }, counts: true},
}
