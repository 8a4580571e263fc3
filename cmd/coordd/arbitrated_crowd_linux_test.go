package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

const (
	arbitratedClients = 32
	arbitratedNames   = 12
	arbitratedTTL     = 3 * time.Second
	keptTTL           = 8 * time.Second // TTL of the lease that must survive every fault
	leastArbitrated   = 50              // a history with fewer grants proves too little
)

// fencedStore keeps one fence per name and rejects writes with a stale token.
type guarded struct {
	mu       sync.Mutex // guards the fields below
	greatest map[string]tokens.Token
	users    map[tokens.Token]string
	refused  int
	wrong    []string
}

// write reports whether the write was accepted.
func (g *guarded) write(by, name string, token tokens.Token) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	use := by + " for " + name
	if before, ok := g.users[token]; ok && before != use {
		g.wrong = append(g.wrong, fmt.Sprintf("token %v is used by %s, and by %s", token, before, use))
	}
	g.users[token] = use
	if token < g.greatest[name] {
		g.refused++
		return false
	}
	g.greatest[name] = token
	return true
}

// fencedWorkload is a workload whose clients write to a fenced store. One extra client holds a
// lease throughout.
type busy struct {
	*crowd
	resource guarded
	writes   atomic.Int32
	keeper   *keeper
}

func newBusy(q *quartet) *busy {
	t := q.t
	t.Helper()
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	h := history.NewRecorder(clock.System())
	b := &busy{
		crowd: &crowd{
			t: t, history: h, names: arbitratedNames, ttl: arbitratedTTL, seed: seed,
			stays: pace{every: time.Second}, deaths: pace{every: 2 * time.Second},
		},
		resource: guarded{greatest: map[string]tokens.Token{}, users: map[tokens.Token]string{}},
	}
	b.connect(arbitratedClients, q.doors, nil)
	b.keeper = newKeeper(&crowd{t: t, conns: b.conns, history: h, ttl: keptTTL}, "kept")

	ctx, stop := context.WithCancel(t.Context())
	b.stop = stop
	for i := range arbitratedClients {
		r := rand.New(rand.NewPCG(seed, uint64(i)))
		b.workers.Go(func() { b.work(ctx, i, r) })
	}
	t.Cleanup(b.end)
	return b
}

// work runs a client, and replaces it whenever it crashes.
func (b *busy) work(ctx context.Context, i int, r *rand.Rand) {
	w := &writer{busy: b, stale: func() {}}
	for life := 0; ctx.Err() == nil; life++ {
		w.guest = b.enter(i, fmt.Sprintf("c%d.%d", i, life))
		alive := true
		for alive && ctx.Err() == nil {
			alive = w.visit(ctx, r)
		}
		if alive {
			w.leave()
		}
	}
}

// writer is a client that writes to the store under its leases.
type writer struct {
	*guest
	busy  *busy
	stale func() // writes with the previous lease's token
}

// cycle acquires a lease, writes for a while and releases it. It returns false if the client
// crashed.
func (w *writer) visit(ctx context.Context, r *rand.Rand) bool {
	sleep(ctx, upTo(r, rest))
	w.stale()
	patience, cancel := w.patience(ctx, r)
	l, held, err := w.hold(patience, w.crowd.name(r.IntN(w.crowd.names)), r.IntN(4) > 0)
	cancel()
	if err != nil {
		w.expect(err)
		return true
	}
	while := upTo(r, 60*time.Millisecond)
	if w.crowd.stays.due() {
		while += w.crowd.ttl / 2 // long enough to need a renewal
	}
	for end := time.Now().Add(while); l.Err() == nil; sleep(l.Context(), upTo(r, 20*time.Millisecond)) {
		if w.write(l); time.Now().After(end) {
			break
		}
	}
	by := w.name
	w.stale = func() { w.busy.resource.write(by, l.Name(), l.Token()) }
	if w.crowd.deaths.due() {
		w.die()
		held.End()
		return false
	}
	held.End()
	soon, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = l.Release(soon) // the history records the result
	return true
}

// write writes with l's token. The store must accept it while the client considers l valid.
func (w *writer) write(l *client.Lease) {
	believed := w.busy.believes(l)
	taken := w.busy.resource.write(w.name, l.Name(), l.Token())
	if believed && !taken && w.busy.believes(l) {
		w.crowd.t.Errorf("%s considers %q valid with token %v, but a higher token was used", w.name, l.Name(), l.Token())
	}
	w.busy.writes.Add(1)
}

func (b *busy) believes(l *client.Lease) bool {
	return l.Err() == nil && clock.System().Now().Before(l.Deadline())
}

// expect fails the test on an unexpected acquire error.
func (w *writer) expect(err error) {
	if !errors.Is(err, leases.ErrGrace) {
		w.guest.expect(err)
	}
}

