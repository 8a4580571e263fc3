package client

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// cluster is an in-memory Backend that follows sections 3 and 4 of the protocol. It runs in virtual
// time, and tests inject network faults into it.
type cluster struct {
	network sync.WaitGroup // requests in flight
	async   bool           // sessions implement asyncSession

	reconnectTime time.Duration // reported by sessions

	mu        sync.Mutex // guards the fields below
	held      map[string]*grant
	queues    map[string][]*waiter
	withdrawn map[leases.ID]bool // withdrawn attempts
	epoch     uint32
	last      uint32                // counter of the epoch's newest token
	sessions  map[*fakeSession]bool // open sessions
	calls     []call                // in order
	counts    map[string]int        // calls per op
	opened    int                   // calls to Open
	grants    int
	expired   int
	arbiter   arbiter

	revision  uint64
	changes   []leases.Change // retained history, oldest first
	floor     uint64          // last discarded revision
	more      chan struct{}   // closed at the next change
	broke     chan struct{}   // closed when all watches break
	transfers map[tokens.Token]tokens.Token
	pageSize  int

	// fault, if set, chooses the fault for each call. It runs with mu held.
	fault func(call) fault
	// open, if set, can make Open fail.
	open func(ctx context.Context, try int) error
}

// call is one request that a client made.
type call struct {
	op      string // acquire, withdraw, renew, reclaim, release, transfer, get, list, queue, watch
	name    string // for a batch, the first lease
	attempt leases.ID
	token   tokens.Token
	wait    time.Duration
	from    leases.Position
	conn    int    // session number from 1; 0 for reads
	n       int    // 1-based count of calls with this op
	size    int    // leases in a renewal or reclaim
	epoch   uint32 // for a reclaim
	at      time.Time
}

// fault describes what the network does to a call.
type fault struct {
	dropRequest   bool
	requestDelay  time.Duration
	dropResponse  bool
	responseDelay time.Duration
	err           error // returned without executing the call
	perLease      error // returned for each lease in a batch, without executing it
	closed        bool  // the session breaks instead of responding
}

type grant struct {
	leases.AcquireRequest
	session  leases.ID
	token    tokens.Token
	waited   bool // not renewed yet
	broken   bool
	at       time.Time
	deadline time.Time
	timer    *time.Timer
}

type waiter struct {
	leases.AcquireRequest
	conn     *fakeSession
	response chan reply
}

type reply struct {
	grant       leases.Grant
	err         error
	errs        []error
	transferred bool
}

// fakeSession implements leases.Session.
type fakeSession struct {
	cluster *cluster
	number  int
	session leases.ID
	on      func(leases.Event)
	done    chan struct{}
	once    sync.Once
	err     error
}

func newCluster() *cluster {
	return &cluster{
		held:      map[string]*grant{},
		queues:    map[string][]*waiter{},
		withdrawn: map[leases.ID]bool{},
		sessions:  map[*fakeSession]bool{},
		counts:    map[string]int{},
		epoch:     1,
		pageSize:  leases.MaxPage,
		transfers: map[tokens.Token]tokens.Token{},
		more:      make(chan struct{}),
		broke:     make(chan struct{}),
	}
}

// inBubble runs f with a new cluster in virtual time, then waits for requests in flight. It does so
// with and without asyncSession. f must close its clients.
func inBubble(t *testing.T, f func(t *testing.T, c *cluster)) {
	t.Helper()
	for _, kind := range []string{"blocking", "async"} {
		t.Run(kind, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				c := newCluster()
				c.async = kind == "async"
				f(t, c)
				c.network.Wait()
				if n := len(c.sessions); n != 0 {
					t.Errorf("%d sessions are left open, want none", n)
				}
			})
		})
	}
}

// client returns a client of c in virtual time. The test must close it.
func (c *cluster) client(opts ...Option) *Client {
	return New(c, append([]Option{WithClock(clock.NewRuntime())}, opts...)...)
}

