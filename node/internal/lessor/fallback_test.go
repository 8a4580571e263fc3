package lessor

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// fallbackCluster is a set of lessors that share an arbiter in one fallback epoch.
type fallbackCluster struct {
	t           *testing.T
	memory      *arbiter.Memory
	down        atomic.Bool  // the arbiter is unreachable
	hangs       atomic.Value // key whose writes time out
	calls       atomic.Int64
	latency     atomic.Int64 // of each call, in nanoseconds
	config      fallback.Config
	nodes       []*Lessor
	replicators []*fallback.Replicator
	ends        []context.CancelFunc
}

// Load implements arbiter.Store.
func (f *fallbackCluster) Load(ctx context.Context, key string) (arbiter.Register, error) {
	f.calls.Add(1)
	time.Sleep(time.Duration(f.latency.Load()))
	if f.down.Load() {
		return arbiter.Register{}, arbiter.Unreachable(key, errors.New("it is down"))
	}
	return f.memory.Load(ctx, key)
}

// CompareAndSwap implements arbiter.Store.
func (f *fallbackCluster) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	f.calls.Add(1)
	time.Sleep(time.Duration(f.latency.Load()))
	if f.down.Load() {
		return arbiter.Unreachable(key, errors.New("it is down"))
	}
	if f.hangs.Load() == key {
		<-ctx.Done()
	}
	return f.memory.CompareAndSwap(ctx, key, from, w)
}

const fallbackEpoch = 3

func epochConfig(graceDone bool) fallback.EpochConfig {
	return fallback.EpochConfig{
		Epoch: fallbackEpoch, RaftEpoch: fallbackEpoch - 1, GraceDone: graceDone, Ceiling: time.Minute,
	}
}

func newFallbackCluster(t *testing.T, nodes int, graceDone bool) *fallbackCluster {
	t.Helper()
	f := &fallbackCluster{t: t, memory: arbiter.NewMemory()}
	clk := clock.NewRuntime()
	f.config = fallback.Config{
		Store: f, Clock: clk, Shards: leases.Shards{Count: 4, Bytes: leases.MinShardBytes},
		Key:      func(shard uint32) string { return fmt.Sprint("shard/", shard) },
		TurnsKey: func(shard uint32) string { return fmt.Sprint("turns/", shard) },
	}
	r := epochConfig(graceDone)
	r.GraceEnd = clk.Now().Add(time.Minute)
	for i := range nodes {
		c := testConfig(clk)
		c.Node = fmt.Sprint("n", i+1)
		le, replicator := NewFallback(c, f.config, r, func(*leases.Lease) {})
		ctx, end := context.WithCancel(context.Background())
		le.Init(ctx)
		var running sync.WaitGroup
		le.Run(ctx, &running)
		t.Cleanup(func() { end(); running.Wait(); replicator.Close() })
		f.nodes, f.replicators, f.ends = append(f.nodes, le), append(f.replicators, replicator), append(f.ends, end)
	}
	return f
}

func (f *fallbackCluster) endGrace() {
	for i, le := range f.nodes {
		f.replicators[i].Serve(epochConfig(true))
		le.EndGrace()
	}
}

// within receives from c or fails after d.
func within[T any](t *testing.T, d time.Duration, c <-chan T) T {
	t.Helper()
	select {
	case v := <-c:
		return v
	case <-time.After(d):
		t.Fatalf("no response within %v", d)
		panic("unreachable")
	}
}

const (
	opDelay   = 100 * time.Millisecond // enough for an uncontended op
	pollDelay = 3 * time.Second        // enough to notice another node's change
)

// mustAcquire expects an immediate grant.
func mustAcquire(t *testing.T, s *session, c leases.AcquireRequest) leases.Ref {
	t.Helper()
	a := within(t, opDelay, goAcquire(t.Context(), s, c))
	if a.err != nil {
		t.Fatal(a.err)
	}
	return leases.Ref{Name: c.Name, Token: a.grant.Token}
}

func requestWithTTL(ttl, wait time.Duration) leases.AcquireRequest {
	c := newRequest(wait)
	c.TTL = ttl
	return c
}

