package client

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/internal/holder"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// resendInterval is how long a queued request waits, plus up to 100% jitter, before it is
	// resent. Resending keeps the queue position and checks that the node still responds.
	quiet = 4 * time.Second
	// responseMargin makes the server's wait end just before the caller's deadline, so that Acquire
	// can report who holds the lease.
	lastWord = 100 * time.Millisecond
	// Waits longer than maxFiniteWait are sent as leases.Forever.
	longest = 1000 * time.Hour
	// maxGraceBackoff limits the retry delay during a grace period.
	graceRest = time.Second
)

var (
	errClosed    = fmt.Errorf("client is %w", leases.ErrClosed)
	errWithdrawn = errors.New("attempt withdrawn")
	// These errors control the acquire loop and never reach the caller.
	errQuiet       = errors.New("queued request must be resent")
	errEnded       = errors.New("caller stopped waiting")
	errAttemptOver = errors.New("attempt failed")
)

// Acquire blocks until it holds the named lease or ctx ends. Waiting clients queue in FIFO order.
// Leases are not reentrant: a client that already holds the lease queues like any other.
//
// If ctx ends, the error wraps its cause and the last failure. That is a *leases.HeldError if the
// lease is held, or else one of leases.ErrUnavailable, ErrUnknownOutcome, ErrNotLeader,
// ErrNoQuorum, ErrWrongCluster and ErrGrace. Acquire fails immediately with leases.ErrInvalid,
// ErrExhausted or ErrClosed.
//
// After a failure, the client withdraws the attempt in the background in case it was granted.
func (c *Client) Acquire(ctx context.Context, name string, opts ...LeaseOption) (*Lease, error) {
	return c.acquire(ctx, name, true, opts)
}

// TryAcquire is like Acquire, but returns a *leases.HeldError instead of queuing. It still retries
// until ctx ends if no node is available or the cluster is in a grace period. In the latter case
// the error wraps a *leases.GraceError with the time remaining.
func (c *Client) TryAcquire(ctx context.Context, name string, opts ...LeaseOption) (*Lease, error) {
	return c.acquire(ctx, name, false, opts)
}

func (c *Client) acquire(ctx context.Context, name string, queue bool, opts []LeaseOption) (*Lease, error) {
	w := wish{ttl: DefaultTTL, owner: c.owner}
	for _, opt := range opts {
		opt(&w)
	}
	for n := 0; ; n++ {
		c.rest(ctx, backoff(n, patience(w.ttl)))
		// Attempt IDs are random and never reused, so that a delayed request or response cannot match a
		// later attempt (S47, S52).
		claim := leases.AcquireRequest{Name: name, Attempt: leases.NewID(), TTL: w.ttl, Owner: w.owner, Attributes: w.attributes}
		if c.hooks != nil {
			claim.Attempt = c.hooks.AttemptID(name, c.session)
		}
		if err := claim.Validate(); err != nil {
			return nil, err
		}
		a := &attempt{lease: newLease(ctx, c, claim), queue: queue, onQueued: w.onQueued}
		err := a.run(ctx)
		switch {
		case err == nil:
			return a.lease, nil
		case !errors.Is(err, errAttemptOver):
			return nil, err
		}
		c.log.Info("retrying acquire with a new attempt", "lease", name, "error", err)
	}
}

// pause sleeps for d, or until ctx ends or Close is called.
func (c *Client) rest(ctx context.Context, d time.Duration) {
	if d > 0 {
		ctx, cancel := bound(ctx, c.waits)
		defer cancel()
		sleep(ctx, c.clock, d)
	}
}

// attempt sends one acquire request, and resends it under the same attempt ID until it gets a
// definite response. It is not safe for concurrent use.
type attempt struct {
	lease    *Lease
	queue    bool
	onQueued func(place int)

	copies int             // requests sent so far
	ctx    context.Context // context for those requests
	sent   clock.Instant   // when the latest request was sent
	unsure int             // requests that may have been granted, or may still be
	place  int             // last reported queue position, or 0
	word   error           // most recent failure
	fresh  clock.Instant   // valid if lastErr is a GraceError
}

