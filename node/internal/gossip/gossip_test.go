package gossip

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

func TestMembersFindEachOther(t *testing.T) {
	all := startThree(t, func(name string) (Config, func(*tuning)) { return config(name), nil })
	h, _ := find(all[0].Members(), "n3")
	c := all[2].view.meta()
	want := Hint{
		Name: "n3", Site: "site-n3", Address: "n3.example:7000", ServerID: "n3-1", Gossip: all[2].Address(),
		Actor: c.Actor,
	}
	if h != want {
		t.Errorf("got %+v, want %+v", h, want)
	}
	if err := all[1].SetServerID("n2-2"); err != nil {
		t.Fatal(err)
	}
	await(t, "a server ID spreads", func() bool { h, _ := find(all[0].Members(), "n2"); return h.ServerID == "n2-2" })
}

// Probes are disabled, so only the leave message can remove the member.
func TestLeaveRemovesMember(t *testing.T) {
	pair := startPair(t, &cuts{}, func(c *memberlist.Config) {
		c.ProbeInterval, c.PushPullInterval = time.Hour, time.Hour
	})
	stop(t, pair[1])
	await(t, "the member is removed", func() bool { return alone(pair[0]) })
}

// startPair starts n1 and n2 on a network with cuts.
func startPair(t *testing.T, cut *cuts, list func(*memberlist.Config)) []*Gossip {
	t.Helper()
	var pair []*Gossip
	for _, name := range []string{"n1", "n2"} {
		pair = append(pair, nil)
		mine := &pair[len(pair)-1]
		g := startWithCuts(t, cut, config(name, pair[:len(pair)-1]...), func(u *tuning) {
			u.list = func(c *memberlist.Config) { fast(c); list(c) }
		})
		*mine = g
	}
	await(t, "two members see each other", func() bool { return converged(pair...) })
	return pair
}

// startWithCuts is start on a network with cuts.
func startWithCuts(t *testing.T, cut *cuts, cfg Config, change func(*tuning)) *Gossip {
	t.Helper()
	var g *Gossip
	g = prepare(t, cfg, func(u *tuning) {
		change(u)
		u.allow = cut.allow(func() *Gossip { return g })
	})
	if err := g.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { stop(t, g) })
	return g
}

func TestWrongClusterOrKeyCannotJoin(t *testing.T) {
	t.Parallel()
	key := func(b byte) []byte { return []byte(strings.Repeat(string(rune(b)), 32)) }
	ring := func(keys ...[]byte) *Keyring {
		k, err := NewKeyring(keys...)
		if err != nil {
			t.Fatal(err)
		}
		return k
	}
	for _, tt := range []struct {
		name   string
		keys   *Keyring
		change func(*Config)
	}{
		{"another cluster", nil, func(c *Config) { c.Cluster = leases.ID{9} }},
		{
			"another cluster, same key", ring(key('a')), func(c *Config) {
				c.Cluster, c.Keyring = leases.ID{9}, ring(key('a'))
			},
		},
		{"another key", ring(key('a')), func(c *Config) { c.Keyring = ring(key('b')) }},
		{"no key", ring(key('a')), func(*Config) {}},
		{"a key where none is used", nil, func(c *Config) { c.Keyring = ring(key('b')) }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			// test the label and key on their own
			skipClusterCheck := func(u *tuning) { u.rules = rules.Without(rules.GossipCluster) }
			cfg := config("n1")
			cfg.Keyring = tt.keys
			n1 := start(t, cfg, skipClusterCheck)
			friend := config("n2", n1)
			friend.Keyring = tt.keys
			n2 := start(t, friend, skipClusterCheck)
			cfg = config("outsider", n1, n2)
			tt.change(&cfg)
			outsider := start(t, cfg, skipClusterCheck)
			await(t, "n1 and n2 see each other", func() bool { return converged(n1, n2) })
			awaitFailedJoins(t, outsider)
			if !converged(n1, n2) || !alone(outsider) {
				t.Errorf("n1 sees %v, the outsider %v", n1.Members(), outsider.Members())
			}
		})
	}
}

