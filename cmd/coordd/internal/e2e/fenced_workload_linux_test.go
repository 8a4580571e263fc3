package e2e

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
)

const (
	fencedClients   = 32
	fencedNames     = 12
	fencedTTL       = 3 * time.Second
	keptTTL         = 8 * time.Second // TTL of the lease that must survive every fault
	minFencedGrants = 50              // a history with fewer grants proves too little
)

// fencedStore keeps one fence per name and rejects writes with a stale token.
type fencedStore struct {
	mu         sync.Mutex // guards the fields below
	fences     map[string]tokens.Token
	users      map[tokens.Token]string
	rejected   int
	violations []string
}

// write reports whether the write was accepted.
func (g *fencedStore) write(by, name string, token tokens.Token) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	use := by + " for " + name
	if before, ok := g.users[token]; ok && before != use {
		g.violations = append(g.violations, fmt.Sprintf("token %v is used by %s, and by %s", token, before, use))
	}
	g.users[token] = use
	if token < g.fences[name] {
		g.rejected++
		return false
	}
	g.fences[name] = token
	return true
}

// fencedWorkload is a workload whose clients write to a fenced store. One extra client holds a
// lease throughout.
type fencedWorkload struct {
	*workload
	resource        fencedStore
	writes          atomic.Int32
	longLivedHolder *longLivedHolder
}

func startFencedWorkload(q *cluster) *fencedWorkload {
	t := q.t
	t.Helper()
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	h := history.NewRecorder(clock.System())
	b := &fencedWorkload{
		workload: &workload{
			t: t, history: h, names: fencedNames, ttl: fencedTTL, seed: seed,
			longHolds: rateLimit{every: time.Second}, crashes: rateLimit{every: 2 * time.Second},
		},
		resource: fencedStore{fences: map[string]tokens.Token{}, users: map[tokens.Token]string{}},
	}
	b.connect(fencedClients, transport.DialConfig{Addrs: q.addrs, Network: directNetwork{transport.TCP(), q}})
	b.longLivedHolder = newLongLivedHolder(&workload{t: t, conns: b.conns, history: h, ttl: keptTTL}, "kept")

	ctx, stop := context.WithCancel(t.Context())
	b.stop = stop
	for i := range fencedClients {
		r := rand.New(rand.NewPCG(seed, uint64(i)))
		b.workers.Go(func() { b.work(ctx, i, r) })
	}
	t.Cleanup(b.end)
	return b
}

// directNetwork lets clients bypass the proxies, which never partition them. A proxy scans /proc for
// each connection, so many reconnecting clients would starve the traffic between nodes.
type directNetwork struct {
	transport.Network
	cluster *cluster
}

func (d directNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	return d.Network.Dial(ctx, d.cluster.listen[slices.Index(d.cluster.addrs, addr)])
}

// work runs a client, and replaces it whenever it crashes.
func (b *fencedWorkload) work(ctx context.Context, i int, r *rand.Rand) {
	w := &writer{load: b, stale: func() {}}
	for life := 0; ctx.Err() == nil; life++ {
		w.recordedClient = b.newClient(i, fmt.Sprintf("c%d.%d", i, life))
		alive := true
		for alive && ctx.Err() == nil {
			alive = w.cycle(ctx, r)
		}
		if alive {
			w.shutdown()
		}
	}
}

// writer is a client that writes to the store under its leases.
type writer struct {
	*recordedClient
	load  *fencedWorkload
	stale func() // writes with the previous lease's token
}

// cycle acquires a lease, writes for a while and releases it. It returns false if the client
// crashed.
func (w *writer) cycle(ctx context.Context, r *rand.Rand) bool {
	cli.Sleep(ctx, upTo(r, maxIdle))
	w.stale()
	acquireCtx, cancel := w.acquireContext(ctx, r)
	l, held, err := w.hold(acquireCtx, w.workload.name(r.IntN(w.workload.names)), r.IntN(4) > 0)
	cancel()
	if err != nil {
		w.expect(err)
		return true
	}
	holdTime := upTo(r, 60*time.Millisecond)
	if w.workload.longHolds.due() {
		holdTime += w.workload.ttl / 2 // long enough to need a renewal
	}
	for end := time.Now().Add(holdTime); l.Err() == nil; cli.Sleep(l.Context(), upTo(r, 20*time.Millisecond)) {
		if w.write(l); time.Now().After(end) {
			break
		}
	}
	by := w.name
	w.stale = func() { w.load.resource.write(by, l.Name(), l.Token()) }
	if w.workload.crashes.due() {
		w.crash()
		held.End()
		return false
	}
	held.End()
	shortCtx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = l.Release(shortCtx) // the history records the result
	return true
}

