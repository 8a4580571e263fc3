package transport_test

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// asyncBackend is a backend whose sessions support callbacks. Like a node, it fails pending calls
// with an unknown outcome when the session closes.
type asyncBackend struct {
	backend
	start   func(c leases.AcquireRequest, done func(leases.Grant, error)) bool // nil: the call stays pending
	release func(h leases.Ref, done func(error)) bool                          // nil: the call stays pending

	mu      sync.Mutex // guards pending
	pending []func(error)
}

func (b *asyncBackend) Open(
	ctx context.Context, id leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	s, err := b.backend.Open(ctx, id, domain, on)
	if err != nil {
		return nil, err
	}
	return &asyncSession{s.(*backendSession), b}, nil
}

// take removes and returns the pending callbacks.
func (b *asyncBackend) take() []func(error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	pending := b.pending
	b.pending = nil
	return pending
}

func (b *asyncBackend) begin(done func(error)) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.pending = append(b.pending, done)
	return true
}

type asyncSession struct {
	*backendSession
	b *asyncBackend
}

func (s *asyncSession) StartAcquire(c leases.AcquireRequest, done func(leases.Grant, error)) bool {
	if s.b.start != nil {
		return s.b.start(c, done)
	}
	return s.b.begin(func(err error) { done(leases.Grant{}, err) })
}

func (s *asyncSession) StartRelease(h leases.Ref, done func(error)) bool {
	if s.b.release != nil {
		return s.b.release(h, done)
	}
	return s.b.begin(done)
}

func (s *asyncSession) Close() error {
	for _, result := range s.b.take() {
		result(leases.ErrUnknownOutcome)
	}
	return s.backendSession.Close()
}

func serveAsync(t *testing.T, b *asyncBackend, changes ...func(*server.Config)) *node {
	return serve(t, nil, append(changes, func(cfg *server.Config) { cfg.Sessions = b })...)
}

// startCalls starts n acquires and n releases and waits until all are pending.
func (b *asyncBackend) startCalls(t *testing.T, n int, s leases.Session) <-chan error {
	t.Helper()
	results := make(chan error, 2*n+1)
	for range n {
		go func() {
			_, err := s.Acquire(context.Background(), acquireRequest("a"))
			results <- err
		}()
		go func() { results <- s.Release(context.Background(), leases.Ref{Name: "a", Token: 1}) }()
	}
	eventually(t, "all calls are pending", func() bool {
		b.mu.Lock()
		defer b.mu.Unlock()
		return len(b.pending) == 2*n
	})
	return results
}

func TestAsyncCallsReturnBackendResults(t *testing.T) {
	ctx := timeout(t, 30*time.Second)
	rejected := &leases.NotHeldError{Name: "rejected", Reason: leases.ReasonWithdrawn}
	b := &asyncBackend{
		start: func(c leases.AcquireRequest, done func(leases.Grant, error)) bool {
			switch c.Name {
			case "immediately":
				done(leases.Grant{Token: tokens.New(1, 2), Waited: true}, nil)
			case "later":
				go done(leases.Grant{Token: tokens.New(1, 3)}, nil)
			case "rejected":
				done(leases.Grant{}, rejected)
			}
			return c.Name != "not started"
		},
		release: func(h leases.Ref, done func(error)) bool {
			switch h.Name {
			case "immediately":
				done(nil)
			case "rejected":
				go done(rejected)
			}
			return h.Name != "not started"
		},
	}
	// each call must free its slot
	n := serve(t, nil, func(cfg *server.Config) { cfg.Sessions = b }, withLimits(server.Limits{SessionAcquires: 1}))
	s := open(t, nil, n.addr)
	for range 3 {
		for _, c := range []struct {
			name string
			want tokens.Token
		}{{"immediately", tokens.New(1, 2)}, {"later", tokens.New(1, 3)}, {"not started", tokens.New(1, 7)}} {
			if g, err := s.Acquire(ctx, acquireRequest(c.name)); err != nil || g.Token != c.want ||
				g.Waited != (c.name == "immediately") {
				t.Errorf("acquire, %s: got %+v, %v, want %v", c.name, g, err, c.want)
			}
		}
		if _, err := s.Acquire(ctx, acquireRequest("rejected")); !errors.Is(err, leases.ErrNotHeld) {
			t.Errorf("acquire: got %v, want %v", err, rejected)
		}
		for _, name := range []string{"immediately", "not started"} {
			if err := s.Release(ctx, leases.Ref{Name: name, Token: 1}); err != nil {
				t.Errorf("release, %s: %v", name, err)
			}
		}
		if err := s.Release(ctx, leases.Ref{Name: "rejected", Token: 1}); !errors.Is(err, leases.ErrNotHeld) {
			t.Errorf("release: got %v, want %v", err, rejected)
		}
	}
}

