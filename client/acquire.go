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

// Acquiring a lease takes up to three nested loops:
//
//   - Client.acquire starts attempts. Each has a random ID, and can lead to at most one lease. A new one
//     is needed only if the last one is spent, as when its grant ended before it could be confirmed.
//   - attempt.run sends the attempt's request until the response is definite. The cluster recognizes the
//     ID, so a repeated request keeps its place in the queue and gets the same token.
//   - attempt.await waits for the response to one request. Responses, queue positions and timeouts all
//     arrive in the lease's inbox.
//
// A request without a response may have been granted. An attempt that gives up therefore withdraws
// itself, or the name would stay taken for a TTL. Package holder decides whether a grant is valid.
//
// A grant that was queued or slow may have little of its TTL left. It must be confirmed by a renewal
// before the application gets the lease.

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
// If ctx ends, the error wraps its cause and the last failure. That is a [*leases.HeldError] if the
// lease is held, or else one of [leases.ErrUnavailable], ErrUnknownOutcome, ErrNotLeader,
// ErrNoQuorum, ErrWrongCluster, ErrGrace and ErrExhausted. Acquire fails immediately with
// [leases.ErrInvalid] or ErrClosed.
//
// After a failure, the client withdraws the attempt in the background in case it was granted.
func (c *Client) Acquire(ctx context.Context, name string, opts ...LeaseOption) (*Lease, error) {
	const queue = true
	return c.acquire(ctx, name, queue, opts)
}

// TryAcquire is like Acquire, but returns a [*leases.HeldError] instead of queuing. It still retries
// until ctx ends if no node is available or the cluster is in a grace period. In the latter case the
// error wraps a [*leases.GraceError] with the time remaining. It does not wait for a higher TTL
// ceiling or for capacity, but returns a [*leases.CeilingError] or [leases.ErrExhausted].
func (c *Client) TryAcquire(ctx context.Context, name string, opts ...LeaseOption) (*Lease, error) {
	const queue = false
	return c.acquire(ctx, name, queue, opts)
}

// acquireForWork acquires a lease that the caller releases with releaseAfterWork. Close does not
// release such a lease, but keeps renewing it until then.
func (c *Client) acquireForWork(ctx context.Context, name string, opts []LeaseOption) (*Lease, error) {
	return c.Acquire(ctx, name, forWork(opts)...)
}

// forWork adds the options of acquireForWork to opts.
func forWork(opts []LeaseOption) []LeaseOption {
	return append(slices.Clip(opts), func(o *leaseOptions) {
		o.manualRelease = true
		o.forWork = true
	})
}

// acquire implements Acquire if queue is set, and otherwise TryAcquire.
func (c *Client) acquire(ctx context.Context, name string, queue bool, opts []LeaseOption) (*Lease, error) {
	o := leaseOptions{ttl: DefaultTTL, owner: c.owner}
	if len(opts) > 0 { // with allocates
		o = o.with(opts)
	}
	if err := o.validateRenewals(); err != nil {
		return nil, err
	}

	// A member in this process may be able to grant the name without a request (direct.go).
	if l := c.acquireDirect(ctx, name, &o); l != nil {
		return l, nil
	}

	failures := 0
	for {
		c.pause(ctx, backoff(failures, requestTimeout(o.ttl)))

		req := o.newRequest(name)
		if err := req.Validate(); err != nil {
			return nil, err
		}

		l := newLease(ctx, c, req)
		l.forWork = o.forWork
		l.renewInterval = o.renewInterval()
		a := attempt{lease: l, ctx: ctx, queue: queue, ttlSet: o.ttlSet, onQueued: o.onQueued, onLimit: o.onLimit}

		err := a.run()
		if err == nil {
			l.releaseOnClose.Store(!o.manualRelease)
			return c.keepOrRelease(ctx, l)
		}
		if a.lowerTTL > 0 { // the name's domain allows less than the default TTL
			o.ttl = a.lowerTTL
			continue
		}
		if !errors.Is(err, errAttemptFailed) {
			return nil, err
		}

		failures++
		c.log.Info("retrying acquire with a new attempt", "lease", name, "err", err)
	}
}

