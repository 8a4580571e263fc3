package nodetest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
)

var domainTTL = timing.DomainTTL(leases.DefaultTTL, authority.DefaultLease, timing.DefaultElectionTimeout)

// once runs a scenario with one seed.
func once(t *testing.T, config Config, run func(*Cluster)) {
	t.Parallel()
	scenario{config: config, run: run}.verify(t, 0)
}

// within returns a context that ends after d, or with the test.
func (c *Cluster) within(d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	c.t.Cleanup(cancel)
	return ctx
}

// delegate returns the node that serves a domain, or -1.
func (c *Cluster) delegate(domain string) int {
	return slices.IndexFunc(c.members, func(m *member) bool {
		n := m.node.Load()
		return n != nil && !m.paused.Load() && slices.ContainsFunc(n.Status().Domains, func(d node.Domain) bool {
			return d.Name == domain && d.Delegate == m.host && d.Reported
		})
	})
}

func (c *Cluster) wantDelegate(domain string, want int) {
	c.t.Helper()
	if got := c.delegate(domain); got != want {
		c.t.Errorf("%s is served by node %d, want %d", domain, got, want)
	}
}

func (c *Cluster) hold(k *Client, name string) *Hold {
	c.t.Helper()
	h, err := k.Acquire(c.within(time.Minute), name)
	if err != nil {
		c.t.Fatalf("%v\n%s", err, c.Schedule())
	}
	return h
}

func TestDelegatedNamesAreSafeUnderFaults(t *testing.T) {
	large(t)
	const ttl = 2 * time.Second
	var direct directCounts
	explore(t, scenario{
		config: Config{
			ElectionTimeout: 500 * time.Millisecond, Disks: true, Arbiter: &setup.Settings{Lease: time.Second},
			Configure: func(c *node.Config) { c.MaxDelegatedTTL = ttl },
		},
		run: func(c *Cluster) {
			l := &load{c: c, prefix: "@d/", names: 2, ttl: ttl}
			l.start(6)
			stopEmbedded := l.startEmbedded(&direct)
			for range 6 {
				time.Sleep(c.between(ttl, 4*ttl))
				i := max(c.delegate("@d"), 0)
				switch c.Rand.IntN(5) {
				case 0:
					c.Crash(i)
				case 1:
					c.Pause(i)
				case 2:
					c.Partition([]string{c.Host(i)}, c.others(i))
					c.CutArbiter(i)
				default:
					c.Stop(i)
				}
				time.Sleep(c.between(0, 5*ttl))
				c.HealAll()
				c.HealArbiter()
				c.Resume(i)
				c.Restart(i)
			}
			stopEmbedded()
			l.end()
		},
		minCounts: history.Counts{Grants: 10, Renewals: 10, Releases: 5},
	})
	grants, releases := direct.grants.Load(), direct.releases.Load()
	t.Logf("direct path: %d grants, %d releases", grants, releases)
	if releases == 0 && !race.Enabled { // the few seeds with the race detector may miss it
		t.Error("the direct path was not taken")
	}
}

// Virtual time passes for every message, and the node is cut off anyway.
func TestEmbeddedDelegateGrantsWithoutMessages(t *testing.T) {
	once(t, TwoSites(), func(c *Cluster) {
		follower := (c.Leader() + 1) % c.Size()
		k := client.New(c.Node(follower), client.WithClock(c.members[follower].clock))
		defer k.Close(context.Background())
		var last tokens.Token
		cycle := func(n int) {
			for range n {
				l, err := k.Acquire(context.Background(), "@jobs/42")
				if err != nil || l.Token() <= last || l.Release(context.Background()) != nil {
					c.t.Fatalf("after token %v: got %v, %v", last, l, err)
				}
				last = l.Token()
			}
		}
		cycle(1)
		c.wantDelegate("@jobs", follower)
		synctest.Wait()
		began, sent := time.Now(), c.Net.Stats()
		cycle(table.FirstBlock/2 - 2)
		if synctest.Wait(); time.Since(began) != 0 || c.Net.Stats() != sent {
			c.t.Errorf("took %v and changed the traffic from %+v to %+v", time.Since(began), sent, c.Net.Stats())
		}
		cycle(table.FirstBlock) // waits for the second block
	})
}

