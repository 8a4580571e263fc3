package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
)

const (
	// resendInterval is how long a queued request waits, plus up to 25% jitter, before it is
	// resent. Resending keeps the queue position and checks that the node still responds.
	resendInterval = 4 * time.Second
	// responseMargin makes the server's wait end just before the caller's deadline, so that Acquire
	// can report who holds the lease.
	responseMargin = 100 * time.Millisecond
	// Waits longer than maxFiniteWait are sent as leases.Forever.
	maxFiniteWait = 1000 * time.Hour
)

var (
	errClosed    = fmt.Errorf("client is %w", leases.ErrClosed)
	errWithdrawn = errors.New("attempt withdrawn")
	// These errors control the acquire loop and never reach the caller.
	errResend        = errors.New("queued request must be resent")
	errWaitEnded     = errors.New("caller stopped waiting")
	errAttemptFailed = errors.New("attempt failed")
)

// Acquire blocks until it holds the named lease or ctx ends. Waiting clients queue in FIFO order.
// Leases are not reentrant: a client that already holds the lease queues like any other.
//
// If ctx ends, the error wraps its cause and the last failure. That is a *leases.HeldError if the
// lease is held, or else one of leases.ErrUnavailable, ErrUnknownOutcome, ErrNotLeader,
// ErrNoQuorum, ErrWrongCluster, ErrGrace and ErrExhausted. Acquire fails immediately with
// leases.ErrInvalid or ErrClosed.
//
// After a failure, the client withdraws the attempt in the background in case it was granted.
func (c *Client) Acquire(ctx context.Context, name string, opts ...LeaseOption) (*Lease, error) {
	return c.acquire(ctx, name, true, opts)
}

// TryAcquire is like Acquire, but returns a *leases.HeldError instead of queuing. It still retries
// until ctx ends if no node is available or the cluster is in a grace period. In the latter case
// the error wraps a *leases.GraceError with the time remaining. It does not wait for a higher TTL
// ceiling or for capacity, but returns a *leases.CeilingError or leases.ErrExhausted.
func (c *Client) TryAcquire(ctx context.Context, name string, opts ...LeaseOption) (*Lease, error) {
	return c.acquire(ctx, name, false, opts)
}

// acquireForWork acquires a lease that the caller releases with releaseAfterWork.
func (c *Client) acquireForWork(ctx context.Context, name string, opts []LeaseOption) (*Lease, error) {
	return c.Acquire(ctx, name, append(slices.Clip(opts), func(o *leaseOptions) {
		o.manualRelease = true
		o.forWork = true
	})...)
}

func (c *Client) acquire(ctx context.Context, name string, queue bool, opts []LeaseOption) (*Lease, error) {
	o := leaseOptions{ttl: DefaultTTL, owner: c.owner}
	if len(opts) > 0 {
		o = o.with(opts)
	}
	if err := o.validateRenewals(); err != nil {
		return nil, err
	}
	if l := c.acquireDirect(ctx, name, &o); l != nil {
		return l, nil
	}

	for failures := 0; ; {
		c.pause(ctx, backoff(failures, requestTimeout(o.ttl)))
		req := o.newRequest(name)
		if err := req.Validate(); err != nil {
			return nil, err
		}
		a := attempt{lease: newLease(ctx, c, req), ctx: ctx, queue: queue, onQueued: o.onQueued, onLimit: o.onLimit}
		a.lease.forWork, a.lease.renewInterval, a.ttlSet = o.forWork, o.renewInterval(), o.ttlSet
		err := a.run()
		switch {
		case err == nil:
			a.lease.releaseOnClose.Store(!o.manualRelease)
			if err := c.checkAddrs(ctx); err != nil {
				_ = a.lease.Release(ctx)
				return nil, err
			}
			if c.callsCtx.Err() != nil { // Close may have missed the flag
				_ = a.lease.Release(c.callsCtx)
				return nil, errClosed
			}
			return a.lease, nil
		case a.lowerTTL > 0:
			o.ttl = a.lowerTTL
			continue
		case !errors.Is(err, errAttemptFailed):
			return nil, err
		}
		failures++
		c.log.Info("retrying acquire with a new attempt", "lease", name, "err", err)
	}
}

