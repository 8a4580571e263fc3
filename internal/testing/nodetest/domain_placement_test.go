package nodetest

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

const (
	// domainMoveTime is enough for a request to reach the delegate, and for the handover.
	domainMoveTime = 2500 * time.Millisecond
	// minUptime is how long a member must have been up before a running delegate moves a domain to it.
	minUptime = 30 * time.Second
	// maxDomainPause is how long a handover may delay an acquire and its release. It allows for a
	// leader change between the sites, but not for a request that times out.
	maxDomainPause = 1800 * time.Millisecond
)

// domainUser is a client in a member's process.
type domainUser struct {
	*Client
	direct directCounts
}

func (c *Cluster) domainUser(i int) *domainUser {
	u := new(domainUser)
	u.Client = c.embed("user-"+c.Host(i), i, c.Node(i), &u.direct)
	return u
}

// use acquires and releases a name in the domain, and reports whether that took the direct path.
func (u *domainUser) use(domain string) bool {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	began := time.Now()
	before := u.direct.grants.Load()

	h, err := u.Acquire(ctx, domain+"/"+u.Name)
	if err == nil {
		err = h.Release(ctx)
	}
	if took := time.Since(began); err != nil || took > maxDomainPause {
		u.cluster.Violationf("%s used %s for %v, with error %v", u.Name, domain, took, err)
	}
	return u.direct.grants.Load() > before
}

// keepUsing uses each domain at an interval until stop is called.
func (u *domainUser) keepUsing(interval time.Duration, domains ...string) (stop func()) {
	ctx, cancel := context.WithCancel(u.cluster.t.Context())

	var running sync.WaitGroup
	for _, domain := range domains {
		running.Go(func() {
			for ctx.Err() == nil {
				u.use(domain)
				time.Sleep(interval)
			}
		})
	}
	return func() {
		cancel()
		running.Wait()
	}
}

func (c *Cluster) requestDomain(i int, domain string) {
	c.t.Helper()
	c.expect("the request", c.Node(i).Domains().Request(domain), nil)
	time.Sleep(domainMoveTime)
}

// wantKnownDelegate checks what every running member says about a domain.
func (c *Cluster) wantKnownDelegate(domain string, delegate int) {
	c.t.Helper()

	for i := range c.Size() {
		if c.Node(i) == nil {
			continue
		}

		got, ok := c.Node(i).Domains().Delegate(domain)
		if !ok || got.Name != c.Host(delegate) || got.Address != c.Addr(delegate) || got.Local != (i == delegate) {
			c.t.Errorf("%s: got %+v, %v for %s, want %s", c.Host(i), got, ok, domain, c.Host(delegate))
		}
	}
}

// wantNoMoves checks that no delegation changes during d.
func (c *Cluster) wantNoMoves(d time.Duration) {
	c.t.Helper()

	list := func() (refs []leases.Ref) {
		page, err := c.Node(c.Leader()).List(c.within(time.Second), "", "", 100)
		c.expect("the list", err, nil)

		for _, l := range page.Leases {
			refs = append(refs, leases.Ref{Name: l.Name, Token: l.Token})
		}
		return refs
	}

	before := list()
	time.Sleep(d)
	if after := list(); len(before) == 0 || !slices.Equal(before, after) {
		c.t.Errorf("the delegations changed from %v to %v", before, after)
	}
}

func TestRequestedDomainMovesWithItsLeases(t *testing.T) {
	once(t, Config{}, func(c *Cluster) {
		time.Sleep(minUptime)

		held := c.hold(c.Client("holder", ClientConfig{}), "@jobs/held")

		c.requestDomain(1, "@jobs")
		c.wantKnownDelegate("@jobs", 1)

		c.requestDomain(2, "@jobs")
		c.wantNoMoves(35 * time.Second)

		c.Node(1).Domains().Withdraw("@jobs")
		time.Sleep(domainMoveTime)
		c.wantKnownDelegate("@jobs", 2)

		c.requestDomain(1, "@jobs")
		c.Stop(2)
		c.wantDelegate("@jobs", 1)
		c.expect("the release", held.Release(c.within(time.Second)), nil)
	})
}