func TestDomainLeasesSurviveRollingRestart(t *testing.T) {
	for name, config := range map[string]Config{"arbiter": TwoSites(), "no arbiter": {}} {
		t.Run(name, func(t *testing.T) {
			once(t, config, func(c *Cluster) {
				job := c.StartJob("@jobs/42", ClientConfig{})
				many := c.Client("many", ClientConfig{})
				var held []*Hold
				for i := range table.MaxPart + 1 { // more than one message of the handover
					held = append(held, c.hold(many, fmt.Sprint("@jobs/many", i)))
				}
				waiter := c.timeGrant(c.Client("waiter", ClientConfig{}), "@jobs/42", 0)
				changes := c.watch(c.Client("watcher", ClientConfig{}), "@jobs/42")
				for range c.Size() {
					i := c.delegate("@jobs")
					c.Stop(i)
					if c.delegate("@jobs") < 0 {
						c.t.Fatalf("no member took over from node %d", i)
					}
					time.Sleep(3 * time.Second)
					c.Restart(i)
					c.WaitVoters()
					time.Sleep(3 * time.Second)
				}
				c.CheckJobs(job)
				for _, h := range held {
					c.expect("a lease", h.Err(), nil)
				}
				c.expect("release", job.Release(context.Background()), nil)
				<-waiter
				c.wantChanges(changes, leases.ChangeReleased, leases.ChangeGranted)
			})
		})
	}
}

// watch starts a watch and returns its changes.
func (c *Cluster) watch(k *Client, prefix string) <-chan leases.Change {
	changes, started := make(chan leases.Change, 100), make(chan struct{}, 100)
	go func() {
		defer close(changes)
		for b, err := range k.Watch(context.Background(), prefix) {
			if err != nil && !errors.Is(err, leases.ErrClosed) {
				c.Violationf("watch: %w", err)
			}
			started <- struct{}{}
			for _, change := range b.Changes {
				changes <- change
			}
		}
	}()
	<-started
	return changes
}

func (c *Cluster) wantChanges(changes <-chan leases.Change, kinds ...leases.ChangeKind) {
	c.t.Helper()
	for i, want := range kinds {
		select {
		case got := <-changes:
			if got.Kind != want {
				c.t.Fatalf("change %d: got %+v, want %v", i, got, want)
			}
		case <-time.After(5 * time.Second):
			c.t.Fatalf("change %d: got none, want %v", i, want)
		}
	}
}

func TestDelegateKeepsGrantingThroughTakeoverAndFailback(t *testing.T) {
	explore(t, scenario{config: TwoSites(), cost: 3, run: func(c *Cluster) {
		lost, other := c.LeaderSite()
		local := ClientConfig{Site: other, Nodes: c.NodesAt(other)}
		job, k := c.StartJob("@jobs/42", local), c.Client("worker", local)
		time.Sleep(c.between(defaults.OutageTimeout, 2*defaults.OutageTimeout))
		c.IsolateSite(lost)
		for began := time.Now(); time.Since(began) < time.Minute; time.Sleep(100 * time.Millisecond) {
			h, err := k.TryAcquire(c.within(50*time.Millisecond), "@jobs/other")
			if err != nil {
				c.Violationf("%v after the fault: %w", time.Since(began), err)
				return
			}
			h.Release(context.Background())
		}
		if root := c.WaitMode(authority.Raft); root.Epoch <= job.Token().Epoch()+1 {
			c.Violationf("got epoch %d, want a takeover and a failback", root.Epoch)
		}
		c.CheckJobs(job)
		if h := c.hold(k, "@jobs/other"); h.Token().Epoch() != c.Root().Epoch {
			c.Violationf("got token %v, want one from epoch %d", h.Token(), c.Root().Epoch)
		}
	}})
}

// shortDomainBlock is the longest time for which a crashed follower blocks a domain with shortDelegatedLeases.
const shortDomainBlock = 15 * time.Second

// shortDelegatedLeases returns two sites with the lower --max-delegated-ttl that the guide suggests.
func shortDelegatedLeases() Config {
	config := TwoSites()
	config.Configure = func(c *node.Config) { c.MaxDelegatedTTL = 5 * time.Second }
	return config
}

