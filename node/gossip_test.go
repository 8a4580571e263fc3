package node

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/gossip"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// waitFor waits for a condition in real time.
func waitFor(t *testing.T, what string, condition func() bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	for c := clock.System(); !condition(); {
		if err := clock.Wait(ctx, c, c.Now().Add(10*time.Millisecond)); err != nil {
			t.Fatalf("not in 60 s: %s", what)
		}
	}
}

// gossips starts a node on loopback that gossips, to be closed by the test.
func gossips(t *testing.T, cfg Config) *Node {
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
	t.Cleanup(func() { shutDown(t, n) }) // for a test that has failed
	return n
}

// acquainted waits until each node sees just these by gossip, under the server ids that
// they have, and has a stream to each other.
func acquainted(t *testing.T, nodes ...*Node) {
	t.Helper()
	waitFor(t, "all see each other by gossip, and have streams", func() bool {
		for _, n := range nodes {
			running := n.shared.gossip.running()
			if running == nil || len(n.shared.links.connected()) != len(nodes)-1 {
				return false
			}
			hints := running.Members()
			if len(hints) != len(nodes) || slices.ContainsFunc(nodes, func(other *Node) bool { return !tells(hints, other) }) {
				return false
			}
		}
		return true
	})
}

// tells reports whether the hints have a node as it is.
func tells(hints []gossip.Hint, n *Node) bool {
	return slices.ContainsFunc(hints, func(h gossip.Hint) bool {
		return h.Name == n.cfg.Name && h.ServerID == n.who().ServerID() && h.Address == n.Address()
	})
}

// lostPut saves a checkpoint on a node, and loses all that it would send at once.
func lostPut(t *testing.T, n *Node, key string) {
	t.Helper()
	others := n.shared.links.connected()
	n.shared.links.with(func() {
		p := checkpoints.Put{Key: checkpoints.Key{Lease: "job", Name: key}, Token: tokens.New(1, 1), Writer: checkpoints.Writer{1}, N: 1, Data: []byte("state")}
		n.shared.checkpoints.Put(p, 0, peers.Local, func(_ peers.Receipt, err error) {
			if err != nil {
				t.Error(err)
			}
		})
		for _, id := range others {
			for more := true; more; {
				_, more = n.shared.checkpoints.Next(id)
			}
		}
	})
}

// What a stream has lost without ending is found by the hash that gossip tells; each
// difference asks once.
func TestGossipHintsAtWhatIsMissing(t *testing.T) {
	before := goleak.IgnoreCurrent()
	nodes := []*Node{gossips(t, Config{Name: "n1", Bootstrap: true})}
	for _, name := range []string{"n2", "n3"} {
		nodes = append(nodes, gossips(t, Config{Name: name, Join: []string{nodes[0].Address()}}))
	}
	acquainted(t, nodes...)

	hints := func() (all uint64) {
		for _, n := range nodes {
			all += n.Status().StateSync.Gossip.Hints
		}
		return all
	}
	same := func() bool {
		h := nodes[0].shared.hash()
		return h != 0 && h == nodes[1].shared.hash() && h == nodes[2].shared.hash()
	}
	// The regular exchange may be the one that comes first, now and then.
	for i := 0; hints() == 0; i++ {
		if i == 10 {
			t.Fatal("10 checkpoints were lost on their way, and no member was hinted at any")
		}
		lostPut(t, nodes[0], fmt.Sprintf("k%d", i))
		waitFor(t, "all have the checkpoint", same)
	}
	if s := nodes[0].Status().proto().GetJobState(); s.GetGossipMembers() != 3 {
		t.Errorf("status: got %d members by gossip, want 3", s.GetGossipMembers())
	}

	// n3 comes back without its memory: under another server id, at other ports.
	shutDown(t, nodes[2])
	nodes[2] = gossips(t, Config{Name: "n3", Join: []string{nodes[0].Address(), nodes[1].Address()}})
	acquainted(t, nodes...)
	waitFor(t, "the one that came back has all", same)
	for _, n := range nodes {
		shutDown(t, n)
	}
	// A probe of memberlist that was under way ends with its timer.
	waitFor(t, "nothing is left running", func() bool { return goleak.Find(before) == nil })
}

