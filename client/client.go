package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/config/jobcluster"
	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/internal/scheduler"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
)

// A Client keeps a session to the node that grants leases (see sessionKeeper), and tracks its leases so
// that the node's notifications and Close can find them. A lease is active from before its first
// request until it has settled, which means that the client has no more requests to send for it. That
// can be well after it has ended for the application, because a release may need retries.
//
// The client stops in two steps. Close first cancels callsCtx, which ends the application's calls,
// while renewals and releases go on. When those are done, shutdown cancels ctx.

// noDomain is the domain of replicated names. A delegated name, such as "@jobs/42", instead belongs to
// a domain, "@jobs", whose names one member grants from its memory. Each domain has its own session.
const noDomain = ""

// DefaultAddr is where a member, or coordd dev, listens by default.
const DefaultAddr = "127.0.0.1:7420"

// Client acquires and renews leases. It is safe for concurrent use, and one is enough for a process.
// Create it with [Dial], [DialConfig] or [New], and call [Client.Close] when the work has stopped.
type Client struct {
	clock    clock.Clock
	log      *slog.Logger
	flushLog func(context.Context)
	owner    leases.Owner
	session  leases.ID // identifies this client in all of its sessions

	warnedTTL atomic.Bool // a short TTL has been logged

	backend   leases.Backend
	sessions  *sessionKeeper // for replicated names
	renewer   *renewer
	deadlines *leaseTimers // expiry of held leases
	timeouts  *leaseTimers // response timeouts of pending acquires and releases
	conn      io.Closer    // set by Dial; nil if the caller owns the backend
	hint      string       // set by Dial; advice to append if no node responds

	// direct maps a domain to its *sessionKeeper, as domains does, but needs no lock. It has only
	// the domains that a member in this process serves or has served (direct.go). setDirect adds an
	// entry, and closeDirect removes it.
	direct sync.Map

	// sharers maps the name of each running call of Share to its *sharer.
	sharers sync.Map

	ctx         context.Context // canceled when no more requests may be sent
	stop        context.CancelCauseFunc
	callsCtx    context.Context // canceled when Close starts
	cancelCalls context.CancelCauseFunc
	running     sync.WaitGroup // all goroutines except timer callbacks

	// mu guards the fields below. Lock order: Lease.mu, then mu.
	mu      sync.Mutex
	closing bool                      // Close has been called, so no lease or job may be added
	stopped bool                      // shutdown has begun, so no goroutine may start
	active  map[leases.ID]*Lease      // unsettled leases by attempt ID
	granted map[leases.Ref]*Lease     // the active leases that have a token
	ttls    map[time.Duration]int     // number of active leases by TTL
	domains map[string]*sessionKeeper // for delegated names

	cronGroup *scheduler.Group // nil until the first call of Cron
	cronJobs  map[string]bool  // the names that Cron is scheduling

	closed   chan struct{} // closed when Close finishes
	closeErr error         // valid once closed is closed
}

// Dial returns a client for the cluster at addrs. One reachable member or TCP load balancer is
// enough, and the client discovers the other members. Dial does no I/O, so connection errors appear
// on first use. The caller must Close the client. If addrs leads to two clusters, acquires fail with
// [leases.ErrInvalid]; see [WithClusterID].
//
// It returns [leases.ErrInvalid] if addrs is empty or contains a malformed address.
func Dial(addrs []string, opts ...Option) (*Client, error) {
	defaultLogger := slog.New(warnings{slog.Default().Handler()})
	o := newOptions(append([]Option{WithLogger(defaultLogger)}, opts...))

	// A program that coordd run has started uses the cluster that granted the job's lease, if it
	// dials the same addresses (jobcluster). NewClient says that this client holds no lease yet, so
	// a busy member may delay or refuse it.
	conn, err := transport.Dial(transport.DialConfig{
		Addrs:     addrs,
		Cluster:   cmp.Or(o.cluster, jobcluster.Lookup(addrs)),
		TLS:       o.tls,
		Network:   o.network,
		Log:       o.logger,
		NewClient: true,
	})
	if err != nil {
		return nil, err
	}

	c := newClient(conn, o)
	c.conn = conn
	if slices.Equal(addrs, []string{DefaultAddr}) {
		c.hint = "; to start a local cluster, run coordd dev"
	}
	return c, nil
}