// run returns nil once the lease is held. On failure it withdraws the attempt.
func (a *attempt) run(ctx context.Context) error {
	c := a.lease.client
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	a.lease.endWait = cancel
	if err := c.enter(a.lease); err != nil {
		return err
	}
	a.ctx = ctx
	if c.hooks != nil && c.hooks.AcceptLateGrants() {
		detached, stop := context.WithCancel(c.ctx)
		defer stop()
		a.ctx = detached
	}
	for tries := 0; ctx.Err() == nil; {
		rest := patience(a.lease.claim.TTL)
		s, err := c.conversation.with(ctx)
		if err == nil {
			a.send(ctx, s)
			err = a.await(ctx, s)
		} else if ctx.Err() == nil { // the backend is closed
			return a.quit(err)
		}
		switch {
		case err == nil:
			return nil
		case errors.Is(err, errQuiet):
			tries = 0
			continue
		case errors.Is(err, leases.ErrGrace):
			rest = a.grace(err)
		case errors.Is(err, leases.ErrHeld) && a.queue: // the server's wait timed out
			tries = 0
		case errors.Is(err, errAttemptOver), certain(err):
			return a.quit(err)
		}
		if !errors.Is(err, errEnded) {
			a.word = err
		}
		tries++
		sleep(ctx, c.clock, backoff(tries, rest))
	}
	return a.quit(a.failure(ctx))
}

// send sends the request and posts the response to the lease's inbox.
func (a *attempt) send(ctx context.Context, s leases.Session) {
	claim := a.lease.claim
	if a.queue {
		claim.Wait = wait(ctx)
	}
	a.copies++
	a.unsure++
	n := a.copies
	a.sent = a.lease.attempted()
	answered := func(g leases.Grant, err error) {
		a.lease.post(func(in *inbox) { in.answers = append(in.answers, answer{n, g, err}) })
	}
	if s, ok := s.(starter); ok && s.StartAcquire(claim, answered) {
		return
	}
	a.lease.client.spawn(func() { answered(s.Acquire(a.ctx, claim)) })
}

// asyncSession is an optional extension of leases.Session that saves a goroutine per acquire.
type starter interface {
	// StartAcquire starts an acquire. If it returns false, the caller must use Acquire instead.
	// Otherwise done is called exactly once, at the latest when the session ends. done must not
	// block or call the session.
	StartAcquire(c leases.AcquireRequest, done func(leases.Grant, error)) bool
}

// serverWait returns how long the server should keep the request queued.
func wait(ctx context.Context) time.Duration {
	d := left(ctx)
	switch {
	case d > longest:
		return leases.Forever
	case d > 2*lastWord:
		d -= lastWord
	}
	return max(d.Truncate(time.Millisecond), time.Millisecond)
}

// timeLeft returns the time until ctx's deadline, or leases.Forever.
func left(ctx context.Context) time.Duration {
	if end, ok := ctx.Deadline(); ok {
		return time.Until(end)
	}
	return leases.Forever
}

// await waits for the response to the latest request, or for a grant in response to any request.
func (a *attempt) await(ctx context.Context, s leases.Session) error {
	l, c, usual := a.lease, a.lease.client, patience(a.lease.claim.TTL)
	talk, began, queued := c.conversation, time.Now(), false
	// Request timeouts use Go's clock, which is cheaper to read than c.clock.
	inTime := func() bool { return queued || time.Since(began) <= usual }
	limit := talk.stretched(usual)
	until := a.sent.Add(limit)
	c.silences.watch(&l.silence, until)
	defer c.silences.forget(&l.silence)
	for {
		select {
		case <-l.wake:
		case <-ctx.Done():
			return errEnded
		}
		in := l.read()
		r, answered := a.count(in.answers)
		switch {
		case answered && ctx.Err() != nil && !certain(r.err):
			return errEnded // r.err only reports the cancellation
		case answered:
			talk.answered(s, r.err, inTime())
			return a.answered(ctx, r)
		case in.place != 0:
			talk.answered(s, nil, inTime())
			queued = true
			until = c.clock.Now().Add(quiet + rand.N(quiet))
			c.silences.watch(&l.silence, until)
			a.stands(in.place)
		case !in.silent || c.clock.Now().Before(until):
		case !queued:
			talk.unanswered(s, limit)
			return fmt.Errorf("%w: no response within %v", leases.ErrUnknownOutcome, limit)
		case left(ctx) > 2*lastWord: // otherwise the final response is about to arrive
			return errQuiet
		}
	}
}