// forgedMeta announces arbitrary metadata under the cluster's label.
type forgedMeta struct {
	delegate
	meta []byte
}

func (f forgedMeta) NodeMeta(int) []byte { return f.meta }

// vetoCounter counts rejected announcements.
type vetoCounter struct {
	memberlist.AliveDelegate
	vetoes *atomic.Int32
}

func (c vetoCounter) NotifyAlive(n *memberlist.Node) error {
	err := c.AliveDelegate.NotifyAlive(n)
	if err != nil {
		c.vetoes.Add(1)
	}
	return err
}

func TestForeignAnnouncementsAreVetoed(t *testing.T) {
	t.Parallel()
	foreign := example()
	foreign.Cluster = leases.ID{9}
	for _, tt := range []struct {
		name, as         string
		meta             []byte
		skipClusterCheck bool
		joins            bool
	}{
		{"another cluster", "x", foreign.encode(), false, false},
		{"malformed", "x", []byte("nonsense"), false, false},
		{"no meta", "x", nil, false, false},
		{"bad name", "a/b", example().encode(), false, false},
		{"good", "x", example().encode(), false, true},
		{"another cluster, without the rule", "x", foreign.encode(), true, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var vetoes atomic.Int32
			n1 := start(t, config("n1"), func(u *tuning) {
				if tt.skipClusterCheck {
					u.rules = rules.Without(rules.GossipCluster)
				}
				u.list = func(c *memberlist.Config) { fast(c); c.Alive = vetoCounter{c.Alive, &vetoes} }
			})
			cfg := config("x", n1)
			start(t, cfg, func(u *tuning) {
				u.rules = rules.Without(rules.GossipCluster)
				u.list = func(c *memberlist.Config) {
					fast(c)
					c.Name = tt.as
					c.Delegate = forgedMeta{delegate: c.Delegate.(delegate), meta: tt.meta}
					c.Alive = nil
				}
			})
			if tt.joins {
				await(t, "it joins", func() bool { _, ok := find(n1.Members(), tt.as); return ok })
				return
			}
			await(t, "it is rejected twice", func() bool { return vetoes.Load() > 1 })
			if !alone(n1) {
				t.Errorf("n1 sees %v", n1.Members())
			}
		})
	}
}

// memberlist alone never recovers once both sides have declared each other dead.
func TestLongPartitionHeals(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name          string
		withoutRejoin bool
		forgetSeeds   bool
	}{
		{"by former addresses", false, true},
		{"by seeds", false, false},
		{"not without rejoin", true, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			partition(t, tt.withoutRejoin, tt.forgetSeeds)
		})
	}
}

func partition(t *testing.T, withoutRejoin, forgetSeeds bool) {
	cut := &cuts{}
	all := make([]*Gossip, 3)
	for i := range all {
		known := addresses(all[:i]...)
		cfg := config(fmt.Sprint("n", i+1))
		calls := 0
		cfg.Seeds = func() []string {
			if calls++; calls > 1 && forgetSeeds {
				return nil
			}
			return known
		}
		all[i] = startWithCuts(t, cut, cfg, func(u *tuning) {
			if withoutRejoin {
				u.rules = rules.Without(rules.GossipRejoin)
			}
		})
	}
	await(t, "three members see each other", func() bool { return converged(all...) })

	cut.set(map[string]int{all[2].Address(): 1})
	await(t, "each side considers the other dead", func() bool { return converged(all[0], all[1]) && alone(all[2]) })
	for _, g := range all {
		if !forgetSeeds {
			g.view.mu.Lock()
			clear(g.view.missing)
			g.view.mu.Unlock()
		}
	}
	if withoutRejoin {
		awaitSilence(t, cut)
	} else {
		await(t, "rejoin attempts continue", func() bool { return all[2].Counts().Rejoins > 8 })
	}
	cut.set(nil)
	if !withoutRejoin {
		await(t, "the partition heals", func() bool { return converged(all...) })
		return
	}
	healed := time.After(time.Second) // five exchanges, fifty rounds of gossip
	for !converged(all...) {
		select {
		case <-healed:
			return
		case <-time.After(10 * time.Millisecond):
		}
	}
	t.Error("the partition healed without rejoin, so the other cases prove nothing")
}

