package cosmos

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
	"github.com/coordd/coordd/tokens/guard/items"
)

// rig is a scope and its documents, which several guards write.
type rig struct {
	testing.TB
	scope string
	raw   *raw
}

func newRig(t testing.TB) *rig {
	raw := &raw{store: New(connect(t, byMonth, noRepeats, nil), "raw", Partition(onePartition)).store, chain: new(guardtest.VersionChain)}
	return &rig{TB: t, scope: fresh("scope"), raw: raw}
}

func (r *rig) as(token tokens.Token) context.Context { return under(r.TB, r.scope, token) }

// guard opens a guard as another process would, over a wire that may be nil.
func (r *rig) guard(w *guardtest.Injector, repeats bool, options ...Option) *Guard {
	r.Helper()
	mode := append([]Option{Partition(onePartition)}, options...)
	return open(r.TB, byMonth, mode, guardtest.Options{Scope: r.scope, Injector: w, Retries: repeats}, r.raw.chain)
}

// key is the id of one of this rig's documents.
func (r *rig) key(name string) string { return r.scope + "-" + name }

// note upserts a document that says text.
func (r *rig) note(b *azcosmos.TransactionalBatch, name, text string) {
	b.UpsertItem(fmt.Appendf(nil, `{"id":%q,"billing":{"month":%q},"says":%q}`, r.key(name), onePartition, text), nil)
}

// notes is a batch of the documents a and b.
func (r *rig) notes(text string) func(*azcosmos.TransactionalBatch) {
	return func(b *azcosmos.TransactionalBatch) {
		r.note(b, "a", text)
		r.note(b, "b", text)
	}
}

// says checks what a and b say; "" is for no document.
func (r *rig) says(want string) {
	r.Helper()
	for _, name := range []string{"a", "b"} {
		_, data := r.raw.Inspect(r.TB, r.scope, r.key(name))
		var doc struct{ Says string }
		if data != nil {
			if err := json.Unmarshal(data, &doc); err != nil {
				r.Fatal(err)
			}
		}
		if doc.Says != want {
			r.Errorf("document %s says %q, want %q", name, doc.Says, want)
		}
	}
}

// is checks an error.
func (r *rig) is(err error, what string, targets ...error) {
	r.Helper()
	if len(targets) == 0 && err != nil {
		r.Fatalf("%s: %v", what, err)
	}
	for _, target := range targets {
		if !errors.Is(err, target) {
			r.Fatalf("%s: got %v, want %v", what, err, target)
		}
	}
	if err != nil && errors.Is(err, guard.ErrUnknown) && !slices.Contains(targets, guard.ErrUnknown) {
		r.Fatalf("%s: got %v, want nothing unknown", what, err)
	}
}

func bothModes(t *testing.T, f func(t *testing.T, options ...Option)) {
	t.Run("chain", func(t *testing.T) { f(t) })
	t.Run("parallel", func(t *testing.T) { f(t, Parallel()) })
}

// All is written or nothing, by token.
func TestBatchByToken(t *testing.T) {
	bothModes(t, func(t *testing.T, options ...Option) {
		r := newRig(t)
		older, newer := r.guard(nil, false, options...), r.guard(nil, false, options...)
		r.is(older.Batch(r.as(5), r.notes("older")), "Batch")
		r.is(older.Batch(r.as(5), r.notes("older again")), "second Batch")
		r.says("older again")
		if _, err := newer.Get(r.as(6), r.key("a")); err != nil { // claims
			t.Fatal(err)
		}
		err := older.Batch(r.as(5), r.notes("zombie"))
		r.is(err, "Batch of the zombie", guard.ErrStale)
		if stale, _ := errors.AsType[*guard.StaleError](err); stale.Offered != 5 || stale.Seen != 6 || stale.Scope != r.scope {
			t.Errorf("got %+v, want offered 5, seen 6", stale)
		}
		r.says("older again")
		r.is(newer.Batch(r.as(6), r.notes("newer")), "Batch of the newer")
		r.is(r.guard(nil, false, options...).Batch(r.as(5), r.notes("zombie")), "Batch of a fresh zombie", guard.ErrStale)
		r.says("newer")
		r.is(newer.Batch(t.Context(), r.notes("nobody")), "Batch without a token", guard.ErrNoToken)
	})
}