// New returns a client that uses b, such as an embedded node. The caller still owns b, and must
// close the client before closing b.
func New(b leases.Backend, opts ...Option) *Client {
	if node, ok := b.(interface{ Site() string }); ok && node.Site() != "" {
		opts = append([]Option{WithOwner(processOwner(node.Site()))}, opts...)
	}
	return newClient(b, newOptions(opts))
}

func newClient(b leases.Backend, o options) *Client {
	c := &Client{
		clock: o.clock, log: o.logger, owner: o.owner, session: leases.NewID(),
		backend: b, flushLog: o.flushLog,
		active:  map[leases.ID]*Lease{},
		granted: map[leases.Ref]*Lease{},
		ttls:    map[time.Duration]int{},
		domains: map[string]*sessionKeeper{},
		closed:  make(chan struct{}),
	}

	c.ctx, c.stop = context.WithCancelCause(context.Background())
	c.callsCtx, c.cancelCalls = context.WithCancelCause(c.ctx)
	c.sessions = newSessionKeeper(c, noDomain)
	c.renewer = newRenewer(c)
	c.deadlines = newLeaseTimers(c.clock, func(l *Lease) { l.step((*holder.Holder).CheckExpiry) })
	c.timeouts = newLeaseTimers(c.clock, func(l *Lease) { l.post(func(in *inbox) { in.timedOut = true }) })
	return c
}

// Info describes the serving node and its cluster, connecting first if necessary. It retries until
// ctx ends, and then returns the last failure together with ctx's cause.
func (c *Client) Info(ctx context.Context) (leases.Info, error) {
	ctx, cancel := mergeCancel(ctx, c.callsCtx)
	defer cancel()

	s, err := c.sessions.get(ctx)
	if err != nil {
		if ctx.Err() != nil {
			err = fmt.Errorf("%w: %w", err, context.Cause(ctx))
		}
		return leases.Info{}, err
	}
	return s.Info(), nil
}

// mergeCancel returns a child of ctx that is also canceled when other is, with the same cause.
func mergeCancel(ctx, other context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(other, func() { cancel(context.Cause(other)) })

	return ctx, func() {
		stop()
		cancel(nil)
	}
}

// spawn runs f in a goroutine that Close waits for. It returns false if the client has stopped.
func (c *Client) spawn(f func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.stopped {
		return false
	}
	c.running.Go(f)
	return true
}

// finalize sends l's last request (a release, transfer or withdrawal) in the background. It retries
// until the response is final or the lease must have expired, and then calls done. The caller may
// hold l.mu; done runs without it.
func (c *Client) finalize(l *Lease, r request, done func(error)) {
	const triesSoFar = 0
	c.finalizeAsync(l, r, done, leases.AddDrift(l.req.TTL), triesSoFar)
}

// finalizeAsync is finalize with a time limit, and with the number of tries that were already made. If
// the client has stopped, it settles l and does not call done.
func (c *Client) finalizeAsync(l *Lease, r request, done func(error), limit time.Duration, tries int) {
	started := c.spawn(func() {
		ctx, cancel := withTimeout(c.ctx, limit)
		defer cancel()

		done(l.sessions.callUntilFinal(ctx, requestTimeout(l.req.TTL), r, tries))
	})
	if !started {
		c.settle(l, errClosed)
	}
}

// register tracks l so that Close and handleEvent can find it.
func (c *Client) register(l *Lease) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.closing {
		return errClosed
	}

	l.sessions = c.sessionsFor(leases.DomainOf(l.req.Name))
	c.activate(l)
	return nil
}

