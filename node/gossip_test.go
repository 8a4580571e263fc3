package node

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/gossip"
)

// waitFor waits for a condition in real time.
func waitFor(t *testing.T, what string, condition func() bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	for c := clock.System(); !condition(); {
		if err := clock.Wait(ctx, c, c.Now().Add(10*time.Millisecond)); err != nil {
			t.Fatalf("timed out: %s", what)
		}
	}
}

func startGossipNode(t *testing.T, cfg Config) *Node {
	t.Helper()
	cfg.InMemory, cfg.Listen, cfg.Gossip = true, "127.0.0.1:0", "127.0.0.1:0"
	cfg.ElectionTimeout = 300 * time.Millisecond
	n, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { shutDown(t, n) })
	return n
}

// waitConnected waits until the nodes see exactly each other in gossip and all streams are open.
func waitConnected(t *testing.T, nodes ...*Node) {
	t.Helper()
	waitFor(t, "all see each other by gossip, and have streams", func() bool {
		for _, n := range nodes {
			if n.syncer.Status().Connected != len(nodes)-1 {
				return false
			}
			hints := n.syncer.GossipMembers()
			if len(hints) != len(nodes) || slices.ContainsFunc(nodes, func(other *Node) bool {
				return !hasHint(hints, other)
			}) {
				return false
			}
		}
		return true
	})
}

// hasHint reports whether the hints include a node's current ID and address.
func hasHint(hints []gossip.Hint, n *Node) bool {
	return slices.ContainsFunc(hints, func(h gossip.Hint) bool {
		return h.Name == n.cfg.Name && h.ServerID == n.local.identity().ServerID() && h.Address == n.Address()
	})
}

func TestGossipFollowsRestartedMember(t *testing.T) {
	t.Parallel()
	nodes := []*Node{startGossipNode(t, Config{Name: "n1", Bootstrap: true})}
	for _, name := range []string{"n2", "n3"} {
		nodes = append(nodes, startGossipNode(t, Config{Name: name, Join: []string{nodes[0].Address()}}))
	}
	waitConnected(t, nodes...)

	if s := nodes[0].Status().proto().GetJobState(); s.GetGossipMembers() != 3 {
		t.Errorf("status: got %d members by gossip, want 3", s.GetGossipMembers())
	}

	// n3 restarts with a new server ID and new ports.
	shutDown(t, nodes[2])
	nodes[2] = startGossipNode(t, Config{Name: "n3", Join: []string{nodes[0].Address(), nodes[1].Address()}})
	waitConnected(t, nodes...)
}

func TestGossipAnnouncesNewIDAfterRebootstrap(t *testing.T) {
	tier.Require(t, tier.Integration)
	t.Parallel()
	store := setup.Memory(setup.Settings{Lease: time.Second, MinGracePeriod: leases.MinTTL})
	begin := func(name string) *Node {
		return startGossipNode(t, Config{
			Name: name, Site: "site-" + name, Arbiter: store, RebootstrapAfter: time.Second,
		})
	}
	nodes := []*Node{begin("n1"), begin("n2"), begin("n3")}
	waitConnected(t, nodes...)
	waitFor(t, "all nodes are takeover candidates", func() bool {
		root, _ := nodes[0].driver.root()
		return len(root.Candidates) == 3
	})
	was := nodes[0].local.identity().ServerID()
	shutDown(t, nodes[1])
	shutDown(t, nodes[2]) // the group permanently loses its quorum
	nodes[1], nodes[2] = begin("n2"), begin("n3")
	waitConnected(t, nodes...)
	waitFor(t, "n1 is in another group", func() bool { return nodes[0].local.identity().ServerID() != was })
	waitConnected(t, nodes...)
}

func TestGossipConfig(t *testing.T) {
	valid := func(change func(*Config)) error {
		c := Config{Name: "n1", InMemory: true, Listen: "127.0.0.1:0", Gossip: "127.0.0.1:0"}
		change(&c)
		return c.Validate()
	}
	for name, change := range map[string]func(*Config){
		"loopback": func(*Config) {},
		"none":     func(c *Config) { c.Gossip = "" },
		"insecure": func(c *Config) { c.Gossip, c.Insecure = "10.0.0.1:7422", true },
	} {
		if err := valid(change); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	for name, change := range map[string]func(*Config){
		"non-loopback":           func(c *Config) { c.Gossip = "10.0.0.1:7422" },
		"non-loopback advertise": func(c *Config) { c.GossipAdvertise = "10.0.0.1:7422" },
		"everywhere":             func(c *Config) { c.Gossip, c.Insecure = "0.0.0.0:7422", true },
		"host name":              func(c *Config) { c.Gossip = "localhost:7422" },
		"missing keyring":        func(c *Config) { c.GossipKeyring = t.TempDir() + "/none" },
		"address is missing":     func(c *Config) { c.Gossip, c.GossipWAN = "", true },
	} {
		if err := valid(change); err == nil {
			t.Errorf("%s: got no error", name)
		}
	}
}