// All is written or nothing, where an operation in the middle fails.
func TestBatchFailingOperation(t *testing.T) {
	bothModes(t, func(t *testing.T, options ...Option) {
		r := newRig(t)
		g := r.guard(nil, false, options...)
		r.is(g.Batch(r.as(5), r.notes("before")), "Batch")
		for name, tt := range map[string]struct {
			fail func(*azcosmos.TransactionalBatch)
			code int
		}{
			"absent": {func(b *azcosmos.TransactionalBatch) { b.DeleteItem(r.key("absent"), nil) }, http.StatusNotFound},
			"present": {func(b *azcosmos.TransactionalBatch) {
				b.CreateItem(fmt.Appendf(nil, `{"id":%q,"billing":{"month":%q}}`, r.key("b"), onePartition), nil)
			}, http.StatusConflict},
		} {
			err := g.Batch(r.as(5), func(b *azcosmos.TransactionalBatch) {
				r.note(b, "a", "half")
				tt.fail(b)
				r.note(b, "b", "half")
			})
			failed, ok := errors.AsType[*OperationError](err)
			if !ok || failed.Index != 1 || failed.StatusCode != tt.code || errors.Is(err, guard.ErrUnknown) {
				t.Errorf("%s: got %v, want operation 1, status %d", name, err, tt.code)
			}
			r.says("before")
		}
		r.is(g.Batch(r.as(5), r.notes("after")), "Batch after failures")
		r.says("after")
	})
}

func TestBatchBounds(t *testing.T) {
	r := newRig(t)
	g := r.guard(nil, false)
	many := func(n int) func(*azcosmos.TransactionalBatch) {
		return func(b *azcosmos.TransactionalBatch) {
			for i := range n {
				r.note(b, []string{"a", "b"}[i%2], "many")
			}
		}
	}
	r.is(g.Batch(r.as(5), many(100)), "Batch of 100 operations", items.ErrRejected)
	r.says("")
	r.is(g.Batch(r.as(5), many(99)), "Batch of 99 operations")
	r.says("many")
	r.is(g.Batch(r.as(5), many(0)), "Batch of no operation")
	r.is(g.Batch(r.as(5), func(b *azcosmos.TransactionalBatch) { b.UpsertItem([]byte(`{"id":`), nil) }), "Batch that is no JSON", guard.ErrNotSent)
	r.is(g.Batch(r.as(5), func(b *azcosmos.TransactionalBatch) {
		b.UpsertItem([]byte(`{"id":"x","billing":{"month":"other"}}`), nil)
	}), "Batch of another partition", items.ErrRejected)
	each := New(connect(t, byID, noRepeats, nil), r.scope, PerDocument())
	r.is(each.Batch(r.as(5), many(1)), "Batch with PerDocument", guard.ErrInvalid)
}

// A late copy of a batch does not undo a later one, nor a Put. In parallel it does, which is
// what the chain is for.
func TestLateBatch(t *testing.T) {
	for _, repeats := range []bool{false, true} {
		for name, later := range map[string]func(r *rig, g *Guard) error{
			"by a batch":              func(r *rig, g *Guard) error { return g.Batch(r.as(5), r.notes("later")) },
			"by a batch, other guard": func(r *rig, _ *Guard) error { return r.guard(nil, false).Batch(r.as(5), r.notes("later")) },
			"by a newer one":          func(r *rig, _ *Guard) error { return r.guard(nil, false).Batch(r.as(6), r.notes("later")) },
			"by a Put":                func(r *rig, g *Guard) error { return errors.Join(r.put(g, "a"), r.put(g, "b")) },
		} {
			t.Run(fmt.Sprintf("%s, repeats %v", name, repeats), func(t *testing.T) {
				r, w := newRig(t), new(guardtest.Injector)
				g := r.guard(w, repeats)
				r.is(g.Claim(r.as(5)), "Claim")
				r.lose(w, guardtest.Delay, func(ctx context.Context) error { return g.Batch(ctx, r.notes("late")) })
				r.is(later(r, g), "the later write")
				w.Release()
				r.says("later")
			})
		}
	}
	t.Run("parallel", func(t *testing.T) {
		r, w := newRig(t), new(guardtest.Injector)
		g := r.guard(w, false, Parallel())
		r.is(g.Claim(r.as(5)), "Claim")
		w.Plan(first(guardtest.Delay))
		r.is(g.Batch(r.as(5), r.notes("late")), "a batch without an answer", guard.ErrUnknown)
		r.is(g.Batch(r.as(5), r.notes("later")), "the later batch")
		w.Release()
		r.says("late")
	})
}

