package nodetest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

const (
	slowRoundTrip = 600 * time.Millisecond // the tested limit in docs/reference/capacity.md
	cliTimeout    = 15 * time.Second       // the default of --timeout
)

// slowArbiter adds a round trip to every member's calls to the arbiter.
func (c *Cluster) slowArbiter(roundTrip time.Duration) {
	half := faulty.Delay(c.True, roundTrip/2)
	for i := range c.Size() {
		c.ArbiterLink(i).SetPlan(func(faulty.Call) faulty.Fault { return faulty.Fault{Before: half, After: half} })
	}
}

// slowArbiterConfig has the default timeouts, and no latency until slowArbiter adds it.
func slowArbiterConfig() Config {
	cfg := TwoSites()
	cfg.ArbiterRoundTrip = 0
	return cfg
}

// inBothModes runs test on a new cluster in Raft mode, and on one in fallback mode.
func inBothModes(t *testing.T, test func(*testing.T, *Cluster)) {
	for _, mode := range []authority.Mode{authority.Raft, authority.Fallback} {
		t.Run(string(mode), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				c := New(t, slowArbiterConfig())
				c.mustAcquire("other", "raises-the-ceiling", client.DefaultTTL)
				time.Sleep(2 * defaults.OutageTimeout)
				if mode == authority.Fallback {
					c.Partition([]string{"n1", "n2"}, []string{"n3", "n4"})
					c.WaitMode(mode)
					time.Sleep(2 * defaults.OutageTimeout)
				}
				test(t, c)
			})
		})
	}
}

func TestRunsAndListsWorkWithSlowArbiter(t *testing.T) {
	large(t)
	inBothModes(t, func(t *testing.T, c *Cluster) {
		worker, closeWorker := c.dialWorker(client.WithClock(faulty.NewClock(c.True)))
		defer closeWorker()
		records, _ := worker.Runs()
		l, err := worker.Acquire(c.within(time.Minute), "billing")
		if err != nil {
			t.Fatal(err)
		}
		c.slowArbiter(slowRoundTrip)
		time.Sleep(10 * time.Second)

		// Each limit is too short for a step that abandons more than its first, short try.
		step := func(name string, limit time.Duration, call func(context.Context) error) {
			began := time.Now()
			err := call(c.within(cliTimeout))
			if took := time.Since(began); err != nil || took > limit {
				t.Errorf("%s: got %v after %v, want success within %v", name, err, took, limit)
			} else {
				t.Logf("%s took %v", name, took)
			}
		}
		var run runs.Run
		step("start", 11*time.Second, func(ctx context.Context) (err error) {
			run, _, err = clienthook.Of(worker).StartRun(ctx, l, "monday", runs.StartOptions{})
			return err
		})
		step("finish", 5*time.Second, func(ctx context.Context) error {
			_, err := clienthook.Of(worker).FinishRun(ctx, l, run, runs.Result{})
			return err
		})
		step("schedule", 10*time.Second, func(ctx context.Context) error {
			s, _ := runs.ParseSchedule("0 3 * * *")
			_, err := clienthook.Of(worker).SetSchedule(ctx, "nightly", s, time.Now())
			return err
		})
		step("list runs", 11*time.Second, func(ctx context.Context) error {
			_, err := records.List(ctx, runs.ListRequest{Lease: "billing", Limit: runs.MaxPage})
			return err
		})
		step("list jobs", 3*time.Second, func(ctx context.Context) error {
			_, err := records.Jobs(ctx, "")
			return err
		})
		step("list leases", 8*time.Second, func(ctx context.Context) (err error) {
			for _, err = range worker.Pages(ctx, "") {
			}
			return err
		})
		if err := l.Err(); err != nil {
			t.Error(err)
		}
	})
}

func TestMemberThatIsDownTakesNoTimeFromListOfRuns(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, slowArbiterConfig())
		c.Crash(0)
		c.Leader()
		c.slowArbiter(slowRoundTrip)
		worker, closeWorker := c.dialWorker()
		defer closeWorker()
		records, _ := worker.Runs()
		began := time.Now()
		_, err := records.List(c.within(cliTimeout), runs.ListRequest{Lease: "billing", Limit: runs.MaxPage})
		if took := time.Since(began); err != nil || took > 12*time.Second {
			t.Errorf("got %v after %v, want success at the first member that is up", err, took)
		}
	})
}

