package nodetest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// In the soak tier, the scenarios in this file log the figures in docs/reference/capacity.md.

// usage counts arbiter requests and their DynamoDB capacity units.
type usage struct {
	reads, writes, rejected, readUnits, writeUnits float64
	rootWait                                       time.Duration // longest time in the queue
}

func (u usage) String() string {
	return fmt.Sprintf("%.0f writes/s (%.1f%% rejected), %.0f reads/s, %.0f WCU, %.0f RCU, root waited %v",
		u.writes, 100*u.rejected/u.writes, u.reads, u.writeUnits, u.readUnits, u.rootWait.Round(time.Millisecond))
}

// loadTest is a TwoSites cluster whose arbiter serves a FIFO queue at a fixed rate. A request that
// times out still uses its turn.
type loadTest struct {
	*Cluster
	holders     []*Client
	holds       []*Hold
	throttle    atomic.Bool // reject requests instead of building a long queue
	failScratch atomic.Bool // reject the requests with which a failback tests the arbiter

	mu   sync.Mutex // guards the fields below
	free time.Time  // when the queue becomes empty
	used usage
}

const unlimited = 1_000_000 // requests per second

// runLoadTest calls run and then checks that no lease was lost.
func runLoadTest(t *testing.T, seed uint64, shards uint32, rate int, run func(*loadTest)) {
	t.Helper()
	cfg := TwoSites()
	cfg.Arbiter.Shards.Count = shards
	runLoadTestOn(t, cfg, seed, rate, run)
}

func runLoadTestOn(t *testing.T, cfg Config, seed uint64, rate int, run func(*loadTest)) {
	t.Helper()
	roundTrip := cfg.ArbiterRoundTrip
	cfg.ArbiterRoundTrip = 0
	c := scenario{config: cfg, run: func(c *Cluster) {
		l := &loadTest{Cluster: c}
		l.setArbiter(arbiterState{rate: rate, roundTrip: roundTrip})
		run(l)
		lost := 0
		for _, h := range l.holds {
			if h.Err() != nil {
				lost++
			}
		}
		if lost > 0 {
			c.Violationf("lost %d of %d leases", lost, len(l.holds))
		}
	}}.play(t, seed, rules.Set{})
	if err := c.Check(5 * time.Minute); err != nil {
		t.Fatalf("%v\n%s", err, c.Schedule())
	}
}

// arbiterState describes how well the arbiter works.
type arbiterState struct {
	rate        int // requests per second
	roundTrip   time.Duration
	failPercent int
	lostPercent int
}

func (l *loadTest) setArbiter(a arbiterState) {
	oneWay := a.roundTrip / 2
	for i := range l.Size() {
		l.ArbiterLink(i).SetPlan(func(call faulty.Call) faulty.Fault {
			wait, ok := l.enqueue(call, a.rate)
			if !ok || rand.IntN(100) < a.failPercent {
				return faulty.Fault{Kind: faulty.Throttled, Before: faulty.Delay(l.True, a.roundTrip)}
			}
			if kind := sometimesLost(a.lostPercent); kind != faulty.None {
				return faulty.Fault{Kind: kind, After: func(ctx context.Context) { <-ctx.Done() }}
			}
			return faulty.Fault{After: faulty.Delay(l.True, oneWay), Before: func(ctx context.Context) {
				pause(ctx, oneWay+wait)
				l.count(l.arbiter, call)
			}}
		})
	}
}

func sometimesLost(percent int) faulty.Kind {
	if rand.IntN(100) >= percent {
		return faulty.None
	}
	return []faulty.Kind{faulty.LostRequest, faulty.LostResponse}[rand.IntN(2)]
}

func (l *loadTest) enqueue(call faulty.Call, rate int) (time.Duration, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	wait := max(time.Until(l.free), 0) + time.Second/time.Duration(rate)
	if l.throttle.Load() && wait > 100*time.Millisecond ||
		l.failScratch.Load() && strings.Contains(call.Key, "scratch/") {
		return 0, false
	}
	l.free = time.Now().Add(wait)
	if call.Key == authority.RootKey {
		l.used.rootWait = max(l.used.rootWait, wait)
	}
	return wait, true
}