func TestShortDelegatedLeasesFreeTheirDomainSooner(t *testing.T) {
	once(t, shortDelegatedLeases(), func(c *Cluster) {
		delegate := (c.Leader() + 1) % c.Size()
		c.hold(c.Client("old", ClientConfig{Nodes: []int{delegate}}), "@jobs/42")
		c.Crash(delegate)

		_, err := c.Client("new", ClientConfig{}).Acquire(c.within(shortDomainBlock), "@jobs/42")
		c.expect("an acquire after the crash", err, nil)
	})
}

func TestShortDelegatedLeasesSurviveWithDistantStores(t *testing.T) {
	large(t)
	race.SkipSlow(t)

	const near, far = 5 * time.Millisecond, 150 * time.Millisecond
	config := shortDelegatedLeases()
	config.SiteRoundTrip = 100 * time.Millisecond
	config.Stores = []StoreConfig{{"a", near, far}, {"b", near, far}, {"c", far, far}}

	for name, fault := range map[string]func(c *Cluster, delegate int){
		"planned restart": func(c *Cluster, delegate int) {
			c.Stop(delegate)
			c.Restart(delegate)
		},
		"takeover": func(c *Cluster, delegate int) {
			own := c.hold(c.embed("own", delegate, c.Node(delegate), new(directCounts)), "@jobs/own")

			lost, _ := c.LeaderSite()
			c.IsolateSite(lost)
			c.Store(int(lost[0] - 'a')).Silence()
			c.WaitMode(authority.Fallback)

			time.Sleep(shortDomainBlock)
			c.expect("the lease in the delegate's process", own.Err(), nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			explore(t, scenario{config: config, cost: 10, run: func(c *Cluster) {
				_, site := c.LeaderSite()
				delegate, neighbor := c.NodesAt(site)[0], c.NodesAt(site)[1]

				jobs := []*Job{c.StartJob("@jobs/direct", ClientConfig{Site: site, Nodes: []int{delegate}})}
				names := []string{"@jobs/1", "@jobs/2", "@jobs/3", "@jobs/4"}
				balanced := ClientConfig{Site: site, Addrs: c.balancer(site, names...)}
				for _, name := range names {
					jobs = append(jobs, c.StartJob(name, balanced))
				}
				embedded := c.hold(c.embed("embedded", neighbor, c.Node(neighbor), new(directCounts)), "@jobs/embedded")
				c.wantDelegate("@jobs", delegate)

				time.Sleep(c.between(4*time.Second, 6*time.Second))
				fault(c, delegate)
				time.Sleep(shortDomainBlock)

				c.CheckJobs(jobs...)
				c.expect("the lease in another member's process", embedded.Err(), nil)
				c.HealArbiter()
			}})
		})
	}
}

func TestCrashedDelegateBlocksItsDomainForItsTTL(t *testing.T) {
	once(t, TwoSites(), func(c *Cluster) {
		i := (c.Leader() + 1) % c.Size()
		old := c.hold(c.Client("old", ClientConfig{Nodes: []int{i}}), "@jobs/42")
		k := c.Client("new", ClientConfig{})
		c.Crash(i)
		crashed := time.Now()
		if _, err := k.TryAcquire(c.within(3*time.Second), "@jobs/42"); err == nil ||
			!strings.Contains(err.Error(), "the delegate of @jobs at "+c.Addr(i)) {
			c.t.Errorf("got %v, want an error that names the delegate", err)
		}
		connErr := clienthook.Of(k.Client).ConnectionErr("@jobs/42")
		if connErr == nil || !strings.Contains(connErr.Error(), "the delegate of @jobs") {
			c.t.Errorf("ConnectionErr: got %v, want an error that names the delegate", connErr)
		}
		c.Restart(i)
		time.Sleep(5 * time.Second)
		if got := c.Node(c.Leader()).Status().Domains; len(got) != 1 || !got[0].Blocked {
			c.t.Errorf("got %+v after the restart, want the domain blocked", got)
		}
		c.hold(k, "@jobs/42")
		if took := time.Since(crashed); old.Err() == nil || took < domainTTL-timing.DomainRenewInterval ||
			took > domainTTL+2*time.Second {
			c.t.Errorf("granted after %v with the old lease at %v, want about %v", took, old.Err(), domainTTL)
		}
	})
}