func TestSlowShardDoesNotFailOtherRenewals(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 1, true)
		s := openSession(t, f.nodes[0])
		var held []leases.Ref
		for _, name := range []string{"a", "b"} {
			c := newRequest(0)
			c.Name = name
			held = append(held, mustAcquire(t, s, c))
		}
		f.hangs.Store(f.config.Key(f.config.Shards.Of("b")))
		began := time.Now()
		results, err := s.Renew(t.Context(), held)
		if took := time.Since(began); err != nil || results[0] != nil ||
			!errors.Is(results[1], leases.ErrUnknownOutcome) || took > partialResponseDelay {
			t.Errorf("got %v, %v after %v", results, err, took)
		}
	})
}

func TestReleaseWakesWaiterOnAnotherNode(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 2, true)
		holder := openSession(t, f.nodes[0])
		held := mustAcquire(t, holder, newRequest(0))
		var got []<-chan acquireResult
		var waiters []*session
		for range 2 {
			s, h := openWithEvents(t, f.nodes[1])
			c := newRequest(leases.Forever)
			waiters, got = append(waiters, s), append(got, goAcquire(t.Context(), s, c))
			time.Sleep(opDelay)
			if positions := h.positions(c.Attempt); !slices.Equal(positions, []int{len(got)}) {
				t.Errorf("waiter %d received positions %v", len(got), positions)
			}
		}
		if err := holder.Release(t.Context(), held); err != nil {
			t.Fatal(err)
		}
		first := within(t, pollDelay, got[0])
		if first.err != nil || !first.grant.Waited || first.grant.Token <= held.Token {
			t.Fatalf("got %+v, %v, want a queued grant with a token above %v", first.grant, first.err, held.Token)
		}
		time.Sleep(pollDelay)
		if len(got[1]) != 0 {
			t.Fatal("the lease was granted twice")
		}
		if err := waiters[0].Release(t.Context(), leases.Ref{Name: "x", Token: first.grant.Token}); err != nil {
			t.Fatal(err)
		}
		if second := within(t, opDelay, got[1]); second.err != nil || second.grant.Token <= first.grant.Token {
			t.Errorf("the second: got %+v, %v", second.grant, second.err)
		}
		for _, le := range f.nodes {
			checkIdle(t, le)
		}
	})
}

func TestShortWaitDoesNotTrustAStaleCache(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 2, true)
		holder, waiter := openSession(t, f.nodes[0]), openSession(t, f.nodes[1])
		held := mustAcquire(t, holder, newRequest(0))
		if _, err := waiter.Acquire(t.Context(), newRequest(opDelay)); !errors.Is(err, leases.ErrHeld) {
			t.Fatalf("before the release: got %v, want ErrHeld", err)
		}
		if err := holder.Release(t.Context(), held); err != nil {
			t.Fatal(err)
		}
		if _, err := waiter.Acquire(t.Context(), newRequest(opDelay)); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("after the release: got %v, want ErrUnavailable", err)
		}
		mustAcquire(t, waiter, newRequest(opDelay))
	})
}

// Each node has its own queue, so a name must be free in the shard between two local holders.
func TestBusyNameReachesAnotherNode(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 2, true)
		f.latency.Store(int64(10 * time.Millisecond))
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		var grants [2]atomic.Int32
		var workers sync.WaitGroup
		for w := range 6 {
			s := openSession(t, f.nodes[w/3])
			workers.Go(func() {
				for ctx.Err() == nil {
					if g, err := s.Acquire(ctx, newRequest(leases.Forever)); err == nil {
						grants[w/3].Add(1)
						time.Sleep(rand.N(40 * time.Millisecond))
						<-startRelease(t, s, g.Token)
					}
				}
			})
			time.Sleep(opDelay)
		}
		workers.Wait()
		if a, b := grants[0].Load(), grants[1].Load(); a == 0 || b == 0 {
			t.Errorf("the nodes made %d and %d grants, want some from each", a, b)
		}
	})
}