// pause returns the longest interval without a grant since the given time.
func (b *busy) pause(since clock.Instant) (longest time.Duration) {
	at := []clock.Instant{clock.System().Now()}
	for _, e := range granted(b.history.History()) {
		if since.Before(e.Return) {
			at = append(at, e.Return)
		}
	}
	slices.Sort(at)
	for _, next := range at {
		longest, since = max(longest, next.Sub(since)), next
	}
	return longest
}

// grantsBetween returns the grants that both started and finished in the interval.
func (b *busy) grantsBetween(from, to clock.Instant) (all []*history.Event) {
	for _, e := range granted(b.history.History()) {
		if from.Before(e.Invoke) && e.Return.Before(to) {
			all = append(all, e)
		}
	}
	return all
}

func granted(h history.History) (all []*history.Event) {
	for _, e := range h.Events {
		if e.Kind == history.Acquire && e.Outcome == history.Done {
			all = append(all, e)
		}
	}
	return all
}

func (b *busy) grantsAnew(what string) {
	b.t.Helper()
	const some = 20
	before := b.crowd.grants.Load()
	eventually(b.t, arbitratedWithin, what, func() bool { return b.crowd.grants.Load() > before+some })
}

func (b *busy) goOn(d time.Duration) { sleep(b.t.Context(), d) }

// finish stops the clients and checks the long-lived lease and the history.
func (b *busy) home(q *quartet) {
	t := b.t
	t.Helper()
	b.end()
	b.checkKeeper()
	_, c := q.leader()
	b.history.Epoch(c.GetEpoch())
	h := b.history.History()
	began := time.Now()
	if err := h.Check(20 * time.Second); err != nil {
		t.Error(err)
	}
	for _, err := range overtaken(h) {
		t.Error(err)
	}
	counts := h.Counts()
	t.Logf("checked in %v: %+v; %d writes, %d rejected as stale", time.Since(began).Round(time.Millisecond), counts, b.writes.Load(), b.resource.refused)
	for _, wrong := range b.resource.wrong {
		t.Error(wrong)
	}
	if b.resource.refused == 0 || counts.Grants < leastArbitrated {
		t.Errorf("workload too small: %d grants, %d rejected writes", counts.Grants, b.resource.refused)
	}
}

// staleEpochGrants finds grants whose attempt started after a later epoch had already granted a
// lease. The granting node had no authority. Retries are exempt, because a new epoch inherits the
// original grant and token.
func overtaken(h history.History) (errs []error) {
	sent := map[leases.ID]clock.Instant{} // time of the first request
	for _, e := range h.Events {
		if _, ok := sent[e.Attempt]; !ok && e.Kind == history.Acquire {
			sent[e.Attempt] = e.Invoke
		}
	}
	grants := granted(h)
	slices.SortFunc(grants, func(a, b *history.Event) int { return cmp.Compare(a.Return, b.Return) })
	first := map[uint32]*history.Event{} // earliest response by epoch
	for _, e := range grants {
		if first[e.Token.Epoch()] == nil {
			first[e.Token.Epoch()] = e
		}
	}
	for _, e := range grants {
		for epoch, f := range first {
			if e.Token.Epoch() < epoch && f.Return.Before(sent[e.Attempt]) {
				errs = append(errs, fmt.Errorf("an earlier epoch grants after a later one:\n%v\n%v", f, e))
			}
		}
	}
	return errs
}

// checkKeeper checks that the long-lived lease still has its token, and releases it.
func (b *busy) checkKeeper() {
	k := b.keeper
	b.t.Helper()
	if err := k.lease.Err(); err != nil {
		b.t.Errorf("a continuously renewed lease ended: %v", err)
		b.tellKeeper()
	}
	ctx, cancel := context.WithTimeout(b.t.Context(), 10*time.Second)
	defer cancel()
	switch state, err := b.conns[0].Get(ctx, k.lease.Name()); {
	case err != nil:
		b.t.Errorf("get %q: %v", k.lease.Name(), err)
	case state.Token != k.token || state.Owner.Label != k.name:
		b.t.Errorf("got %+v, want token %v throughout", state, k.token)
	}
	k.held.End()
	if err := k.lease.Release(ctx); err != nil {
		b.t.Error(err)
	}
	k.leave()
}

func (b *busy) keeps(what string) {
	b.t.Helper()
	if err := b.keeper.lease.Err(); err != nil {
		b.tellKeeper()
		b.t.Fatalf("%s: the keeper has lost its lease: %v", what, err)
	}
}

// logKeeper logs the keeper's most recent requests.
func (b *busy) tellKeeper() {
	const last = 20
	var told []*history.Event
	for _, e := range b.history.History().Events {
		if e.Client == b.keeper.name {
			told = append(told, e)
		}
	}
	for _, e := range told[max(0, len(told)-last):] {
		b.t.Log(e)
	}
}
