package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

// workload runs many clients that compete for a few names. They wait, try, renew, cancel, release
// and sometimes crash while holding a lease.
type workload struct {
	t       *testing.T
	conns   []*transport.Conn
	history *history.Recorder
	names   int
	ttl     time.Duration
	seed    uint64

	// Both block a name for seconds, so they are rate-limited.
	longHolds, crashes rateLimit

	workers sync.WaitGroup
	stop    context.CancelFunc
	grants  atomic.Int32 // grants that clients received
}

// perConn is the number of clients per connection. TLS handshakes are so slow under the race
// detector that one per client would delay heartbeats after every leader change.
const perConn = 4

func (c *workload) connect(clients int, config transport.DialConfig) {
	c.t.Helper()
	for range (clients + perConn - 1) / perConn {
		conn, err := transport.Dial(config)
		if err != nil {
			c.t.Fatal(err)
		}
		c.t.Cleanup(func() { conn.Close() })
		c.conns = append(c.conns, conn)
	}
}

func (c *workload) name(i int) string { return fmt.Sprintf("x%d", i) }

func (c *workload) start(clients int) {
	ctx, stop := context.WithCancel(c.t.Context())
	c.stop = stop
	for i := range clients {
		r := rand.New(rand.NewPCG(c.seed, uint64(i)))
		c.workers.Go(func() { c.work(ctx, i, r) })
	}
	c.t.Cleanup(c.end)
}

// end stops the clients and waits until they have released their leases.
func (c *workload) end() {
	c.stop()
	c.workers.Wait()
}

func (c *workload) work(ctx context.Context, i int, r *rand.Rand) {
	for life := 0; ctx.Err() == nil; life++ {
		g, alive := c.newClient(i, fmt.Sprintf("c%d.%d", i, life)), true
		for alive && ctx.Err() == nil {
			alive = g.cycle(ctx, r)
		}
		if alive {
			g.shutdown()
		}
	}
}

// recordedClient is a client whose requests go into the history.
type recordedClient struct {
	*client.Client
	workload *workload
	name     string
}

func (c *workload) newClient(conn int, name string) *recordedClient {
	b := c.history.Backend(name, c.conns[conn%len(c.conns)])
	return &recordedClient{client.New(b, client.WithOwner(leases.Owner{Label: name})), c, name}
}

func (g *recordedClient) shutdown() {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	if err := g.Close(ctx); err != nil {
		g.workload.t.Errorf("%s: %v", g.name, err)
	}
}

// crash closes the client without notifying the cluster.
func (g *recordedClient) crash() {
	now, cancel := context.WithCancel(context.Background())
	cancel()
	_ = g.Close(now) // reports the abandoned leases
}

// hold acquires a lease and records that the client considers it valid.
func (g *recordedClient) hold(
	ctx context.Context, name string, queue bool,
) (*client.Lease, *history.ActiveHold, error) {
	acquire := g.TryAcquire
	if queue {
		acquire = g.Acquire
	}
	l, err := acquire(ctx, name, client.WithTTL(g.workload.ttl))
	if err != nil {
		return nil, nil, err
	}
	g.workload.grants.Add(1)
	return l, g.workload.history.BeginHold(g.name, name, l.Token(), l.Deadline), nil
}

// maxIdle is a client's longest pause between acquires. It limits the CPU load.
const maxIdle = 500 * time.Millisecond

// cycle acquires, holds and releases one lease. It returns false if the client crashed.
func (g *recordedClient) cycle(ctx context.Context, r *rand.Rand) bool {
	cli.Sleep(ctx, upTo(r, maxIdle))
	acquireCtx, cancel := g.acquireContext(ctx, r)
	l, held, err := g.hold(acquireCtx, g.workload.name(r.IntN(g.workload.names)), r.IntN(4) > 0)
	cancel()
	if err != nil {
		g.expect(err)
		return true
	}
	holdTime := upTo(r, 40*time.Millisecond)
	switch {
	case g.workload.crashes.due():
		g.crash()
		held.End()
		return false
	case g.workload.longHolds.due():
		holdTime += g.workload.ttl / 2 // long enough to need a renewal
	}
	cli.Sleep(l.Context(), holdTime)
	held.End()
	shortCtx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = l.Release(shortCtx) // the history records the result
	return true
}

// acquireContext returns a context that has a random deadline or is canceled at a random time.
func (g *recordedClient) acquireContext(ctx context.Context, r *rand.Rand) (context.Context, context.CancelFunc) {
	if r.IntN(5) > 0 {
		return context.WithTimeout(ctx, 100*time.Millisecond+upTo(r, 3*time.Second))
	}
	ctx, cancel := context.WithCancel(ctx)
	time.AfterFunc(upTo(r, 100*time.Millisecond), cancel)
	return ctx, cancel
}

func upTo(r *rand.Rand, d time.Duration) time.Duration { return time.Duration(r.Int64N(int64(d))) }

// expect fails the test on an unexpected acquire error.
func (g *recordedClient) expect(err error) {
	for _, may := range []error{
		leases.ErrHeld, leases.ErrUnavailable, leases.ErrUnknownOutcome, leases.ErrNotLeader, leases.ErrNoQuorum,
	} {
		if errors.Is(err, may) {
			return
		}
	}
	g.workload.t.Errorf("%s: unexpected error: %v", g.name, err)
}

// rateLimit allows one event per interval.
type rateLimit struct {
	every time.Duration

	mu   sync.Mutex // guards next
	next time.Time
}

func (p *rateLimit) due() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	if now.Before(p.next) {
		return false
	}
	p.next = now.Add(p.every)
	return true
}