// awaitSilence waits until memberlist has stopped contacting the dead members.
func awaitSilence(t *testing.T, cut *cuts) {
	t.Helper()
	stopped, since := cut.stopped(), time.Now()
	await(t, "traffic across the partition stops", func() bool {
		if now := cut.stopped(); now != stopped {
			stopped, since = now, time.Now()
		}
		return time.Since(since) > 700*time.Millisecond
	})
}

func TestMemberRejoinsAtNewAddress(t *testing.T) {
	t.Parallel()
	n1 := start(t, config("n1"), nil)
	n2 := start(t, config("n2", n1), nil)
	await(t, "two members see each other", func() bool { return converged(n1, n2) })

	crash(t, n2)
	again := start(t, config("n2", n1), nil) // another port and actor
	await(t, "it rejoins after a crash", func() bool { return converged(n1, again) })
	if h, _ := find(n1.Members(), "n2"); h.Gossip != again.Address() {
		t.Errorf("got %+v, want the new address", h)
	}
	stop(t, again)
	third := start(t, config("n2", n1), nil)
	await(t, "it rejoins after leaving", func() bool { return converged(n1, third) })
}

func TestDuplicateNameIsRejected(t *testing.T) {
	n1 := start(t, config("n1"), nil)
	n2 := start(t, config("n2", n1), nil)
	await(t, "two members see each other", func() bool { return converged(n1, n2) })
	start(t, config("n2", n1), nil)
	await(t, "the conflict is counted", func() bool { return n1.Counts().Conflicts > 1 })
	if h, ok := find(n1.Members(), "n2"); !ok || h.Actor != n2.view.meta().Actor {
		t.Errorf("n1 sees %+v, want the first n2", h)
	}
}

func TestNewAddressRequiresReclaimTime(t *testing.T) {
	t.Parallel()
	n1 := start(t, config("n1"), func(u *tuning) {
		u.reclaim = 0
		u.list = func(c *memberlist.Config) { fast(c); c.GossipToTheDeadTime = time.Hour }
	})
	n2 := start(t, config("n2", n1), nil)
	await(t, "two members see each other", func() bool { return converged(n1, n2) })
	crash(t, n2)
	await(t, "n2 is dead", func() bool { return alone(n1) })
	before := n1.Counts().Conflicts
	start(t, config("n2", n1), nil)
	await(t, "it is rejected several times", func() bool { return n1.Counts().Conflicts > before+3 })
	if !alone(n1) {
		t.Error("it rejoined without the reclaim time, so the restart test proves nothing")
	}
}

// The WAN exchange interval exceeds the test's timeout, so the update must arrive by packet.
func TestLargestMetadataFitsInWANPacket(t *testing.T) {
	t.Parallel()
	ring, err := NewKeyring(testKey(1))
	if err != nil {
		t.Fatal(err)
	}
	wan := func(name string, seeds ...*Gossip) Config {
		cfg := config(name+strings.Repeat("n", maxName-len(name)), seeds...)
		cfg.WAN, cfg.Keyring = true, ring
		cfg.Site, cfg.ServerID = strings.Repeat("s", maxSite), strings.Repeat("i", maxServerID)
		cfg.Address = strings.Repeat("a", maxAddress-2) + ":1"
		return cfg
	}
	n1 := start(t, wan("n1"), func(u *tuning) { u.list = nil })
	n2 := start(t, wan("n2", n1), func(u *tuning) { u.list = nil })
	await(t, "two members see each other", func() bool { return converged(n1, n2) })
	id := strings.Repeat("j", maxServerID)
	if err := n2.SetServerID(id); err != nil {
		t.Fatal(err)
	}
	await(t, "a server ID spreads", func() bool { return serverIDOf(n1, n2.cfg.Name) == id })
}