func TestAsyncAcquiresAreLimited(t *testing.T) {
	b := &asyncBackend{}
	n := serve(t, nil, func(cfg *server.Config) { cfg.Sessions = b }, withLimits(server.Limits{SessionAcquires: 10}))
	s := open(t, nil, n.addr)
	results := b.startCalls(t, 10, s)
	if _, err := s.Acquire(timeout(t, 20*time.Second), acquireRequest("a")); !errors.Is(err, leases.ErrExhausted) {
		t.Errorf("one acquire too many: got %v, want exhausted", err)
	}
	for _, result := range b.take() {
		result(leases.ErrHeld)
	}
	for range 20 {
		if err := within(t, "a response", results); !errors.Is(err, leases.ErrHeld) {
			t.Errorf("got %v, want %v", err, leases.ErrHeld)
		}
	}
	b.startCalls(t, 10, s)
}

func TestAsyncCallsCompleteWhenSessionEnds(t *testing.T) {
	for _, c := range []struct {
		name string
		end  func(n *node, s leases.Session, b *asyncBackend)
		want error
	}{
		{
			"the session is closed", func(_ *node, s leases.Session, _ *asyncBackend) { s.Close() },
			leases.ErrUnknownOutcome,
		},
		{
			"the server is closed", func(n *node, _ leases.Session, _ *asyncBackend) { n.stop() },
			leases.ErrUnknownOutcome,
		},
		{
			"the node stops serving", func(_ *node, _ leases.Session, b *asyncBackend) {
				b.last().lose(leases.ErrNoQuorum)
			}, leases.ErrUnknownOutcome,
		},
		{"the node stops serving with known outcomes", func(_ *node, _ leases.Session, b *asyncBackend) {
			pending := b.take()
			b.last().lose(leases.ErrNoQuorum)
			for _, result := range pending {
				result(&leases.UnavailableError{Reason: "never proposed"})
			}
		}, leases.ErrUnavailable},
	} {
		t.Run(c.name, func(t *testing.T) {
			b := &asyncBackend{}
			n := serveAsync(t, b)
			s := open(t, nil, n.addr)
			results := b.startCalls(t, 5, s)
			c.end(n, s, b)
			for range 10 {
				if err := within(t, "a response", results); !errors.Is(err, c.want) {
					t.Errorf("got %v, want %v", err, c.want)
				}
			}
			within(t, "Done", s.Done())
			within(t, "the end of the backend's session", b.last().closed)
			n.stop() // which waits for all calls
		})
	}
}

func TestAsyncPanicsBecomeErrors(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	b := &asyncBackend{start: func(c leases.AcquireRequest, done func(leases.Grant, error)) bool {
		if c.Name == "replied" {
			done(leases.Grant{Token: 7}, nil)
		}
		panic("ouch")
	}}
	n := serveAsync(t, b)
	s := open(t, nil, n.addr)
	if _, err := s.Acquire(ctx, acquireRequest("a")); err == nil || !strings.Contains(err.Error(), "ouch") {
		t.Errorf("got %v, want an error containing ouch", err)
	}
	if g, err := s.Acquire(ctx, acquireRequest("replied")); err != nil || g.Token != 7 {
		t.Errorf("got %+v, %v, want the response that came before the panic", g, err)
	}
	if _, err := s.Renew(ctx, []leases.Ref{{Name: "a", Token: 1}}); err != nil {
		t.Errorf("the session afterwards: %v", err)
	}
	n.stop()
	if got := strings.Count(n.log.String(), "ouch"); got < 2 {
		t.Errorf("logged %d panics, want 2: %s", got, n.log)
	}
}

type starter interface {
	StartAcquire(leases.AcquireRequest, func(leases.Grant, error)) bool
}

func TestStartAcquireCallsBackExactlyOnce(t *testing.T) {
	b := &backend{}
	n := serve(t, b)
	relay := newProxy(t, n.addr)
	s := open(t, nil, relay.addr)
	got := make(chan error, 2)
	start := func(c leases.AcquireRequest) bool {
		return s.(starter).StartAcquire(c, func(_ leases.Grant, err error) { got <- err })
	}
	if start(leases.AcquireRequest{Name: "a"}) {
		t.Error("an invalid request was started")
	}
	if !start(acquireRequest("a")) {
		t.Fatal("the request was not started")
	}
	if err := within(t, "the grant", got); err != nil {
		t.Errorf("got %v, want a grant", err)
	}
	reached := make(chan struct{}, 1)
	b.acquire = func(ctx context.Context, c leases.AcquireRequest) (leases.Grant, error) {
		reached <- struct{}{}
		return waiting(ctx, c)
	}
	if !start(acquireRequest("b")) {
		t.Fatal("the request was not started")
	}
	within(t, "the request's arrival", reached)
	relay.cut()
	if err := within(t, "the response", got); !errors.Is(err, leases.ErrUnknownOutcome) {
		t.Errorf("when the connection breaks: got %v, want %v", err, leases.ErrUnknownOutcome)
	}
	within(t, "the end", s.Done())
	if start(acquireRequest("c")) {
		t.Error("a request was started after the session ended")
	}
	if len(got) != 0 {
		t.Errorf("%d responses too many", len(got))
	}
}