// checkAddrs follows a grant, because by then the client knows the members and need not dial them.
func (c *Client) checkAddrs(ctx context.Context) error {
	if conn, ok := c.backend.(*transport.Conn); ok {
		if err := conn.CheckAddrs(ctx); err != nil {
			return errs.Advise(err, "list the addresses of only one, or set the cluster ID")
		}
	}
	return nil
}

// warnShortTTL logs the client's first request for a lease that may not survive a takeover.
func (c *Client) warnShortTTL(req leases.AcquireRequest, authorityLease time.Duration) {
	if timing.TooShort(req.TTL, 0, authorityLease) && !c.warnedTTL.Swap(true) {
		c.log.Warn("TTL is short and may not survive a takeover", "lease", req.Name, "ttl", req.TTL,
			"recommended", timing.SurvivingTTL(authorityLease))
	}
}

// pause sleeps for d, or until ctx ends or Close is called.
func (c *Client) pause(ctx context.Context, d time.Duration) {
	if d > 0 {
		ctx, cancel := mergeCancel(ctx, c.callsCtx)
		defer cancel()
		sleep(ctx, c.clock, d)
	}
}

// attempt sends one acquire request, and resends it under the same attempt ID until it gets a
// definite response. It is not safe for concurrent use.
type attempt struct {
	lease    *Lease
	queue    bool
	ttlSet   bool // by the caller
	onQueued func(position int)
	onLimit  func(error)

	ctx     context.Context // the caller's; see blockingContext
	release func()          // releases ctx; nil unless blockingContext has replaced it

	sends      int           // requests sent so far
	sent       clock.Instant // when the latest request was sent
	unresolved int           // requests that may have been granted, or may still be
	position   int           // last reported queue position, or 0
	lastErr    error         // most recent failure
	graceEnd   clock.Instant // valid if lastErr is a GraceError
	lowerTTL   time.Duration // set if the attempt failed because the domain has this default
}

// blockingContext returns a context that also ends when the client closes or the attempt ends. It is
// created on demand, because most attempts wait only for their inbox.
func (a *attempt) blockingContext() context.Context {
	if a.release == nil {
		a.ctx, a.release = mergeCancel(a.ctx, a.lease.client.callsCtx)
	}
	return a.ctx
}

// stopped reports whether the caller has stopped waiting or the client is closing.
func (a *attempt) stopped() bool { return a.ctx.Err() != nil || a.lease.client.callsCtx.Err() != nil }

// wait waits for a signal to the lease. It returns false if the attempt has stopped instead.
func (a *attempt) wait() bool { return a.lease.wait(a.ctx) && a.lease.client.callsCtx.Err() == nil }

// run returns nil once the lease is held. On failure it withdraws the attempt.
func (a *attempt) run() error {
	c := a.lease.client
	if err := c.register(a.lease); err != nil {
		return err
	}
	defer func() {
		if a.release != nil {
			a.release()
		}
	}()

	for tries, refusals := 0, 0; !a.stopped(); {
		maxDelay := requestTimeout(a.lease.req.TTL)
		s, _, err := a.lease.sessions.current()
		if s == nil {
			s, err = a.lease.sessions.get(a.blockingContext())
		}
		if err == nil {
			err = a.request(s)
		} else if !a.stopped() && !(a.queue && atLimit(err)) { // the backend is closed
			return a.quit(err)
		}
		switch {
		case err == nil:
			return nil
		case errors.Is(err, errResend):
			tries = 0
			continue
		case errors.Is(err, leases.ErrGrace):
			maxDelay = a.noteGrace(err)
		case errors.Is(err, leases.ErrHeld) && a.queue: // the server's wait timed out
			tries = 0
		case atLimit(err) && a.queue:
			a.noteLimit(err)
		case errors.Is(err, errAttemptFailed), isDefinite(err):
			return a.quit(err)
		}
		if !errors.Is(err, errWaitEnded) {
			a.lastErr = err
		}
		tries++
		delay := backoff(tries, maxDelay)
		if leases.IsClientLimit(err) {
			delay = retry.Refused(refusals, timeLeft(a.ctx))
			refusals++
		}
		sleep(a.blockingContext(), c.clock, delay)
	}
	return a.quit(a.failure())
}