func (c *cluster) Open(
	ctx context.Context, session leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	c.mu.Lock()
	c.opened++
	try, open := c.opened, c.open
	c.mu.Unlock()
	if open != nil {
		if err := open(ctx, try); err != nil {
			return nil, err
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	l := &fakeSession{cluster: c, number: try, session: session, on: on, done: make(chan struct{})}
	c.sessions[l] = true
	if c.async {
		return fakeAsyncSession{l}, nil
	}
	return l, nil
}

// fakeAsyncSession adds calls that end only with a response or the session, as real sessions do.
type fakeAsyncSession struct{ *fakeSession }

var _ asyncSession = fakeAsyncSession{}

func (l fakeAsyncSession) StartAcquire(req leases.AcquireRequest, done func(leases.Grant, error)) bool {
	l.cluster.network.Go(func() { done(l.Acquire(context.Background(), req)) })
	return true
}

func (l fakeAsyncSession) StartRelease(h leases.Ref, done func(error)) bool {
	l.cluster.network.Go(func() { done(l.Release(context.Background(), h)) })
	return true
}

func (l *fakeSession) Info() leases.Info {
	return leases.Info{
		Cluster: leases.ID{1}, Node: fmt.Sprintf("node%d", l.number), MaxClockDrift: leases.MaxClockDrift,
		MaxTTL: leases.MaxTTL, ElectionTimeout: time.Second, ReconnectTime: l.cluster.reconnectTime,
	}
}

func (l *fakeSession) Done() <-chan struct{} { return l.done }
func (l *fakeSession) Err() error            { return l.err }
func (l *fakeSession) Close() error          { l.end(leases.ErrClosed); return nil }

// end breaks the session and dequeues its waiters.
func (l *fakeSession) end(err error) {
	l.once.Do(func() { l.err = err; close(l.done) })
	c := l.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.sessions, l)
	for name, q := range c.queues {
		c.queues[name] = slices.DeleteFunc(q, func(w *waiter) bool {
			gone := w.conn == l
			if gone {
				w.response <- reply{err: leases.ErrUnavailable}
			}
			return gone
		})
	}
}

// breakAll breaks all sessions and watches, as a leader does when it steps down.
func (c *cluster) breakAll(err error) {
	c.mu.Lock()
	sessions := slices.Collect(maps.Keys(c.sessions))
	close(c.broke)
	c.broke = make(chan struct{})
	c.mu.Unlock()
	for _, l := range sessions {
		l.end(err)
	}
}

// recordCall records k and returns its fault.
func (c *cluster) recordCall(k call) fault {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.counts[k.op]++
	k.n, k.at = c.counts[k.op], time.Now()
	c.calls = append(c.calls, k)
	if c.fault == nil {
		return fault{}
	}
	return c.fault(k)
}

// do executes a call over the simulated network.
func (l *fakeSession) do(ctx context.Context, k call, execute func() reply) reply {
	k.conn = l.number
	c := l.cluster
	f := c.recordCall(k)
	result := make(chan reply, 1)
	switch {
	case f.err != nil:
		result <- reply{err: f.err}
	case f.perLease != nil:
		result <- reply{errs: slices.Repeat([]error{f.perLease}, k.size)}
	case !f.dropRequest:
		c.network.Go(func() {
			time.Sleep(f.requestDelay)
			r := execute()
			time.Sleep(f.responseDelay)
			switch {
			case f.closed:
				l.end(errors.New("connection reset"))
			case !f.dropResponse:
				result <- r
			}
		})
	}
	select {
	case r := <-result:
		return r
	case <-ctx.Done():
		return reply{err: fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, context.Cause(ctx))}
	case <-l.done:
		return reply{err: fmt.Errorf("%w: the session broke", leases.ErrUnknownOutcome)}
	}
}

func (l *fakeSession) Acquire(ctx context.Context, req leases.AcquireRequest) (leases.Grant, error) {
	r := l.do(ctx, call{op: "acquire", name: req.Name, attempt: req.Attempt, wait: req.Wait}, func() reply {
		return l.cluster.acquire(l, req)
	})
	return r.grant, r.err
}

func (l *fakeSession) Withdraw(ctx context.Context, name string, attempt leases.ID) error {
	return l.do(ctx, call{op: "withdraw", name: name, attempt: attempt}, func() reply {
		return reply{err: l.cluster.withdraw(l.session, name, attempt)}
	}).err
}

