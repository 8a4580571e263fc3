package fallback

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

func config(store *testStore, shards uint32) Config {
	return Config{
		Store: store, Key: func(k uint32) string {
			return fmt.Sprint("shard/", k)
		}, Clock: clock.NewRuntime(), By: "n1",
		Shards: leases.Shards{Count: shards, Bytes: leases.DefaultShardBytes}, Timeout: time.Second,
	}
}

// do proposes op and waits for its result.
func do(r *Replicator, op table.Op) (table.Result, error) {
	type response struct {
		table.Result
		error
	}
	done := make(chan response, 1)
	if err := r.Propose(op, func(res table.Result, err error) { done <- response{res, err} }); err != nil {
		return table.Result{}, err
	}
	a := <-done
	return a.Result, a.error
}

func acquireOf(name string, by leases.ID) table.Op {
	op := acquire(by, leases.NewID())
	op.Name = name
	return op
}

func TestReplicatorsShareAndExpireLeases(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(5 * time.Millisecond)
		cfg := config(store, 64)
		var mu sync.Mutex
		var events []Event
		cfg.Changed = func(e []Event) {
			mu.Lock()
			defer mu.Unlock()
			events = append(events, e...)
		}
		r := New(cfg)
		defer r.Close()
		if _, err := do(r, acquireOf("a", alice)); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("not serving: got %v", err)
		}
		if err := r.Confirm(t.Context(), "a"); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("not serving: got %v", err)
		}
		r.Serve(afterGrace(2, 1))
		var names []string
		for i := range 200 {
			names = append(names, fmt.Sprintf("job%03d", i))
			if res, err := do(r, acquireOf(names[i], alice)); err != nil || res.Outcome != table.Granted {
				t.Fatalf("got %v, %v", res.Outcome, err)
			}
		}
		l := r.Find("job007")
		if l == nil || l.Session != alice || r.Find("nothing") != nil {
			t.Fatalf("got %+v", l)
		}
		other := New(cfg)
		defer other.Close()
		other.Serve(afterGrace(2, 1))
		all, err := other.ConfirmAll(t.Context())
		if err != nil || len(all) != len(names) {
			t.Fatalf("got %d leases, %v", len(all), err)
		}
		for i, l := range all {
			if l.Name != names[i] {
				t.Fatalf("lease %d is %q", i, l.Name)
			}
		}
		if store.maxInflight > 2*maxConcurrentShards { // allow for background polls
			t.Errorf("%d concurrent requests, want about %d", store.maxInflight, maxConcurrentShards)
		}
		if res, err := do(other, releaseOf(l)); err != nil || res.Outcome != table.Freed {
			t.Fatalf("got %v, %v", res.Outcome, err)
		}
		if r.Find(l.Name) == nil {
			t.Error("cache changed without a read")
		}
		if err := r.Confirm(t.Context(), l.Name); err != nil || r.Find(l.Name) != nil {
			t.Errorf("got %v, %v", err, r.Find(l.Name))
		}
		if r.Len() != 199 {
			t.Errorf("Len = %d, want 199", r.Len())
		}
		sum := uint32(0)
		for _, n := range r.Fill() {
			sum += n
		}
		if sum < 199*300 || sum > 199*1000 {
			t.Errorf("fill %d", sum)
		}

		time.Sleep(leases.AddDrift(ttl) + 2*time.Second)
		mu.Lock()
		expired := map[string]bool{}
		for _, e := range events {
			if g, ok := e.(Gone); ok && g.Reason == leases.ReasonExpired {
				expired[g.Lease.Name] = true
			}
		}
		mu.Unlock()
		if len(expired) != 199 || len(r.Fill()) != 64 || r.Queued() != 0 {
			t.Errorf("%d expired", len(expired))
		}
		if all, err := r.ConfirmAll(t.Context()); err != nil || len(all) != 0 {
			t.Errorf("got %d leases, %v", len(all), err)
		}
	})
}

func releaseOf(l *leases.Lease) table.Op {
	return table.Op{Kind: table.KindRelease, Name: l.Name, Session: l.Session, Token: l.Token}
}