func TestMembersForwardToUnreachableDelegate(t *testing.T) {
	for name, fault := range map[string]func(*Cluster, string, string){
		"dropped": (*Cluster).Cut, "refused": func(c *Cluster, from, to string) { c.Net.Refuse(from, to) },
	} {
		t.Run(name, func(t *testing.T) {
			once(t, Config{}, func(c *Cluster) {
				first := c.hold(c.Client("near", ClientConfig{Nodes: []int{0}}), "@jobs/42")
				k := c.Client("far", ClientConfig{Nodes: []int{1}})
				fault(c, "far", c.Host(0))
				if s, err := k.Get(c.within(5*time.Second), "@jobs/42"); err != nil || s.Token != first.Token() {
					c.t.Errorf("got %+v, %v, want token %v", s, err, first.Token())
				}
				changes, granted := c.watch(k, "@jobs/"), c.timeGrant(k, "@jobs/42", 0)
				h := c.hold(k, "@jobs/43")
				time.Sleep(2 * leases.DefaultTTL)
				c.expect("the forwarded lease", h.Err(), nil)
				first.Release(context.Background())
				<-granted
				c.wantChanges(changes, leases.ChangeGranted, leases.ChangeReleased, leases.ChangeGranted)
				c.wantDelegate("@jobs", 0)
			})
		})
	}
}

func TestClientFollowsRedirectToDelegate(t *testing.T) {
	once(t, Config{}, func(c *Cluster) {
		delegate, other := (c.Leader()+1)%3, (c.Leader()+2)%3
		c.hold(c.Client("first", ClientConfig{Nodes: []int{delegate}}), "@jobs/1")
		k := c.Client("second", ClientConfig{Nodes: []int{other}})
		c.hold(k, "@jobs/2")
		c.Pause(other)
		_, err := k.TryAcquire(c.within(10*time.Millisecond), "@jobs/3")
		c.expect("an acquire without the configured member", err, nil)
		c.Resume(other)
	})
}

func TestDelegatedNamesSupportAllOperations(t *testing.T) {
	once(t, Config{}, func(c *Cluster) {
		ctx := c.within(time.Minute)
		a, b := c.Client("a", ClientConfig{Nodes: []int{0}}), c.Client("b", ClientConfig{Nodes: []int{1}})
		changes := c.watch(b, "@jobs/")
		if s, err := b.Get(ctx, "@jobs/42"); err != nil || s.Held {
			c.t.Errorf("free domain: got %+v, %v", s, err)
		}
		c.wantDelegate("@jobs", -1)

		first := c.hold(a, "@jobs/42")
		_, err := b.TryAcquire(ctx, "@jobs/42")
		c.expect("a second holder", err, leases.ErrHeld)
		c.waitSynced()
		embedded := client.New(c.Node(2))
		defer embedded.Close(ctx)
		progress, err := embedded.CheckpointOf(ctx, "@jobs/42", first.Token(), first.Proof())
		if err != nil {
			c.t.Fatal(err)
		}
		c.expect("a checkpoint", progress.Put(ctx, []byte("half")), nil)
		granted := make(chan *Hold)
		go func() { granted <- c.hold(b, "@jobs/42") }()
		time.Sleep(time.Second)
		waiters, err := b.Queue(ctx, "@jobs/42")
		if err != nil || len(waiters) != 1 {
			c.t.Fatalf("got waiters %+v, %v", waiters, err)
		}
		if ok, err := first.Transfer(ctx, waiters[0].ID); !ok || err != nil {
			c.t.Errorf("transfer: got %v, %v", ok, err)
		}
		second := <-granted
		c.expect("a stale checkpoint", progress.Put(ctx, []byte("all")), checkpoints.ErrStale)
		if check, err := b.Check(ctx, "@jobs/42", first.Token()); err != nil ||
			check.TokenState != leases.TokenSuperseded {
			c.t.Errorf("got %+v, %v, want a superseded token", check, err)
		}
		for prefix, want := range map[string]string{"": "@jobs", "@jobs/": "@jobs/42"} {
			if page, err := c.Node(2).List(ctx, prefix, "", 10); err != nil || len(page.Leases) != 1 ||
				page.Leases[0].Name != want {
				c.t.Errorf("list %q: got %+v, %v, want %s", prefix, page, err, want)
			}
		}
		time.Sleep(2 * time.Second)
		if got, want := c.Node(2).Status().Domains, (node.Domain{
			Name: "@jobs", Delegate: c.Host(0), Reported: true, Leases: 1,
		}); len(got) != 1 || got[0] != want {
			c.t.Errorf("got status %+v, want %+v", got, want)
		}
		_, err = c.Operator("operator").Break(ctx, 0, leases.Ref{Name: "@jobs/42", Token: second.Token()}, false, 0)
		c.expect("break", err, nil)
		<-second.Done()
		c.wantChanges(changes, leases.ChangeGranted, leases.ChangeTransferred, leases.ChangeBroken)
	})
}