func TestDomainsMoveOnlyToMemberWithMinUptime(t *testing.T) {
	large(t)

	config := Config{Nodes: 3, Sites: []string{"a", "a", "b"}}
	config.Configure = func(c *node.Config) { c.DomainSites = map[string]string{"@pinned": "b"} }

	once(t, config, func(c *Cluster) {
		// Member 0 gets all domains, and has them for long enough to move them.
		c.Stop(2)
		time.Sleep(5 * time.Second) // until the others stop referring @pinned to it

		defer c.domainUser(0).keepUsing(time.Second, "@requested", "@pinned", "@shared")()
		k := c.Client("holder", ClientConfig{Nodes: []int{0}})
		for i := range 3 { // so that it still has too many after the other moves
			c.hold(k, fmt.Sprintf("@own%d/held", i))
		}
		time.Sleep(minUptime)

		c.Restart(2)
		c.Stop(1)
		c.Restart(1)
		c.expect("readiness", c.Node(1).WaitReady(c.within(5*time.Second)), nil)

		c.requestDomain(1, "@requested")
		defer c.domainUser(1).keepUsing(time.Second, "@shared")()
		c.wantNoMoves(minUptime - 10*time.Second)
		for _, domain := range []string{"@requested", "@pinned", "@shared"} {
			c.wantDelegate(domain, 0)
		}

		time.Sleep(10*time.Second + domainMoveTime)
		c.wantDelegate("@requested", 1)
		c.wantDelegate("@pinned", 2)
		c.wantDelegate("@shared", 1)
	})
}

func TestStoppingDelegatePrefersMemberWithMinUptime(t *testing.T) {
	once(t, ephemeralConfig("a"), func(c *Cluster) {
		c.startReady(2)
		c.requestDomain(0, "@jobs")
		held := c.hold(c.Client("holder", ClientConfig{Nodes: []int{0, 1, 2}}), "@jobs/held")
		time.Sleep(minUptime)

		c.Start(2)
		c.expect("readiness", c.Node(2).WaitReady(c.within(5*time.Second)), nil)
		c.requestDomain(2, "@jobs")

		c.Stop(0)
		time.Sleep(domainMoveTime)
		c.wantKnownDelegate("@jobs", 1)

		c.Stop(1)
		c.wantKnownDelegate("@jobs", 2)
		c.expect("the release", held.Release(c.within(5*time.Second)), nil)
	})
}

// The client reconnects during the handover, so the old delegate may redirect it to its own member.
func TestClientTakesDirectPathWhenItsDomainArrives(t *testing.T) {
	once(t, Config{}, func(c *Cluster) {
		time.Sleep(minUptime)

		users := []*domainUser{c.domainUser(0), c.domainUser(1), c.domainUser(2)}
		leader := c.Leader()

		for turn := range 6 {
			i := (leader + turn) % len(users)

			// Let the domain arrive while the client's request is on its way to the old delegate.
			old := (i + len(users) - 1) % len(users)
			c.Net.Delay(c.Host(i), c.Host(old), 50*time.Millisecond, 0)

			stop := users[i].keepUsing(5*time.Millisecond, "@jobs")
			c.requestDomain(i, "@jobs")
			stop()

			if !users[i].use("@jobs") {
				c.t.Errorf("turn %d: the client at %s still uses the network", turn, c.Host(i))
			}
			c.Node(i).Domains().Withdraw("@jobs")
			c.Net.Delay(c.Host(i), c.Host(old), time.Millisecond, 0)
		}
	})
}

func TestRequestedDomainIsTakenAndKeptWithoutUse(t *testing.T) {
	once(t, Config{Configure: func(c *node.Config) { c.MaxDomains = 1 }}, func(c *Cluster) {
		domains := c.Node(0).Domains()
		if got, ok := domains.Delegate("@jobs"); ok {
			c.t.Errorf("got %+v for a free domain", got)
		}

		c.requestDomain(0, "@jobs")
		c.expect("a repeated request", domains.Request("@jobs"), nil)
		c.expect("a lease name", domains.Request("@jobs/1"), leases.ErrInvalid)
		c.expect("a second domain", domains.Request("@mail"), leases.ErrExhausted)

		c.requestDomain(1, "@jobs")
		c.wantNoMoves(65 * time.Second)

		c.Crash(0)
		time.Sleep(domainTTL + 6*time.Second)
		c.wantKnownDelegate("@jobs", 1)
	})
}