func TestRenewalsShareWrites(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(5 * time.Millisecond)
		cfg := config(store, leases.DefaultShards)
		r := New(cfg)
		defer r.Close()
		r.Serve(afterGrace(2, 1))
		proposeAll := func(ops []table.Op, want table.Outcome) (held []*leases.Lease) {
			var mu sync.Mutex
			var responses sync.WaitGroup
			responses.Add(len(ops))
			for _, op := range ops {
				if err := r.Propose(op, func(res table.Result, err error) {
					defer responses.Done()
					mu.Lock()
					defer mu.Unlock()
					if err != nil || res.Outcome != want {
						t.Errorf("got %v, %v", res.Outcome, err)
					}
					held = append(held, res.Lease)
				}); err != nil {
					t.Fatal(err)
				}
			}
			responses.Wait()
			return held
		}
		const n = 10_000
		var ops []table.Op
		for i := range n {
			ops = append(ops, acquireOf(fmt.Sprint("job", i), alice))
		}
		held := proposeAll(ops, table.Granted)
		seen := map[tokens.Token]bool{}
		for _, l := range held {
			seen[l.Token] = true
		}
		if len(seen) != n {
			t.Fatalf("%d tokens for %d leases", len(seen), n)
		}
		for i := range 5 {
			_, before := store.counts()
			ops = ops[:0]
			for _, l := range held {
				ops = append(ops, table.Op{Kind: table.KindRenew, Name: l.Name, Session: l.Session, Token: l.Token})
			}
			held = proposeAll(ops, table.Renewed)
			if _, swaps := store.counts(); swaps-before != leases.DefaultShards {
				t.Errorf("wave %d: %d writes, want one for each of %d shards", i, swaps-before, leases.DefaultShards)
			}
			time.Sleep(ttl / 3)
		}
	})
}

// Clients of three nodes compete for two names while the store drops requests and responses.
func TestReplicatorsAreLinearizableUnderFaults(t *testing.T) {
	var h history.History
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(20 * time.Millisecond)
		store.lossRate = 0.1
		cfg := config(store, 2)
		rec := history.NewRecorder(cfg.Clock)
		var nodes []*Replicator
		for range 3 {
			r := New(cfg)
			defer r.Close()
			r.Serve(afterGrace(2, 1))
			nodes = append(nodes, r)
		}
		var working sync.WaitGroup
		for c := range 6 {
			working.Go(func() {
				w := &worker{
					name: fmt.Sprint("c", c), session: leases.NewID(), rec: rec, clock: cfg.Clock, nodes: nodes,
					rand: rand.New(rand.NewPCG(uint64(c), 1)),
				}
				for range 60 {
					w.work(fmt.Sprint("job", w.rand.IntN(2)))
				}
			})
		}
		working.Wait()
		h = rec.History()
	})
	if err := h.Check(time.Minute); err != nil {
		t.Fatal(err)
	}
	if n := h.Counts(); n.Grants < 20 || n.Renewals < 20 || n.Rejections < 20 {
		t.Errorf("too few events: %+v", n)
	}
}

// worker is a client that sends each request to a random node.
type worker struct {
	name    string
	session leases.ID
	rec     *history.Recorder
	clock   clock.Clock
	nodes   []*Replicator
	rand    *rand.Rand
}

func (w *worker) call(kind history.Kind, op table.Op) (table.Result, history.Outcome) {
	op.Session = w.session
	end := w.rec.Begin(history.Event{
		Kind: kind, Client: w.name, Session: w.session, Name: op.Name, Attempt: op.Attempt, Token: op.Token,
		TTL: op.TTL,
	})
	res, err := do(w.nodes[w.rand.IntN(len(w.nodes))], op)
	outcome := history.OutcomeOf(err)
	if err == nil {
		switch res.Outcome {
		case table.Granted, table.Repeated, table.Renewed, table.Freed:
		case table.Rejected:
			outcome = history.Held
		default:
			outcome = history.NotHeld
		}
	}
	var token tokens.Token
	if res.Lease != nil {
		token = res.Lease.Token
	}
	end(outcome, token, err)
	return res, outcome
}