// activate adds l to the active leases, until settle removes it. The caller must hold mu.
func (c *Client) activate(l *Lease) {
	c.active[l.req.Attempt] = l
	c.ttls[l.req.TTL]++
	l.sessions.leases++
}

// registerGrant lets notify find l by its name and token.
func (c *Client) registerGrant(l *Lease, ref leases.Ref) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if !l.settled {
		l.ref = ref
		c.granted[ref] = l
	}
}

// sessionsFor returns the session keeper for a domain, or for replicated names if domain is empty. The
// caller must hold mu.
func (c *Client) sessionsFor(domain string) *sessionKeeper {
	if domain == "" {
		return c.sessions
	}
	if k := c.domains[domain]; k != nil {
		return k
	}

	// Drop the unused keepers, so that the map does not grow with every domain ever used. They do become
	// idle, because a delegate ends its sessions when it releases an idle domain.
	maps.DeleteFunc(c.domains, func(_ string, k *sessionKeeper) bool {
		unused := k.leases == 0 && k.idle()

		// k.leases omits the untracked leases of the direct path. closeDirect returns false if
		// there are any. Otherwise it disables that path in the same step, so that none can follow.
		return unused && k.closeDirect(closeIfEmpty)
	})

	k := newSessionKeeper(c, domain)
	c.domains[domain] = k
	return k
}

// settle marks l as settled, which means that the client has no more requests to send for it.
func (c *Client) settle(l *Lease, outcome error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if l.settled {
		return
	}
	if c.active[l.req.Attempt] == l { // only a precaution, since attempt IDs are never reused
		delete(c.active, l.req.Attempt)
	}
	if c.granted[l.ref] == l {
		delete(c.granted, l.ref)
	}

	c.ttls[l.req.TTL]--
	if c.ttls[l.req.TTL] == 0 {
		delete(c.ttls, l.req.TTL)
	}

	l.sessions.leases--
	l.settled = true
	l.outcome = outcome
	if l.settledWait != nil {
		close(l.settledWait)
	}
}

// handleEvent processes a notification from the serving node. It does not block.
func (c *Client) handleEvent(e leases.Event) {
	switch e := e.(type) {
	case leases.Queued:
		c.mu.Lock()
		l := c.active[e.Attempt]
		c.mu.Unlock()

		if l != nil {
			l.post(func(in *inbox) {
				in.position = e.Position
				in.blocked = e.Err
			})
		}
	case leases.Ended:
		if !errors.Is(e.Err, leases.ErrNotHeld) {
			return // only a definite rejection ends a lease
		}
		c.notify(e.Ref, e.Err, (*holder.Holder).Gone) // the name is free, so no release is needed
	case leases.Breaking: // an operator has revoked the lease, but the name stays reserved
		broken := &leases.NotHeldError{Name: e.Ref.Name, Token: e.Ref.Token, Reason: leases.ReasonBroken}
		c.notify(e.Ref, broken, (*holder.Holder).Rejected) // unlike Gone, this still needs a release
	}
}

// notify passes a server notification to the holder of ref, if this client has one.
func (c *Client) notify(ref leases.Ref, err error, event func(*holder.Holder, error, clock.Instant) holder.Action) {
	// A lease that a member in this process has granted (direct.go) enters c.granted only when it is
	// tracked, so do that now.
	if k, ok := c.direct.Load(leases.DomainOf(ref.Name)); ok {
		k.(*sessionKeeper).direct.trackAll()
	}

	c.mu.Lock()
	l := c.granted[ref]
	c.mu.Unlock()

	if l != nil {
		l.step(func(h *holder.Holder, now clock.Instant) holder.Action { return event(h, err, now) })
	}
}

// activeLeases returns the leases that have not settled.
func (c *Client) activeLeases() []*Lease {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Values(c.active))
}

// shortestTimeout returns the shortest request timeout of all active leases.
func (c *Client) shortestTimeout() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()

	d := maxRequestTimeout
	for ttl := range c.ttls {
		d = min(d, requestTimeout(ttl))
	}
	return d
}