func (l *fakeSession) Renew(ctx context.Context, held []leases.Ref) ([]error, error) {
	k := call{op: "renew", size: len(held)}
	if len(held) > 0 {
		k.name, k.token = held[0].Name, held[0].Token
	}
	r := l.do(ctx, k, func() reply {
		errs := make([]error, len(held))
		for i, h := range held {
			errs[i] = l.cluster.renew(l.session, h)
		}
		return reply{errs: errs}
	})
	return r.errs, r.err
}

func (l *fakeSession) Reclaim(ctx context.Context, epoch uint32, held []leases.ReclaimRequest) ([]error, error) {
	k := call{op: "reclaim", epoch: epoch, size: len(held), name: held[0].Name, token: held[0].Token}
	r := l.do(ctx, k, func() reply {
		errs := make([]error, len(held))
		for i, h := range held {
			errs[i] = l.cluster.reclaim(l.session, epoch, h)
		}
		return reply{errs: errs}
	})
	return r.errs, r.err
}

func (l *fakeSession) Release(ctx context.Context, h leases.Ref) error {
	return l.do(ctx, call{op: "release", name: h.Name, token: h.Token}, func() reply {
		return reply{err: l.cluster.release(l.session, h)}
	}).err
}

func (l *fakeSession) Transfer(ctx context.Context, h leases.Ref, to leases.ID) (bool, error) {
	r := l.do(ctx, call{op: "transfer", name: h.Name, token: h.Token, attempt: to}, func() reply {
		passed, err := l.cluster.transfer(l.session, h, to)
		return reply{transferred: passed, err: err}
	})
	return r.transferred, r.err
}

// acquire handles a request, waiting in the queue if necessary.
func (c *cluster) acquire(l *fakeSession, req leases.AcquireRequest) reply {
	w, r := c.grantOrQueue(l, req)
	if w == nil {
		return r
	}
	var timeout <-chan time.Time
	if req.Wait < time.Hour {
		timer := time.NewTimer(req.Wait)
		defer timer.Stop()
		timeout = timer.C
	}
	select {
	case r := <-w.response:
		return r
	case <-timeout:
		c.mu.Lock()
		defer c.mu.Unlock()
		i := slices.Index(c.queues[req.Name], w)
		if i < 0 {
			return <-w.response
		}
		c.queues[req.Name] = slices.Delete(c.queues[req.Name], i, i+1)
		return reply{err: c.rejection(req.Name)}
	}
}

// grantOrQueue returns either a queued waiter or an immediate reply.
func (c *cluster) grantOrQueue(l *fakeSession, req leases.AcquireRequest) (*waiter, reply) {
	c.mu.Lock()
	defer c.mu.Unlock()
	g, q := c.held[req.Name], c.queues[req.Name]
	switch {
	case c.withdrawn[req.Attempt]:
		return nil, reply{err: &leases.NotHeldError{Name: req.Name, Reason: leases.ReasonWithdrawn}}
	case g != nil && g.Attempt == req.Attempt && g.session == l.session:
		return nil, reply{grant: leases.Grant{Token: g.token, Waited: g.waited}}
	case g == nil && len(q) == 0 && c.grace() == 0:
		return nil, reply{grant: c.grant(l.session, req, false)}
	case req.Wait == 0:
		return nil, reply{err: c.rejection(req.Name)}
	}
	if !c.sessions[l] {
		return nil, reply{err: leases.ErrUnavailable}
	}
	w := &waiter{req, l, make(chan reply, 1)}
	i := slices.IndexFunc(q, func(o *waiter) bool { return o.Attempt == req.Attempt })
	if i < 0 {
		i = len(q)
		c.queues[req.Name] = append(q, w)
	} else {
		q[i].response <- reply{err: &leases.UnavailableError{Reason: "superseded by a retry"}}
		q[i] = w
	}
	l.on(leases.Queued{Name: req.Name, Attempt: req.Attempt, Position: i + 1})
	return w, reply{}
}

// rejection returns the error for a name that cannot be granted. The caller must hold mu.
func (c *cluster) rejection(name string) error {
	g := c.held[name]
	if g == nil && c.grace() > 0 {
		return c.graceError()
	}
	e := &leases.HeldError{Name: name, Waiters: len(c.queues[name])}
	if g != nil {
		e.Holder = g.Owner
	}
	return e
}