func (l *loadTest) count(store arbiter.Store, call faulty.Call) {
	const overhead = 180 // bytes of an item's key and other attributes
	reg, _ := store.Load(context.Background(), call.Key)
	size := max(len(reg.Data), len(call.Write.Data)) + overhead
	l.mu.Lock()
	defer l.mu.Unlock()
	if !call.Swap {
		l.used.reads++
		l.used.readUnits += float64((size + 4095) / 4096)
		return
	}
	l.used.writes++
	l.used.writeUnits += float64((size + 1023) / 1024)
	if reg.Version != call.From {
		l.used.rejected++
	}
}

// measure waits for d. It returns the usage per second, and the least time that a lease had left.
func (l *loadTest) measure(d time.Duration) (usage, time.Duration) {
	l.mu.Lock()
	l.used = usage{}
	l.mu.Unlock()
	least := leases.Forever
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
		for i, h := range l.holds {
			least = min(least, h.Deadline().Sub(l.holders[i%len(l.holders)].Clock.Now()))
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	u, s := l.used, d.Seconds()
	u = usage{u.reads / s, u.writes / s, u.rejected / s, u.readUnits / s, u.writeUnits / s, u.rootWait}
	l.t.Logf("%v, least validity %v", u, least.Round(10*time.Millisecond))
	return u, least
}

// stopMargin is the time that a lease with the default TTL has left when its job gets SIGTERM.
var stopMargin = timing.KillMargin(leases.DefaultTTL) + timing.KillAfter(leases.DefaultTTL)

// checkValidity measures for d, in which each lease must have at least want left.
func (l *loadTest) checkValidity(d, want time.Duration) usage {
	u, least := l.measure(d)
	if least < want {
		l.Violationf("a lease had only %v left, want %v", least, want)
	}
	return u
}

// checkJobsRun measures for d, in which no job may be stopped.
func (l *loadTest) checkJobsRun(d time.Duration) { l.checkValidity(d, stopMargin) }

// checkHeadroom measures for one default TTL, in which no job may come close to SIGTERM.
func (l *loadTest) checkHeadroom() usage {
	return l.checkValidity(leases.DefaultTTL, stopMargin+timing.Headroom)
}

// hold adds clients, and acquires n leases at random times within one renewal interval. The new clients take
// turns in dialing the given nodes.
func (l *loadTest) hold(n, clients int, ttl time.Duration, nodes ...int) {
	for i := range clients {
		node := nodes[i%len(nodes)]
		l.holders = append(l.holders,
			l.Client(fmt.Sprint("holder", i), ClientConfig{Nodes: []int{node}, Site: l.cfg.Sites[node]}))
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	l.holds = make([]*Hold, n)
	errs := make([]error, n)
	var acquires sync.WaitGroup
	for i := range n {
		delay := time.Duration(l.Rand.Int64N(int64(timing.RenewInterval(ttl))))
		acquires.Go(func() {
			time.Sleep(delay)
			l.holds[i], errs[i] = l.holders[i%len(l.holders)].Acquire(ctx, fmt.Sprint("jobs/", i), client.WithTTL(ttl))
		})
	}
	acquires.Wait()
	for _, err := range errs {
		if err != nil {
			l.t.Fatal(err)
		}
	}
}

// churn makes the holders try to acquire and release perSecond new names until stop is called.
func (l *loadTest) churn(perSecond int) (stop func() (granted, refused int64)) {
	var granted, refused atomic.Int64
	var running sync.WaitGroup
	ctx, cancel := context.WithCancel(context.Background())
	running.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			running.Go(func() {
				switch h, err := l.holders[i%len(l.holders)].TryAcquire(ctx, fmt.Sprint("new/", i)); {
				case err == nil:
					granted.Add(1)
					h.Release(ctx)
				case errors.Is(err, leases.ErrExhausted):
					refused.Add(1)
				}
			})
			pause(ctx, time.Second/time.Duration(perSecond))
		}
	})
	return func() (int64, int64) {
		cancel()
		running.Wait()
		l.t.Logf("%d granted, %d refused", granted.Load(), refused.Load())
		return granted.Load(), refused.Load()
	}
}

