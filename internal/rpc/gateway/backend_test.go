package gateway_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/rpc/gateway"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock"
)

// memBackend is a single-node leases.Backend on a real lease table. Its leases never expire.
type memBackend struct {
	mu      sync.Mutex // guards the fields below
	table   *table.Table
	waiting []*waiter // FIFO, for all names
	changes []leases.Change
	changed chan struct{} // closed at the next change
}

type waiter struct {
	request leases.AcquireRequest
	session leases.ID
	since   time.Time
	granted chan leases.Grant
}

func newMemBackend() *memBackend {
	t := &memBackend{table: table.New(rules.Set{}), changed: make(chan struct{})}
	t.table.Apply(table.Op{Kind: table.KindBootstrap, Epoch: 1, Cluster: leases.NewID(), InitialVoters: 1})
	return t
}

// serveBackend runs a gateway with the real service on top of b.
func serveBackend(t testing.TB, b *memBackend) *testServer {
	t.Helper()
	service := server.NewService(server.ServiceConfig{Backend: b, Status: b.status})
	s := serve(t, service, func(cfg *gateway.Config) {
		cfg.Checkpoints, cfg.Topics = service.Checkpoints(newMemCheckpoints()),
			service.Topics(&memTopics{actor: vclock.NewActor()})
	})
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		if err := service.Close(ctx); err != nil {
			t.Error(err)
		}
	})
	return s
}

// apply is called with t.mu held.
func (t *memBackend) apply(op table.Op) table.Result {
	op.Epoch = t.table.Epoch()
	r := t.table.Apply(op)
	if c, ok := table.ChangeOf(r, t.table.Revision()); ok {
		t.changes = append(t.changes, c)
		close(t.changed)
		t.changed = make(chan struct{})
		if c.Free {
			t.next(c.Name)
		}
	}
	return r
}

// next grants a free name to its first waiter. The caller holds t.mu.
func (t *memBackend) next(name string) {
	if i := slices.IndexFunc(t.waiting, func(w *waiter) bool { return w.request.Name == name }); i >= 0 {
		w := t.leave(i)
		r := t.apply(acquisition(w.session, w.request))
		w.granted <- leases.Grant{Token: r.Lease.Token, Proof: someProof, AcquiredAt: r.Lease.AcquiredAt, Waited: true}
	}
}

func (t *memBackend) leave(i int) *waiter {
	w := t.waiting[i]
	t.waiting = slices.Delete(t.waiting, i, i+1)
	return w
}

func acquisition(session leases.ID, c leases.AcquireRequest) table.Op {
	return table.Op{
		Kind: table.KindAcquire, Name: c.Name, Session: session, Attempt: c.Attempt, TTL: c.TTL, Owner: c.Owner,
		Attributes: c.Attributes, AcquiredAt: time.Now(),
	}
}

func (t *memBackend) Open(_ context.Context, id leases.ID, _ string, _ func(leases.Event)) (leases.Session, error) {
	return &memSession{t, id, make(chan struct{})}, nil
}

func (t *memBackend) state(l *leases.Lease) leases.State {
	return leases.State{
		Name: l.Name, Held: true, Token: l.Token, Owner: l.Owner, Attributes: l.Attributes, TTL: l.TTL,
		AcquiredAt:   l.AcquiredAt,
		MaxRemaining: leases.AddDrift(l.TTL), Broken: l.Broken, Waiters: len(t.queue(l.Name)),
	}
}

func (t *memBackend) queue(name string) (all []leases.Waiter) {
	for _, w := range t.waiting {
		if w.request.Name == name {
			all = append(all, leases.Waiter{
				Position: len(all) + 1, ID: w.request.Attempt, Owner: w.request.Owner, Waiting: time.Since(w.since),
			})
		}
	}
	return all
}

func (t *memBackend) Get(_ context.Context, name string) (leases.State, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l, ok := t.table.Get(name); ok {
		return t.state(l), nil
	}
	last, _ := t.table.Last(name)
	return leases.State{Name: name, Last: last}, nil
}

func (t *memBackend) List(_ context.Context, prefix, after string, limit int) (leases.Page, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := leases.Page{At: t.at()}
	for l := range t.table.From(prefix, after) {
		if len(p.Leases) == limit {
			p.Next = p.Leases[limit-1].Name
			break
		}
		p.Leases = append(p.Leases, t.state(l))
	}
	return p, nil
}

func (t *memBackend) at() leases.Position {
	return leases.Position{Epoch: t.table.Epoch(), Revision: t.table.Revision()}
}

func (t *memBackend) Queue(_ context.Context, name string) ([]leases.Waiter, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.queue(name), nil
}

func (t *memBackend) Check(_ context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.table.Check(name, token), nil
}

