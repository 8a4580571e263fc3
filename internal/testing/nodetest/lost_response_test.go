package nodetest

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
)

// injectFault fails the first few arbiter requests of one step, on whichever node.
func (c *Cluster) injectFault(step string, kind faulty.Kind, times int) {
	var mu sync.Mutex
	c.Logf("lose %d × %s: %v", times, step, kind)
	plan := func(call faulty.Call) faulty.Fault {
		if Step(c.t.Context(), c.arbiter, call) != step {
			return faulty.Fault{}
		}
		mu.Lock()
		defer mu.Unlock()
		if times == 0 {
			return faulty.Fault{}
		}
		times--
		c.Logf("lost: %s", step)
		return faulty.Fault{Kind: kind}
	}
	for _, m := range c.members {
		m.arbiterLink.SetPlan(plan)
	}
}

// For each kind of arbiter request, one is dropped, loses its response or takes effect late.
func TestLeaseSurvivesFaultAtEachArbiterStep(t *testing.T) {
	large(t)
	for _, kind := range []faulty.Kind{faulty.LostRequest, faulty.LostResponse, faulty.Late} {
		for _, step := range Steps {
			if kind == faulty.Late && strings.HasPrefix(step, "read") {
				continue
			}
			t.Run(fmt.Sprintf("%s/%v", step, kind), func(t *testing.T) {
				if kind != faulty.LostResponse {
					race.SkipSlow(t)
				}
				t.Parallel()
				lost := false
				cfg := arbiterConfig()
				cfg.Nodes = 3
				cfg.BeforeStart = func(c *Cluster) { c.injectFault(step, kind, 1) }
				s := scenario{config: cfg, run: func(c *Cluster) {
					throughAll(c)
					if kind == faulty.Late {
						c.releaseLate()
						c.waitGrantable("after-late-write")
					}
					lost = strings.Contains(c.Schedule(), "lost: "+step)
				}}
				c := s.verify(t, 1)
				if !lost {
					t.Errorf("the step never occurred\n%s", c.Schedule())
				}
			})
		}
	}
}

// releaseLate applies the delayed writes.
func (c *Cluster) releaseLate() {
	for _, m := range c.members {
		for _, w := range m.arbiterLink.Late() {
			_ = w.Release(c.t.Context())
		}
	}
}

// throughAll checks that a lease survives a takeover, a failback, a handover and another failback.
func throughAll(c *Cluster) {
	h := c.mustAcquire("keeper", "kept", 8*time.Second)
	c.Crash(c.Leader())
	c.Crash(c.Leader())
	c.WaitMode(authority.Fallback)
	c.waitGrantable("in-fallback")
	c.checkHeld(h)
	for i := range c.Size() {
		c.Restart(i)
	}
	c.WaitMode(authority.Raft)
	c.WaitVoters()
	c.waitGrantable("after-failback")
	c.checkHeld(h)
	c.handOver("fallback")
	c.waitGrantable("after-handover")
	c.handOver("raft")
	c.waitGrantable("at-the-end")
	c.checkHeld(h)
	h.Release(context.Background())
}

// handOver retries Handover until the cluster is in the given mode.
func (c *Cluster) handOver(to string) {
	c.t.Helper()
	want := authority.Mode(to)
	c.eventually("the mode is "+to, func() bool {
		if c.Root().Mode == want {
			return true
		}
		i, ok := c.Serving()
		if !ok {
			return false
		}
		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		_, err := c.Node(i).Handover(ctx, to)
		c.Logf("%s hands over to %s: %v", c.Host(i), to, err)
		return c.Root().Mode == want
	})
}

func TestManyLeasesSurviveEveryAuthorityChange(t *testing.T) {
	large(t)
	t.Parallel()
	count := tier.Size(1_000, 10_000)
	cfg := arbiterConfig()
	cfg.Arbiter.Shards = leases.Shards{Count: 256, Bytes: leases.DefaultShardBytes}
	s := scenario{config: cfg, run: func(c *Cluster) {
		k := c.Client("many", ClientConfig{})
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		held := make([]*Hold, count)
		var acquiring sync.WaitGroup
		gate := make(chan struct{}, 256)
		for i := range held {
			acquiring.Go(func() {
				gate <- struct{}{}
				defer func() { <-gate }()
				h, err := k.Acquire(ctx, fmt.Sprintf("job/%05d", i), client.WithTTL(20*time.Second))
				if err != nil {
					c.Violationf("acquire: %w", err)
					return
				}
				held[i] = h
			})
		}
		acquiring.Wait()
		throughAll(c)
		for _, h := range held {
			if h != nil {
				c.checkHeld(h)
			}
		}
	}}
	c := s.play(t, 1, rules.Set{})
	if err := c.recordedViolations(); err != nil { // checking this history would take minutes
		t.Fatalf("%v\n%s", err, c.Schedule())
	}
}