// work acquires a name, renews it a few times and releases it.
func (w *worker) work(name string) {
	op, first := acquireOf(name, w.session), w.clock.Now()
	var token tokens.Token
	for token == 0 {
		res, outcome := w.call(history.Acquire, op)
		switch {
		case outcome == history.Held:
			time.Sleep(time.Duration(w.rand.IntN(2000)) * time.Millisecond)
			return
		case outcome == history.Done:
			token = res.Lease.Token
		case w.clock.Now() > first.Add(ttl/2):
			return
		}
	}
	deadline := first.Add(leases.SubDrift(ttl))
	holding := w.rec.BeginHold(w.name, name, token, func() clock.Instant { return deadline })
	for range w.rand.IntN(5) {
		time.Sleep(time.Duration(w.rand.IntN(3000)) * time.Millisecond)
		sent := w.clock.Now()
		_, outcome := w.call(history.Renew, table.Op{Kind: table.KindRenew, Name: name, Token: token})
		if w.clock.Now() >= deadline || outcome == history.NotHeld {
			holding.End()
			return
		}
		if outcome == history.Done {
			deadline = sent.Add(leases.SubDrift(ttl))
		}
	}
	holding.End()
	w.call(history.Release, table.Op{Kind: table.KindRelease, Name: name, Token: token})
}

func TestOutageFailsRequestsAndIsLoggedOnce(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(5 * time.Millisecond)
		cfg := config(store, 4)
		var log bytes.Buffer
		var mu sync.Mutex
		cfg.Log = slog.New(slog.NewTextHandler(writerFunc(func(p []byte) (int, error) {
			mu.Lock()
			defer mu.Unlock()
			return log.Write(p)
		}), nil))
		r := New(cfg)
		defer r.Close()
		r.Serve(afterGrace(2, 1))
		res, err := do(r, acquireOf(job, alice))
		if err != nil {
			t.Fatal(err)
		}
		store.set(func() { store.hang = true })
		start := time.Now()
		if _, err := do(r, renew(alice, res.Lease.Token)); !errors.Is(err, leases.ErrUnknownOutcome) {
			t.Errorf("timed-out write: got %v, want ErrUnknownOutcome", err)
		}
		if _, err := do(r, renew(alice, res.Lease.Token)); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("timed-out read: got %v, want ErrUnavailable", err)
		}
		if d := time.Since(start); d > 3*cfg.Timeout {
			t.Errorf("responses took %v", d)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if err := r.Confirm(ctx, job); !errors.Is(err, leases.ErrUnavailable) ||
			!errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v", err)
		}
		if _, err := r.ConfirmAll(ctx); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("got %v", err)
		}
		time.Sleep(5 * time.Second)
		store.set(func() { store.hang = false })
		if err := r.Confirm(t.Context(), job); err != nil {
			if err = r.Confirm(t.Context(), job); err != nil {
				t.Errorf("got %v", err)
			}
		}
		if _, err := do(r, renew(alice, res.Lease.Token)); err != nil {
			t.Errorf("got %v", err)
		}
		mu.Lock()
		defer mu.Unlock()
		if strings.Count(log.String(), "arbiter is unreachable;") != 1 ||
			strings.Count(log.String(), "reachable again") != 1 {
			t.Errorf("want one outage and one recovery in the log:\n%s", &log)
		}
	})
}

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

func TestCloseCompletesEachOpOnce(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(50 * time.Millisecond)
		cfg := config(store, 8)
		r := New(cfg)
		r.Serve(afterGrace(2, 1))
		var mu sync.Mutex
		sent, responses := 0, map[int]int{}
		var wg sync.WaitGroup
		stop := make(chan struct{})
		for range 4 {
			wg.Go(func() {
				for {
					select {
					case <-stop:
						return
					case <-time.After(7 * time.Millisecond):
					}
					mu.Lock()
					sent++
					n := sent
					mu.Unlock()
					err := r.Propose(acquireOf(fmt.Sprint("job", n), alice), func(res table.Result, err error) {
						if err == nil && res.Outcome != table.Granted ||
							err != nil && !errors.Is(err, leases.ErrUnavailable) &&
								!errors.Is(err, leases.ErrUnknownOutcome) {
							t.Errorf("got %v, %v", res.Outcome, err)
						}
						mu.Lock()
						defer mu.Unlock()
						responses[n]++
					})
					if err != nil {
						if !errors.Is(err, leases.ErrUnavailable) {
							t.Errorf("got %v", err)
						}
						mu.Lock()
						responses[n]++
						mu.Unlock()
					}
				}
			})
		}
		time.Sleep(time.Second)
		r.Close()
		r.Close()
		mu.Lock()
		if store.inflight != 0 {
			t.Errorf("%d store requests in flight after Close", store.inflight)
		}
		mu.Unlock()
		close(stop)
		wg.Wait()
		r.TrackWaiter(job, true)
		r.Serve(afterGrace(4, 1))
		if err := r.Confirm(t.Context(), job); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("closed: got %v", err)
		}
		for n := 1; n <= sent; n++ {
			if responses[n] != 1 {
				t.Errorf("op %d got %d responses, want 1", n, responses[n])
			}
		}
		loads, swaps := store.counts()
		time.Sleep(time.Minute)
		if l, s := store.counts(); l != loads || s != swaps {
			t.Error("store was accessed after Close")
		}
	})
}