func (t *memBackend) Watch(
	ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error,
) error {
	if from == (leases.Position{}) {
		t.mu.Lock()
		from = t.at()
		t.mu.Unlock()
	}
	for b := (leases.Batch{At: from}); ; {
		if err := on(b); err != nil {
			return err
		}
		t.mu.Lock()
		changed, at := t.changed, t.at()
		b.Changes = nil
		for _, c := range t.changes {
			if c.Revision > b.At.Revision {
				b.Changes = append(b.Changes, c)
			}
		}
		t.mu.Unlock()
		if b.At != at {
			b.At = at
			continue
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

func (t *memBackend) status(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
	return &coorddv1.StatusResponse{
		Cluster: &coorddv1.ClusterStatus{Node: "n1", Serving: true, Members: []*coorddv1.Member{{
			Name: "n1",
			Settings: map[string]string{
				"checkpoint-value-bytes": "",
				"domain-site":            "",
				"max-delegated-ttl":      "",
				"max-ttl":                "",
				"run-retention":          "",
			},
		}}},
	}, nil
}

type memSession struct {
	*memBackend
	id   leases.ID
	done chan struct{}
}

func (s *memSession) Acquire(ctx context.Context, c leases.AcquireRequest) (leases.Grant, error) {
	s.mu.Lock()
	r := s.apply(acquisition(s.id, c))
	switch r.Outcome {
	case table.Granted, table.Repeated:
		s.mu.Unlock()
		return leases.Grant{Token: r.Lease.Token, Proof: someProof, AcquiredAt: r.Lease.AcquiredAt}, nil
	case table.Rejected:
	default:
		s.mu.Unlock()
		return leases.Grant{}, fmt.Errorf("outcome %v", r.Outcome)
	}
	w := &waiter{request: c, session: s.id, since: time.Now(), granted: make(chan leases.Grant, 1)}
	s.waiting = append(s.waiting, w)
	s.mu.Unlock()
	timer := time.NewTimer(c.Wait)
	defer timer.Stop()
	select {
	case g := <-w.granted:
		return g, nil
	case <-timer.C:
	case <-ctx.Done():
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if i := slices.Index(s.waiting, w); i >= 0 {
		s.leave(i)
	} else {
		return <-w.granted, nil
	}
	if ctx.Err() != nil {
		return leases.Grant{}, fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, context.Cause(ctx))
	}
	l, _ := s.table.Get(c.Name)
	return leases.Grant{}, &leases.HeldError{
		Name: c.Name, Holder: l.Owner, Since: l.AcquiredAt, MaxRemaining: leases.AddDrift(l.TTL),
		Waiters: len(s.queue(c.Name)),
	}
}

func (s *memSession) Withdraw(_ context.Context, name string, attempt leases.ID) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.apply(table.Op{Kind: table.KindWithdraw, Name: name, Session: s.id, Attempt: attempt})
	return nil
}

func (s *memSession) Renew(_ context.Context, held []leases.Ref) ([]error, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return []error{s.renew(held[0])}, nil
}

// renew is called with s.mu held.
func (s *memSession) renew(held leases.Ref) error {
	l, ok := s.table.Get(held.Name)
	if !ok || l.Session != s.id || l.Token != held.Token {
		ending, _ := s.table.Ended(held.Name, held.Token)
		ending.Name, ending.Token = held.Name, held.Token
		return ending.Err()
	}
	return nil
}

func (s *memSession) Reclaim(context.Context, uint32, []leases.ReclaimRequest) ([]error, error) {
	return nil, leases.ErrUnavailable // there is never a takeover
}

func (s *memSession) Release(_ context.Context, h leases.Ref) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r := s.apply(table.Op{
		Kind: table.KindRelease, Name: h.Name, Session: s.id, Token: h.Token,
	}); r.Outcome != table.Freed {
		return r.End.Err()
	}
	return nil
}

func (s *memSession) Transfer(_ context.Context, h leases.Ref, to leases.ID) (bool, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.IndexFunc(s.waiting, func(w *waiter) bool {
		return w.request.Name == h.Name && w.request.Attempt == to
	})
	if i < 0 {
		s.apply(table.Op{Kind: table.KindRelease, Name: h.Name, Session: s.id, Token: h.Token})
		return false, nil
	}
	w := s.leave(i)
	op := acquisition(s.id, w.request)
	op.Kind, op.Token, op.Successor = table.KindTransfer, h.Token, w.session
	r := s.apply(op)
	if r.Outcome != table.Transferred {
		return false, r.End.Err()
	}
	w.granted <- leases.Grant{Token: r.Lease.Token, Proof: someProof, AcquiredAt: r.Lease.AcquiredAt, Waited: true}
	return true, nil
}

func (s *memSession) Info() leases.Info     { return leases.Info{} }
func (s *memSession) Done() <-chan struct{} { return s.done }
func (s *memSession) Err() error            { return nil }
func (s *memSession) Close() error          { return nil }

// someProof accompanies every grant.
var someProof = leases.Proof{8}

// holder acquires the lease in-process.
func (b *memBackend) holder(t *testing.T) (leases.Session, leases.Ref) {
	t.Helper()
	s, err := b.Open(t.Context(), leases.NewID(), "", nil)
	if err != nil {
		t.Fatal(err)
	}
	g, err := s.Acquire(t.Context(), leases.AcquireRequest{
		Name: "nightly", Attempt: leases.NewID(), TTL: time.Minute, Owner: leases.Owner{Label: "the test"},
	})
	if err != nil {
		t.Fatal(err)
	}
	return s, leases.Ref{Name: "nightly", Token: g.Token}
}

// await waits until f, called with b.mu held, is true.
func (b *memBackend) await(t *testing.T, what string, f func() bool) {
	t.Helper()
	for deadline := time.Now().Add(20 * time.Second); ; {
		b.mu.Lock()
		ok, changed := f(), b.changed
		b.mu.Unlock()
		if ok {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
		select {
		case <-changed:
		case <-time.After(10 * time.Millisecond): // not every change is signaled
		}
	}
}