// write writes with l's token. The store must accept it while the client considers l valid.
func (w *writer) write(l *client.Lease) {
	valid := w.load.valid(l)
	taken := w.load.resource.write(w.name, l.Name(), l.Token())
	if valid && !taken && w.load.valid(l) {
		w.workload.t.Errorf("%s considers %q valid with token %v, but a higher token was used",
			w.name, l.Name(), l.Token())
	}
	w.load.writes.Add(1)
}

func (b *fencedWorkload) valid(l *client.Lease) bool {
	return l.Err() == nil && clock.System().Now().Before(l.Deadline())
}

// expect fails the test on an unexpected acquire error.
func (w *writer) expect(err error) {
	if !errors.Is(err, leases.ErrGrace) {
		w.recordedClient.expect(err)
	}
}

// grantsBetween returns the grants that both started and finished in the interval.
func (b *fencedWorkload) grantsBetween(from, to clock.Instant) (all []*history.Event) {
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

func (b *fencedWorkload) waitGrants(what string) {
	b.t.Helper()
	const some = 20
	before := b.workload.grants.Load()
	eventually(b.t, changeTimeout, what, func() bool { return b.workload.grants.Load() > before+some })
}

// finish stops the clients and checks the long-lived lease and the history.
func (b *fencedWorkload) finish(q *cluster) {
	t := b.t
	t.Helper()
	b.end()
	b.checkLongLivedHolder()
	_, c := q.leader()
	b.history.Epoch(c.GetEpoch())
	h := b.history.History()
	startTime := time.Now()
	if err := h.Check(2 * time.Minute); err != nil {
		t.Error(err)
	}
	for _, err := range staleEpochGrants(h) {
		t.Error(err)
	}
	counts := h.Counts()
	t.Logf("checked in %v: %+v; %d writes, %d rejected as stale", time.Since(startTime).Round(time.Millisecond),
		counts, b.writes.Load(), b.resource.rejected)
	for _, wrong := range b.resource.violations {
		t.Error(wrong)
	}
	if b.resource.rejected == 0 || counts.Grants < minFencedGrants {
		t.Errorf("workload too small: %d grants, %d rejected writes", counts.Grants, b.resource.rejected)
	}
}

// staleEpochGrants finds grants whose attempt started after a later epoch had already granted a
// lease. The granting node had no authority. Retries are exempt, because a new epoch inherits the
// original grant and token.
func staleEpochGrants(h history.History) (errs []error) {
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

// checkLongLivedHolder checks that the long-lived lease still has its token, and releases it.
func (b *fencedWorkload) checkLongLivedHolder() {
	k := b.longLivedHolder
	b.t.Helper()
	if err := k.lease.Err(); err != nil {
		b.t.Errorf("a continuously renewed lease ended: %v", err)
		b.logLongLivedHolder()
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
	k.shutdown()
}

func (b *fencedWorkload) requireLongLivedHolder(what string) {
	b.t.Helper()
	if err := b.longLivedHolder.lease.Err(); err != nil {
		b.logLongLivedHolder()
		b.t.Fatalf("%s: the long-lived holder has lost its lease: %v", what, err)
	}
}

// logLongLivedHolder logs the long-lived holder's most recent requests.
func (b *fencedWorkload) logLongLivedHolder() {
	const last = 20
	var events []*history.Event
	for _, e := range b.history.History().Events {
		if e.Client == b.longLivedHolder.name {
			events = append(events, e)
		}
	}
	for _, e := range events[max(0, len(events)-last):] {
		b.t.Log(e)
	}
}
