package nodetest

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
)

// startStaggeredJobs starts jobs whose renewals are spread over the renewal interval.
func (c *Cluster) startStaggeredJobs() (jobs []*Job) {
	for i := range 5 {
		jobs = append(jobs, c.StartJob(fmt.Sprint("job", i), ClientConfig{}))
		time.Sleep(time.Second)
	}
	return jobs
}

// deleteUnusedShard deletes a shard that holds none of the jobs' leases.
func (c *Cluster) deleteUnusedShard(root authority.Root, jobs []*Job) {
	used := map[uint32]bool{}
	for _, j := range jobs {
		used[root.Params.Shards.Of(j.Name())] = true
	}
	shard := root.Params.Shards.Count - 1
	for used[shard] {
		shard--
	}
	c.arbiter.Delete(authority.ShardKey(shard))
}

// delayArbiter delays every node's arbiter calls by the result of delay.
func (c *Cluster) delayArbiter(delay func(faulty.Call) time.Duration) {
	for i := range c.Size() {
		c.ArbiterLink(i).SetPlan(func(call faulty.Call) faulty.Fault {
			return faulty.Fault{Before: faulty.Delay(c.True, delay(call))}
		})
	}
}

func slowBy(d time.Duration) func(faulty.Call) time.Duration {
	return func(faulty.Call) time.Duration { return d }
}

func TestFailbackCostsNoLease(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	lose := func(c *Cluster, jobs []*Job) { c.deleteUnusedShard(c.Root(), jobs) }
	slow := func(c *Cluster, _ []*Job) { c.delayArbiter(slowBy(1100 * time.Millisecond)) }
	stall := func(c *Cluster, _ []*Job) {
		c.delayArbiter(func(call faulty.Call) time.Duration {
			if strings.HasSuffix(call.Key, "shard/0063") && c.Root().Mode == authority.Importing {
				return time.Minute
			}
			return 0
		})
	}
	for _, tt := range []struct {
		name           string
		rebootstrap    bool
		before, during func(*Cluster, []*Job) // faults before the failback, and as its import starts
		cause          string
	}{
		{name: "lost shard", before: lose, cause: "coordd arbiter recover"},
		{name: "slow arbiter", before: slow, cause: "too slow"},
		{name: "slow arbiter in a rebootstrap", rebootstrap: true, before: slow, cause: "too slow"},
		{name: "shard lost in the import", during: lose, cause: "coordd arbiter recover"},
		{
			name: "arbiter turns slow", during: func(c *Cluster, _ []*Job) {
				c.delayArbiter(slowBy(1200 * time.Millisecond))
			}, cause: "too slow",
		},
		{name: "every import stalls", before: stall, cause: "took longer"},
		{name: "every import of a rebootstrap stalls", rebootstrap: true, before: stall, cause: "took longer"},
		{
			name: "the log stalls", during: func(c *Cluster, _ []*Job) { c.HoldProposals(c.owner()) },
			cause: "the import by",
		},
		{name: "leader crashes in the import", before: stall, cause: "took longer", during: func(c *Cluster, _ []*Job) {
			time.Sleep(time.Second)
			c.Crash(c.owner())
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				c := New(t, TwoSites())
				jobs := c.startStaggeredJobs()
				if tt.rebootstrap {
					c.KillSite("b")
					c.WaitMode(authority.Fallback)
				} else {
					c.handOver("fallback")
				}
				time.Sleep(5 * time.Second)
				if tt.before != nil {
					tt.before(c, jobs)
				}
				refused := make(chan error, 1)
				go func(follower int) {
					_, err := c.Node(follower).Handover(t.Context(), "raft")
					refused <- err
				}((c.owner() + 1) % 2)
				if tt.during != nil {
					for c.Root().Mode != authority.Importing {
						time.Sleep(5 * time.Millisecond)
					}
					tt.during(c, jobs)
				}
				if err := <-refused; !errors.Is(err, leases.ErrExhausted) {
					t.Errorf("got %v, want a refusal", err)
				}
				time.Sleep(25 * time.Second) // includes another attempt
				root := c.WaitMode(authority.Fallback)
				if f := root.Failback; f.Failures < 2 || !strings.Contains(f.Cause+"; "+f.NextStep, tt.cause) {
					t.Errorf("got %+v, want a second failure with %q", f, tt.cause)
				}
				for i := range c.Size() {
					c.ReleaseProposals(i)
				}
				if c.HealArbiter(); !strings.Contains(tt.cause, "recover") {
					c.WaitMode(authority.Raft)
				}
				time.Sleep(5 * time.Second)
				t.Logf("least time until SIGTERM: %v", c.CheckJobs(jobs...))
				if err := c.Check(time.Minute); err != nil {
					t.Error(err)
				}
			})
		})
	}
}