// A lease expires once renewals stop, and passes to a waiter on any node.
func TestFallbackLeaseExpires(t *testing.T) {
	for _, where := range []int{0, 1} {
		bubble.Test(t, func(t *testing.T) {
			const ttl = 10 * time.Second
			f := newFallbackCluster(t, where+1, true)
			holder, recorder := openWithEvents(t, f.nodes[0])
			held := mustAcquire(t, holder, requestWithTTL(ttl, 0))
			got := goAcquire(t.Context(), openSession(t, f.nodes[where]), newRequest(leases.Forever))
			for range 10 {
				time.Sleep(ttl / 3)
				if errs, err := holder.Renew(t.Context(), []leases.Ref{held}); err != nil || errs[0] != nil {
					t.Fatalf("renew: got %v, %v", errs, err)
				}
			}
			if len(got) != 0 {
				t.Fatal("granted while it is held")
			}
			silent := time.Now()
			if a := within(t, 2*ttl, got); a.err != nil || a.grant.Token <= held.Token {
				t.Fatalf("got %+v, %v, want the next token", a.grant, a.err)
			}
			if waited := time.Since(silent); waited < ttl {
				t.Errorf("it has expired after %v, its TTL is %v", waited, ttl)
			}
			if errs, err := holder.Renew(t.Context(), []leases.Ref{held}); err != nil ||
				!errors.Is(errs[0], leases.ErrNotHeld) {
				t.Errorf("renew: got %v, %v, want ErrNotHeld", errs, err)
			}
			events := recorder.take()
			if where == 1 {
				return // the other node may have expired it
			}
			if len(events) != 1 {
				t.Fatalf("the holder received %v, want one event", events)
			}
			if e, ok := events[0].(leases.Ended); !ok || e.Ref != held || endReason(e.Err) != leases.ReasonExpired {
				t.Errorf("the holder received %+v, want ReasonExpired", events[0])
			}
		})
	}
}

func TestForgedReclaimsDoNotAffectTheirBatch(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 1, false)
		held := leases.Ref{Name: "x", Token: tokens.New(fallbackEpoch-1, 7)}
		valid := withProofs([]leases.ReclaimRequest{{Ref: held, TTL: time.Minute}})[0]
		forged := valid
		forged.Token += 1000
		errs, err := openSession(t, f.nodes[0]).Reclaim(t.Context(), fallbackEpoch,
			[]leases.ReclaimRequest{forged, valid, forged})
		if err != nil || !errors.Is(errs[0], leases.ErrInvalid) || errs[1] != nil ||
			!errors.Is(errs[2], leases.ErrInvalid) {
			t.Errorf("got %v, %v, want only the second reclaimed", errs, err)
		}
		if st, err := f.nodes[0].Get(t.Context(), "x"); err != nil || st.Token != held.Token {
			t.Errorf("got %+v, %v, want token %v", st, err, held.Token)
		}
	})
}