func TestDomainsAreLimitedAndReleasedWhenIdle(t *testing.T) {
	large(t)
	once(t, Config{Configure: func(c *node.Config) { c.MaxDomains = 2 }}, func(c *Cluster) {
		ctx, k := c.within(time.Hour), c.Client("k", ClientConfig{Nodes: []int{0}})
		busy := c.hold(k, "@busy/1")
		c.hold(k, "@idle/1").Release(ctx)
		for i := range 4 { // the other two members have room
			c.hold(k, fmt.Sprintf("@more%d/1", i))
			time.Sleep(time.Second) // until the delegate has reported it
		}
		_, err := k.TryAcquire(ctx, "@seventh/1")
		c.expect("a seventh domain", err, leases.ErrExhausted)
		if _, err := k.Acquire(ctx, "@busy/2", client.WithTTL(time.Minute)); !errors.Is(err, leases.ErrInvalid) ||
			!strings.Contains(err.Error(), "at most 20s") {
			c.t.Errorf("a long TTL: got %v, want the limit", err)
		}
		waited, err := k.Acquire(ctx, "@seventh/1")
		if err != nil {
			c.t.Fatalf("waiting for room: %v", err)
		}
		if s, err := k.Get(ctx, "@idle"); err != nil || s.Held || s.Last.Reason != leases.ReasonReleased {
			c.t.Errorf("got %+v, %v, want the idle domain released", s, err)
		}
		c.expect("the busy domain's lease", busy.Err(), nil)
		waited.Release(ctx)
		time.Sleep(time.Minute + 3*time.Second)
		c.hold(k, "@idle/1")
	})
}

func TestPinnedDomainReturnsToItsSite(t *testing.T) {
	large(t)
	config := TwoSites()
	config.Configure = func(c *node.Config) { c.DomainSites = map[string]string{"@jobs": "b"} }
	once(t, config, func(c *Cluster) {
		c.eventually("n1 reaches every member", func() bool {
			return !slices.ContainsFunc(c.Node(0).Status().Members, func(m node.Member) bool { return !m.Reachable })
		})
		atA := ClientConfig{Site: "a", Nodes: []int{0, 1}}
		job := c.StartJob("@jobs/42", atA)
		c.wantDelegate("@jobs", 2)
		c.Stop(2)
		c.wantDelegate("@jobs", 3)
		c.Restart(2)
		time.Sleep(5 * time.Second)
		c.CheckJobs(job)

		c.KillSite("b")
		h := c.hold(c.Client("standby", atA), "@jobs/42")
		c.Restart(2)
		c.Restart(3)
		time.Sleep(time.Minute)
		c.wantDelegate("@jobs", 2)
		c.expect("the moved lease", h.Err(), nil)
	})
}

// The delegate's connection to the restarted member is still in its backoff. A member without a
// disk has not contacted the delegate either.
func TestHandoverToMemberThatJustRestarted(t *testing.T) {
	large(t)
	for name, disks := range map[string]bool{"disks": true, "memory": false} {
		t.Run(name, func(t *testing.T) {
			config := TwoSites()
			config.Disks, config.RebootstrapAfter = disks, time.Hour
			once(t, config, func(c *Cluster) {
				c.KillSite("b")
				c.WaitMode(authority.Fallback)
				h := c.hold(c.Client("k", ClientConfig{Site: "a", Nodes: []int{0, 1}}), "@jobs/42")
				c.Stop(0)
				time.Sleep(10 * time.Second)
				c.Restart(0)
				time.Sleep(200 * time.Millisecond)
				c.Stop(1)
				c.expect("release", h.Release(c.within(time.Minute)), nil)
			})
		})
	}
}

