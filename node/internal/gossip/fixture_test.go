package gossip

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/coordd/coordd/leases"
)

var cluster = leases.ID{1, 2, 3}

const waitTimeout = 15 * time.Second

// await polls until cond holds.
func await(t *testing.T, what string, cond func() bool) {
	t.Helper()
	deadline := time.NewTimer(waitTimeout)
	defer deadline.Stop()
	for !cond() {
		tick := time.NewTimer(5 * time.Millisecond)
		select {
		case <-deadline.C:
			t.Fatalf("timed out after %v waiting until %s", waitTimeout, what)
		case <-tick.C:
		}
	}
}

// fast sets short intervals that still tolerate a busy machine.
func fast(c *memberlist.Config) {
	c.ProbeInterval = 200 * time.Millisecond
	c.ProbeTimeout = 100 * time.Millisecond
	c.SuspicionMult = 2
	c.SuspicionMaxTimeoutMult = 1
	c.AwarenessMaxMultiplier = 2
	c.GossipInterval = 20 * time.Millisecond
	c.PushPullInterval = 200 * time.Millisecond
	c.GossipToTheDeadTime = 300 * time.Millisecond
	c.TCPTimeout = 2 * time.Second
}

// config returns a member configuration on loopback.
func config(name string, seeds ...*Gossip) Config {
	return Config{
		Cluster: cluster, Name: name, Site: "site-" + name, Address: name + ".example:7000", ServerID: name + "-1",
		Bind:  "127.0.0.1:0",
		Seeds: func() []string { return addresses(seeds...) },
	}
}

func addresses(of ...*Gossip) []string {
	var all []string
	for _, g := range of {
		all = append(all, g.Address())
	}
	return all
}

// prepare returns a member that is not started, with fast times; change may be nil.
func prepare(t *testing.T, cfg Config, change func(*tuning)) *Gossip {
	t.Helper()
	g, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	g.tune.first, g.tune.rejoin, g.tune.leave, g.tune.reclaim = 50*time.Millisecond, 200*time.Millisecond,
		300*time.Millisecond, 200*time.Millisecond
	g.tune.list = fast
	if change != nil {
		change(&g.tune)
	}
	return g
}

// start prepares and starts a member, and closes it when the test ends.
func start(t *testing.T, cfg Config, change func(*tuning)) *Gossip {
	t.Helper()
	g := prepare(t, cfg, change)
	if err := g.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { stop(t, g) })
	return g
}

func stop(t *testing.T, g *Gossip) {
	t.Helper()
	if err := g.Close(context.Background()); err != nil {
		t.Errorf("close: %v", err)
	}
}

// crash stops g without a leave message.
func crash(t *testing.T, g *Gossip) {
	t.Helper()
	ended, end := context.WithCancel(context.Background())
	end()
	g.Close(ended)
	stop(t, g)
}

// startThree starts n1, n2 and n3 and waits until they see each other.
func startThree(t *testing.T, of func(name string) (Config, func(*tuning))) []*Gossip {
	t.Helper()
	var all []*Gossip
	for _, name := range []string{"n1", "n2", "n3"} {
		cfg, change := of(name)
		known := append([]*Gossip(nil), all...)
		cfg.Seeds = func() []string { return addresses(known...) }
		all = append(all, start(t, cfg, change))
	}
	await(t, "three members see each other", func() bool { return converged(all...) })
	return all
}

// converged reports whether each given member sees exactly the given members.
func converged(all ...*Gossip) bool {
	for _, g := range all {
		hints := g.Members()
		if len(hints) != len(all) {
			return false
		}
		for _, other := range all {
			h, ok := find(hints, other.cfg.Name)
			if !ok || h.Actor != other.view.meta().Actor {
				return false
			}
		}
	}
	return true
}

// alone reports whether g sees only itself.
func alone(g *Gossip) bool { return converged(g) }

func find(hints []Hint, name string) (Hint, bool) {
	for _, h := range hints {
		if h.Name == name {
			return h, true
		}
	}
	return Hint{}, false
}

// serverIDOf returns the named member's server ID as seen by g.
func serverIDOf(g *Gossip, name string) string {
	h, _ := find(g.Members(), name)
	return h.ServerID
}

// awaitFailedJoins waits until g has certainly finished an attempt to contact its seeds.
func awaitFailedJoins(t *testing.T, g *Gossip) {
	t.Helper()
	await(t, "several attempts to join have failed", func() bool { return g.Counts().Rejoins > maxRejoinAddrs })
}

// cuts simulates partitions by assigning each address to a side.
type cuts struct {
	mu       sync.Mutex // guards the fields below
	side     map[string]int
	attempts int // packets and connections blocked so far
}

// allow returns the traffic filter for g, which must be set before the first packet.
func (c *cuts) allow(g func() *Gossip) func(string) bool {
	return func(to string) bool {
		from := g().Address()
		c.mu.Lock()
		defer c.mu.Unlock()
		ok := c.side[from] == c.side[to]
		if !ok {
			c.attempts++
		}
		return ok
	}
}

func (c *cuts) set(side map[string]int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.side = side
}

func (c *cuts) stopped() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.attempts
}