func TestRequestCrossesSitesUnlessDomainIsPinned(t *testing.T) {
	config := TwoSites()
	config.Configure = func(c *node.Config) { c.DomainSites = map[string]string{"@pinned": "b"} }

	once(t, config, func(c *Cluster) {
		time.Sleep(minUptime)

		k := c.Client("holder", ClientConfig{Site: "b", Nodes: []int{2}})
		for _, domain := range []string{"@pinned", "@jobs"} {
			c.hold(k, domain+"/held")
			c.requestDomain(0, domain)
		}
		c.wantDelegate("@jobs", 0)
		c.wantDelegate("@pinned", 2)

		c.requestDomain(3, "@pinned")
		c.wantDelegate("@pinned", 3)
	})
}

func TestRequestedDomainMovesInFallbackMode(t *testing.T) {
	once(t, TwoSites(), func(c *Cluster) {
		time.Sleep(minUptime)

		held := c.hold(c.Client("holder", ClientConfig{}), "@jobs/held")
		time.Sleep(3 * time.Second)

		_, err := c.Node(c.Leader()).Handover(c.within(time.Minute), string(authority.Fallback))
		c.expect("the handover", err, nil)

		c.requestDomain(3, "@jobs")
		time.Sleep(domainMoveTime) // for the members' reports
		c.wantKnownDelegate("@jobs", 3)
		c.expect("the release", held.Release(c.within(time.Second)), nil)
	})
}

func TestSharedDomainsSpreadWithinTheirSite(t *testing.T) {
	once(t, Config{Nodes: 4, Sites: []string{"a", "a", "a", "b"}}, func(c *Cluster) {
		time.Sleep(minUptime)

		own := []string{"@own1", "@own2", "@own3", "@own4"}
		shared := []string{"@s1", "@s2", "@s3", "@s4"}

		defer c.domainUser(0).keepUsing(time.Second, slices.Concat(own, shared)...)()
		time.Sleep(time.Second)
		stopSharing := c.domainUser(3).keepUsing(time.Second, shared...)
		time.Sleep(15 * time.Second)

		counts := make([]int, c.Size())
		for _, domain := range shared {
			counts[c.delegate(domain)]++
		}
		if want := []int{0, 2, 2, 0}; !slices.Equal(counts, want) {
			c.t.Errorf("got %v shared domains per member, want %v", counts, want)
		}
		for _, domain := range own {
			c.wantDelegate(domain, 0)
		}
		c.wantNoMoves(35 * time.Second)

		stopSharing()
		c.Stop(3)
		time.Sleep(10 * time.Second)
		for _, domain := range shared {
			c.wantDelegate(domain, 0) // their only user
		}
	})
}

// startReady starts the first n members, and waits until they are ready.
func (c *Cluster) startReady(n int) {
	for i := range n {
		c.Restart(i)
	}
	for i := range n {
		c.expect("readiness", c.Node(i).WaitReady(c.within(time.Minute)), nil)
	}
}

// stopAndDisconnect stops the first n members at random times within a period. Packets to a stopped
// member are dropped, as for a deleted pod.
func (c *Cluster) stopAndDisconnect(n int, period time.Duration) {
	var stops sync.WaitGroup
	for i := range n {
		delay := c.between(0, period)
		stops.Go(func() {
			time.Sleep(delay)
			c.Stop(i)
			c.Net.Pause(c.Host(i))
			c.t.Cleanup(func() { c.Net.Resume(c.Host(i)) })
		})
	}
	stops.Wait()
}