// request sends the request once, and waits for the response.
func (a *attempt) request(s leases.Session) error {
	l := a.lease
	info := s.Info()
	if ttl := info.DefaultTTL(l.sessions.domain); !a.ttlSet && ttl < l.req.TTL {
		a.lowerTTL = ttl // an attempt never changes its TTL
		return errAttemptFailed
	}
	l.client.warnShortTTL(l.req, info.AuthorityLease)
	a.send(s)
	return a.await(s)
}

// send sends the request and posts the response to the lease's inbox.
func (a *attempt) send(s leases.Session) {
	l := a.lease
	req := a.lease.req
	if a.queue {
		req.Wait = serverWait(a.ctx)
	}

	a.sends++
	a.unresolved++
	n := a.sends
	a.sent = l.attempted()
	responded := func(g leases.Grant, err error) { l.respond(response{n, g, err}) }
	if s, ok := s.(asyncSession); ok && s.StartAcquire(req, responded) {
		return
	}

	ctx := a.blockingContext()
	sent := req // a copy, so that only this path moves it to the heap
	l.client.spawn(func() { responded(s.Acquire(ctx, sent)) })
}

// asyncSession is an optional extension of leases.Session that saves a goroutine per acquire and a
// timer per release.
type asyncSession interface {
	// StartAcquire and StartRelease start a call. If they return false, the caller must use the
	// blocking method instead. Otherwise done is called exactly once, at the latest when the session
	// ends. done must not block or call the session.
	StartAcquire(c leases.AcquireRequest, done func(leases.Grant, error)) bool
	StartRelease(h leases.Ref, done func(error)) bool
}

// serverWait returns how long the server should keep the request queued.
func serverWait(ctx context.Context) time.Duration {
	d := timeLeft(ctx)
	switch {
	case d > maxFiniteWait:
		return leases.Forever
	case d > 2*responseMargin:
		d -= responseMargin
	}
	return max(d.Truncate(time.Millisecond), time.Millisecond)
}

// timeLeft returns the time until ctx's deadline, or leases.Forever.
func timeLeft(ctx context.Context) time.Duration {
	if end, ok := ctx.Deadline(); ok {
		return time.Until(end)
	}
	return leases.Forever
}

// await waits for the response to the latest request, or for a grant in response to any request.
func (a *attempt) await(s leases.Session) error {
	l := a.lease
	c := a.lease.client
	sessions := a.lease.sessions
	timeout := requestTimeout(a.lease.req.TTL)
	in := l.takeInbox()
	if r, responded := a.collect(in.responses); responded { // an embedded delegate responds at once
		return a.handleResponse(s, r, true)
	}

	// Request timeouts use Go's clock, which is cheaper to read than c.clock.
	start := time.Now()
	queued := false
	inTime := func() bool { return queued || time.Since(start) <= timeout }
	limit := sessions.adjustTimeout(timeout)
	until := a.sent.Add(limit)
	c.timeouts.schedule(&l.timeout, until)
	defer c.timeouts.cancel(&l.timeout)
	for {
		switch {
		case in.position != 0:
			sessions.onResponse(s, nil, inTime())
			queued = true
			until = c.clock.Now().Add(resendInterval + rand.N(resendInterval/4))
			c.timeouts.schedule(&l.timeout, until)
			a.setPosition(in.position, in.blocked)
		case !in.timedOut || c.clock.Now().Before(until):
		case !queued:
			sessions.onTimeout(s, limit)
			return fmt.Errorf("%w: no response within %v", leases.ErrUnknownOutcome, limit)
		case timeLeft(a.ctx) > 2*responseMargin: // otherwise the final response is about to arrive
			return errResend
		}
		if !a.wait() {
			return errWaitEnded
		}
		in = l.takeInbox()
		if r, responded := a.collect(in.responses); responded {
			return a.handleResponse(s, r, inTime())
		}
	}
}

// collect updates the unresolved count and returns the response to act on, if any. It ignores
// errors in response to superseded requests.
func (a *attempt) collect(all []response) (chosen response, ok bool) {
	for _, r := range all {
		if r.err == nil || hadNoEffect(r.err) {
			a.unresolved--
		}
		if r.err == nil || r.seq == a.sends && !ok {
			chosen = r
			ok = true
		}
	}
	return chosen, ok
}

