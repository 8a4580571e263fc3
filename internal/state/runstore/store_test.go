package runstore

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
)

// fixture is a Store and the one lease that it asks about.
type fixture struct {
	*Store
	memory   *arbiter.Memory
	arbiter  *faulty.Store
	now      time.Time
	recovery Recovery

	beforeGet func() // if set, it runs before each read of the lease

	mu    sync.Mutex // guards state
	state leases.State
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{memory: arbiter.NewMemory(), now: time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)}
	f.arbiter = faulty.New(f.memory)
	f.Store = New(t.Context(), Config{
		Arbiter: func() (arbiter.Store, error) { return f.arbiter, nil }, Leases: f,
		Retention: runs.DefaultRetention, Now: func() time.Time { return f.now },
		Recovery: func(context.Context) (Recovery, error) { return f.recovery, nil },
	})
	return f
}

func (f *fixture) Get(context.Context, string) (leases.State, error) {
	if f.beforeGet != nil {
		f.beforeGet()
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.state, nil
}

func (f *fixture) VerifyProof(ref leases.Ref, p leases.Proof) error {
	if p[0] != byte(ref.Token) {
		return leases.ErrInvalid
	}
	return nil
}

// grant passes the lease to a new holder.
func (f *fixture) grant(key string) runs.Holder {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.state.Held, f.state.Token = true, max(f.state.Token, 1<<32)+1
	return runs.Holder{
		Ref: leases.Ref{Name: "job", Token: f.state.Token}, Proof: leases.Proof{byte(f.state.Token)}, Key: key,
	}
}

// Start also waits for the update of the list that follows a skipped start, because that reads f.now.
func (f *fixture) Start(ctx context.Context, h runs.Holder, o runs.StartOptions) (runs.Run, bool, error) {
	r, started, err := f.Store.Start(ctx, h, o)
	for r.Outcome == runs.Completed && f.isWritingList(h.Name) {
		time.Sleep(time.Millisecond)
	}

	return r, started, err
}

func (f *fixture) isWritingList(lease string) bool {
	q := &f.queues[shardOf(lease)]
	q.mu.Lock()
	defer q.mu.Unlock()

	return q.writing
}

// complete runs a key unless it is completed, and reports whether it ran.
func (f *fixture) complete(t *testing.T, key string) bool {
	t.Helper()
	h := f.grant(key)
	r, started, err := f.Start(t.Context(), h, runs.StartOptions{})
	if started {
		_, err = f.Finish(t.Context(), h, r.Attempt, runs.Result{})
	}
	if err != nil {
		t.Fatal(err)
	}
	return started
}

func (f *fixture) has(t *testing.T, key string) bool {
	page, err := f.List(t.Context(), runs.ListRequest{Lease: "job", Key: key, Limit: 1})
	if err != nil {
		t.Fatal(err)
	}
	return len(page.Runs) == 1
}

func TestRunThatEndsDuringAListIsNotInterrupted(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	var h runs.Holder
	for _, key := range []string{"crashed", "ends"} {
		h = f.grant(key)
		if _, _, err := f.Start(ctx, h, runs.StartOptions{}); err != nil {
			t.Fatal(err)
		}
	}
	f.beforeGet = func() {
		f.beforeGet = nil
		if _, err := f.Finish(ctx, h, 1, runs.Result{}); err != nil {
			t.Error(err)
		}
		f.grant("next")
	}
	page, err := f.List(ctx, runs.ListRequest{Lease: "job", Limit: 2})
	if err != nil || len(page.Runs) != 2 || page.Runs[0].Outcome != runs.Completed ||
		page.Runs[1].Outcome != runs.Interrupted {
		t.Errorf("got %v, %v, want a completed and an interrupted run", page.Runs, err)
	}
}

func TestAttempts(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	start := func(h runs.Holder, noRetry bool, want string) {
		t.Helper()
		var o runs.StartOptions
		if noRetry {
			o.MaxAttempts = 1
		}
		r, started, err := f.Start(ctx, h, o)
		if got := fmt.Sprint(started, " ", r.Outcome, " ", r.Attempt, " ", r.Previous); got != want || err != nil {
			t.Fatalf("got %q, %v, want %q", got, err, want)
		}
	}
	finish := func(h runs.Holder, attempt uint32, failed bool, want error) {
		t.Helper()
		if _, err := f.Finish(ctx, h, attempt, runs.Result{Failed: failed}); !errors.Is(err, want) {
			t.Fatalf("got %v, want %v", err, want)
		}
	}
	crashed := f.grant("k")
	finish(crashed, 1, false, leases.ErrNotHeld)
	start(crashed, true, "true started 1 ")
	start(crashed, true, "true started 1 ")
	if _, err := f.Clear(ctx, "job", "k"); !errors.Is(err, leases.ErrHeld) {
		t.Errorf("clearing a running key: got %v, want %v", err, leases.ErrHeld)
	}

	second := f.grant("k")
	forged := second
	forged.Proof = crashed.Proof
	for h, want := range map[runs.Holder]error{crashed: leases.ErrNotHeld, forged: leases.ErrInvalid} {
		if _, started, err := f.Start(ctx, h, runs.StartOptions{}); started || !errors.Is(err, want) {
			t.Errorf("got %v, %v, want %v", started, err, want)
		}
	}
	start(second, true, "false interrupted 1 ")
	start(second, false, "true started 2 interrupted")
	finish(crashed, 1, false, leases.ErrNotHeld)
	finish(forged, 2, false, leases.ErrInvalid)
	finish(second, 2, true, nil)
	finish(second, 2, false, leases.ErrInvalid)
	start(second, true, "false failed 2 interrupted")
	start(second, false, "true started 3 failed")
	finish(second, 2, true, leases.ErrNotHeld) // a delayed duplicate

	third := f.grant("k")
	finish(second, 3, false, nil) // its lease has ended, but no successor has started
	finish(second, 3, false, nil)
	start(third, false, "false completed 3 failed")
	if r, err := f.Clear(ctx, "job", "k"); err != nil || r.Outcome != runs.Completed {
		t.Fatalf("got %v, %v, want the completed run", r, err)
	}
	finish(second, 3, false, leases.ErrNotHeld)
	start(third, true, "true started 1 ")
	finish(third, 1, false, nil)
	f.Clear(ctx, "job", "k")
	start(third, true, "true started 2 ")
	finish(third, 1, false, leases.ErrNotHeld) // a delayed duplicate
}

// keysOfBucket returns n keys of the maximum length that share a register.
func keysOfBucket(n int) (keys []string) {
	for i := 0; len(keys) < n; i++ {
		if key := fmt.Sprintf("%0*d", runs.MaxKey, i); bucketOf(key) == 0 {
			keys = append(keys, key)
		}
	}
	return keys
}

func TestRecordsAreKeptForTheirRetention(t *testing.T) {
	f, keys := newFixture(t), keysOfBucket(6)
	f.complete(t, keys[0])
	f.now = f.now.Add(runs.DefaultRetention - time.Minute)
	f.cfg.Retention = time.Hour // another member's setting
	f.complete(t, keys[1])
	f.complete(t, keys[2])
	f.now = f.now.Add(runs.DefaultRetention * 4) // or a wrong clock
	f.complete(t, keys[3])
	if !f.has(t, keys[0]) || !f.has(t, keys[1]) {
		t.Fatal("a record was removed before two clocks had passed its retention")
	}
	f.complete(t, keys[4])
	f.complete(t, keys[5])
	if f.has(t, keys[0]) || f.has(t, keys[2]) || !f.has(t, keys[3]) {
		t.Error("want only the expired records removed")
	}
}

func TestARunEveryMinuteFitsAndNothingIsEvictedEarly(t *testing.T) {
	tier.Require(t, tier.Integration)
	race.SkipSlow(t)
	const perBucket = int(runs.DefaultRetention/time.Minute) / buckets * 5 / 4 // over five standard deviations
	f, keys := newFixture(t), keysOfBucket(1000)
	long := strings.Repeat("x", leases.MaxLabel)
	f.state.Owner = leases.Owner{Label: long, Site: long, Host: long, PID: 1 << 22}
	b, _ := f.load(t.Context(), "job", 0)
	for _, key := range keys[:perBucket] {
		run := runs.Run{
			Key: key, Outcome: runs.Completed, Token: tokens.Token(1 << 62), Owner: shorten(f.state.Owner), Attempt: 2,
			Previous: runs.Interrupted, StartedAt: f.now, FinishedAt: f.now,
		}
		b.set(run, f.now, runs.DefaultRetention)
	}
	if err := f.memory.CompareAndSwap(t.Context(), b.key, 0, arbiter.Write{Data: encode(b)}); err != nil {
		t.Fatal(err)
	}
	var open []runs.Holder
	for i, key := range keys[perBucket:] {
		h := f.grant(key)
		if _, _, err := f.Start(t.Context(), h, runs.StartOptions{}); err != nil {
			if !errors.Is(err, leases.ErrExhausted) || i == 0 {
				t.Fatalf("after %d records: %v", perBucket+i, err)
			}
			break
		}
		open = append(open, h)
	}
	if len(open) == len(keys)-perBucket || !f.has(t, keys[0]) {
		t.Fatal("want a full register that still has its first record")
	}
	if _, err := f.Finish(t.Context(), open[0], 1, runs.Result{}); err != nil {
		t.Errorf("a result in a full register: %v", err)
	}
	f.now = f.now.Add(runs.DefaultRetention + time.Second)
	f.complete(t, keys[len(keys)-1]) // expired records make room
}

func TestListPagesFromTheLatestStart(t *testing.T) {
	f := newFixture(t)
	for i := range 5 {
		f.now = f.now.Add(time.Duration(i%2) * time.Hour) // some start at the same time
		f.complete(t, fmt.Sprint(i))
	}
	f.Start(t.Context(), f.grant("5"), runs.StartOptions{})
	f.Start(t.Context(), f.grant("6"), runs.StartOptions{})
	var got []string
	for req, more := (runs.ListRequest{Lease: "job", Limit: 2}), true; more; {
		page, err := f.List(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range page.Runs {
			got = append(got, r.Key+string(r.Outcome[0]))
		}
		req.After, more = page.Next, page.Next != ""
	}
	if want := "[6s 5i 4c 3c 2c 1c 0c]"; fmt.Sprint(got) != want {
		t.Errorf("got %v, want %s", got, want)
	}
}

// auditor checks every write that takes effect: tokens never fall, only an attempt that succeeded
// completes a key, and only a clear changes a completed key (I8).
type auditor struct {
	arbiter.Store

	mu         sync.Mutex // guards the fields below
	last       runs.Run
	highest    tokens.Token
	succeeded  map[tokens.Token]bool // the holders whose work succeeded
	violations []string
}

func (a *auditor) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if err := a.Store.CompareAndSwap(ctx, key, from, w); err != nil || !strings.HasPrefix(key, "runs/") {
		return err
	}
	var b bucket
	_ = json.Unmarshal(w.Data, &b)
	r := b.get("k")
	if r.Outcome != runs.Cleared && (a.last.Outcome == runs.Completed || r.Token < a.highest ||
		r.Outcome == runs.Completed && (!a.succeeded[r.Token] || a.last.Outcome == runs.Cleared)) {
		a.violations = append(a.violations, fmt.Sprintf("%v after %v", r, a.last))
	}
	a.highest = max(a.highest, r.Token)
	a.last = r
	return nil
}

func (f *fixture) releaseLate(t *testing.T) {
	for _, late := range f.arbiter.Late() {
		late.Release(t.Context())
	}
}

// simulate runs holders that pause and crash, over an arbiter that loses and delays requests. With an odd seed, an
// operator keeps clearing the key.
func simulate(t *testing.T, seed uint64, without rules.Set) (violations []string, completed bool) {
	bubble.Test(t, func(t *testing.T) {
		var mu sync.Mutex // guards source
		source := rand.New(rand.NewPCG(seed, 0))
		random := func(n int) int {
			mu.Lock()
			defer mu.Unlock()
			return source.IntN(n)
		}
		pause := func(context.Context) { time.Sleep(time.Duration(random(1e9))) }
		f := newFixture(t)
		audit := &auditor{Store: f.memory, succeeded: map[tokens.Token]bool{}}
		f.cfg.Rules, f.arbiter = without, faulty.New(audit)
		f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
			if strings.HasPrefix(c.Key, "jobs/") { // its writes run beside others, and would reorder the faults
				return faulty.Fault{}
			}
			kinds := []faulty.Kind{
				faulty.LostRequest, faulty.LostResponse, faulty.Late, faulty.Unreachable, 11: faulty.None,
			}
			return faulty.Fault{Kind: kinds[random(len(kinds))], Before: pause}
		})
		var holders sync.WaitGroup
		for range 8 {
			if seed%2 == 1 {
				holders.Go(func() { pause(nil); f.Clear(t.Context(), "job", "k") })
			}
			h := f.grant("k")
			holders.Go(func() {
				var r runs.Run
				var started bool
				for err := leases.ErrUnavailable; err != nil && !errors.Is(err, leases.ErrNotHeld); {
					r, started, err = f.Start(t.Context(), h, runs.StartOptions{})
				}
				if pause(nil); !started || random(4) == 0 {
					return
				}
				failed := random(2) == 0
				audit.mu.Lock()
				audit.succeeded[h.Token] = !failed
				audit.mu.Unlock()
				err := leases.ErrUnavailable
				for err != nil && !errors.Is(err, leases.ErrNotHeld) && !errors.Is(err, leases.ErrInvalid) {
					_, err = f.Finish(t.Context(), h, r.Attempt, runs.Result{Failed: failed})
				}
			})
			time.Sleep(time.Duration(random(3e9)))
			f.releaseLate(t)
		}
		holders.Wait()
		violations, completed = audit.violations, audit.last.Outcome == runs.Completed
	})
	return violations, completed
}