func (l *loadTest) failover() error {
	_, err := l.Node(l.Leader()).Handover(l.t.Context(), "fallback")
	return err
}

func TestHandoverThroughQueuedArbiterLosesNoLease(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	const ttl = 30 * time.Second
	for seed := range tier.Seeds(t, 1, 20) {
		runLoadTest(t, seed, leases.DefaultShards, 350, func(l *loadTest) {
			l.hold(tier.Size(200, 1000), []int{4, 1, 2, 10, 20, 40, 60, 100, 250, 1000}[seed%10], ttl, 0, 1, 2, 3)
			if err := l.failover(); err != nil {
				l.t.Fatal(err)
			}
			l.measure(ttl + 5*time.Second)
		})
	}
}

func TestHandoverIsRefusedIfArbiterIsTooSlow(t *testing.T) {
	race.SkipSlow(t)
	t.Parallel()
	runLoadTest(t, 0, leases.DefaultShards, tier.Size(30, 150), func(l *loadTest) {
		l.hold(tier.Size(100, 1000), 4, leases.DefaultTTL, 0, 1, 2, 3)
		before := l.Root().Epoch
		if err := l.failover(); !errors.Is(err, leases.ErrExhausted) ||
			!strings.Contains(err.Error(), "requests per second") {
			l.Violationf("got %v, want a refusal that names the request rate", err)
		}
		time.Sleep(2 * defaults.OutageTimeout)
		if root := l.Root(); root.Epoch != before {
			l.Violationf("the cluster moved to epoch %d (%s)", root.Epoch, root.Mode)
		}
	})
}

func TestSteadyFallbackLimitsWrites(t *testing.T) {
	large(t)
	t.Parallel()
	scale := tier.Size(8, 1) // divides the shards, leases and limits alike
	for _, tc := range []struct {
		name           string
		tier           tier.Tier
		clients, churn int
		ttl            time.Duration
		partition      bool
	}{
		{"separate clients", tier.Fast, tier.Size(40, 1000), 0, leases.DefaultTTL, false},
		{"separate clients with TTL 30s", tier.Soak, 1000, 0, 30 * time.Second, false},
		{"few clients", tier.Soak, 4, 0, leases.DefaultTTL, false},
		{"few clients with TTL 30s", tier.Soak, 4, 0, 30 * time.Second, false},
		{"new grants", tier.Soak, 1000, 5, leases.DefaultTTL, false},
		{"partition", tier.Soak, 1000, 0, leases.DefaultTTL, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			tier.Require(t, tc.tier)
			runLoadTest(t, 0, uint32(leases.DefaultShards/scale), unlimited, func(l *loadTest) {
				l.enterFallback()
				l.hold(1000/scale, tc.clients, tc.ttl, 0, 1, 2, 3)
				if tc.churn > 0 {
					defer l.churn(tc.churn)()
				}
				time.Sleep(12 * time.Second)
				if tc.partition {
					l.PartitionSite("a")
				}
				u, least := l.measure(tc.ttl)
				if !tc.partition && (u.writes > float64(200/scale) || u.rejected >= 0.05*u.writes) {
					l.Violationf("got %v, want at most %d writes/s and under 5%% rejected", u, 200/scale)
				}
				if want := tc.ttl - timing.RenewInterval(tc.ttl) - 2*time.Second; least < want {
					l.Violationf("a lease had only %v left, want %v", least, want)
				}
			})
		})
	}
}

func TestTakeoverAndFailbackLoseNoLease(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	runLoadTest(t, 0, leases.DefaultShards, unlimited, func(l *loadTest) {
		lost, other := l.LeaderSite()
		l.hold(tier.Size(200, 10_000), tier.Size(4, 200), leases.DefaultTTL, l.NodesAt(other)...)
		l.KillSite(lost)
		l.checkHeadroom()
		l.WaitMode(authority.Fallback)
		l.measure(timing.RenewInterval(leases.DefaultTTL))
		for _, i := range l.NodesAt(lost) {
			l.Start(i)
		}
		l.WaitMode(authority.Raft)
		l.checkHeadroom()
	})
}

