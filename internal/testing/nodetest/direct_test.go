package nodetest

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens"
)

// directSession is the extension that a client looks for in the session of an embedded delegate.
type directSession interface {
	Clock() clock.Clock
	AcquireNow(*leases.AcquireRequest) (tokens.Token, clock.Instant)
	ReleaseNow(leases.Ref) bool
	Prove(leases.Ref) leases.Proof
}

// directCounts counts the calls that succeeded on the direct path.
type directCounts struct{ grants, releases atomic.Int64 }

// embeddedBackend records the requests to a node, including those on the direct path.
type embeddedBackend struct {
	*node.Node
	history *history.Recorder
	client  string
	counts  *directCounts
}

func (b embeddedBackend) Open(
	ctx context.Context, id leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	inner := &lastSession{Backend: b.Node}
	s, err := b.history.Backend(b.client, inner).Open(ctx, id, domain, on)
	if direct, ok := inner.session.(directSession); ok {
		return &directRecorder{s, direct, b, id}, nil
	}
	return s, err
}

// lastSession remembers the session that it opened.
type lastSession struct {
	leases.Backend
	session leases.Session
}

func (b *lastSession) Open(
	ctx context.Context, id leases.ID, domain string, on func(leases.Event),
) (_ leases.Session, err error) {
	b.session, err = b.Backend.Open(ctx, id, domain, on)
	return b.session, err
}

type directRecorder struct {
	leases.Session
	directSession
	backend embeddedBackend
	id      leases.ID
}

func (s *directRecorder) begin(e history.Event, count *atomic.Int64) (end func(ok bool, t tokens.Token)) {
	e.Client, e.Session = s.backend.client, s.id
	record := s.backend.history.Begin(e)
	return func(ok bool, t tokens.Token) {
		if !ok {
			record(history.NoEffect, 0, nil)
			return
		}
		count.Add(1)
		record(history.Done, t, nil)
	}
}

func (s *directRecorder) AcquireNow(r *leases.AcquireRequest) (tokens.Token, clock.Instant) {
	end := s.begin(history.Event{Kind: history.Acquire, Name: r.Name, Attempt: r.Attempt, TTL: r.TTL},
		&s.backend.counts.grants)
	token, at := s.directSession.AcquireNow(r)
	end(token != 0, token)
	return token, at
}

func (s *directRecorder) ReleaseNow(h leases.Ref) bool {
	end := s.begin(history.Event{Kind: history.Release, Name: h.Name, Token: h.Token}, &s.backend.counts.releases)
	ok := s.directSession.ReleaseNow(h)
	end(ok, 0)
	return ok
}

