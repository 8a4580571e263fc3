package nodetest

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
)

const promptRoundTrip = 20 * time.Millisecond

// enterFallback returns once every node serves in fallback mode.
func (l *loadTest) enterFallback() {
	l.handOver("fallback")
	time.Sleep(time.Second)
}

// These are the limits in docs/reference/capacity.md. The leases use every shard.
func TestDegradedArbiterStopsNoJob(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	cfg := TwoSites()
	cfg.Policy = twoRules
	rate := func(n int) arbiterState { return arbiterState{rate: n, roundTrip: promptRoundTrip} }
	slow := func(d time.Duration) arbiterState { return arbiterState{rate: unlimited, roundTrip: d} }
	failing, lossy := rate(unlimited), rate(unlimited)
	failing.failPercent, lossy.lostPercent = 30, 20
	for _, tc := range []struct {
		name     string
		throttle bool
		// Members in a partition share the shards, so their takeover needs the most.
		limit, partitionTakeover arbiterState
	}{
		{"queued", false, rate(100), rate(200)},
		{"throttled", true, rate(100), rate(200)},
		{"slow", false, slow(600 * time.Millisecond), slow(400 * time.Millisecond)},
		{"failing", false, failing, failing},
		{"lossy", false, lossy, lossy},
	} {
		for _, fault := range []string{"fallback mode", "partition in fallback mode", "site loss", "partition"} {
			for _, clients := range []int{10, 400} {
				name := fmt.Sprint(tc.name, "/", fault, "/", clients)
				t.Run(name, func(t *testing.T) {
					if name != "queued/site loss/10" && name != "throttled/partition in fallback mode/10" &&
						name != "lossy/site loss/10" {
						tier.Require(t, tier.Soak)
					}
					runLoadTestOn(t, cfg, 0, unlimited, func(l *loadTest) {
						state, nodes := tc.limit, []int{2, 3, 0, 1}
						switch fault {
						case "site loss":
							nodes = nodes[:2]
						case "partition":
							state = tc.partitionTakeover
						default:
							l.enterFallback()
						}
						l.hold(400, clients, leases.DefaultTTL, nodes...)
						l.throttle.Store(tc.throttle)
						l.setArbiter(state)
						switch fault {
						case "site loss":
							l.KillSite("a")
						case "partition", "partition in fallback mode":
							l.PartitionSite("a")
						}
						l.checkJobsRun(leases.DefaultTTL)
						if fault == "fallback mode" && state.rate == unlimited { // fewer grants would not help
							l.checkNewJobsStart()
						}
						l.setArbiter(arbiterState{rate: unlimited, roundTrip: promptRoundTrip})
					})
				})
			}
		}
	}
}

func TestSlowerArbiterEndsNoShortLease(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	const ttl = 5 * time.Second
	cfg := TwoSites()
	cfg.Policy = twoRules
	runLoadTestOn(t, cfg, 0, unlimited, func(l *loadTest) {
		l.enterFallback()
		l.hold(100, 20, ttl, 0, 1, 2, 3)
		l.setArbiter(arbiterState{rate: unlimited, roundTrip: 350 * time.Millisecond})
		l.checkValidity(3*ttl, 0)
	})
}

// impatient hides fallback mode from a client, which then times out as earlier releases do.
type impatient struct{ leases.Backend }

func (b impatient) Open(
	ctx context.Context, id leases.ID, domain string, events func(leases.Event),
) (leases.Session, error) {
	s, err := b.Backend.Open(ctx, id, domain, events)
	if err != nil {
		return nil, err
	}
	return impatientSession{s}, nil
}

type impatientSession struct{ leases.Session }

func (s impatientSession) Info() leases.Info {
	info := s.Session.Info()
	info.Shards = 0
	return info
}

func TestCongestionDelaysNoRenewalBeyondItsTimeout(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	runLoadTest(t, 0, leases.DefaultShards, unlimited, func(l *loadTest) {
		l.enterFallback()
		for node, site := range l.cfg.Sites {
			l.holders = append(l.holders, l.Client(fmt.Sprint("holder", node), ClientConfig{
				Nodes: []int{node}, Site: site, Backend: func(b leases.Backend) leases.Backend { return impatient{b} },
			}))
		}
		l.hold(100, 0, leases.DefaultTTL)
		l.setArbiter(arbiterState{rate: unlimited, roundTrip: promptRoundTrip, failPercent: 25})
		l.PartitionSite("a")
		l.checkValidity(leases.DefaultTTL, 9*time.Second)
	})
}

// A client waits for a slow arbiter, but not for a node that cannot renew.
func TestHolderLeavesAFailedNodeAtASlowArbiter(t *testing.T) {
	large(t)
	t.Parallel()
	const roundTrip = 300 * time.Millisecond
	for name, fail := range map[string]func(l *loadTest){
		"paused": func(l *loadTest) { l.Pause(0) },
		"cut off from the arbiter": func(l *loadTest) {
			l.ArbiterLink(0).SetPlan(func(faulty.Call) faulty.Fault {
				return faulty.Fault{Kind: faulty.LostRequest, After: func(ctx context.Context) { <-ctx.Done() }}
			})
		},
		"can only read": func(l *loadTest) {
			l.ArbiterLink(0).SetPlan(func(call faulty.Call) faulty.Fault {
				if call.Swap {
					return faulty.Fault{Kind: faulty.LostRequest}
				}
				return faulty.Fault{}
			})
		},
	} {
		for _, n := range []int{1, 30} {
			t.Run(fmt.Sprint(name, "/", n), func(t *testing.T) {
				runLoadTest(t, 0, leases.DefaultShards, unlimited, func(l *loadTest) {
					l.enterFallback()
					l.holders = []*Client{l.Client("holder", ClientConfig{Site: "a", Nodes: []int{0, 1, 2, 3}})}
					l.hold(n, 0, leases.DefaultTTL)
					l.setArbiter(arbiterState{rate: unlimited, roundTrip: roundTrip})
					time.Sleep(10 * time.Second)
					fail(l)
					defer l.Resume(0)
					l.checkValidity(leases.DefaultTTL, 9*time.Second)
					l.setArbiter(arbiterState{rate: unlimited, roundTrip: promptRoundTrip})
				})
			})
		}
	}
}

// A scheduler may skip a job whose lease is held, so a free one must not look like that.
func TestWaiterIsNotToldThatAFreeNameIsHeld(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	runLoadTest(t, 0, leases.DefaultShards, 100, func(l *loadTest) {
		l.enterFallback()
		l.hold(100, 4, leases.DefaultTTL, 0, 1, 2, 3)
		defer l.churn(100)()
		time.Sleep(5 * time.Second)
		var refused atomic.Int64
		var waiters sync.WaitGroup
		for i := range 20 {
			waiters.Go(func() {
				_, err := l.holders[i%4].Acquire(l.within(time.Second), fmt.Sprint("free/", i))
				if errors.Is(err, leases.ErrHeld) {
					l.Violationf("got %w", err)
				} else if errors.Is(err, leases.ErrExhausted) {
					refused.Add(1)
				}
			})
			time.Sleep(200 * time.Millisecond)
		}
		if waiters.Wait(); refused.Load() == 0 {
			l.Violationf("no waiter was refused")
		}
	})
}