// A late creation does not bring back what a batch has deleted since.
func TestLateCreation(t *testing.T) {
	r, w := newRig(t), new(guardtest.Injector)
	g := r.guard(w, false)
	r.is(g.Claim(r.as(5)), "Claim")
	r.lose(w, guardtest.Delay, func(ctx context.Context) error { return g.Put(ctx, r.key("a"), []byte("late")) })
	r.is(g.Put(r.as(5), r.key("a"), []byte("later")), "Put")
	r.is(g.Batch(r.as(5), func(b *azcosmos.TransactionalBatch) { b.DeleteItem(r.key("a"), nil) }), "deletion")
	w.Release()
	if _, data := r.raw.Inspect(t, r.scope, r.key("a")); data != nil {
		t.Errorf("a late creation has brought back %q", data)
	}
}

// A creation that is sent again is the same one: a batch that came after its first copy, and
// deleted what that had made, keeps the second out.
func TestCreationSentAgain(t *testing.T) {
	r, w := newRig(t), new(guardtest.Injector)
	g := r.guard(w, false)
	r.is(g.Claim(r.as(5)), "Claim")
	creation := items.Swap{Key: r.key("a"), Next: items.Item{
		Meta: items.Meta{Scope: r.scope, Token: 5, WriteID: "w1"}, Exists: true, Data: []byte("once"),
	}}
	w.Plan(first(guardtest.DropResponse))
	if _, err := g.store.Swap(r.as(5), creation); !errors.Is(err, guardtest.ErrDisconnected) {
		t.Fatalf("got %v, want no answer", err)
	}
	r.is(g.Batch(r.as(5), func(b *azcosmos.TransactionalBatch) { b.DeleteItem(r.key("a"), nil) }), "deletion")
	_, err := g.store.Swap(r.as(5), creation)
	if _, refused := errors.AsType[*items.ConflictError](err); !refused {
		t.Errorf("got %v, want that the document is not as it was", err)
	}
	if _, data := r.raw.Inspect(t, r.scope, r.key("a")); data != nil {
		t.Errorf("the creation has come twice: %q", data)
	}
}

// put writes a document as Batch does, by Put.
func (r *rig) put(g *Guard, name string) error {
	return g.Put(r.as(5), r.key(name), fmt.Appendf(nil, `{"id":%q,"says":"later"}`, r.key(name)))
}

// lose makes a call of which no request is answered, and the first has a fate. What has come
// of it is unknown.
func (r *rig) lose(w *guardtest.Injector, fate guardtest.Fault, call func(context.Context) error) {
	r.Helper()
	w.Plan(func(n int) guardtest.Fault {
		if n == 0 {
			return fate
		}
		return guardtest.DropRequest
	})
	ctx, cancel := context.WithCancel(r.as(5))
	defer cancel()
	var awaited sync.WaitGroup
	awaited.Go(func() {
		if w.Await(ctx, 2) == nil {
			cancel()
		}
	})
	err := call(ctx)
	cancel()
	awaited.Wait()
	r.is(err, "a call without an answer", guard.ErrUnknown)
	w.Plan(nil)
}

// first gives the first request a fate; all others pass.
func first(fate guardtest.Fault) func(int) guardtest.Fault {
	return func(n int) guardtest.Fault {
		if n == 0 {
			return fate
		}
		return guardtest.Pass
	}
}

