package nodetest

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
)

// Grants at a member near the arbiter make the distant members lose every CAS.
func TestJobsSurviveBusyLockInTheirShard(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	cfg := TwoSites()
	cfg.Arbiter.Shards.Count = 1
	for i := range 3 {
		near, partitioned := i%2, i == 2 // at least one of the two nodes is not the preferred member
		t.Run(fmt.Sprintf("node %d, partitioned %v", near, partitioned), func(t *testing.T) {
			explore(t, scenario{config: cfg, cost: 40, run: func(c *Cluster) {
				c.handOver("fallback")
				delay := faulty.Delay(c.True, 40*time.Millisecond)
				for i := range c.Size() {
					if i != near {
						c.ArbiterLink(i).SetPlan(func(faulty.Call) faulty.Fault {
							return faulty.Fault{Before: delay, After: delay}
						})
					}
				}
				time.Sleep(time.Second) // until every node serves
				at := ClientConfig{Nodes: []int{near}, Site: "a"}
				jobs := []*Job{c.StartJob("x", at), c.StartJob("y", ClientConfig{Nodes: []int{2, 3}, Site: "b"})}
				if partitioned {
					c.PartitionSite("a")
				}
				k := c.Client("busy", at)
				for end := time.Now().Add(
					leases.DefaultTTL,
				); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
					if h, err := k.TryAcquire(c.t.Context(), "lock"); err == nil {
						h.Release(c.t.Context())
					}
				}
				c.t.Log("least headroom: ", c.CheckJobs(jobs...))
			}})
		})
	}
}

func TestWaiterAtAnotherMemberIsNotStarved(t *testing.T) {
	t.Parallel()
	for _, partitioned := range []bool{false, true} {
		t.Run(fmt.Sprint("partitioned ", partitioned), func(t *testing.T) {
			explore(t, scenario{config: TwoSites(), cost: 40, run: func(c *Cluster) {
				c.handOver("fallback")
				time.Sleep(time.Second) // until every node serves
				if partitioned {
					c.PartitionSite("a")
				}
				ctx, stop := context.WithCancel(c.within(time.Minute))
				var grants atomic.Int64
				var workers sync.WaitGroup
				for i := range 2 {
					k := c.Client(fmt.Sprint("worker", i), ClientConfig{Nodes: []int{0}, Site: "a"})
					workers.Go(func() {
						for h, err := k.Acquire(ctx, "x"); err == nil; h, err = k.Acquire(ctx, "x") {
							grants.Add(1)
							time.Sleep(500 * time.Millisecond)
							h.Release(c.t.Context())
						}
					})
				}
				c.eventually("the workers compete", func() bool { return grants.Load() > 4 })
				before := grants.Load()
				_, err := c.Client("waiter", ClientConfig{Nodes: []int{2}, Site: "b"}).Acquire(ctx, "x")
				if n := grants.Load() - before; err != nil || n > 10 {
					c.Violationf("got %v after %d other grants", err, n)
				}
				stop()
				workers.Wait()
			}})
		})
	}
}