func TestTimeoutsNameSlowArbiter(t *testing.T) {
	large(t)
	inBothModes(t, func(t *testing.T, c *Cluster) {
		worker, closeWorker := c.dialWorker(client.WithClock(faulty.NewClock(c.True)))
		defer closeWorker()
		records, _ := worker.Runs()
		l, err := worker.Acquire(c.within(time.Minute), "billing")
		if err != nil {
			t.Fatal(err)
		}
		c.slowArbiter(slowRoundTrip)
		check := func(name string, err error) {
			text := fmt.Sprint(err)
			if !strings.Contains(text, "the arbiter") || !strings.Contains(text, "coordd arbiter check") ||
				strings.Contains(text, "node") {
				t.Errorf("%s: got %v, want an error that blames only the arbiter", name, err)
			}
		}
		for limit := 4 * time.Second; limit <= 7*time.Second; limit += slowRoundTrip { // ends at each step
			key := fmt.Sprint(limit)
			if _, _, err := clienthook.Of(worker).StartRun(c.within(limit), l, key, runs.StartOptions{}); err != nil {
				check("start within "+key, err)
			}
		}
		_, err = records.List(c.within(3*time.Second), runs.ListRequest{Lease: "billing", Limit: runs.MaxPage})
		check("list runs", err)
		if c.Root().Mode == authority.Fallback {
			for _, err := range worker.Pages(c.within(time.Second), "") {
				check("list leases", err)
			}
		}
	})
}

func TestStartLeavesMembersWithASlowLink(t *testing.T) {
	for _, delay := range []time.Duration{1500 * time.Millisecond, time.Minute} {
		bubble.Test(t, func(t *testing.T) {
			c := New(t, slowArbiterConfig())
			worker, closeWorker := c.dialWorker(client.WithClock(faulty.NewClock(c.True)))
			defer closeWorker()
			l, err := worker.Acquire(c.within(time.Minute), "billing")
			if err != nil {
				t.Fatal(err)
			}
			for i := range 2 {
				c.ArbiterLink(i).SetPlan(func(faulty.Call) faulty.Fault {
					return faulty.Fault{Before: faulty.Delay(c.True, delay)}
				})
			}
			hidden := clienthook.Of(worker)
			if _, _, err := hidden.StartRun(c.within(5*time.Second), l, "monday", runs.StartOptions{}); err != nil {
				t.Errorf("with a delay of %v: %v", delay, err)
			}
			c.HealArbiter()
		})
	}
}

func TestMemberWithASlowLinkLeavesRenewalsToTheOthers(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	explore(t, scenario{config: ThreeClouds(), cost: 10, run: func(c *Cluster) {
		lost, other := c.LeaderSite()
		slow := c.NodesAt(other)[0]
		l := &loadTest{Cluster: c}
		l.hold(100, 10, leases.DefaultTTL, slow)
		var writes atomic.Int64
		c.ArbiterLink(slow).SetPlan(func(call faulty.Call) faulty.Fault {
			if call.Swap && strings.Contains(call.Key, "shard") {
				writes.Add(1)
			}
			return faulty.Fault{Before: faulty.Delay(c.True, 1200*time.Millisecond)}
		})
		time.Sleep(15 * time.Second)
		if p := c.verdict().Problems; len(p) != 1 || !strings.Contains(p[0].Cause, "arbiter from "+c.Host(slow)+" is") {
			c.Violationf("got %v, want a warning that names the member", p)
		}
		c.loseProvider(lost)
		l.checkJobsRun(leases.DefaultTTL)
		if n := writes.Load(); n > leases.DefaultShards { // it may take part in the survey
			c.Violationf("the slow member wrote shards %d times", n)
		}
	}})
}

// The first write of a register needs more requests than later ones, both in a bootstrap and in a takeover.
func TestNewClusterWithDistantStoresSurvivesASiteLoss(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	cfg := ThreeClouds()
	for i := range cfg.Stores {
		cfg.Stores[i].Near, cfg.Stores[i].Far = 500*time.Millisecond, 500*time.Millisecond
	}
	cfg.EarlyRenewals = true
	explore(t, scenario{config: cfg, cost: 10, run: func(c *Cluster) {
		l := &loadTest{Cluster: c}
		l.hold(100, 20, leases.DefaultTTL, 2, 3)
		c.KillSite(cfg.Sites[0])
		c.Store(0).Silence()
		l.checkJobsRun(leases.DefaultTTL)
	}})
}

func TestListLeavesFrozenMember(t *testing.T) {
	large(t)
	inBothModes(t, func(t *testing.T, c *Cluster) {
		worker, closeWorker := c.dialWorker()
		defer closeWorker()
		list := func() {
			ctx := c.within(cliTimeout)
			for _, err := range worker.Pages(ctx, "") {
				if err != nil {
					t.Error(err)
				}
			}
		}
		list()
		frozen := 0 // the first address
		if c.Root().Mode == authority.Raft {
			frozen = c.Leader()
		}
		c.Pause(frozen)
		defer c.Resume(frozen)
		list()
	})
}