// owner returns the node that last changed the mode, or the leader in Raft mode.
func (c *Cluster) owner() int { return int(c.Root().Owner.Node[1] - '1') }

func TestSlowArbiterAllowsBootstrapAndForcedFailback(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	bubble.Test(t, func(t *testing.T) {
		var delay atomic.Int64
		cfg := TwoSites()
		cfg.BeforeStart = func(c *Cluster) {
			c.delayArbiter(func(call faulty.Call) time.Duration {
				if call.Swap && strings.Contains(call.Key, "shard/") {
					return time.Duration(delay.Load())
				}
				return 0
			})
		}
		delay.Store(int64(2900 * time.Millisecond))
		c := New(t, cfg)
		if _, err := c.Node(c.Leader()).Handover(t.Context(), "fallback"); !errors.Is(err, leases.ErrExhausted) {
			t.Fatalf("handover: got %v, want a refusal", err)
		}
		delay.Store(0)
		c.handOver("fallback")
		delay.Store(int64(2900 * time.Millisecond))
		if _, err := c.Node(0).ForceFailback(t.Context()); !errors.Is(err, leases.ErrExhausted) {
			t.Fatalf("first failback: got %v, want a refusal", err)
		}
		if _, err := c.Node(0).ForceFailback(t.Context()); err != nil {
			t.Errorf("after the refusal: %v", err)
		}
	})
}

func TestRaftModeNoticesLostShard(t *testing.T) {
	race.SkipSlow(t)
	bubble.Test(t, func(t *testing.T) {
		cfg := arbiterConfig()
		cfg.Arbiter.Shards.Count = 4
		c := New(t, cfg)
		time.Sleep(3 * time.Second) // the shards are created in the background
		c.deleteUnusedShard(c.Root(), nil)
		time.Sleep(5 * cfg.Arbiter.Lease)
		leader := c.Leader()
		if err := c.Node(leader).Status().Authority.Err; !strings.Contains(fmt.Sprint(err), "coordd arbiter recover") {
			t.Errorf("got %v, want the lost shard", err)
		}
		if _, err := c.Node(leader).Handover(t.Context(), "fallback"); !errors.Is(err, leases.ErrExhausted) {
			t.Errorf("handover: got %v, want a refusal", err)
		}
		c.wantChecks("with a lost shard", "ready renew grant", 0, 1, 2, 3)
	})
}

// The jobs share shards, so the end of the partition also moves renewals to other members.
func TestFailbackWithDistantStores(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	bubble.Test(t, func(t *testing.T) {
		cfg := ThreeClouds()
		cfg.Arbiter.Shards.Count = 8
		for i := range cfg.Stores {
			cfg.Stores[i].Near, cfg.Stores[i].Far = 250*time.Millisecond, 250*time.Millisecond
		}
		c := New(t, cfg)
		time.Sleep(15 * time.Second) // the shards are created in the background
		c.handOver("fallback")
		c.PartitionSite("b")
		var jobs []*Job
		for i := range 24 {
			jobs = append(jobs, c.StartJob(fmt.Sprint("job", i), ClientConfig{}))
		}
		c.HealAll()
		time.Sleep(20 * time.Second)
		_, _ = c.Node(0).Handover(t.Context(), "raft") // the first attempt may be too slow
		c.WaitMode(authority.Raft)
		time.Sleep(10 * time.Second)
		for _, j := range jobs {
			if err := j.Err(); err != nil {
				t.Error(err)
			}
		}
	})
}