func (a *attempt) handleResponse(s leases.Session, r response, inTime bool) error {
	if !isDefinite(r.err) && a.stopped() {
		return errWaitEnded // r.err only reports the cancellation
	}
	a.lease.sessions.onResponse(s, r.err, inTime)
	switch {
	case r.err == nil:
		return a.granted(r.grant)
	case errors.Is(r.err, leases.ErrNotHeld):
		return fmt.Errorf("%w: %w", errAttemptFailed, r.err)
	}
	return r.err
}

// noteGrace records when the grace period ends and returns the backoff limit for the next retry.
func (a *attempt) noteGrace(err error) time.Duration {
	var remaining time.Duration
	var grace *leases.GraceError
	if errors.As(err, &grace) {
		remaining = grace.Remaining
	}
	a.graceEnd = a.lease.client.clock.Now().Add(remaining)
	return min(max(remaining, backoffBase), maxFailoverBackoff)
}

// noteLimit reports the start of a wait for capacity or a higher TTL ceiling.
func (a *attempt) noteLimit(err error) {
	if atLimit(a.lastErr) {
		return
	}
	a.lease.client.log.Warn("waiting at a limit", "lease", a.lease.Name(), "err", err)
	if a.onLimit != nil {
		a.onLimit(err)
	}
}

// inGrace reports whether the last failure was a grace period that is still running.
func (a *attempt) inGrace() bool {
	return errors.Is(a.lastErr, leases.ErrGrace) && a.lease.client.clock.Now().Before(a.graceEnd)
}

// setPosition records the queue position and calls onQueued if it changed. If the name is free but
// blocked, it records only that error, because a caller may skip its work if the name is held.
func (a *attempt) setPosition(position int, blocked error) {
	if blocked != nil {
		if atLimit(blocked) {
			a.noteLimit(blocked)
		}
		a.lastErr = blocked
		return
	}
	if !errors.Is(a.lastErr, leases.ErrHeld) && !a.inGrace() {
		a.lastErr = &leases.HeldError{Name: a.lease.Name(), Waiters: position}
	}
	if position != a.position && a.onQueued != nil {
		a.onQueued(position)
	}

	a.position = position
}

// granted records a grant and waits for the renewal that confirms it, if one is needed.
func (a *attempt) granted(g leases.Grant) error {
	l := a.lease
	l.step(func(h *holder.Holder, now clock.Instant) holder.Action {
		l.unresolved = a.unresolved > 0
		l.acquiredAt = g.AcquiredAt
		l.proof = g.Proof
		v := h.Granted(g, now)
		l.client.registerGrant(l, h.Ref())
		switch v {
		case holder.Extend:
			l.client.renewer.add(l, h.SentAt().Add(l.renewDelay()))
		case holder.Send:
			l.client.renewer.add(l, now)
		}
		return v
	})

	for {
		switch stage, reason := l.stage(); stage {
		case holder.Held:
			return nil
		case holder.Ended:
			return fmt.Errorf("%w: grant was not confirmed: %w", errAttemptFailed, reason)
		}
		if a.stopped() || !a.wait() {
			return errWaitEnded
		}
	}
}

// failure returns the error to report after the attempt has stopped.
func (a *attempt) failure() error {
	cause := cmp.Or(context.Cause(a.ctx), context.Cause(a.lease.client.callsCtx))
	if errors.Is(cause, leases.ErrClosed) {
		return cause
	}

	var grace *leases.GraceError
	switch {
	case a.lastErr == nil:
		a.lastErr = fmt.Errorf("%w: no response yet", leases.ErrUnknownOutcome)
	case errors.Is(a.lastErr, leases.ErrHeld): // it already names the lease
		return errs.Errorf(errors.Join(a.lastErr, cause), "%v: %v", a.lastErr, cause)
	case errors.As(a.lastErr, &grace):
		a.lastErr = &leases.GraceError{
			Epoch: grace.Epoch, Remaining: max(0, a.graceEnd.Sub(a.lease.client.clock.Now())),
		}
	}
	return errs.Errorf(errors.Join(a.lastErr, cause), "acquire lease %q: %v: %v", a.lease.Name(), a.lastErr, cause)
}

// quit ends the attempt, and withdraws it if it may have been granted. It returns err, or nil if
// the lease became held in the meantime.
func (a *attempt) quit(err error) error {
	if held := a.lease.withdraw(a.unresolved > 0); held {
		return nil
	}
	return err
}
