package nodetest

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// grantSpan is one grant, as seen by a watch.
type grantSpan struct {
	client      string
	from, until clock.Instant // until is 0 while the lease is held
}

// grantLog records the grants of the name in order.
type grantLog struct {
	mu  sync.Mutex // guards all
	all []grantSpan
}

// follow records grants from a watch on one node until ctx is done.
func (u *grantLog) follow(ctx context.Context, c *Cluster, node int, from leases.Position) {
	c.Node(node).Watch(ctx, name, from, func(b leases.Batch) error {
		u.mu.Lock()
		defer u.mu.Unlock()
		for _, change := range b.Changes {
			if change.Kind == leases.ChangeGranted {
				u.all = append(u.all, grantSpan{client: change.Owner.Label, from: c.True.Now()})
			} else if change.Free && len(u.all) > 0 {
				u.all[len(u.all)-1].until = c.True.Now()
			}
		}
		return nil
	})
}

// clientFailures records the true time at which each client was closed, crashed or paused.
type clientFailures struct {
	mu sync.Mutex // guards at
	at map[string]clock.Instant
}

func (d *clientFailures) fail(c *Cluster, k *Client, how int) {
	d.mu.Lock()
	d.at[k.Name] = c.True.Now()
	d.mu.Unlock()
	switch how {
	case 0:
		c.Logf("%s is closed", k.Name)
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		k.Close(ctx)
	case 1:
		c.Logf("%s crashes", k.Name)
		c.Net.Crash(k.Name)
	case 2:
		c.Logf("%s is paused", k.Name)
		k.pause()
	}
}

const waiters, failingWaiters = 200, 60

// 200 clients wait for one name and 60 of them fail. Within a term, grants must be in FIFO order,
// each release must wake only one waiter, and a failed waiter's grant must expire at its first
// deadline (W2, S45, S55).
var longQueue = scenario{
	run: func(c *Cluster) {
		ttl := []time.Duration{time.Second, 30 * time.Second}[c.Rand.IntN(2)]
		c.Logf("ttl %v", ttl)
		leader := c.Leader()
		term := c.Node(leader).Status().Term
		first := c.Client("first", ClientConfig{}).acquire(10*time.Second, ttl)
		if first == nil {
			return
		}
		clients := c.enqueueWaiters(ttl)
		c.eventually("all clients are queued", func() bool { return c.Node(leader).Status().Waiters == waiters })
		before := c.checkQueue(leader)

		var got grantLog
		began := c.Acquires(name)
		ctx, end := context.WithCancel(context.Background())
		var watching sync.WaitGroup
		watching.Go(func() { got.follow(ctx, c, leader, before) })
		defer watching.Wait()
		defer end()

		dead := clientFailures{at: map[string]clock.Instant{}}
		for i, index := range c.Rand.Perm(waiters)[:failingWaiters] {
			k := clients[index]
			time.AfterFunc(c.between(0, 15*time.Second), func() { dead.fail(c, k, i%3) })
			defer k.resume()
		}
		first.Release(context.Background())
		c.eventually("the queue is empty", func() bool {
			s := c.Node(leader).Status()
			return s.Waiters == 0 && s.Leases == 0
		})
		time.Sleep(16 * time.Second) // let all scheduled failures happen
		if s := c.Node(leader).Status(); s.Term != term || !s.Serving {
			c.Logf("the leader has changed")
			return
		}
		got.mu.Lock()
		defer got.mu.Unlock()
		dead.mu.Lock()
		defer dead.mu.Unlock()
		c.checkGrantOrder(got.all, dead.at, leases.AddDrift(min(ttl, leases.FirstDeadline)))
		if called := c.Acquires(name) - began; called != len(got.all) {
			c.Violationf("%d acquires proposed for %d grants; each release should wake one waiter",
				called, len(got.all))
		}
	},
	minCounts: history.Counts{Grants: 140},
	cost:      20,
}

// enqueueWaiters queues w0, w1, ... in order. Each holds the lease briefly once it is granted.
func (c *Cluster) enqueueWaiters(ttl time.Duration) (clients []*Client) {
	for i := range waiters {
		k := c.Client(fmt.Sprintf("w%d", i), ClientConfig{})
		clients = append(clients, k)
		work := c.between(10*time.Millisecond, 60*time.Millisecond)
		k.connect()
		time.Sleep(5 * time.Millisecond) // keep the requests in order
		go func() {
			h, err := k.Acquire(context.Background(), name, client.WithTTL(ttl))
			if err != nil {
				return // the client was closed
			}
			pause(h.Context(), work)
			callCtx, cancel := context.WithTimeout(context.Background(), ttl)
			defer cancel()
			h.Release(callCtx)
		}()
	}
	return clients
}

// checkQueue checks the order of the queue and returns the position from which to watch.
func (c *Cluster) checkQueue(leader int) leases.Position {
	queue, err := c.Node(leader).Queue(context.Background(), name)
	if err != nil {
		c.Violationf("the queue: %w", err)
	}
	for i, w := range queue {
		if w.Owner.Label != fmt.Sprintf("w%d", i) || w.Position != i+1 {
			c.Violationf("unexpected waiter %s at position %d (reported as %d)", w.Owner.Label, i+1, w.Position)
			break
		}
	}
	p, err := c.Node(leader).List(context.Background(), "", "", 1)
	if err != nil {
		c.Violationf("the list: %w", err)
	}
	return p.At
}

// checkGrantOrder checks that grants were in FIFO order and that failed clients kept within limit.
func (c *Cluster) checkGrantOrder(got []grantSpan, dead map[string]clock.Instant, limit time.Duration) {
	next := 0
	for _, u := range got {
		for ; next < waiters && fmt.Sprintf("w%d", next) != u.client; next++ {
			if _, ok := dead[fmt.Sprintf("w%d", next)]; !ok {
				c.Violationf("w%d was skipped in favor of %s", next, u.client)
				return
			}
		}
		next++
		if died, ok := dead[u.client]; ok && !u.from.Before(died) &&
			(u.until == 0 || u.until.Sub(u.from) > limit+250*time.Millisecond) {
			c.Violationf("failed client %s held the name for %v, want at most %v", u.client, u.until.Sub(u.from), limit)
		}
	}
	for ; next < waiters; next++ {
		if _, ok := dead[fmt.Sprintf("w%d", next)]; !ok {
			c.Violationf("w%d was never granted the lease", next)
		}
	}
}

func TestWaitersAreGrantedInFIFOOrder(t *testing.T) {
	large(t)
	explore(t, longQueue)
}

func TestLongQueueNeedsFIFO(t *testing.T) {
	large(t)
	requireViolation(t, longQueue, rules.FIFO, 0)
}

func TestLongQueueNeedsFirstDeadline(t *testing.T) {
	large(t)
	requireViolation(t, longQueue, rules.FirstDeadline, 4)
}