// A callback may call the Replicator and take a lock that the caller of Propose holds.
func TestCallbacksRunWithoutLocks(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := New(config(newTestStore(time.Millisecond), 1))
		defer r.Close()
		r.Serve(afterGrace(2, 1))
		var mu sync.Mutex
		done := make(chan struct{})
		mu.Lock()
		err := r.Propose(acquire(alice, try1), func(res table.Result, err error) {
			mu.Lock()
			defer mu.Unlock()
			if err := r.Propose(release(alice, res.Lease.Token),
				func(table.Result, error) { close(done) }); err != nil {
				t.Error(err)
			}
			r.Find(job)
			r.TrackWaiter(job, true)
		})
		mu.Unlock()
		if err != nil {
			t.Fatal(err)
		}
		<-done
	})
}

func TestShardIsPolledWhileClientsWait(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(time.Millisecond)
		r := New(config(store, 4))
		defer r.Close()
		r.Serve(afterGrace(2, 1))
		time.Sleep(pollWithLeases + time.Second)
		loads := func(d time.Duration) int {
			before, _ := store.counts()
			time.Sleep(d)
			after, _ := store.counts()
			return after - before
		}
		if n := loads(time.Hour); n != 0 {
			t.Errorf("no waiters: %d loads", n)
		}
		r.TrackWaiter("a", true)
		r.TrackWaiter("b", true)
		r.TrackWaiter("b", false)
		if n := loads(time.Minute); n < 29 || n > 31 {
			t.Errorf("one waiter: %d loads per minute", n)
		}
		r.TrackWaiter("a", false)
		if n := loads(time.Hour); n != 0 {
			t.Errorf("after the last waiter left: %d loads", n)
		}
	})
}

func TestSealAllWhileServing(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(10 * time.Millisecond)
		cfg := config(store, 32)
		r := New(cfg)
		defer r.Close()
		r.Serve(afterGrace(2, 1))
		var wg sync.WaitGroup
		var mu sync.Mutex
		held := map[string]*leases.Lease{}
		for c := range 8 {
			wg.Go(func() {
				for i := range 100 {
					res, err := do(r, acquireOf(fmt.Sprintf("job%d-%d", c, i), alice))
					if err == nil && res.Outcome == table.Granted {
						mu.Lock()
						held[res.Lease.Name] = res.Lease
						mu.Unlock()
					}
				}
			})
		}
		time.Sleep(400 * time.Millisecond)
		store.set(func() { store.lossRate = 0.1 }) // any earlier, it would slow the grants down
		time.Sleep(100 * time.Millisecond)
		var progress []int
		found, err := SealAll(t.Context(), cfg, 3, 1, func(done, total int) {
			mu.Lock()
			defer mu.Unlock()
			progress = append(progress, done)
			if total != 32 {
				t.Errorf("total = %d, want 32", total)
			}
		})
		if err != nil {
			t.Fatal(err)
		}
		if epoch := <-r.Superseded(); epoch != 3 {
			t.Errorf("superseded by %d", epoch)
		}
		wg.Wait()
		if len(progress) != 32 {
			t.Errorf("progress called %d times, want 32", len(progress))
		}
		exported := map[string]*leases.Lease{}
		for i, l := range found {
			exported[l.Name] = l
			if i > 0 && found[i-1].Name >= l.Name {
				t.Fatalf("%q after %q", l.Name, found[i-1].Name)
			}
		}
		if len(held) < 100 {
			t.Errorf("only %d grants", len(held))
		}
		for name, l := range held { // every acknowledged grant preceded the seal
			if e := exported[name]; e == nil || e.Token != l.Token {
				t.Errorf("%s was granted, and exported as %+v", name, e)
			}
		}
		again, err := SealAll(t.Context(), cfg, 3, 1, nil)
		if err != nil || len(again) != len(found) {
			t.Errorf("second SealAll returned %d of %d leases, %v", len(again), len(found), err)
		}
		if _, err := SealAll(t.Context(), cfg, 2, 1, nil); !errors.As(err, new(*SupersededError)) {
			t.Errorf("earlier epoch: got %v, want SupersededError", err)
		}
	})
}