// collect updates the unresolved count and returns the response to act on, if any. It ignores
// errors in response to superseded requests.
func (a *attempt) count(all []answer) (counts answer, ok bool) {
	for _, r := range all {
		if r.err == nil || harmless(r.err) {
			a.unsure--
		}
		if r.err == nil || r.copy == a.copies && !ok {
			counts, ok = r, true
		}
	}
	return counts, ok
}

func (a *attempt) answered(ctx context.Context, r answer) error {
	switch {
	case r.err == nil:
		return a.granted(ctx, r.grant)
	case errors.Is(r.err, leases.ErrNotHeld):
		return fmt.Errorf("%w: %w", errAttemptOver, r.err)
	}
	return r.err
}

// noteGrace records when the grace period ends and returns the backoff limit for the next retry.
func (a *attempt) grace(err error) time.Duration {
	var left time.Duration
	var grace *leases.GraceError
	if errors.As(err, &grace) {
		left = grace.Remaining
	}
	a.fresh = a.lease.client.clock.Now().Add(left)
	return min(max(left, backoffBase), graceRest)
}

// inGrace reports whether the last failure was a grace period that is still running.
func (a *attempt) inGrace() bool {
	return errors.Is(a.word, leases.ErrGrace) && a.lease.client.clock.Now().Before(a.fresh)
}

// setPosition records the queue position and calls onQueued if it changed.
func (a *attempt) stands(place int) {
	if !errors.Is(a.word, leases.ErrHeld) && !a.inGrace() {
		a.word = &leases.HeldError{Name: a.lease.Name(), Waiters: place}
	}
	if place != a.place && a.onQueued != nil {
		a.onQueued(place)
	}
	a.place = place
}

// granted records a grant and waits for the renewal that confirms it, if one is needed.
func (a *attempt) granted(ctx context.Context, g leases.Grant) error {
	l := a.lease
	l.step(func(h *holder.Holder, now clock.Instant) holder.Verdict {
		l.loose, l.acquiredAt = a.unsure > 0, g.AcquiredAt
		v := h.Granted(g, now)
		switch v {
		case holder.Believe:
			l.client.renewer.keep(l, h.Since().Add(period(l.claim.TTL)))
		case holder.Send:
			l.client.renewer.keep(l, now)
		}
		return v
	})
	for {
		switch stage, why := l.stage(); stage {
		case holder.Held:
			return nil
		case holder.Over:
			return fmt.Errorf("%w: grant was not confirmed: %w", errAttemptOver, why)
		}
		select {
		case <-l.wake:
		case <-ctx.Done():
			return errEnded
		}
	}
}

// failure returns the error to report after ctx has ended.
func (a *attempt) failure(ctx context.Context) error {
	cause := context.Cause(ctx)
	if errors.Is(cause, leases.ErrClosed) {
		return cause
	}
	var grace *leases.GraceError
	switch {
	case a.word == nil:
		a.word = fmt.Errorf("%w: no response yet", leases.ErrUnknownOutcome)
	case errors.As(a.word, &grace):
		a.word = &leases.GraceError{Epoch: grace.Epoch, Remaining: max(0, a.fresh.Sub(a.lease.client.clock.Now()))}
	}
	return fmt.Errorf("acquire lease %q: %w (%w)", a.lease.Name(), a.word, cause)
}

// quit ends the attempt, and withdraws it if it may have been granted. It returns err, or nil if
// the lease became held in the meantime.
func (a *attempt) quit(err error) error {
	l := a.lease
	if held, sent := l.withdraw(a.unsure > 0); held {
		return nil
	} else if h := l.client.hooks; sent && h != nil && h.AcceptLateGrants() {
		return a.linger(err)
	}
	return err
}

// awaitLateGrant accepts a grant that arrives before the response to Withdraw. That is unsafe, and
// is reachable only through test hooks.
func (a *attempt) linger(err error) error {
	for {
		select {
		case <-a.lease.wake:
		case <-a.lease.settled:
			return err
		}
		if r, ok := a.count(a.lease.read().answers); ok && r.err == nil {
			return a.granted(a.ctx, r.grant)
		}
	}
}