func TestDomainsReachMembersThatStay(t *testing.T) {
	for _, size := range []struct{ from, to int }{{6, 3}, {12, 2}} {
		t.Run(fmt.Sprintf("%d to %d", size.from, size.to), func(t *testing.T) {
			explore(t, scenario{config: ephemeralConfig("a", "b"), cost: uint64(size.from), run: func(c *Cluster) {
				c.startReady(size.from)

				stopping := size.from - size.to
				user := c.domainUser(size.from - 1)

				var domains []string
				for i := range stopping {
					domains = append(domains, fmt.Sprint("@d", i))
					c.expect("the request", c.Node(i).Domains().Request(domains[i]), nil)
				}
				time.Sleep(domainMoveTime)

				var held []*Hold
				for _, domain := range domains[1:] { // the first is usually empty
					held = append(held, c.hold(user.Client, domain+"/held"))
				}

				stop := user.keepUsing(50*time.Millisecond, domains...)
				c.stopAndDisconnect(stopping, c.between(time.Millisecond, time.Second))
				time.Sleep(time.Second)
				stop()

				for _, h := range held {
					if s, err := user.Get(c.within(time.Second), h.Name()); err != nil || !s.Held {
						c.Violationf("%s: got %+v, %v, want it held", h.Name(), s, err)
					}
				}
			}})
		})
	}
}

func TestStoppingDelegateSkipsMembersThatAreGone(t *testing.T) {
	once(t, ephemeralConfig("a"), func(c *Cluster) {
		c.startReady(5)
		c.requestDomain(4, "@jobs")
		c.requestDomain(3, "@jobs") // the best successor

		user := c.domainUser(0)
		held := c.hold(user.Client, "@jobs/held")
		defer user.keepUsing(50*time.Millisecond, "@jobs")()

		c.Pause(3)
		c.Stop(4)
		c.expect("the release", held.Release(c.within(time.Second)), nil)
	})
}

func TestStoppingDelegateRetriesHandoverAndRelease(t *testing.T) {
	once(t, ephemeralConfig("a"), func(c *Cluster) {
		c.startReady(3)
		c.requestDomain(2, "@empty")
		c.requestDomain(2, "@jobs")

		user := c.domainUser(0)
		held := c.hold(user.Client, "@jobs/held")

		for i := range 2 {
			c.Net.Refuse(c.Host(2), c.Host(i))
			c.Net.Break(c.Host(2), c.Host(i))
		}
		time.AfterFunc(500*time.Millisecond, c.Net.HealAll)
		c.Stop(2)

		user.use("@empty")
		c.expect("the release", held.Release(c.within(time.Second)), nil)
	})
}

func TestDomainOfCrashedEphemeralMemberIsSoonFree(t *testing.T) {
	large(t)

	for name, tc := range map[string]struct {
		afterLeader int
		limit       time.Duration
	}{
		"leader":   {0, 18 * time.Second},
		"follower": {1, 15 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			once(t, ephemeralConfig("a"), func(c *Cluster) {
				c.startReady(3)

				delegate := (c.Leader() + tc.afterLeader) % 3
				user := c.domainUser((delegate + 1) % 3)
				c.requestDomain(delegate, "@jobs")
				user.use("@jobs")

				c.CutArbiter(delegate) // or the Close that cleans up after the crash could hand over
				c.Crash(delegate)

				_, err := user.Acquire(c.within(tc.limit), "@jobs/42")
				c.expect("an acquire after the crash", err, nil)
			})
		})
	}
}

func TestLastMembersReleaseTheirEmptyDomains(t *testing.T) {
	explore(t, scenario{config: ephemeralConfig("a", "b"), cost: 5, run: func(c *Cluster) {
		c.startReady(3)

		domains := []string{"@d0", "@d1", "@d2"}
		for _, domain := range domains {
			for i := range 3 {
				c.expect("the request", c.Node(i).Domains().Request(domain), nil)
			}
		}
		time.Sleep(c.between(2*time.Second, 3*time.Second))
		c.stopAndDisconnect(3, 50*time.Millisecond)

		c.Start(3)
		c.expect("readiness", c.Node(3).WaitReady(c.within(10*time.Second)), nil) // before they could expire

		for _, domain := range domains {
			if s, err := c.Node(3).Get(c.within(time.Second), domain); err != nil || s.Held {
				c.Violationf("%s: got %+v, %v, want it free", domain, s, err)
			}
		}
	}})
}