func TestInstallAllToleratesFaultsAndReclaims(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(10 * time.Millisecond)
		store.lossRate = 0.1
		cfg := config(store, 64)
		var held []*leases.Lease
		for i := range 1000 {
			held = append(held, named(fmt.Sprintf("job%03d", i), raftLease(alice, leases.NewID(), uint32(i+1))))
		}
		r := New(cfg)
		defer r.Close()
		r.Serve(EpochConfig{Epoch: 2, RaftEpoch: 1, Ceiling: ttl})
		var reclaiming sync.WaitGroup
		for i := range 100 { // these holders race with InstallAll
			reclaiming.Go(func() {
				op := reclaim(2, alice, held[10*i].Token)
				op.Name = held[10*i].Name
				do(r, op)
			})
		}
		if err := InstallAll(t.Context(), cfg, 2, 1, held); err != nil {
			t.Fatal(err)
		}
		reclaiming.Wait()
		store.set(func() { // the shards are still being polled
			if store.lossRate = 0; store.maxInflight > 64+maxConcurrentShards {
				t.Errorf("%d concurrent requests", store.maxInflight)
			}
		})
		r.Serve(afterGrace(2, 1))
		all, err := r.ConfirmAll(t.Context())
		if err != nil || len(all) != len(held) {
			t.Fatalf("got %d leases, %v", len(all), err)
		}
		for i, l := range all {
			if l.Token != held[i].Token || l.Attempt != held[i].Attempt && !l.Attempt.IsZero() {
				t.Errorf("got %+v, want %+v", l, held[i])
			}
		}
	})
}

func TestSealAllAndInstallAllHonorContext(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(time.Millisecond)
		store.down = true
		cfg := config(store, 64)
		gone := errors.New("term ended")
		ctx, cancel := context.WithTimeoutCause(t.Context(), 5*time.Second, gone)
		defer cancel()
		if _, err := SealAll(ctx, cfg, 3, 1, nil); !errors.Is(err, leases.ErrUnavailable) || !errors.Is(err, gone) ||
			!errors.Is(err, errLost) {
			t.Errorf("got %v", err)
		}
		if err := InstallAll(ctx, cfg, 2, 1, []*leases.Lease{raftLease(alice, try1, 1)}); !errors.Is(err,
			leases.ErrUnavailable) || !errors.Is(err, gone) {
			t.Errorf("got %v", err)
		}
		if _, swaps := store.counts(); swaps != 0 {
			t.Errorf("%d writes", swaps)
		}
		bare, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		err := InstallAll(bare, cfg, 2, 1, []*leases.Lease{raftLease(alice, try1, 1)})
		if !errors.Is(err, leases.ErrUnavailable) || !errors.Is(err, context.DeadlineExceeded) ||
			strings.Contains(err.Error(), context.DeadlineExceeded.Error()) {
			t.Errorf("got %v, want ErrUnavailable wrapping DeadlineExceeded without its text", err)
		}
	})
}

func TestUnreadableIsLogged(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(time.Millisecond)
		cfg := config(store, 1)
		var log bytes.Buffer
		cfg.Log = slog.New(slog.NewTextHandler(&log, nil))
		r := New(cfg)
		r.Serve(afterGrace(2, 1))
		if err := store.Memory.CompareAndSwap(t.Context(), "shard/0", 0,
			arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte("garbage")}); err != nil {
			t.Fatal(err)
		}
		for range 3 {
			if _, err := do(r, acquireOf(job, alice)); !errors.Is(err, format.ErrCorrupt) {
				t.Errorf("got %v", err)
			}
		}
		r.Close()
		if strings.Count(log.String(), "level=ERROR") != 1 || !strings.Contains(log.String(), "shard/0") {
			t.Errorf("want one error for shard/0 in the log:\n%s", &log)
		}
	})
}