// A member that goes on under another server id, in another Raft group, says so.
func TestGossipFollowsARegroup(t *testing.T) {
	before := goleak.IgnoreCurrent()
	registers := arbiter.NewMemory()
	begin := func(name string) *Node {
		return gossips(t, Config{
			Name: name, Site: "site-" + name, Arbiter: registers, RebootstrapAfter: time.Second,
			Authority: AuthorityConfig{Lease: time.Second, MinGracePeriod: leases.MinTTL},
		})
	}
	nodes := []*Node{begin("n1"), begin("n2"), begin("n3")}
	acquainted(t, nodes...)
	waitFor(t, "all may take over", func() bool {
		root, _ := nodes[0].authorityRoot()
		return len(root.Candidates) == 3
	})
	was := nodes[0].who().ServerID()
	shutDown(t, nodes[1])
	shutDown(t, nodes[2]) // with them the group loses its majority for good
	nodes[1], nodes[2] = begin("n2"), begin("n3")
	acquainted(t, nodes...)
	waitFor(t, "n1 is in another group", func() bool { return nodes[0].who().ServerID() != was })
	acquainted(t, nodes...)
	for _, n := range nodes {
		shutDown(t, n)
	}
	waitFor(t, "nothing is left running", func() bool { return goleak.Find(before) == nil })
}

// By gossip nobody becomes a member, and no address is replaced that a member has told
// of itself.
func TestGossipIsAHint(t *testing.T) {
	n := alone(t, t.TempDir()+"/data")
	defer shutDown(t, n)
	n.book.hint(identity.Member{ServerID: "n2.1", Address: "10.0.0.2:1", Starts: 7})
	g := &gossiper{node: n}
	g.heard = []gossip.Hint{
		{Name: "n2", ServerID: "n2.1", Address: "10.9.9.9:2"},
		{Name: "n3", ServerID: "n3.1", Address: "10.0.0.3:3"},
		{Name: "n4", ServerID: "n4.1", Address: "10.0.0.4:4"}, // no member
		{Name: "n5", ServerID: "n3.1", Address: "10.0.0.5:5"}, // another's id
	}
	g.different(1, []peers.Member{{ID: "n2.1", Name: "n2"}, {ID: "n3.1", Name: "n3"}})
	for id, want := range map[string]string{"n2.1": "10.0.0.2:1", "n3.1": "10.0.0.3:3", "n4.1": ""} {
		if got := n.addressOf(id); got != want {
			t.Errorf("address of %s: got %q, want %q", id, got, want)
		}
	}
}

func TestGossipConfig(t *testing.T) {
	valid := func(change func(*Config)) error {
		c := Config{Name: "n1", InMemory: true, Listen: "127.0.0.1:0", Gossip: "127.0.0.1:0"}
		change(&c)
		return c.Validate()
	}
	for name, change := range map[string]func(*Config){
		"loopback":          func(*Config) {},
		"none":              func(c *Config) { c.Gossip = "" },
		"insecure, by word": func(c *Config) { c.Gossip, c.Insecure = "10.0.0.1:7422", true },
	} {
		if err := valid(change); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	for name, change := range map[string]func(*Config){
		"beyond loopback":    func(c *Config) { c.Gossip = "10.0.0.1:7422" },
		"advertised beyond":  func(c *Config) { c.GossipAdvertise = "10.0.0.1:7422" },
		"everywhere":         func(c *Config) { c.Gossip, c.Insecure = "0.0.0.0:7422", true },
		"a name":             func(c *Config) { c.Gossip = "localhost:7422" },
		"no keyring there":   func(c *Config) { c.GossipKeyring = t.TempDir() + "/none" },
		"address is missing": func(c *Config) { c.Gossip, c.GossipWAN = "", true },
	} {
		if err := valid(change); err == nil {
			t.Errorf("%s: it was taken", name)
		}
	}
}