// What came of a batch without an answer is seen in the fence, by one look, and what was
// not carried out is sent again.
func TestLostAnswerOfABatch(t *testing.T) {
	for _, repeats := range []bool{false, true} {
		for name, fate := range map[string]guardtest.Fault{"answer": guardtest.DropResponse, "request": guardtest.DropRequest, "late": guardtest.Delay} {
			t.Run(fmt.Sprintf("%s lost, repeats %v", name, repeats), func(t *testing.T) {
				r, w := newRig(t), new(guardtest.Injector)
				var looks int
				g := r.guard(w, repeats, OnCharge(func(op string, _ float32) {
					if op == opRead {
						looks++
					}
				}))
				filled := 0
				add := func(b *azcosmos.TransactionalBatch) {
					filled++
					r.notes("first")(b)
					b.CreateItem(fmt.Appendf(nil, `{"id":%q,"billing":{"month":%q}}`, r.key("once"), onePartition), nil)
				}
				r.is(g.Claim(r.as(5)), "Claim")
				looks = 0
				w.Plan(first(fate))
				r.is(g.Batch(r.as(5), add), "Batch")
				r.says("first")
				if filled != 1 || looks > 1 {
					t.Errorf("the batch was made %d times, and the fence looked at %d times, want once and once at most", filled, looks)
				}
				r.is(g.Batch(r.as(5), r.notes("second")), "Batch")
				w.Release()
				r.says("second")
			})
		}
	}
}

// A batch whose answer is lost, after which a newer holder comes: it is told that it was
// saved where that can be seen, else that it may have been.
func TestLostAnswerThenNewer(t *testing.T) {
	for _, tt := range []struct {
		name  string
		newer func(r *rig)
		want  []error
	}{
		{"claims", func(r *rig) { r.is(r.guard(nil, false).Claim(r.as(6)), "Claim") }, nil},
		{"writes", func(r *rig) { r.is(r.guard(nil, false).Batch(r.as(6), r.notes("newer")), "Batch") }, []error{guard.ErrStale, guard.ErrUnknown}},
		{"is another process of this one", func(r *rig) { r.is(r.guard(nil, false).Batch(r.as(5), r.notes("other")), "Batch") }, []error{guard.ErrUnknown}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := newRig(t)
			g := New(connect(t, byMonth, noRepeats, func(base http.RoundTripper) http.RoundTripper {
				return &afterBatch{base: base, do: func() { tt.newer(r) }}
			}), r.scope, Partition(onePartition))
			r.is(g.Batch(r.as(5), r.notes("mine")), "Batch", tt.want...)
		})
	}
}

// afterBatch carries out the first batch, then something else, and loses the answer.
type afterBatch struct {
	base http.RoundTripper
	once sync.Once
	do   func()
}

func (a *afterBatch) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := a.base.RoundTrip(r)
	if r.Header.Get("x-ms-cosmos-is-batch-request") == "" || err != nil {
		return resp, err
	}
	lost := false
	a.once.Do(func() { lost = true; a.do() })
	if lost {
		resp.Body.Close()
		return nil, guardtest.ErrDisconnected
	}
	return resp, nil
}

// Batches of 64 holders at once: each is refused or whole, and the highest is the last.
func TestBatchRace(t *testing.T) {
	const holders, atOnce = 64, 16
	r, seed := newRig(t), rand.Uint64()
	t.Logf("seed %d", seed)
	w := new(guardtest.Injector)
	w.Plan(func(n int) guardtest.Fault {
		if n < atOnce {
			return guardtest.Hold
		}
		return guardtest.Pass
	})
	var all sync.WaitGroup
	for _, i := range rand.New(rand.NewPCG(seed, 0)).Perm(holders) {
		g, token := r.guard(w, false), tokens.Token(1+i)
		all.Go(func() {
			for range 2 {
				err := g.Batch(r.as(token), r.notes(token.String()))
				if err != nil && (token == holders || !errors.Is(err, guard.ErrStale) || errors.Is(err, guard.ErrUnknown)) {
					t.Errorf("Batch under %v: %v", token, err)
				}
			}
		})
	}
	if err := w.Await(t.Context(), atOnce); err != nil {
		t.Error(err)
	}
	w.Release()
	all.Wait()
	r.says(tokens.Token(holders).String())
	if w.MaxInFlight() < atOnce {
		t.Errorf("%d requests were on their way at once, want %d", w.MaxInFlight(), atOnce)
	}
}

// Batches of one holder at once, by several goroutines of several processes, are all
// carried out, one after the other.
func TestBatchesOfOneHolder(t *testing.T) {
	bothModes(t, func(t *testing.T, options ...Option) {
		r := newRig(t)
		r.is(r.guard(nil, false).Batch(r.as(5), r.notes("before")), "Batch")
		var all sync.WaitGroup
		for process := range 3 {
			g := r.guard(nil, false, options...)
			for writer := range 3 {
				all.Go(func() {
					for i := range 3 {
						name := fmt.Sprintf("%d-%d-%d", process, writer, i)
						if err := g.Batch(r.as(5), func(b *azcosmos.TransactionalBatch) { r.note(b, name, "there") }); err != nil {
							t.Errorf("Batch %s: %v", name, err)
						}
						if _, data := r.raw.Inspect(t, r.scope, r.key(name)); data == nil {
							t.Errorf("Batch %s was answered, and is not there", name)
						}
					}
				})
			}
		}
		all.Wait()
	})
}

