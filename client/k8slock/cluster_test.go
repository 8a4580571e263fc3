package k8slock

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// cluster is an in-memory fake of a coordd cluster.
type cluster struct {
	mu      sync.Mutex // guards the fields below
	held    map[string]*grant
	last    map[string]leases.EndRecord
	granted uint32
}

type grant struct {
	req     leases.AcquireRequest
	token   tokens.Token
	at, end time.Time
	broken  bool
	notify  func(leases.Event)
}

func newCluster() *cluster {
	return &cluster{held: map[string]*grant{}, last: map[string]leases.EndRecord{}}
}

// get returns the name's current grant, or nil. The caller must hold mu.
func (c *cluster) get(name string) *grant {
	g := c.held[name]
	if g != nil && !time.Now().Before(g.end) {
		c.free(g, leases.ReasonExpired)
		return nil
	}
	return g
}

// free is called with mu held.
func (c *cluster) free(g *grant, reason leases.EndReason) {
	delete(c.held, g.req.Name)
	c.last[g.req.Name] = leases.EndRecord{Name: g.req.Name, Token: g.token, Reason: reason}
}

// lookup returns the grant for h, or a NotHeldError. The caller must hold mu.
func (c *cluster) lookup(h leases.Ref) (*grant, error) {
	if g := c.get(h.Name); g != nil && g.token == h.Token {
		return g, nil
	}
	if e := c.last[h.Name]; e.Token == h.Token {
		return nil, e.Err()
	}
	return nil, &leases.NotHeldError{Name: h.Name, Token: h.Token}
}

// breakLease breaks a lease. If free is set, the name is freed immediately.
func (c *cluster) breakLease(name string, free bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	g := c.get(name)
	h := leases.Ref{Name: name, Token: g.token}
	if g.broken = true; free {
		c.free(g, leases.ReasonBroken)
		g.notify(leases.Ended{Ref: h, Err: c.last[name].Err()})
		return
	}
	g.notify(leases.Breaking{Ref: h})
}

// site is one client's Backend. It can be partitioned from the cluster.
type site struct {
	*cluster

	cutMu sync.Mutex
	cut   chan struct{} // closed while connected
}

// setCut partitions or reconnects the site.
func (s *site) setCut(cut bool) {
	s.cutMu.Lock()
	defer s.cutMu.Unlock()
	if cut {
		s.cut = make(chan struct{})
	} else {
		close(s.cut)
	}
}

// pass blocks while the site is partitioned.
func (s *site) pass(ctx context.Context) error {
	s.cutMu.Lock()
	cut := s.cut
	s.cutMu.Unlock()
	select {
	case <-cut:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, context.Cause(ctx))
	}
}

func (s *site) Open(ctx context.Context, _ leases.ID, domain string, on func(leases.Event)) (leases.Session, error) {
	return &session{site: s, on: on, done: make(chan struct{})}, s.pass(ctx)
}

func (s *site) Get(ctx context.Context, name string) (leases.State, error) {
	if err := s.pass(ctx); err != nil {
		return leases.State{}, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	state := leases.State{Name: name}
	if g := s.get(name); g != nil {
		state.Held, state.Token, state.Owner, state.Attributes = true, g.token, g.req.Owner, g.req.Attributes
		state.TTL, state.AcquiredAt, state.MaxRemaining, state.Broken = g.req.TTL, g.at, time.Until(g.end), g.broken
	}
	state.Last = s.last[name]
	return state, nil
}

func (*site) List(context.Context, string, string, int) (leases.Page, error) {
	return leases.Page{}, leases.ErrUnavailable
}

func (*site) Queue(context.Context, string) ([]leases.Waiter, error) {
	return nil, leases.ErrUnavailable
}

func (*site) Check(context.Context, string, tokens.Token) (leases.CheckResult, error) {
	return leases.CheckResult{}, leases.ErrUnavailable
}

func (*site) Watch(context.Context, string, leases.Position, func(leases.Batch) error) error {
	return leases.ErrUnavailable
}

type session struct {
	*site
	on   func(leases.Event)
	once sync.Once
	done chan struct{}
}

func (*session) Info() leases.Info       { return leases.Info{Node: "n1"} }
func (s *session) Done() <-chan struct{} { return s.done }
func (*session) Err() error              { return leases.ErrUnavailable }

func (s *session) Close() error {
	s.once.Do(func() { close(s.done) })
	return nil
}

func (s *session) Acquire(ctx context.Context, c leases.AcquireRequest) (leases.Grant, error) {
	if err := s.pass(ctx); err != nil {
		return leases.Grant{}, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	g := s.get(c.Name)
	switch {
	case g == nil:
		s.granted++
		now := time.Now()
		g = &grant{req: c, token: tokens.New(1, s.granted), at: now, end: now.Add(leases.AddDrift(c.TTL)), notify: s.on}
		s.held[c.Name] = g
	case g.req.Attempt != c.Attempt:
		return leases.Grant{}, &leases.HeldError{Name: c.Name, Holder: g.req.Owner}
	}
	return leases.Grant{Token: g.token, AcquiredAt: g.at}, nil
}

func (s *session) Withdraw(ctx context.Context, name string, attempt leases.ID) error {
	if err := s.pass(ctx); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if g := s.get(name); g != nil && g.req.Attempt == attempt {
		s.free(g, leases.ReasonWithdrawn)
	}
	return nil
}

func (s *session) Renew(ctx context.Context, held []leases.Ref) ([]error, error) {
	if err := s.pass(ctx); err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	results := make([]error, len(held))
	for i, h := range held {
		g, err := s.lookup(h)
		switch {
		case err != nil:
			results[i] = err
		case g.broken:
			results[i] = &leases.NotHeldError{Name: h.Name, Token: h.Token, Reason: leases.ReasonBroken}
		default:
			g.end = time.Now().Add(leases.AddDrift(g.req.TTL))
		}
	}
	return results, nil
}

func (*session) Reclaim(context.Context, uint32, []leases.ReclaimRequest) ([]error, error) {
	return nil, leases.ErrUnavailable
}

func (s *session) Release(ctx context.Context, h leases.Ref) error {
	if err := s.pass(ctx); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	g, err := s.lookup(h)
	if err != nil {
		return err
	}
	s.free(g, leases.ReasonReleased)
	return nil
}

func (s *session) Transfer(context.Context, leases.Ref, leases.ID) (bool, error) {
	return false, leases.ErrUnavailable
}

// candidate is a lock with its own client and site.
type candidate struct {
	*Lock
	t    *testing.T
	site *site
}

// inBubble runs f in virtual time.
func inBubble(t *testing.T, f func(t *testing.T, c *cluster)) {
	t.Helper()
	bubble.Test(t, func(t *testing.T) { f(t, newCluster()) })
}

// candidate returns a candidate for lease x. Its client is closed when the test ends.
func (c *cluster) candidate(t *testing.T, identity string, opts ...Option) *candidate {
	t.Helper()
	s := &site{cluster: c, cut: make(chan struct{})}
	s.setCut(false)
	clock := clock.NewRuntime()
	l, err := New(client.New(s, client.WithClock(clock)), "x", append(opts, Identity(identity))...)
	if err != nil {
		t.Fatal(err)
	}
	l.clock = clock
	k := &candidate{Lock: l, t: t, site: s}
	t.Cleanup(func() { k.close() })
	return k
}

// close closes the client, leaving any unreleased lease to expire.
func (k *candidate) close() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := k.client.Close(ctx); err != nil {
		k.t.Logf("close the client of %s: %v", k.identity, err)
	}
}