func TestOverloadRejectsGrantsAndKeepsLeases(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	t.Run("queued", func(t *testing.T) { testOverload(t, false) })
	t.Run("throttled", func(t *testing.T) {
		tier.Require(t, tier.Soak)
		testOverload(t, true)
	})
}

func testOverload(t *testing.T, throttle bool) {
	runLoadTest(t, 0, leases.DefaultShards, tier.Size(150, 350), func(l *loadTest) {
		l.enterFallback()
		l.hold(tier.Size(200, 1000), tier.Size(8, 100), leases.DefaultTTL, 0, 1, 2, 3)
		l.throttle.Store(throttle)
		stop := l.churn(tier.Size(60, 500))
		u := l.checkHeadroom()
		var waiter sync.WaitGroup
		defer waiter.Wait()
		waiter.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
			defer cancel()
			if _, err := l.holders[0].Acquire(ctx, "waiter"); err != nil {
				l.Violationf("a waiting acquire did not outlast the overload: %w", err)
			}
		})
		if granted, refused := stop(); granted == 0 || refused == 0 {
			l.Violationf("%d acquires were granted and %d refused, want some of each", granted, refused)
		}
		if u.rootWait >= defaults.RequestTimeout {
			l.Violationf("a request for the root register waited %v", u.rootWait)
		}
	})
}

// Each of these calls uses the same arbiter as the renewals in fallback mode.
func TestReadersEndNoLease(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	type call func(ctx context.Context, n *node.Node, i int) error
	readJobState := func(ctx context.Context, n *node.Node, i int) (err error) {
		switch i % 3 {
		case 0:
			_, err = n.Runs().Jobs(ctx, "")
		case 1:
			_, err = n.Runs().List(ctx, runs.ListRequest{Lease: "job", Key: "k", Limit: 1})
		default:
			key := checkpoints.Key{Lease: "job", Name: "k"}
			_, err = n.Checkpoints().Get(ctx, key, checkpoints.ReadRequest{Complete: true})
		}
		return err
	}
	for name, tc := range map[string]struct {
		throttle bool
		callers  int
		call     call
	}{
		"job state, queued":    {false, 200, readJobState},
		"job state, throttled": {true, 200, readJobState},
		"leases": {true, 50, func(ctx context.Context, n *node.Node, i int) (err error) {
			if i%10 == 0 {
				_, err = n.List(ctx, "tenant/", "", 1)
			} else {
				_, err = n.Get(ctx, fmt.Sprint("tenant/", i))
			}
			return err
		}},
	} {
		t.Run(name, func(t *testing.T) {
			runLoadTest(t, 0, leases.DefaultShards, 120, func(l *loadTest) {
				l.hold(32, 4, leases.DefaultTTL, 2, 3)
				l.throttle.Store(tc.throttle)
				ctx, stop := context.WithCancel(context.Background())
				var callers sync.WaitGroup
				defer callers.Wait()
				defer stop()
				var served atomic.Int64
				for i := range 2 * tc.callers {
					n := l.Node(2 + i%2)
					callers.Go(func() {
						for ; ctx.Err() == nil; pause(ctx, 200*time.Millisecond) {
							if tc.call(ctx, n, i/2) == nil {
								served.Add(1)
							}
						}
					})
				}
				time.Sleep(5 * time.Second)
				l.KillSite("a")
				time.Sleep(time.Second)
				served.Store(0)
				// So small an arbiter leaves no headroom in a takeover, even without readers.
				l.checkJobsRun(leases.DefaultTTL)
				if served.Load() == 0 {
					l.Violationf("no call was served after the site loss")
				}
			})
		})
	}
}