func TestSimulation(t *testing.T) {
	seeds := tier.Seeds(t, 300, 20000)
	for i, without := range []rules.Set{
		{}, rules.Without(rules.StartFence), rules.Without(rules.FinishFence),
	} {
		found, completions := 0, uint64(0)
		for seed := range seeds {
			violations, completed := simulate(t, seed, without)
			if found += len(violations); i == 0 && len(violations) > 0 {
				t.Fatalf("seed %d: %v", seed, violations)
			}
			if completed {
				completions++
			}
		}
		if i != 0 && found == 0 || completions < seeds/4 {
			t.Errorf("mutation %d: got %d violations and %d completed keys in %d seeds", i, found, completions, seeds)
		}
	}
}

func TestStartThatWasDelayedPastAClearIsRejected(t *testing.T) {
	for _, enabled := range []rules.Set{{}, rules.Without(rules.ClearFence)} {
		f := newFixture(t)
		f.cfg.Rules = enabled
		f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
			if !strings.HasPrefix(c.Key, "job/") { // which follows the read of the lease
				return faulty.Fault{}
			}
			f.arbiter.SetPlan(nil)
			f.complete(t, "k")
			f.Clear(t.Context(), "job", "k")
			return faulty.Fault{}
		})
		_, started, err := f.Start(t.Context(), f.grant("k"), runs.StartOptions{})
		if started == enabled.On(rules.ClearFence) {
			t.Errorf("got %v, %v, want a start only without the rule", started, err)
		}
	}
}