// grant is called with mu held.
func (c *cluster) grant(session leases.ID, req leases.AcquireRequest, waited bool) leases.Grant {
	g := c.insert(session, req, waited)
	c.record(g, leases.Change{Kind: leases.ChangeGranted, Token: g.token})
	return leases.Grant{Token: g.token, AcquiredAt: g.at, Waited: waited}
}

// insert is like grant, but records no change. The caller must hold mu.
func (c *cluster) insert(session leases.ID, req leases.AcquireRequest, waited bool) *grant {
	c.last++
	c.grants++
	c.arbiter.closed = true
	g := &grant{
		AcquireRequest: req, session: session, token: tokens.New(c.epoch, c.last), waited: waited, at: time.Now(),
	}
	c.held[req.Name] = g
	lifetime := req.TTL
	if waited {
		lifetime = min(lifetime, leases.FirstDeadline)
	}
	c.expireAfter(g, leases.AddDrift(lifetime))
	return g
}

// expireAfter sets a lease's deadline. The caller must hold mu.
func (c *cluster) expireAfter(g *grant, d time.Duration) {
	g.deadline = time.Now().Add(d)
	if g.timer != nil {
		g.timer.Stop()
	}
	g.timer = time.AfterFunc(d, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.held[g.Name] == g && !time.Now().Before(g.deadline) {
			c.expired++
			c.end(g, leases.ChangeExpired)
		}
	})
}

// free ends a lease as released. The caller must hold mu.
func (c *cluster) free(g *grant) { c.end(g, leases.ChangeReleased) }

// end ends a lease and serves the queue. The caller must hold mu.
func (c *cluster) end(g *grant, kind leases.ChangeKind) {
	g.timer.Stop()
	delete(c.held, g.Name)
	c.record(g, leases.Change{Kind: kind, Token: g.token, Free: true})
	c.next(g.Name)
}

// next grants a free name to the first waiter. The caller must hold mu.
func (c *cluster) next(name string) {
	if q := c.queues[name]; len(q) > 0 && c.grace() == 0 {
		w := q[0]
		c.queues[name] = slices.Delete(q, 0, 1)
		w.response <- reply{grant: c.grant(w.conn.session, w.AcquireRequest, true)}
	}
}

func (c *cluster) find(session leases.ID, h leases.Ref) (*grant, error) {
	g := c.held[h.Name]
	if g == nil || g.token != h.Token || g.session != session {
		gone := &leases.NotHeldError{Name: h.Name, Token: h.Token, Next: c.transfers[h.Token]}
		if gone.Next != 0 {
			gone.Reason = leases.ReasonTransferred
		}
		return nil, gone
	}
	return g, nil
}

func (c *cluster) renew(session leases.ID, h leases.Ref) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	g, err := c.find(session, h)
	if err != nil {
		if c.lost(h) {
			return c.graceError()
		}
		return err
	}
	if g.broken {
		return &leases.NotHeldError{Name: h.Name, Token: h.Token, Reason: leases.ReasonBroken}
	}
	g.waited = false
	c.expireAfter(g, leases.AddDrift(g.TTL))
	return nil
}

func (c *cluster) release(session leases.ID, h leases.Ref) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	g, err := c.find(session, h)
	if err != nil {
		if c.lost(h) {
			return nil
		}
		return err
	}
	c.free(g)
	return nil
}

func (c *cluster) transfer(session leases.ID, h leases.Ref, to leases.ID) (bool, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	g, err := c.find(session, h)
	if err != nil {
		if c.lost(h) {
			return false, nil
		}
		return false, err
	}
	q := c.queues[h.Name]
	i := slices.IndexFunc(q, func(w *waiter) bool { return w.Attempt == to })
	if i < 0 || c.grace() > 0 {
		c.free(g)
		return false, nil
	}
	successor := q[i]
	c.queues[h.Name] = slices.Delete(q, i, i+1)
	g.timer.Stop()
	next := c.insert(successor.conn.session, successor.AcquireRequest, true)
	c.transfers[g.token] = next.token
	c.record(next, leases.Change{Kind: leases.ChangeTransferred, Token: g.token, Next: next.token})
	successor.response <- reply{grant: leases.Grant{Token: next.token, Waited: true}}
	return true, nil
}