// In a partition, both sites write every shard. That is the most that a takeover asks of the stores.
func TestListsGiveWayToATakeover(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	const rate = 400 // the least in docs/reference/capacity.md
	explore(t, scenario{config: ThreeClouds(), cost: 50, run: func(c *Cluster) {
		var listed atomic.Int64
		for i := range c.stores {
			c.Store(i).limitRate(rate)
		}
		l := &loadTest{Cluster: c}
		l.hold(200, 20, leases.DefaultTTL, 0, 1, 2, 3)
		ctx, stop := context.WithCancel(context.Background())
		var callers sync.WaitGroup
		for i := range c.Size() {
			c.ArbiterLink(i).SetPlan(func(call faulty.Call) (none faulty.Fault) {
				if strings.Contains(call.Key, "runs/") {
					listed.Add(1)
				}
				return none
			})
			for range 5 {
				callers.Go(func() {
					for ; ctx.Err() == nil; pause(ctx, 200*time.Millisecond) {
						c.Node(i).Runs().List(ctx, runs.ListRequest{Lease: "job", Limit: runs.MaxPage})
					}
				})
			}
		}
		time.Sleep(3 * time.Second)
		c.PartitionSite("a")
		c.WaitMode(authority.Fallback)
		time.Sleep(time.Second)
		listed.Store(0)
		l.checkJobsRun(1500 * time.Millisecond)
		if n := listed.Load(); n == 0 || n > rate/10 {
			c.Violationf("the lists made %d reads during the first renewals, want 1 to %d", n, rate/10)
		}
		l.checkJobsRun(8 * time.Second)
		stop()
		callers.Wait()
		time.Sleep(5 * time.Second) // the queues drain
	}})
}

// The usage is that of the third store. Holders are at both sites, and dial only their own.
func TestLoadOnThreeStoresLosesNoLease(t *testing.T) {
	tier.Require(t, tier.Soak)
	explore(t, scenario{config: ThreeClouds(), cost: 50, run: func(c *Cluster) {
		l := &loadTest{Cluster: c}
		count := l.count
		c.Store(2).Observe.Store(&count)
		phase := func(name string) {
			t.Log(name)
			l.checkHeadroom()
		}
		l.hold(1000, 1000, leases.DefaultTTL, 0, 1, 2, 3)
		phase("Raft mode")
		c.PartitionSite("a")
		phase("takeover in a partition")
		phase("partition")
		c.Store(0).Silence()
		phase("partition, one store down")
		c.HealAll()
		phase("failback, one store down")
		c.Store(0).SetFault(nil)
		c.waitRedundant()
		l.handOver("fallback")
		phase("handover")
		phase("fallback")
	}})
}

// While failbacks fail, each member forms a group of its own. They must not all test the arbiter at once.
func TestFailbackAfterFailedAttemptsNeedsLittleCapacity(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	runLoadTest(t, 0, leases.DefaultShards, 100, func(l *loadTest) {
		l.hold(4, 2, leases.DefaultTTL, 0, 1)
		l.failScratch.Store(true)
		l.KillSite("b")
		time.Sleep(2 * time.Minute)
		for _, i := range l.NodesAt("b") {
			l.Start(i)
		}
		time.Sleep(3 * time.Minute)
		l.failScratch.Store(false)
		l.checkJobsRun(3 * time.Minute)
		if root := l.Root(); root.Mode != authority.Raft {
			l.Violationf("the cluster is in %s mode: %s", root.Mode, root.Failback.Cause)
		}
	})
}

func TestRunsAreListedThroughASmallArbiter(t *testing.T) {
	t.Parallel()
	runLoadTest(t, 0, leases.DefaultShards, 60, func(l *loadTest) {
		conn, err := transport.Dial(transport.DialConfig{Addrs: l.Addrs(), Network: l.Net.Host("operator")})
		if err != nil {
			l.t.Fatal(err)
		}
		defer conn.Close()
		ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
		defer cancel()
		if _, err := conn.Runs().List(ctx, runs.ListRequest{Lease: "job", Limit: runs.MaxPage}); err != nil {
			l.Violationf("%w", err)
		}
	})
}