// During a grace period waiters stay queued and other acquires fail. Reclaims and releases succeed.
func TestGracePeriodBlocksNewGrants(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 2, false)
		old := leases.Ref{Name: "x", Token: tokens.New(fallbackEpoch-1, 7)}
		named := func(name string, wait time.Duration) leases.AcquireRequest {
			c := newRequest(wait)
			c.Name = name
			return c
		}
		s, recorder := openWithEvents(t, f.nodes[0])
		grace := func(what string, err error) {
			t.Helper()
			var g *leases.GraceError
			if !errors.As(err, &g) || g.Epoch != fallbackEpoch || g.Remaining <= 0 || g.Remaining > time.Minute {
				t.Errorf("%s: got %v, want a GraceError", what, err)
			}
		}
		grace("acquire", within(t, opDelay, goAcquire(t.Context(), s, named("x", 0))).err)
		kept := goAcquire(t.Context(), openSession(t, f.nodes[1]), named("x", leases.Forever))
		free := goAcquire(t.Context(), openSession(t, f.nodes[0]), named("y", leases.Forever))
		grace("acquire, while another waits", within(t, opDelay, goAcquire(t.Context(), s, named("y", 0))).err)
		if events := recorder.take(); len(events) != 0 {
			t.Errorf("a non-waiting request received %v", events)
		}
		grace("acquire, after its wait", within(t, pollDelay, goAcquire(t.Context(), s, named("z", time.Second))).err)
		errs, err := s.Renew(t.Context(), []leases.Ref{old})
		if err != nil {
			t.Fatal(err)
		}
		grace("renew", errs[0])
		if err := s.Release(t.Context(), leases.Ref{Name: "released", Token: old.Token}); err != nil {
			t.Errorf("release: %v", err)
		}
		if transferred, err := s.Transfer(t.Context(), leases.Ref{Name: "released", Token: old.Token},
			leases.NewID()); transferred || err != nil {
			t.Errorf("transfer: got %v, %v", transferred, err)
		}
		if err := s.Withdraw(t.Context(), "released", leases.NewID()); err != nil {
			t.Errorf("withdraw: %v", err)
		}
		for _, c := range []struct {
			what string
			call func() error
		}{
			{"get", func() error { _, err := f.nodes[0].Get(t.Context(), "x"); return err }},
			{"list", func() error { _, err := f.nodes[0].List(t.Context(), "", "", 10); return err }},
			{"break", func() error { _, err := f.nodes[0].Break(t.Context(), old, true); return err }},
		} {
			if err := c.call(); !errors.Is(err, leases.ErrUnavailable) {
				t.Errorf("%s of a reclaimable lease: got %v, want %v", c.what, err, leases.ErrUnavailable)
			}
		}
		requested := []leases.ReclaimRequest{
			{Ref: old, TTL: time.Minute, Owner: leases.Owner{Label: "holder"}},
			{Ref: leases.Ref{Name: "too long", Token: old.Token}, TTL: 2 * time.Minute},
			{Ref: leases.Ref{Name: "too new", Token: tokens.New(fallbackEpoch, 1)}, TTL: time.Minute},
		}
		errs, err = s.Reclaim(t.Context(), fallbackEpoch, withProofs(requested))
		if err != nil || errs[0] != nil || !errors.Is(errs[1], leases.ErrInvalid) ||
			!errors.Is(errs[2], leases.ErrNotHeld) {
			t.Fatalf("reclaim: got %v, %v, want the first reclaimed, the others rejected", errs, err)
		}
		errs, err = openSession(t, f.nodes[1]).Reclaim(t.Context(), fallbackEpoch, requested[:1])
		if err != nil || !errors.Is(errs[0], leases.ErrNotHeld) {
			t.Errorf("reclaimed by another: got %v, %v", errs, err)
		}
		errs, err = s.Reclaim(t.Context(), fallbackEpoch-1, requested[:1])
		if err != nil {
			t.Fatal(err)
		}
		grace("reclaim of another epoch", errs[0])
		if a := within(t, opDelay,
			goAcquire(t.Context(), openSession(t, f.nodes[1]), named("x", 0))); !errors.Is(a.err, leases.ErrHeld) {
			t.Errorf("acquire a reclaimed lease: got %v, want %v", a.err, leases.ErrHeld)
		}
		if st, err := f.nodes[1].Get(t.Context(), "x"); err != nil || st.Token != old.Token ||
			st.Owner.Label != "holder" {
			t.Errorf("get: got %+v, %v, want the reclaimed lease", st, err)
		}
		before := f.calls.Load()
		time.Sleep(30 * time.Second)
		if len(kept)+len(free) != 0 {
			t.Fatal("granted during the grace period")
		}
		if calls := f.calls.Load() - before; calls > 80 { // each shard is read every 2 s, by two nodes
			t.Errorf("the arbiter was called %d times while nothing could be granted", calls)
		}
		if errs, err := s.Renew(t.Context(), []leases.Ref{old}); err != nil || errs[0] != nil {
			t.Fatalf("renew: got %v, %v", errs, err)
		}
		f.endGrace()
		if a := within(t, opDelay, free); a.err != nil || a.grant.Token.Epoch() != fallbackEpoch || !a.grant.Waited {
			t.Errorf("the free one: got %+v, %v", a.grant, a.err)
		}
		time.Sleep(pollDelay)
		if len(kept) != 0 {
			t.Error("the reclaimed lease was granted to a waiter")
		}
		if err := s.Release(t.Context(), old); err != nil {
			t.Error(err)
		}
		if a := within(t, pollDelay, kept); a.err != nil || a.grant.Token.Epoch() != fallbackEpoch {
			t.Errorf("waiter for the reclaimed lease: got %+v, %v", a.grant, a.err)
		}
		errs, err = s.Reclaim(t.Context(), fallbackEpoch, requested[:1])
		if err != nil || !errors.Is(errs[0], leases.ErrNotHeld) {
			t.Errorf("reclaimed after fresh grants: got %v, %v", errs, err)
		}
		for _, le := range f.nodes {
			checkIdle(t, le)
		}
	})
}