func (c *cluster) withdraw(session leases.ID, name string, attempt leases.ID) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.withdrawn[attempt] = true
	c.queues[name] = slices.DeleteFunc(c.queues[name], func(w *waiter) bool {
		gone := w.Attempt == attempt
		if gone {
			w.response <- reply{err: &leases.NotHeldError{Name: name, Reason: leases.ReasonWithdrawn}}
		}
		return gone
	})
	if g := c.held[name]; g != nil && g.Attempt == attempt && g.session == session {
		c.end(g, leases.ChangeWithdrawn)
	}
	return nil
}

// changeLeader breaks all sessions, drops the waiters and resets all TTLs.
func (c *cluster) changeLeader() {
	c.breakAll(leases.ErrUnavailable)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.withdrawn = map[leases.ID]bool{}
	for _, g := range c.held {
		c.expireAfter(g, leases.AddDrift(g.TTL))
	}
}

// endLease breaks a lease immediately and notifies its holder.
func (c *cluster) endLease(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	g := c.held[name]
	c.end(g, leases.ChangeBroken)
	c.notify(g, leases.Ended{
		Ref: g.id(), Err: &leases.NotHeldError{Name: name, Token: g.token, Reason: leases.ReasonBroken},
	})
}

// breakLease blocks renewals of a lease, if it is held, and optionally notifies its holder.
func (c *cluster) breakLease(name string, notified bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	g := c.held[name]
	if g == nil {
		return
	}
	g.broken = true
	c.record(g, leases.Change{Kind: leases.ChangeBroken, Token: g.token})
	if notified {
		c.notify(g, leases.Breaking{Ref: g.id()})
	}
}

// notify sends e to the lease's holder. The caller must hold mu.
func (c *cluster) notify(g *grant, e leases.Event) {
	for l := range c.sessions {
		if l.session == g.session {
			l.on(e)
		}
	}
}

func (g *grant) id() leases.Ref { return leases.Ref{Name: g.Name, Token: g.token} }

func (c *cluster) setFault(f func(call) fault) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.fault = f
}

// onOpen sets the function that can make Open fail.
func (c *cluster) onOpen(f func(ctx context.Context, try int) error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.open = f
}

// callsOf returns the calls made so far with the given op.
func (c *cluster) callsOf(op string) []call {
	c.mu.Lock()
	defer c.mu.Unlock()
	var calls []call
	for _, k := range c.calls {
		if k.op == op {
			calls = append(calls, k)
		}
	}
	return calls
}

// holder returns the name's current token, or zero if it is free.
func (c *cluster) holder(name string) tokens.Token {
	c.mu.Lock()
	defer c.mu.Unlock()
	if g := c.held[name]; g != nil {
		return g.token
	}
	return 0
}

func (c *cluster) waiters(name string) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.queues[name])
}

// on applies f to all calls with the given op.
func on(op string, f fault) func(call) fault {
	return func(k call) fault {
		if k.op == op {
			return f
		}
		return fault{}
	}
}

// first applies f to the first n calls with the given op.
func first(n int, op string, f fault) func(call) fault {
	return func(k call) fault {
		if k.op == op && k.n <= n {
			return f
		}
		return fault{}
	}
}

// everything applies f to every call.
func everything(f fault) func(call) fault { return func(call) fault { return f } }

// closeClient closes c and checks that no renewals remain scheduled.
func closeClient(t *testing.T, c *Client) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := c.Close(ctx); err != nil {
		t.Errorf("Close: got %v, want nil", err)
	}
	if n := len(c.renewer.due.entries); n != 0 {
		t.Errorf("%d leases are still to be renewed after Close, want none", n)
	}
}

func acquire(t *testing.T, c *Client, name string, opts ...LeaseOption) *Lease {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	l, err := c.Acquire(ctx, name, opts...)
	if err != nil {
		t.Fatalf("Acquire(%q): got %v, want a lease", name, err)
	}
	return l
}

func release(t *testing.T, l *Lease) {
	t.Helper()
	if err := l.Release(t.Context()); err != nil {
		t.Errorf("Release: got %v, want nil", err)
	}
}

// mustBe fails unless err matches all of the targets.
func mustBe(t *testing.T, what string, err error, targets ...error) {
	t.Helper()
	for _, target := range targets {
		if !errors.Is(err, target) {
			t.Errorf("%s: got error %v, want one that matches %q", what, err, target)
		}
	}
}