// A fence that went back refuses batches, and nothing is written.
func TestBatchFenceLost(t *testing.T) {
	for _, to := range []tokens.Token{0, 3} {
		r := newRig(t)
		g := r.guard(nil, false)
		r.is(g.Batch(r.as(5), r.notes("before")), "Batch")
		r.raw.SetFence(t, r.scope, "", to)
		err := g.Batch(r.as(5), r.notes("after"))
		r.is(err, "Batch", guard.ErrFenceLost)
		if lost, _ := errors.AsType[*guard.FenceLostError](err); lost.Claimed != 5 || lost.Found != to {
			t.Errorf("got %+v, want claimed 5, found %v", lost, to)
		}
		r.says("before")
	}
}

// The mutants of batches: without its condition, or with a plain read of the fence, a batch
// of a zombie that is held on its way is carried out.
func TestBatchMutants(t *testing.T) {
	held := func(t *testing.T, kind guardtest.Mutant) string {
		r, w := newRig(t), new(guardtest.Injector)
		older := open(t, byMonth, []Option{Partition(onePartition)}, guardtest.Options{Scope: r.scope, Injector: w, Mutant: kind}, r.raw.chain)
		r.is(older.Batch(r.as(5), r.notes("before")), "Batch")
		w.Plan(first(guardtest.Hold))
		answer := make(chan error)
		go func() { answer <- older.Batch(r.as(5), r.notes("zombie")) }()
		if err := w.Await(t.Context(), 1); err != nil {
			t.Fatal(err)
		}
		r.is(r.guard(nil, false).Claim(r.as(6)), "Claim of the newer")
		w.Release()
		<-answer
		_, data := r.raw.Inspect(t, r.scope, r.key("a"))
		return string(data)
	}
	for _, kind := range []guardtest.Mutant{guardtest.NoMutant, guardtest.NoCondition, guardtest.ReadThenWrite, guardtest.UnlockedFence} {
		got := held(t, kind)
		if zombie := strings.Contains(got, "zombie"); zombie != (kind != guardtest.NoMutant) {
			t.Errorf("mutant %q: the document is %s", kind, got)
		}
	}
}

// The request charge of each request is reported.
func TestCharge(t *testing.T) {
	r := newRig(t)
	var mu sync.Mutex // guards ops
	var ops []string
	g := r.guard(nil, false, OnCharge(func(op string, ru float32) {
		mu.Lock()
		defer mu.Unlock()
		if ru <= 0 {
			t.Errorf("%s was charged %v RU", op, ru)
		}
		ops = append(ops, op)
	}))
	r.is(g.Batch(r.as(5), r.notes("a")), "Batch")
	r.is(g.Batch(r.as(5), r.notes("b")), "second Batch")
	r.is(g.Put(r.as(5), r.key("c"), nil), "Put")
	r.is(g.Put(r.as(5), r.key("c"), nil), "second Put")
	want := []string{opContainer, opClaim, opClaim, opBatch, opBatch, opRead, opWrite, opWrite}
	if !slices.Equal(ops, want) {
		t.Errorf("got %q, want %q", ops, want)
	}
}

// Creations that have failed long ago do not push out those that may be sent again.
func TestNewestCreationsAreRemembered(t *testing.T) {
	f := newFence(testStore(false), false)
	rests := func(n int) string {
		prev, err := f.beforeCreation(t.Context(), items.Meta{Token: 5, WriteID: fmt.Sprint(n)})
		if err != nil {
			t.Fatal(err)
		}
		return prev.write
	}
	f.note(state{5, "before"})
	for n := range 2 * maxCreations {
		rests(n)
	}
	f.note(state{5, "deletion"})
	for n := maxCreations; n < 2*maxCreations; n++ {
		if got := rests(n); got != "before" {
			t.Fatalf("a copy of creation %d rests on %q, want before", n, got)
		}
	}
}