func TestAcquireWaitsForShardGracePeriod(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 1, false)
		f.nodes[0].EndGrace()
		s := openSession(t, f.nodes[0])
		if a := within(t, opDelay, goAcquire(t.Context(), s, newRequest(0))); !errors.Is(a.err, leases.ErrGrace) {
			t.Errorf("without a wait: got %v, want %v", a.err, leases.ErrGrace)
		}
		got := goAcquire(t.Context(), s, newRequest(leases.Forever))
		time.Sleep(pollDelay)
		if len(got) != 0 {
			t.Fatal("the request did not wait")
		}
		f.replicators[0].Serve(epochConfig(true))
		if a := within(t, 2*retryDelay, got); a.err != nil {
			t.Error(a.err)
		}
	})
}

func TestInstallDoesNotUndoReleaseOrWithdrawal(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 1, false)
		s := openSession(t, f.nodes[0])
		var held []*leases.Lease
		for i, name := range []string{"released", "withdrawn", "kept"} {
			held = append(held,
				&leases.Lease{
					Name: name, Session: s.id, Attempt: leases.NewID(),
					Token: tokens.New(fallbackEpoch-1, uint32(i+1)), TTL: time.Minute,
				})
		}
		if err := errors.Join(
			s.Release(t.Context(), held[0].Ref()),
			s.Withdraw(t.Context(), held[1].Name, held[1].Attempt),
			fallback.InstallAll(t.Context(), f.config, fallbackEpoch, fallbackEpoch-1, held),
		); err != nil {
			t.Fatal(err)
		}
		f.endGrace()
		time.Sleep(opDelay)
		if p, err := f.nodes[0].List(t.Context(), "", "", 10); err != nil || len(p.Leases) != 1 ||
			p.Leases[0].Name != "kept" {
			t.Errorf("got %+v, %v; want only the kept lease", p.Leases, err)
		}
	})
}

func TestInstallDoesNotUndoImmediateBreak(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 1, false)
		le, s := f.nodes[0], openSession(t, f.nodes[0])
		broken := &leases.Lease{Name: "broken", Session: s.id, Token: tokens.New(fallbackEpoch-1, 1), TTL: time.Minute}
		kept := &leases.Lease{Name: "kept", Session: s.id, Token: tokens.New(fallbackEpoch-1, 2), TTL: time.Minute}
		if errs, err := s.Reclaim(t.Context(), fallbackEpoch,
			withProofs([]leases.ReclaimRequest{{Ref: broken.Ref(), TTL: broken.TTL}})); err != nil || errs[0] != nil {
			t.Fatal(errs, err)
		}
		if r, err := le.Break(t.Context(), broken.Ref(), true); err != nil || !r.Ended {
			t.Fatal(r, err)
		}
		if _, err := le.Break(t.Context(), kept.Ref(), true); !errors.Is(err, leases.ErrUnavailable) {
			t.Fatalf("break before a reclaim: got %v, want %v", err, leases.ErrUnavailable)
		}
		if err := fallback.InstallAll(t.Context(), f.config, fallbackEpoch, fallbackEpoch-1,
			[]*leases.Lease{broken, kept}); err != nil {
			t.Fatal(err)
		}
		f.endGrace()
		time.Sleep(opDelay)
		if p, err := le.List(t.Context(), "", "", 10); err != nil || len(p.Leases) != 1 || p.Leases[0].Name != "kept" {
			t.Errorf("got %+v, %v; want only the kept lease", p.Leases, err)
		}
	})
}

// A retry can queue during the grace period before an install restores its own grant.
func TestWaiterGetsItsInstalledGrant(t *testing.T) {
	for _, wait := range []time.Duration{leases.Forever, 2 * opDelay} {
		bubble.Test(t, func(t *testing.T) {
			f := newFallbackCluster(t, 1, false)
			s, c := openSession(t, f.nodes[0]), requestWithTTL(time.Minute, wait)
			goAcquire(t.Context(), s, newRequest(leases.Forever)) // ahead in the queue
			time.Sleep(opDelay)
			got := goAcquire(t.Context(), s, c)
			time.Sleep(opDelay)
			l := &leases.Lease{
				Name: c.Name, Session: s.id, Attempt: c.Attempt, Owner: c.Owner,
				Token: tokens.New(fallbackEpoch-1, 1), TTL: c.TTL,
			}
			if err := fallback.InstallAll(t.Context(), f.config, fallbackEpoch, fallbackEpoch-1,
				[]*leases.Lease{l}); err != nil {
				t.Fatal(err)
			}
			time.Sleep(pollDelay)
			f.endGrace()
			if a := within(t, pollDelay, got); a.err != nil || a.grant.Token != l.Token {
				t.Errorf("wait %v: got token %v, %v; want %v", wait, a.grant.Token, a.err, l.Token)
			}
		})
	}
}