func TestEmptyDomainStaysAvailableIfItsReleaseFails(t *testing.T) {
	once(t, Config{Nodes: 5}, func(c *Cluster) {
		leader := c.Leader()
		delegate := (leader + 1) % c.Size()
		c.hold(c.Client("first", ClientConfig{Nodes: []int{delegate}}), "@jobs/42").Release(context.Background())
		time.Sleep(time.Second)
		c.Crash(leader)
		c.Stop(delegate)
		_, err := c.Client("second", ClientConfig{}).Acquire(c.within(domainTTL/4), "@jobs/42")
		c.expect("an acquire after the election", err, nil)
	})
}

// A grace period rejects the replacement, and outlasts the domain's leases.
func TestPinnedDomainDoesNotMoveInGracePeriod(t *testing.T) {
	large(t)
	once(t, Config{
		Nodes: 5, Sites: []string{"a", "a", "a", "b", "c"}, Arbiter: &setup.Settings{}, Disks: true,
		RebootstrapAfter: time.Hour,
		Configure:        func(c *node.Config) { c.DomainSites = map[string]string{"@jobs": "c"} },
	}, func(c *Cluster) {
		c.Stop(4)
		time.Sleep(5 * time.Second) // until the others stop referring the domain to it
		h := c.hold(c.Client("k", ClientConfig{Nodes: []int{3}}), "@jobs/42")
		c.wantDelegate("@jobs", 3)
		time.Sleep(25 * time.Second)
		c.KillSite("a")
		c.WaitMode(authority.Fallback)
		c.Restart(4)
		time.Sleep(domainTTL + 5*time.Second)
		c.expect("the lease", h.Err(), nil)
		c.eventually("the domain moves", func() bool { return c.delegate("@jobs") == 4 })
	})
}

func TestStatusShowsCrashedDelegateInFallback(t *testing.T) {
	config := TwoSites()
	config.RebootstrapAfter = time.Hour
	once(t, config, func(c *Cluster) {
		c.KillSite("b")
		c.WaitMode(authority.Fallback)
		c.hold(c.Client("k", ClientConfig{Nodes: []int{0, 1}}), "@jobs/42")
		i := c.delegate("@jobs")
		c.Crash(i)
		time.Sleep(leases.DefaultTTL / 2) // the holder's renewal makes the other node read the shard
		got, want := c.Node(1-i).Status().Domains, node.Domain{Name: "@jobs", Delegate: c.Host(i), Blocked: true}
		if mode := c.Root().Mode; mode != authority.Fallback || len(got) != 1 || got[0] != want {
			c.t.Errorf("got %+v in mode %s, want %+v in fallback mode", got, mode, want)
		}
	})
}

func TestClientReturnsToRestartedDelegateWithoutForwarding(t *testing.T) {
	once(t, Config{}, func(c *Cluster) {
		k := c.Client("k", ClientConfig{})
		c.hold(k, "@jobs/1")
		for i := range 2 {
			c.Stop(i)
			time.Sleep(time.Second)
			c.hold(k, "@jobs/2").Release(context.Background())
			c.Restart(i)
			time.Sleep(3 * time.Second)
		}
		c.wantDelegate("@jobs", 0)
		c.Cut("k", c.Host(1))
		c.Cut("k", c.Host(2))
		_, err := k.TryAcquire(c.within(10*time.Millisecond), "@jobs/2")
		c.expect("an acquire without the other members", err, nil)
	})
}

func TestDelegateCutOffFromLeaderKeepsItsDomain(t *testing.T) {
	once(t, Config{}, func(c *Cluster) {
		leader := c.Leader()
		delegate := (leader + 1) % 3
		h := c.hold(c.Client("k", ClientConfig{Nodes: []int{delegate}}), "@jobs/1")
		c.Partition([]string{c.Host(leader)}, []string{c.Host(delegate)})
		time.Sleep(domainTTL + leases.DefaultTTL)
		c.expect("the lease", h.Err(), nil)
	})
}

// The members disagree while a pin is changed by a rolling restart.
func TestDomainIsTakenDespiteOpposingPins(t *testing.T) {
	config := TwoSites()
	config.Configure = func(c *node.Config) {
		c.DomainSites = map[string]string{"@jobs": map[string]string{"a": "b", "b": "a"}[c.Site]}
	}
	once(t, config, func(c *Cluster) { c.hold(c.Client("k", ClientConfig{}), "@jobs/1") })
}