func TestNewValidatesConfig(t *testing.T) {
	ring, err := NewKeyring(make([]byte, 16))
	if err != nil {
		t.Fatal(err)
	}
	long := strings.Repeat("x", 300)
	for _, tt := range []struct {
		name   string
		change func(*Config)
		want   string // empty: valid
	}{
		{"good", func(*Config) {}, ""},
		{"no cluster", func(c *Config) { c.Cluster = leases.ID{} }, "cluster"},
		{"no name", func(c *Config) { c.Name = "" }, "Config.Name"},
		{"slash in the name", func(c *Config) { c.Name = "a/b" }, "Config.Name"},
		{"long name", func(c *Config) { c.Name = long }, "Config.Name"},
		{"long site", func(c *Config) { c.Site = long }, "Config.Site"},
		{"no address", func(c *Config) { c.Address = "" }, "Config.Advertise"},
		{"long server ID", func(c *Config) { c.ServerID = long }, "server ID"},
		{"host name to bind", func(c *Config) { c.Bind = "localhost:0" }, "Config.Gossip "},
		{"zone", func(c *Config) { c.Bind = "[fe80::1%eth0]:0" }, "Config.Gossip "},
		{"nothing to bind", func(c *Config) { c.Bind = "" }, "Config.Gossip "},
		{"wildcard without advertise", func(c *Config) { c.Bind, c.Keyring = "0.0.0.0:0", ring }, "Config.GossipAdvertise"},
		{"everywhere", func(c *Config) { c.Bind, c.Keyring, c.Advertise = "0.0.0.0:0", ring, "10.0.0.1:7946" }, ""},
		{
			"mapped wildcard without advertise", func(c *Config) {
				c.Bind, c.Keyring = "[::ffff:0.0.0.0]:0", ring
			}, "Config.GossipAdvertise",
		},
		{"advertised wildcard", func(c *Config) { c.Keyring, c.Advertise = ring, "[::]:7946" }, "not a wildcard"},
		{"advertised without a port", func(c *Config) { c.Advertise = "127.0.0.1" }, "Config.GossipAdvertise"},
		{"no key beyond loopback", func(c *Config) { c.Bind = "10.0.0.1:0" }, "Keyring"},
		{"no key, advertised beyond loopback", func(c *Config) { c.Advertise = "10.0.0.1:1" }, "Keyring"},
		{"no key, advertised by a name", func(c *Config) { c.Advertise = "localhost:1" }, "Keyring"},
		{"no key, everywhere", func(c *Config) { c.Bind, c.Advertise = "[::]:0", "127.0.0.1:1" }, "Keyring"},
		{"no key, insecure", func(c *Config) { c.Bind, c.Insecure = "10.0.0.1:0", true }, ""},
		{"key beyond loopback", func(c *Config) { c.Bind, c.Keyring = "10.0.0.1:0", ring }, ""},
		{"IPv6 loopback", func(c *Config) { c.Bind = "[::1]:0" }, ""},
	} {
		cfg := config("n1")
		tt.change(&cfg)
		_, err := New(cfg)
		var invalid *leases.InvalidError
		switch {
		case tt.want == "" && err != nil:
			t.Errorf("%s: %v", tt.name, err)
		case tt.want != "" && (!errors.As(err, &invalid) || !strings.Contains(err.Error(), tt.want)):
			t.Errorf("%s: got %v, want one about %q", tt.name, err, tt.want)
		case err != nil && len(err.Error()) > 400:
			t.Errorf("%s: a message of %d bytes", tt.name, len(err.Error()))
		}
	}
}

func TestAdvertisedNameIsLookedUp(t *testing.T) {
	ring, _ := NewKeyring(make([]byte, 16))
	cfg := config("n1")
	cfg.Keyring, cfg.Advertise = ring, "localhost:0"
	n1 := start(t, cfg, nil)
	cfg = config("n2")
	cfg.Keyring = ring
	cfg.Seeds = func() []string {
		return []string{"nonsense", "localhost:" + n1.Address()[strings.LastIndex(n1.Address(), ":")+1:]}
	}
	n2 := start(t, cfg, nil)
	await(t, "they see each other", func() bool { return converged(n1, n2) })
}