// keepOrRelease returns a newly held lease, or releases it if the application must not use it.
func (c *Client) keepOrRelease(ctx context.Context, l *Lease) (*Lease, error) {
	if err := c.checkAddrs(ctx); err != nil {
		_ = l.Release(ctx)
		return nil, err
	}

	// Close may have looked at the lease before releaseOnClose was set.
	if c.callsCtx.Err() != nil {
		_ = l.Release(c.callsCtx)
		return nil, errClosed
	}
	return l, nil
}

// checkAddrs fails if the addresses passed to Dial lead to two clusters, which could both grant a name.
// It follows a grant, because by then the client knows the members and need not dial them.
func (c *Client) checkAddrs(ctx context.Context) error {
	if conn, ok := c.backend.(*transport.Conn); ok {
		if err := conn.CheckAddrs(ctx); err != nil {
			return errs.Advise(err, "list the addresses of only one, or set the cluster ID")
		}
	}
	return nil
}

// warnShortTTL logs the client's first request for a lease that may not survive a takeover, in which
// the surviving members continue without the leader. They must first wait out its authority lease,
// the time for which it may still serve.
func (c *Client) warnShortTTL(req leases.AcquireRequest, authorityLease time.Duration) {
	const killAfter = 0 // no time is set aside for the work to stop
	if timing.TooShort(req.TTL, killAfter, authorityLease) && !c.warnedTTL.Swap(true) {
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
	queue    bool // wait if the lease is held; false for TryAcquire
	ttlSet   bool // the caller chose the TTL, so a domain's default does not replace it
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

	tries := 0    // failures since the request was last queued
	refusals := 0 // failures because the node has too many clients
	for !a.stopped() {
		s, err := a.session()
		if err == nil {
			err = a.request(s)
		} else if !a.stopped() && !a.waitsOut(err) { // the backend is closed, misconfigured or full
			return a.quit(err)
		}
		if err == nil {
			return nil
		}

		// Decide whether to send the request again, and how soon.
		maxDelay := requestTimeout(a.lease.req.TTL)
		switch {
		case errors.Is(err, errResend): // still queued, so this is no failure
			tries = 0
			continue
		case errors.Is(err, leases.ErrGrace):
			maxDelay = a.noteGrace(err)
		case errors.Is(err, leases.ErrHeld) && a.queue: // the server's wait timed out
			tries = 0
		case a.waitsOut(err):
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

// session returns a live session. It creates the blocking context only if it has to wait for one.
func (a *attempt) session() (leases.Session, error) {
	if s, _, _ := a.lease.sessions.current(); s != nil {
		return s, nil
	}
	return a.lease.sessions.get(a.blockingContext())
}

// waitsOut reports whether err is a limit, and the attempt waits until that allows the request.
func (a *attempt) waitsOut(err error) bool { return a.queue && atLimit(err) }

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
	req := l.req
	if a.queue {
		req.Wait = serverWait(a.ctx)
	}

	a.sends++
	a.unresolved++
	seq := a.sends
	a.sent = l.attempted()
	responded := func(g leases.Grant, err error) { l.respond(response{seq: seq, grant: g, err: err}) }

	if async, ok := s.(asyncSession); ok {
		started := async.StartAcquire(req, responded)
		if started {
			return
		}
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
	c := l.client
	sessions := l.sessions
	timeout := requestTimeout(l.req.TTL)

	// A member in this process may respond at once, which needs no timer.
	in := l.takeInbox()
	if r, responded := a.collect(in.responses); responded {
		const inTime = true
		return a.handleResponse(s, r, inTime)
	}

	// A node is in time if it responds or queues the request within the timeout. That is measured on
	// Go's clock, which is cheaper to read than c.clock.
	start := time.Now()
	queued := false
	inTime := func() bool { return queued || time.Since(start) <= timeout }

	// The timer is first the timeout for a response. Once the request is queued, it is the time to resend.
	limit := sessions.adjustTimeout(timeout)
	until := a.sent.Add(limit)
	c.timeouts.schedule(&l.timeout, until)
	defer c.timeouts.cancel(&l.timeout)

	for {
		if in.position != 0 { // the node has queued the request, which counts as a response
			sessions.onResponse(s, nil, inTime())
			queued = true
			until = c.clock.Now().Add(resendInterval + rand.N(resendInterval/4))
			c.timeouts.schedule(&l.timeout, until)
			a.setPosition(in.position, in.blocked)
		} else if in.timedOut && !c.clock.Now().Before(until) { // the flag may be from an earlier timer
			if !queued {
				sessions.onTimeout(s, limit)
				return fmt.Errorf("%w: no response within %v", leases.ErrUnknownOutcome, limit)
			}
			if timeLeft(a.ctx) > 2*responseMargin { // otherwise the final response is about to arrive
				return errResend
			}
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
		granted := r.err == nil
		if granted || hadNoEffect(r.err) {
			a.unresolved--
		}

		// A grant takes precedence over an error.
		firstForLatest := r.seq == a.sends && !ok
		if granted || firstForLatest {
			chosen = r
			ok = true
		}
	}
	return chosen, ok
}

// handleResponse reports r to the session keeper, and returns nil if it leads to a held lease.
func (a *attempt) handleResponse(s leases.Session, r response, inTime bool) error {
	if !isDefinite(r.err) && a.stopped() {
		return errWaitEnded // r.err only reports the cancellation
	}

	a.lease.sessions.onResponse(s, r.err, inTime)

	if errors.Is(r.err, leases.ErrNotHeld) { // this attempt can no longer be granted
		return fmt.Errorf("%w: %w", errAttemptFailed, r.err)
	}
	if r.err != nil {
		return r.err
	}
	return a.granted(r.grant)
}

// noteGrace records when the grace period ends and returns the backoff limit for the next retry. A
// grace period follows a takeover: nothing new is granted until the old leases have expired or been
// reclaimed by their holders.
func (a *attempt) noteGrace(err error) time.Duration {
	var remaining time.Duration
	var grace *leases.GraceError
	if errors.As(err, &grace) {
		remaining = grace.Remaining
	}
	a.graceEnd = a.lease.client.clock.Now().Add(remaining)
	return min(max(remaining, backoffBase), maxFailoverBackoff)
}

// noteLimit reports the start of a wait for capacity or a higher TTL ceiling, which is the cluster's
// current limit on TTLs.
func (a *attempt) noteLimit(err error) {
	if !atLimit(a.lastErr) {
		a.lease.client.reportLimit(a.lease.Name(), err, a.onLimit)
	}
}

// reportLimit logs that an acquire of name waits at a limit, and calls onLimit unless that is nil.
func (c *Client) reportLimit(name string, err error, onLimit func(error)) {
	c.log.Warn("waiting at a limit", "lease", name, "err", err)
	if onLimit != nil {
		onLimit(err)
	}
}

// inGrace reports whether the last failure was a grace period that is still running.
func (a *attempt) inGrace() bool {
	return errors.Is(a.lastErr, leases.ErrGrace) && a.lease.client.clock.Now().Before(a.graceEnd)
}

// setPosition records the queue position and calls onQueued if it changed. If the name is free but
// cannot be granted yet, blocked says why. It then records only that error, because a caller may skip
// its work if the name is held.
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

		action := h.Granted(g, now)
		l.client.registerGrant(l, h.Ref())

		switch action {
		case holder.Extend: // the lease is held
			l.client.renewer.add(l, h.SentAt().Add(l.renewDelay()))
		case holder.Send: // the grant was queued or slow, so too little of its TTL may be left (S45)
			l.client.renewer.add(l, now)
		}
		return action
	})

	for {
		stage, reason := l.stage()
		switch stage {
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