// A transfer needs a waiter on the same node. Otherwise, and during a grace period, it only
// releases.
func TestTransferInFallback(t *testing.T) {
	for _, c := range []struct {
		what        string
		successor   int
		grace       bool
		transferred bool
	}{
		{"at the same node", 0, false, true},
		{"at another node", 1, false, false},
		{"in a grace period", 0, true, false},
	} {
		t.Run(c.what, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := newFallbackCluster(t, 2, !c.grace)
				holder := openSession(t, f.nodes[0])
				var held leases.Ref
				if c.grace {
					held = leases.Ref{Name: "x", Token: tokens.New(fallbackEpoch-1, 7)}
					if errs, err := holder.Reclaim(t.Context(), fallbackEpoch,
						withProofs([]leases.ReclaimRequest{{Ref: held, TTL: time.Minute}})); err != nil ||
						errs[0] != nil {
						t.Fatal(errs, err)
					}
				} else {
					held = mustAcquire(t, holder, newRequest(0))
				}
				first := goAcquire(t.Context(), openSession(t, f.nodes[0]), newRequest(leases.Forever))
				req := newRequest(leases.Forever)
				s := openSession(t, f.nodes[c.successor])
				successor := goAcquire(t.Context(), s, req)
				time.Sleep(opDelay)
				if transferred, err := holder.Transfer(t.Context(), held,
					proof.WaiterID(s.id, req.Attempt)); transferred != c.transferred || err != nil {
					t.Errorf("got %v, %v, want transferred %v", transferred, err, c.transferred)
				}
				switch {
				case c.transferred:
					if a := within(t, opDelay, successor); a.err != nil || a.grant.Token <= held.Token ||
						!a.grant.Waited {
						t.Errorf("the successor: got %+v, %v", a.grant, a.err)
					}
				case c.grace:
					before := f.calls.Load()
					time.Sleep(pollDelay)
					if len(first)+len(successor) != 0 {
						t.Error("granted in a grace period")
					}
					if calls := f.calls.Load() - before; calls > 20 {
						t.Errorf("the arbiter was called %d times while nothing could be granted", calls)
					}
					f.endGrace()
					fallthrough
				default:
					if a := within(t, pollDelay, first); a.err != nil || a.grant.Token <= held.Token {
						t.Errorf("the first waiter: got %+v, %v", a.grant, a.err)
					}
				}
			})
		})
	}
}

func TestBreakReachesHolderOnAnotherNode(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 2, true)
		holder, recorder := openWithEvents(t, f.nodes[0])
		held := mustAcquire(t, holder, newRequest(0))
		b, err := f.nodes[1].Break(t.Context(), held, false)
		if err != nil || b.Ended || b.MaxRemaining != leases.AddDrift(time.Minute) {
			t.Errorf("break: got %+v, %v", b, err)
		}
		time.Sleep(2 * pollDelay)
		if events := recorder.take(); len(events) != 1 || events[0] != (leases.Breaking{Ref: held}) {
			t.Errorf("the holder received %v, want ReasonBroken", events)
		}
		if errs, err := holder.Renew(t.Context(), []leases.Ref{held}); err != nil ||
			endReason(errs[0]) != leases.ReasonBroken {
			t.Errorf("renew: got %v, %v, want ReasonBroken", errs, err)
		}
		got := goAcquire(t.Context(), openSession(t, f.nodes[1]), newRequest(leases.Forever))
		if b, err := f.nodes[0].Break(t.Context(), held, true); err != nil || !b.Ended {
			t.Errorf("break now: got %+v, %v", b, err)
		}
		if a := within(t, pollDelay, got); a.err != nil {
			t.Error(a.err)
		}
		if _, err := f.nodes[0].Break(t.Context(), held, true); !errors.Is(err, leases.ErrNotHeld) {
			t.Errorf("once more: got %v, want %v", err, leases.ErrNotHeld)
		}
	})
}