// embed returns a client in the process of n, which is node i.
func (c *Cluster) embed(name string, i int, n *node.Node, counts *directCounts) *Client {
	machine := c.members[i].clock
	k := &Client{
		Client: client.New(embeddedBackend{n, c.History, name, counts}, client.WithClock(machine)),
		Name:   name, Clock: machine, cluster: c, conn: io.NopCloser(nil),
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.clients = append(c.clients, k)
	return k
}

// startEmbedded adds a worker to each node's process. It uses more names than the remote workers, so
// that some are free, and often releases a lease before the client tracks it.
func (l *load) startEmbedded(counts *directCounts) (stop func()) {
	c := l.c
	ctx, cancel := context.WithCancel(context.Background())
	var workers sync.WaitGroup
	for i, m := range c.members {
		r := rand.New(rand.NewPCG(c.cfg.Seed, uint64(i)+200))
		sleep := func(until context.Context, limit time.Duration) {
			pause(until, time.Duration(r.Int64N(int64(limit))))
			for m.paused.Load() && ctx.Err() == nil { // the worker is part of the process
				pause(ctx, 10*time.Millisecond)
			}
		}
		worker := &load{c: c, prefix: l.prefix, names: 10 * l.names, ttl: l.ttl}
		worker.hold = func(_ context.Context, _ *Client, h *Hold, _ *rand.Rand) {
			limit := 150 * time.Millisecond
			if r.IntN(8) == 0 {
				limit = 2 * l.ttl
			}
			sleep(h.Context(), limit)
			h.Release(c.within(l.ttl))
		}
		workers.Go(func() {
			for generation := 0; ctx.Err() == nil; generation++ {
				if n := c.Node(i); n != nil {
					k := c.embed(fmt.Sprintf("%s.%d", m.host, generation), i, n, counts)
					for ctx.Err() == nil && c.Node(i) == n && r.IntN(30) > 0 {
						worker.once(ctx, k, r)
						sleep(ctx, l.ttl/20)
					}
					k.Close(c.within(time.Second))
				}
				sleep(ctx, l.ttl/4)
			}
		})
	}
	return func() { cancel(); workers.Wait() }
}

// directClient is a client that is embedded in the delegate of @jobs.
type directClient struct {
	*Client
	node   int
	counts directCounts
}

func (c *Cluster) directClient() *directClient {
	k := &directClient{node: (c.Leader() + 1) % c.Size()}
	k.Client = c.embed("embedded", k.node, c.Node(k.node), &k.counts)
	c.expect("the first release", c.hold(k.Client, "@jobs/first").Release(c.within(time.Second)), nil)
	return k
}

// take acquires a lease on the direct path, and calls none of its methods.
func (k *directClient) take(name string, opts ...client.LeaseOption) *client.Lease {
	k.cluster.t.Helper()
	before := k.counts.grants.Load()
	l, err := k.Client.Client.Acquire(k.cluster.within(time.Second), name, opts...)
	if err != nil || k.counts.grants.Load() != before+1 {
		k.cluster.t.Fatalf("%s was not granted directly: %v", name, err)
	}
	return l
}

func (c *Cluster) wantHeld(name string, want bool) {
	c.t.Helper()
	if s, err := c.Node(c.Leader()).Get(c.within(time.Second), name); err != nil || s.Held != want {
		c.t.Errorf("%s: got %+v, %v, want held %v", name, s, err, want)
	}
}

// wantEnded checks ctx without a call to its lease, which would check the deadline itself.
func (c *Cluster) wantEnded(ctx context.Context, want error) {
	c.t.Helper()
	synctest.Wait()
	c.expect("the lease's context", context.Cause(ctx), want)
}

func TestDirectLeaseIsRenewedWithoutCalls(t *testing.T) {
	large(t)
	once(t, TwoSites(), func(c *Cluster) {
		k := c.directClient()
		untouched, short := k.take("@jobs/1"), k.take("@jobs/2", client.WithTTL(leases.MinTTL))
		time.Sleep(3 * leases.DefaultTTL)
		late := k.take("@jobs/3") // needs a new timer
		time.Sleep(3 * leases.DefaultTTL)
		for _, l := range []*client.Lease{untouched, short, late} {
			c.wantHeld(l.Name(), true)
			ctx := l.Context()
			c.wantEnded(ctx, nil)
			c.expect("release", l.Release(c.within(time.Second)), nil)
			c.wantEnded(ctx, leases.ErrReleased)
			c.wantHeld(l.Name(), false)
		}
	})
}

// Each step happens at once after the grant, before the client tracks the lease.
func TestUntrackedLeaseSupportsAllOperations(t *testing.T) {
	once(t, Config{}, func(c *Cluster) {
		ctx, k := c.within(time.Minute), c.directClient()
		l := k.take("@jobs/release")
		work, proof := l.Context(), l.Proof()
		c.expect("a held lease", l.Err(), nil)
		c.expect("release", l.Release(ctx), nil)
		c.expect("a second release", l.Release(ctx), nil)
		c.wantEnded(work, leases.ErrReleased)
		if k.counts.releases.Load() != 1 || proof.IsZero() || l.Proof() != proof {
			c.t.Errorf("got %d direct releases, want 1, and the same proof after it", k.counts.releases.Load())
		}

		c.waitSynced()
		l = k.take("@jobs/proof")
		proof = l.Proof()
		progress, err := k.CheckpointOf(ctx, l.Name(), l.Token(), proof)
		if err != nil {
			c.t.Fatal(err)
		}
		c.expect("a checkpoint", progress.Put(ctx, []byte("half")), nil)
		if time.Sleep(time.Second); l.Proof() != proof {
			c.t.Error("the proof changed")
		}

		for _, now := range []bool{false, true} {
			l = k.take("@jobs/break")
			work = l.Context()
			_, err = c.Operator("operator").Break(ctx, k.node, leases.Ref{Name: l.Name(), Token: l.Token()}, now, 0)
			c.expect("break", err, nil)
			c.wantEnded(work, leases.ErrLost)
			c.expect("release after a break", l.Release(ctx), leases.ErrLost)
			c.wantHeld(l.Name(), false)
		}

		l = k.take("@jobs/queue")
		go k.Acquire(ctx, l.Name())
		synctest.Wait()
		granted := c.timeGrant(k.Client, l.Name(), 0)
		synctest.Wait()
		waiters, err := k.Queue(ctx, l.Name())
		if err != nil || len(waiters) != 2 {
			c.t.Fatalf("got waiters %+v, %v", waiters, err)
		}
		if ok, err := l.Transfer(ctx, waiters[1].ID); !ok || err != nil {
			c.t.Errorf("transfer: got %v, %v", ok, err)
		}
		<-granted
		if s, err := k.Get(ctx, l.Name()); err != nil || s.Waiters != 1 {
			c.t.Errorf("got %+v, %v, want the first waiter still queued", s, err)
		}
	})
}

func TestCloseEndsUntrackedLeases(t *testing.T) {
	once(t, Config{}, func(c *Cluster) {
		ctx, k := c.within(time.Minute), c.directClient()
		plain, manual := k.take("@jobs/plain"), k.take("@jobs/manual", client.WithManualRelease())
		work, closed := manual.Context(), make(chan error)
		go func() { closed <- k.Close(ctx) }()
		c.wantEnded(work, leases.ErrClosed)
		c.expect("the other lease", plain.Err(), leases.ErrClosed)
		_, err := k.Acquire(ctx, "@jobs/late")
		c.expect("an acquire during Close", err, leases.ErrClosed)
		c.wantHeld("@jobs/plain", false)
		c.wantHeld("@jobs/manual", true)
		c.expect("release", manual.Release(ctx), nil)
		c.expect("Close", <-closed, nil)
	})
}

func TestUntrackedLeaseExpiresInSuspend(t *testing.T) {
	once(t, Config{}, func(c *Cluster) {
		k := c.directClient()
		work, released := k.take("@jobs/1").Context(), k.take("@jobs/2")
		c.Pause(k.node)
		c.hold(c.Client("other", ClientConfig{Nodes: []int{(k.node + 1) % 3, (k.node + 2) % 3}}), "@jobs/3")
		c.Resume(k.node)
		c.expect("release", released.Release(c.within(time.Second)), leases.ErrLost)
		if _, err := k.TryAcquire(c.within(time.Millisecond), "@jobs/3"); err == nil {
			c.t.Error("the old delegate granted a name after its domain had expired")
		}
		time.Sleep(500 * time.Millisecond)
		c.wantEnded(work, leases.ErrExpired)
	})
}

func TestUntrackedLeaseIsHandedOver(t *testing.T) {
	once(t, Config{}, func(c *Cluster) {
		k, other := c.directClient(), c.Client("other", ClientConfig{})
		h, _ := k.hold(k.take("@jobs/1"), nil)
		c.Stop(k.node)
		_, err := k.TryAcquire(c.within(time.Second), "@jobs/2")
		c.expect("an acquire from the closed node", err, leases.ErrClosed)
		c.wantHeld("@jobs/1", true)
		c.hold(other, "@jobs/1")
		c.expect("the lease of the closed node's client", h.Err(), leases.ErrExpired)
	})
}

// An isolated delegate grants new names for as long as it may. Then another one grants the last.
var isolatedEmbeddedDelegate = scenario{run: func(c *Cluster) {
	k := c.directClient()
	c.Partition(c.nodes(k.node), c.others(k.node))
	other := c.Client("other", ClientConfig{Nodes: []int{(k.node + 1) % 3, (k.node + 2) % 3}})
	var last string
	for i := 0; ; i++ {
		h, err := k.TryAcquire(c.within(time.Second), fmt.Sprint("@jobs/", i))
		if err != nil {
			break
		}
		last = h.Name()
		time.Sleep(time.Second)
	}
	if k.counts.grants.Load() < 5 {
		c.t.Errorf("got %d direct grants, want one per second while the domain covers them", k.counts.grants.Load())
	}
	c.hold(other, last)
	time.Sleep(time.Second)
}}

func TestDirectGrantsEndBeforeTheirDomain(t *testing.T) {
	t.Parallel()
	isolatedEmbeddedDelegate.verify(t, 0)
}

func TestDirectGrantNeedsCoverage(t *testing.T) {
	requireViolation(t, isolatedEmbeddedDelegate, rules.Coverage, 0)
}

func TestDirectPathTakesTheDomainsMaximumTTL(t *testing.T) {
	const limit = 2 * time.Second
	once(t, Config{Configure: func(c *node.Config) { c.MaxDelegatedTTL = limit }}, func(c *Cluster) {
		var counts directCounts
		k := c.embed("embedded", 0, c.Node(0), &counts)
		for _, name := range []string{"@d/first", "@d/direct"} {
			if got := c.hold(k, name).TTL(); got != limit {
				c.t.Errorf("%s: got the TTL %v, want %v", name, got, limit)
			}
		}
		if got := counts.grants.Load(); got != 1 {
			c.t.Errorf("got %d direct grants, want 1", got)
		}
	})
}
