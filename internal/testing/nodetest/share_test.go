package nodetest

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
)

const (
	sharedParts = 12
	// settleShare is enough time for a new caller of Share to get its parts and their domains.
	settleShare = 40 * time.Second
)

// sharedWork records who works on each part. The history checks that they never overlap.
type sharedWork struct {
	*Cluster

	mu        sync.Mutex // guards the fields below
	workers   map[int]string
	stoppedAt map[int]time.Time
	idle      time.Duration // the longest time without a worker, since wantIdleAtMost
}

func newSharedWork(c *Cluster) *sharedWork {
	return &sharedWork{Cluster: c, workers: map[int]string{}, stoppedAt: map[int]time.Time{}}
}

// share calls Share until ctx ends.
func (w *sharedWork) share(ctx context.Context, k *Client) {
	_ = k.Share(ctx, "orders", sharedParts, func(ctx context.Context, part int) error {
		l, _ := client.FromContext(ctx)
		deadline := func() clock.Instant { return k.Clock.ToReal(l.Deadline()) }
		defer w.History.BeginHold(k.Name, l.Name(), l.Token(), deadline).End()

		w.begin(part, k.Name)
		<-ctx.Done()
		w.end(part)

		return nil
	})
}

func (w *sharedWork) begin(part int, worker string) {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.workers[part] = worker
	if at, ok := w.stoppedAt[part]; ok {
		w.idle = max(w.idle, time.Since(at))
	}
}

func (w *sharedWork) end(part int) {
	w.mu.Lock()
	defer w.mu.Unlock()

	delete(w.workers, part)
	w.stoppedAt[part] = time.Now()
}

func (w *sharedWork) currentWorkers() map[int]string {
	w.mu.Lock()
	defer w.mu.Unlock()

	return maps.Clone(w.workers)
}

// wantEven checks that the parts are divided evenly among a number of workers that divides them.
func (w *sharedWork) wantEven(workers int) {
	counts := map[string]int{}
	for _, worker := range w.currentWorkers() {
		counts[worker]++
	}

	want := slices.Repeat([]int{sharedParts / workers}, workers)
	if !slices.Equal(slices.Sorted(maps.Values(counts)), want) {
		w.Violationf("got the parts %v, want %v", counts, want)
	}
}

func (w *sharedWork) wantIdleAtMost(event string, limit time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.t.Logf("%s left a part idle for %v", event, w.idle)
	if w.idle > limit {
		w.Violationf("%s left a part idle for %v, want at most %v", event, w.idle, limit)
	}

	w.idle = 0
}

// wantLocalDomains checks that each part's domain is served in the process of its worker.
func (w *sharedWork) wantLocalDomains() {
	for part, worker := range w.currentWorkers() {
		if i := w.delegate(client.PartDomain("orders", part)); i < 0 || "app-"+w.Host(i) != worker {
			w.Violationf("%s has part %d, but member %d has its domain", worker, part, i)
		}
	}
}

// sharedByReplicas returns a scenario in which ephemeral replicas have divided the parts evenly.
func sharedByReplicas(cfg Config, replicas int, run func(*deployment, *sharedWork)) scenario {
	return scenario{config: cfg, oneStore: true, cost: 10, run: func(c *Cluster) {
		w := newSharedWork(c)

		d := &deployment{Cluster: c}
		d.application = func(ctx context.Context, host int, n *node.Node) {
			k := c.embed("app-"+c.Host(host), host, n, new(directCounts))
			defer briefly(k.Close)

			w.share(ctx, k)
		}
		defer d.stopWorkers()

		d.add(replicas)
		time.Sleep(settleShare)
		w.wantEven(replicas)

		run(d, w)
	}}
}

func TestSharedPartsFollowDeploys(t *testing.T) {
	large(t)
	race.SkipSlow(t)

	explore(t, sharedByReplicas(ephemeralConfig("a", "b"), 3, func(d *deployment, w *sharedWork) {
		w.wantLocalDomains()

		for range 3 {
			d.add(1)
			d.stop(d.replicas[0])
		}

		time.Sleep(settleShare)
		w.wantEven(3)
		w.wantLocalDomains()
		w.wantIdleAtMost("a deploy", 2*time.Second)

		d.add(3)
		time.Sleep(settleShare)
		w.wantEven(6)

		d.stop(d.replicas[:4]...)
		time.Sleep(10 * time.Second)
		w.wantEven(2)
		w.wantLocalDomains()
		w.wantIdleAtMost("scaling", 3*time.Second)
	}))
}

func TestSharedPartsSurviveCrashes(t *testing.T) {
	large(t)
	race.SkipSlow(t)

	explore(t, sharedByReplicas(ephemeralConfig(""), 4, func(d *deployment, w *sharedWork) {
		before := w.currentWorkers()
		for range 2 {
			d.start(1)
			time.Sleep(8 * time.Second)
			d.kill(d.replicas[4])
			d.waitSettled()
		}

		if after := w.currentWorkers(); !maps.Equal(before, after) {
			d.Violationf("a replica that keeps crashing moved the parts from %v to %v", before, after)
		}
		w.wantIdleAtMost("a replica that keeps crashing", time.Second)

		leader := d.leader()
		d.kill(d.replicas[slices.IndexFunc(d.replicas, func(r *replica) bool { return r != leader })])
		time.Sleep(settleShare)
		w.wantEven(3)
		w.wantIdleAtMost("a follower's crash", 15*time.Second)

		d.kill(d.leader())
		time.Sleep(settleShare)
		w.wantEven(2)
		w.wantIdleAtMost("the leader's crash", 18*time.Second)
	}))
}

// The callers are remote clients of fixed members.
func TestSharedPartsSurviveSiteLoss(t *testing.T) {
	large(t)
	race.SkipSlow(t)

	explore(t, scenario{config: cloudsApart(30 * time.Millisecond), cost: 10, run: func(c *Cluster) {
		c.waitVoterRecord(4)
		lost, other := c.LeaderSite()

		w := newSharedWork(c)
		var callers sync.WaitGroup
		defer callers.Wait()

		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()

		lostCtx, crashCallers := context.WithCancel(ctx)
		defer crashCallers()

		start := func(ctx context.Context, site string, i int) {
			k := c.Client(fmt.Sprint("app-", site, i), ClientConfig{Site: site})
			callers.Go(func() { w.share(ctx, k) })
		}

		for i := range 2 {
			start(lostCtx, lost, i)
			start(ctx, other, i)
		}

		time.Sleep(settleShare)
		w.wantEven(4)
		before := w.currentWorkers()

		c.IsolateSite(lost)
		crashCallers()
		c.WaitMode(authority.Fallback)

		time.Sleep(25 * time.Second)
		w.wantEven(2)
		w.wantIdleAtMost("the loss of a site", 22*time.Second)

		for part, worker := range w.currentWorkers() {
			survived := strings.HasPrefix(before[part], "app-"+other)
			if survived && worker != before[part] {
				c.Violationf("part %d has moved from %s to %s", part, before[part], worker)
			}
		}

		// Keep the cluster in fallback mode, where a watch shows nothing.
		c.HealAll()
		c.HealArbiter()
		c.handOver("raft")
		c.handOver("fallback")

		start(ctx, lost, 2)
		time.Sleep(settleShare)
		w.wantEven(3)
		w.wantIdleAtMost("a move in fallback mode", 4*time.Second)
	}})
}