func TestFallbackReadsAreLinearizable(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 2, true)
		s, other := openSession(t, f.nodes[0]), f.nodes[1]
		if st, err := other.Get(t.Context(), "x"); err != nil || st.Held {
			t.Errorf("a free one: got %+v, %v", st, err)
		}
		c := newRequest(0)
		held := mustAcquire(t, s, c)
		if st, err := other.Get(t.Context(), "x"); err != nil || st.Token != held.Token ||
			st.MaxRemaining != leases.AddDrift(time.Minute) {
			t.Errorf("get: got %+v, %v", st, err)
		}
		if a := within(t, opDelay, goAcquire(t.Context(), openSession(t, other), newRequest(0))); !errors.Is(a.err,
			leases.ErrHeld) {
			t.Errorf("acquire: got %v, want %v", a.err, leases.ErrHeld)
		}
		again, err := other.open(s.id, leases.Info{}, func(leases.Event) {})
		if err != nil {
			t.Fatal(err)
		}
		if a := within(t, opDelay, goAcquire(t.Context(), again, c)); a.err != nil || a.grant.Token != held.Token {
			t.Errorf("a retry: got %+v, %v, want %v again", a.grant, a.err, held.Token)
		}
		var all []string
		for i := range 9 {
			c := newRequest(0)
			c.Name = fmt.Sprint("job-", i)
			mustAcquire(t, s, c)
			all = append(all, c.Name)
		}
		for _, c := range []struct {
			prefix, after string
			limit         int
			want          []string
			next          string
		}{
			{"", "", 100, append(slices.Clone(all), "x"), ""},
			{"job-", "", 9, all, ""},
			{"job-", "", 4, all[:4], "job-3"},
			{"job-", "job-3", 4, all[4:8], "job-7"},
			{"job-", "job-7", 4, all[8:], ""},
			{"y", "", 4, nil, ""},
		} {
			p, err := other.List(t.Context(), c.prefix, c.after, c.limit)
			var names []string
			for _, l := range p.Leases {
				names = append(names, l.Name)
			}
			if err != nil || !slices.Equal(names, c.want) || p.Next != c.next ||
				p.At != (leases.Position{Epoch: fallbackEpoch}) {
				t.Errorf("list %+v: got %v, next %q, at %v, %v", c, names, p.Next, p.At, err)
			}
		}
		f.down.Store(true)
		for what, call := range map[string]func() error{
			"get":     func() error { _, err := other.Get(t.Context(), "x"); return err },
			"list":    func() error { _, err := other.List(t.Context(), "", "", 10); return err },
			"queue":   func() error { _, err := other.Queue(t.Context(), "x"); return err },
			"acquire": func() error { _, err := s.Acquire(t.Context(), newRequest(0)); return err },
			"release": func() error { return s.Release(t.Context(), held) },
			"renew":   func() error { errs, _ := s.Renew(t.Context(), []leases.Ref{held}); return errs[0] },
		} {
			if err := call(); !errors.Is(err, leases.ErrUnavailable) {
				t.Errorf("%s without the arbiter: got %v, want %v", what, err, leases.ErrUnavailable)
			}
		}
	})
}

func TestQueueSurvivesArbiterOutage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 1, true)
		s := openSession(t, f.nodes[0])
		held := mustAcquire(t, s, requestWithTTL(5*time.Second, 0))
		first := goAcquire(t.Context(), openSession(t, f.nodes[0]), newRequest(leases.Forever))
		second := goAcquire(t.Context(), openSession(t, f.nodes[0]), newRequest(leases.Forever))
		f.down.Store(true)
		time.Sleep(time.Minute)
		if len(first)+len(second) != 0 {
			t.Fatal("the queue is empty")
		}
		f.down.Store(false)
		a := within(t, 10*time.Second, first)
		if a.err != nil || a.grant.Token <= held.Token {
			t.Errorf("got %+v, %v", a.grant, a.err)
		}
		time.Sleep(time.Second)
		if len(second) != 0 {
			t.Error("the lease was granted twice")
		}
	})
}

