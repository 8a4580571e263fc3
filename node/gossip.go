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
	// gossipAgain is how long it takes until a start that has failed is tried again.
	gossipAgain = 5 * time.Second
	// differTime is how long two members' checkpoints have to differ, without a change,
	// before that is passed on: most changes come over the stream within that.
	differTime = 500 * time.Millisecond
)

// GossipStatus is what a node has heard by gossip since its start: hints, by which nothing is
// decided.
type GossipStatus struct {
	Enabled bool
	Members int    // that seem alive, the node itself included; 0: it does not run yet
	Hints   uint64 // exchanges of checkpoints begun early, since a member's hash differed
	gossip.Counts
}

// gossiper is a node's part in the gossip of the members. What it hears makes things
// happen sooner that happen anyway: an exchange of checkpoints, and the finding of a
// member whose address is not known. A nil gossiper does without.
type gossiper struct {
	node  *Node
	actor vclock.Actor // this start of the process

	// The shared loop's alone.
	heard  []gossip.Hint
	told   string                // the server id that the others were told
	differ map[string]difference // by server id

	mu     sync.Mutex // guards what follows
	closed bool
	gossip *gossip.Gossip // nil until it starts
	hints  uint64
}

// difference is two members' hashes that are not the same.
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

// run starts the gossip once the node belongs to a cluster, whose id labels it. Since a
// node does without, a failure is no reason to end.
func (g *gossiper) run() {
	n := g.node
	for n.ctx.Err() == nil {
		cluster, pause := n.who().Cluster, n.cfg.ElectionTimeout/4
		if !cluster.IsZero() {
			err := g.start(cluster)
			if err == nil || errors.Is(err, leases.ErrClosed) {
				return
			}
			n.log.Warn("the gossip does not start; it is tried again", "err", err, "in", gossipAgain)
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

// close says farewell. Nothing starts afterwards.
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

// address is where the others find this node's gossip; empty: it does not run.
func (g *gossiper) address() string {
	if running := g.running(); running != nil {
		return running.Address()
	}
	return ""
}

// status tells what was heard.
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

// look tells the others how the node is called and what it has, and looks at what they
// tell. self is the node's server id, members are those of the newest configuration. It
// is called by the shared loop again and again.
func (g *gossiper) look(self string, members []peers.Member) {
	running := g.running()
	if running == nil {
		return
	}
	if g.told != self {
		if err := running.SetServerID(self); err != nil {
			g.node.log.Warn("the others are not told by gossip how this node is called", "err", err)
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

// different takes in what was heard about members, and returns those that have had other
// checkpoints for a while. A pair of hashes is a reason once: what one exchange does not
// mend is for the next regular one.
func (g *gossiper) different(mine uint64, members []peers.Member) (ids []string) {
	n := g.node
	now, connected := n.clock.Now(), n.shared.links.connected()
	before := g.differ
	g.differ = map[string]difference{}
	for _, h := range g.heard {
		if h.Name == n.cfg.Name || !slices.ContainsFunc(members, func(m peers.Member) bool { return m.ID == h.ServerID && m.Name == h.Name }) {
			continue // by gossip nobody becomes a member
		}
		n.book.hint(identity.Member{ServerID: h.ServerID, Address: h.Address}) // before all that it says itself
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

// passOn lets exchanges with these members begin.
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

// hash is of the checkpoints that this node has.
func (s *shared) hash() (h uint64) {
	s.links.with(func() {
		all := s.checkpoints.Hash()
		h = binary.BigEndian.Uint64(all[:8]) ^ binary.BigEndian.Uint64(all[8:])
	})
	return h
}

// changeKey changes a key of the gossip, in this process and in the keyring's file, and
// returns the fingerprints of all keys.
func (g *gossiper) changeKey(change func(*gossip.Keyring) error) ([]string, error) {
	if g == nil || g.node.cfg.gossipKeys == nil {
		return nil, &leases.InvalidError{Field: "keyring", Value: "none", Want: "a member that was started with one"}
	}
	keys, path := g.node.cfg.gossipKeys, g.node.cfg.GossipKeyring
	if change != nil {
		if err := change(keys); err != nil {
			return nil, err
		}
		if err := keys.Save(path); err != nil {
			return nil, fmt.Errorf("the key was changed until this process ends, but not in the file, so change it there: %w", err)
		}
		g.node.log.Info("a key of the gossip was changed", "keys", keys.Fingerprints())
	}
	return keys.Fingerprints(), nil
}

// gossip is the part of the gossip's configuration that this one has.
func (c *Config) gossip(cluster leases.ID, actor vclock.Actor) gossip.Config {
	return gossip.Config{
		Cluster: cluster, Name: c.Name, Site: c.Site, Address: cmp.Or(c.Advertise, c.Listen), Actor: actor,
		Bind: c.Gossip, Advertise: c.GossipAdvertise, Keyring: c.gossipKeys, Insecure: c.Insecure, WAN: c.GossipWAN,
	}
}

// validateGossip loads the keyring, and returns every problem of what belongs to the
// gossip.
func (c *Config) validateGossip() []error {
	if c.Gossip == "" {
		if c.GossipAdvertise != "" || c.GossipKeyring != "" || c.GossipWAN {
			return []error{&leases.InvalidError{Field: "gossip address", Want: "the IP address and port to listen on, since something else was said about the gossip"}}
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

// shownGossip is what is shown of the gossip.
var shownGossip = map[string]gauge{
	"gossip_members":           {help: "Members that seem alive by gossip, this one included; 0 without gossip.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Members) }},
	"gossip_hints_total":       {help: "Exchanges of checkpoints begun early, since a member had others by gossip.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Hints) }, counts: true},
	"gossip_rejected_total":    {help: "Packets, streams and announcements of gossip of another cluster, of another key, or malformed.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Rejected) }, counts: true},
	"gossip_dropped_total":     {help: "Messages of gossip dropped for want of room.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Dropped) }, counts: true},
	"gossip_rejoins_total":     {help: "Attempts to find members that gossip misses, one for each address.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Rejoins) }, counts: true},
	"gossip_udp_blocked_total": {help: "Probes that were answered over TCP alone: something blocks UDP between two members.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.UDPBlocked) }, counts: true},
	"gossip_conflicts_total":   {help: "Announcements under the name of a member that lives at another address.", of: func(s Status) float64 { return float64(s.StateSync.Gossip.Conflicts) }, counts: true},
}