func TestWorkThatNeverBeganIsNotInterrupted(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, slowArbiterConfig())
		worker, closeWorker := c.dialWorker(client.WithClock(faulty.NewClock(c.True)))
		defer closeWorker()
		records, _ := worker.Runs()
		ctx, cancel := context.WithCancel(t.Context())
		_, _, err := worker.RunOnce(ctx, "billing", "tuesday", func(context.Context, runs.Run) error {
			cancel()
			return ctx.Err()
		})
		if !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}

		// The work of tuesday's first attempt may have been done, which the record must keep showing.
		for key, want := range map[string]runs.Run{
			"monday": {Attempt: 1, Outcome: runs.Failed}, "tuesday": {Attempt: 2, Outcome: runs.Interrupted},
		} {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			half := faulty.Delay(c.True, slowRoundTrip/2)
			for i := range c.Size() {
				c.ArbiterLink(i).SetPlan(func(call faulty.Call) faulty.Fault {
					if strings.HasPrefix(call.Key, "jobs/") { // the record is written, but not yet listed
						cancel()
					}
					return faulty.Fault{Before: half, After: half}
				})
			}
			_, ran, err := worker.RunOnce(ctx, "billing", key, func(context.Context, runs.Run) error { return nil })
			if ran || err == nil {
				t.Fatalf("%s: got %v, %v, want a canceled start", key, ran, err)
			}
			page, err := records.List(c.within(cliTimeout), runs.ListRequest{Lease: "billing", Key: key, Limit: 1})
			if err != nil || len(page.Runs) != 1 || page.Runs[0].Attempt != want.Attempt ||
				page.Runs[0].Outcome != want.Outcome {
				t.Errorf("%s: got %v, %v, want attempt %d %s", key, page.Runs, err, want.Attempt, want.Outcome)
			}
		}
	})
}

func TestIdleMembersCanUseSlowArbiter(t *testing.T) {
	large(t)
	bubble.Test(t, func(t *testing.T) {
		c := New(t, slowArbiterConfig())
		c.slowArbiter(slowRoundTrip)
		time.Sleep(90 * time.Second) // an idle member tests a write once a minute
		if v := c.verdict(); v.Health != health.Healthy || len(v.Problems) != 1 {
			t.Errorf("got %v, want only the warning of the round trip", v)
		}
	})
}

func TestStatusWarnsOfSlowArbiter(t *testing.T) {
	large(t)
	bubble.Test(t, func(t *testing.T) {
		c := New(t, slowArbiterConfig())
		time.Sleep(2 * defaults.OutageTimeout)
		warns := func() bool {
			return slices.ContainsFunc(c.verdict().Problems, func(p *coorddv1.Problem) bool {
				return strings.Contains(p.Cause, "round trip to the arbiter")
			})
		}
		expect := func(what string, want bool) {
			for range 100 {
				if time.Sleep(200 * time.Millisecond); warns() != want {
					t.Fatalf("%s: got warning = %v", what, !want)
				}
			}
		}
		var slowed atomic.Bool
		c.ArbiterLink(c.Leader()).SetPlan(func(call faulty.Call) (f faulty.Fault) {
			if !call.Swap && !slowed.Swap(true) {
				f.Before = faulty.Delay(c.True, slowRoundTrip)
			}
			return f
		})
		expect("one slow call", false)
		for _, roundTrip := range []time.Duration{300 * time.Millisecond, 200 * time.Millisecond} {
			c.slowArbiter(roundTrip)
			time.Sleep(15 * time.Second)
			expect(roundTrip.String(), roundTrip > 250*time.Millisecond)
		}
	})
}

// Most registers of a job are missing, and a replicated arbiter needs two round trips to say so.
func TestListOfRunsWorksWithDistantStores(t *testing.T) {
	cfg := ThreeClouds()
	for i := range cfg.Stores {
		cfg.Stores[i].Far = 250 * time.Millisecond // coordd status warns above this
	}
	explore(t, scenario{config: cfg, cost: 10, run: func(c *Cluster) {
		worker, closeWorker := c.dialWorker()
		defer closeWorker()
		records, _ := worker.Runs()
		_, _, err := worker.RunOnce(c.within(time.Minute), "billing", "monday", func(context.Context, runs.Run) error {
			return nil
		})
		c.expect("run", err, nil)
		began := time.Now()
		_, err = records.List(c.within(cliTimeout/2), runs.ListRequest{Lease: "billing", Limit: runs.MaxPage})
		if err != nil { // the first member needs more than half of that
			c.Violationf("got %v after %v, want a list within half of the default timeout", err, time.Since(began))
		}
	}})
}