func TestFullShardRejectsAcquire(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 1, true)
		s := openSession(t, f.nodes[0])
		var full error
		for i := 0; full == nil && i < 1000; i++ {
			c := newRequest(0)
			c.Name = fmt.Sprint("job-", i)
			full = within(t, opDelay, goAcquire(t.Context(), s, c)).err
		}
		var e *leases.ExhaustedError
		if !errors.As(full, &e) || e.Limit != leases.MinShardBytes || !strings.Contains(e.Resource, "shard ") {
			t.Errorf("got %v, want a full shard with a limit of %d bytes", full, leases.MinShardBytes)
		}
	})
}

// Sealed shards reject requests even before the node learns of the new epoch.
func TestSealedShardsStopService(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 1, true)
		s := openSession(t, f.nodes[0])
		held := mustAcquire(t, s, newRequest(0))
		waits := goAcquire(t.Context(), openSession(t, f.nodes[0]), newRequest(leases.Forever))
		if _, err := fallback.SealAll(t.Context(), f.config, fallbackEpoch+1, fallbackEpoch-1, nil); err != nil {
			t.Fatal(err)
		}
		if errs, err := s.Renew(t.Context(), []leases.Ref{held}); err != nil ||
			!errors.Is(errs[0], leases.ErrUnavailable) {
			t.Errorf("renew: got %v, %v, want %v", errs, err, leases.ErrUnavailable)
		}
		if err := s.Release(t.Context(), held); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("release: got %v, want %v", err, leases.ErrUnavailable)
		}
		if len(waits) != 0 {
			t.Error("the queue was emptied")
		}
		f.ends[0]()
		if a := received(t, waits); !errors.Is(a.err, leases.ErrUnavailable) {
			t.Errorf("waiter: got %v, want %v", a.err, leases.ErrUnavailable)
		}
		if _, err := f.nodes[0].open(leases.NewID(), leases.Info{}, func(leases.Event) {}); !errors.Is(err,
			leases.ErrUnavailable) {
			t.Errorf("open: got %v, want %v", err, leases.ErrUnavailable)
		}
		checkIdle(t, f.nodes[0])
	})
}

// Clients on several nodes all get the lease, one at a time and with increasing tokens.
func TestMutualExclusionAcrossNodes(t *testing.T) {
	for seed := range tier.Seeds(t, 5, 20) {
		bubble.Test(t, func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 3))
			f := newFallbackCluster(t, 3, true)
			var mu sync.Mutex // guards random and what follows
			var newest tokens.Token
			holding, had := false, 0
			draw := func(d time.Duration) time.Duration {
				mu.Lock()
				defer mu.Unlock()
				return time.Duration(random.Int64N(int64(d)))
			}
			var clients sync.WaitGroup
			for i := range 12 {
				clients.Go(func() {
					s, c := openSession(t, f.nodes[i%3]), newRequest(leases.Forever)
					time.Sleep(draw(5 * time.Second))
					g, err := s.Acquire(context.Background(), c)
					if err != nil {
						t.Error(err)
						return
					}
					mu.Lock()
					if holding || g.Token <= newest {
						t.Errorf("seed %d: token %v after %v, held by another %v", seed, g.Token, newest, holding)
					}
					holding, newest, had = true, g.Token, had+1
					mu.Unlock()
					time.Sleep(draw(5 * time.Second))
					mu.Lock()
					holding = false
					mu.Unlock()
					if err := s.Release(context.Background(), leases.Ref{Name: "x", Token: g.Token}); err != nil {
						t.Error(err)
					}
				})
			}
			clients.Wait()
			if had != 12 {
				t.Errorf("%d of 12 clients got the lease", had)
			}
			for _, le := range f.nodes {
				checkIdle(t, le)
			}
		})
	}
}

func TestFallbackRenewalReportsTimeout(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 1, true)
		held := mustAcquire(t, openSession(t, f.nodes[0]), newRequest(0))
		ctx, cancel := context.WithTimeout(t.Context(), time.Microsecond) // while ops are being batched
		defer cancel()
		errs, err := f.nodes[0].replicator.renew(ctx, leases.ID{1}, []leases.Ref{held})
		if err != nil || !errors.Is(errs[0], leases.ErrUnknownOutcome) ||
			!errors.Is(errs[0], context.DeadlineExceeded) {
			t.Errorf("got %v, %v, want an unknown outcome caused by the deadline", errs, err)
		}
	})
}
