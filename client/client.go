// Package client acquires leases from a coordd cluster or an embedded node, renews them in the
// background, and cancels a context when one ends.
//
//	c, err := client.Dial([]string{"127.0.0.1:7420"})
//	...
//	defer c.Close(ctx)
//	err = c.Run(ctx, "nightly-report", func(ctx context.Context) error {
//		lease, _ := client.FromContext(ctx)
//		return report(ctx, lease.Token()) // ctx ends when the lease does
//	})
//
// The client times each lease on its own clock, starting before it sends the request, so the lease
// ends on time even without a network. Timeouts and broken connections do not end a lease: the
// client retries at another node, and reclaims the lease after a takeover. A process can still
// pause between checking its lease and writing. Pass the fencing token to your data store so that
// it can reject such writes.
//
// A name such as "@jobs/42" is delegated: one member grants all names in "@jobs" from its own
// memory, without replication. That takes microseconds, but the leases end if that member crashes.
//
// DialConfig connects with a file from coordd init, or the variables of the coordd command.
// Cron runs a function on a schedule, and RunOnce runs one once per key, such as a date.
// Elect runs a leader election. Get, List, Queue and Watch inspect the leases of all clients.
// Checkpoint saves a job's progress, and Publish and Subscribe exchange messages between workers.
//
// Errors are defined in packages leases, checkpoints and peers. Runnable examples are in the
// examples/goclient directory of the repository.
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

// DefaultAddr is where a member, or coordd dev, listens by default.
const DefaultAddr = "127.0.0.1:7420"

// Client acquires and renews leases. It is safe for concurrent use.
type Client struct {
	clock    clock.Clock
	log      *slog.Logger
	flushLog func(context.Context)
	owner    leases.Owner
	session  leases.ID

	warnedTTL atomic.Bool // a short TTL has been logged

	backend   leases.Backend
	sessions  *sessionKeeper // for replicated names
	renewer   *renewer
	deadlines *leaseTimers // expiry of held leases
	timeouts  *leaseTimers // response timeouts of pending acquires
	conn      io.Closer    // set by Dial; nil if the caller owns the backend
	hint      string       // set by Dial; advice to append if no node responds
	direct    sync.Map     // the entries of domains that have had a directSession, for lookups without mu

	ctx         context.Context // canceled when no more requests may be sent
	stop        context.CancelCauseFunc
	callsCtx    context.Context // canceled when Close starts
	cancelCalls context.CancelCauseFunc
	running     sync.WaitGroup // all goroutines except timer callbacks

	// mu guards the fields below. Lock order: Lease.mu, then mu.
	mu      sync.Mutex
	closing bool
	stopped bool
	active  map[leases.ID]*Lease      // unsettled leases by attempt ID
	granted map[leases.Ref]*Lease     // those that have a token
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
// leases.ErrInvalid; see WithClusterID.
//
// It returns leases.ErrInvalid if addrs is empty or contains a malformed address.
func Dial(addrs []string, opts ...Option) (*Client, error) {
	o := newOptions(append([]Option{WithLogger(slog.New(warnings{slog.Default().Handler()}))}, opts...))
	conn, err := transport.Dial(transport.DialConfig{
		Addrs: addrs, Cluster: cmp.Or(o.cluster, jobcluster.Lookup(addrs)),
		TLS: o.tls, Network: o.network, Log: o.logger, NewClient: true,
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
	c.sessions = newSessionKeeper(c, "")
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
	return ctx, func() { stop(); cancel(nil) }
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
	c.finalizeAsync(l, r, done, leases.AddDrift(l.req.TTL), 0)
}

// finalizeAsync retries r for up to d. tries is the number of tries already made.
func (c *Client) finalizeAsync(l *Lease, r request, done func(error), d time.Duration, tries int) {
	if !c.spawn(func() {
		ctx, cancel := withTimeout(c.ctx, d)
		defer cancel()
		done(l.sessions.callUntilFinal(ctx, requestTimeout(l.req.TTL), r, tries))
	}) {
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

// activate requires mu to be held.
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
		l.ref, c.granted[ref] = ref, l
	}
}

// sessionsFor returns the session keeper for a domain. The caller must hold mu.
func (c *Client) sessionsFor(domain string) *sessionKeeper {
	if domain == "" {
		return c.sessions
	}

	k := c.domains[domain]
	if k == nil {
		// A delegate ends its sessions when it releases an idle domain.
		maps.DeleteFunc(c.domains, func(_ string, k *sessionKeeper) bool {
			return k.leases == 0 && k.idle() && k.closeDirect(true)
		})
		k = newSessionKeeper(c, domain)
		c.domains[domain] = k
	}
	return k
}

// settle marks l as settled, which means that the client has no more requests to send for it.
func (c *Client) settle(l *Lease, outcome error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if l.settled {
		return
	}
	if c.active[l.req.Attempt] == l {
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
		c.notify(e.Ref, e.Err, (*holder.Holder).Gone)
	case leases.Breaking:
		broken := &leases.NotHeldError{Name: e.Ref.Name, Token: e.Ref.Token, Reason: leases.ReasonBroken}
		c.notify(e.Ref, broken, (*holder.Holder).Rejected)
	}
}

// notify passes a server notification to the holder of ref, if this client has one.
func (c *Client) notify(ref leases.Ref, err error, event func(*holder.Holder, error, clock.Instant) holder.Action) {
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
