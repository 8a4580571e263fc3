package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// retrier repeats a call that needs no session, such as a read, a watch or a request for a run
// record, until it completes or its context ends. The backend chooses a node for each try. The
// retrier adds the timeouts and the backoff, warns about a long outage, and keeps the failure that
// best explains it, because "context deadline exceeded" alone would tell the user nothing. It is not
// safe for concurrent use.
type retrier struct {
	client   *Client
	op       string          // describes the call in errors and logs
	lastErr  error           // last failure that was not caused by the caller's deadline
	slow     bool            // see withSlowRetry
	lifetime context.Context // retryCall ends with it; if nil, it ends when Close starts
	received bool            // the current try is a stream that has received an item
}

// maxTryTimeout is longer than a transport waits for one node.
const maxTryTimeout = 8 * maxRequestTimeout

// errStopped means that the caller broke out of an iterator. run converts it to nil.
var errStopped = errors.New("iteration stopped")

// run calls try with a response timeout, backing off between calls, until it reports done.
func (r *retrier) run(ctx context.Context, try func(limit time.Duration) (done bool, err error)) error {
	c := r.client
	var failing outage

	for failures := 0; ; failures++ {
		sleep(ctx, c.clock, backoff(failures, maxRequestTimeout))
		if ctx.Err() != nil {
			return canceledError(ctx, r.op, r.lastErr)
		}

		r.received = false
		start := c.clock.Now()
		late := nearDeadline(ctx)
		limit := tryTimeout(failures)
		if r.slow && failures > 0 {
			limit = maxTryTimeout
		}

		done, err := try(limit)
		if err == errStopped {
			return nil
		}
		if done {
			return err
		}

		// Decide whether this error replaces the one that is reported when ctx ends. A try that ctx
		// cut short says nothing. One that began near the deadline counts only if there is nothing
		// better. But the first two tries of a slow call always count if they give advice (see
		// withSlowRetry).
		advises := r.slow && failures <= 1 && hasNextStep(err)
		nothingBetter := failures == 0 || r.lastErr == nil
		worthKeeping := !late || nothingBetter
		informative := ctx.Err() == nil && worthKeeping
		if advises || informative {
			r.lastErr = err
		}

		c.log.Debug("retrying", "op", r.op, "try", failures, "err", err)
		if r.received { // the stream worked, so any outage starts only now
			failing = outage{}
		} else if ctx.Err() == nil && failing.shouldWarn(start, c.clock.Now()) {
			c.log.Warn("waiting for the cluster; retrying", "op", r.op, "err", err)
		}

		// A stream that has worked for a while starts its backoff over.
		if r.received && c.clock.Now().Sub(start) > maxRequestTimeout {
			failures = 0
		}
	}
}

// hasNextStep reports whether err tells the user what to do; see errs.Errorf.
func hasNextStep(err error) bool {
	_, next := errs.Split(err)
	return next != ""
}

// outage decides when to warn about a series of failures. The zero value has seen none.
type outage struct {
	warnAt clock.Instant
}

const (
	firstWarningDelay = 3 * time.Second // longer than an election normally takes
	warningInterval   = time.Minute
)

// shouldWarn records a failed try that began at start. It returns true once the failures have lasted
// for firstWarningDelay, and then once per warningInterval.
func (o *outage) shouldWarn(start, now clock.Instant) bool {
	o.warnAt = cmp.Or(o.warnAt, start.Add(firstWarningDelay))
	if now.Before(o.warnAt) {
		return false
	}

	o.warnAt = now.Add(warningInterval)
	return true
}

// tryTimeout returns the timeout after n failures. It grows in case the network is just slow.
func tryTimeout(n int) time.Duration { return retry.Exponential(n, maxRequestTimeout, maxTryTimeout) }

// nearDeadline reports whether a try could fail merely because ctx is about to end. Its error would
// be less useful than the previous one.
func nearDeadline(ctx context.Context) bool {
	end, bounded := ctx.Deadline()
	return bounded && time.Until(end) < minOpenTimeout
}

// withTimeout is context.WithTimeout with a descriptive cause.
func withTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, d, fmt.Errorf("no response within %v", d))
}

// stream runs a streaming call and passes each item to deliver. It returns errStopped if deliver
// returns false. limit is the timeout for the first item, which detects hung nodes. The
// call runs in its own goroutine, so that Close never waits for the caller's loop body.
func stream[T any](
	ctx context.Context, r *retrier, limit time.Duration, call func(context.Context, func(T) error) error,
	deliver func(T) bool,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	items := make(chan T)
	forward := func(item T) error {
		select {
		case items <- item:
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}

	ended := make(chan error, 1)
	started := r.client.spawn(func() { ended <- call(ctx, forward) })
	if !started {
		return errClosed
	}

	var timeout <-chan time.Time
	if limit != noTimeout {
		timeout = time.After(limit)
	}

	for {
		select {
		case item := <-items:
			timeout = nil
			r.received = true
			r.lastErr = nil
			if !deliver(item) {
				return errStopped
			}
		case err := <-ended:
			return err
		case <-timeout:
			return &leases.UnavailableError{Reason: fmt.Sprintf("no response within %v", limit)}
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// noTimeout lets stream wait for the first item until its context ends.
const noTimeout time.Duration = 0

// withRetry repeats call until it succeeds, fails permanently or ctx ends. op prefixes the error.
func withRetry[T any](
	ctx context.Context, c *Client, op string, call func(context.Context) (T, error),
) (T, error) {
	return retryCall(ctx, &retrier{client: c, op: op}, call)
}

// withSlowRetry is withRetry for a request that may make many calls to the arbiter, the cluster's
// external store. The first try still has a short timeout, in case only its node has a slow link.
// Later tries get maxTryTimeout, so that they are not abandoned halfway, and rely on the transport to
// detect a hung node. Such a try may last until ctx ends. The error of the first or second is
// reported even then, if it says what to do.
func withSlowRetry[T any](ctx context.Context, c *Client, op string, call func(context.Context) (T, error)) (T, error) {
	return retryCall(ctx, &retrier{client: c, op: op, slow: true}, call)
}

// retryCall is withRetry with the settings of r.
func retryCall[T any](ctx context.Context, r *retrier, call func(context.Context) (T, error)) (T, error) {
	ctx, cancel := mergeCancel(ctx, cmp.Or(r.lifetime, r.client.callsCtx))
	defer cancel()

	r.lastErr = &leases.UnavailableError{Reason: "no node has responded yet"}

	var result T
	err := r.run(ctx, func(limit time.Duration) (done bool, err error) {
		limited, cancel := withTimeout(ctx, limit)
		defer cancel()

		result, err = call(limited)
		done = err == nil || isPermanent(err, leases.ErrExhausted, leases.ErrNotHeld, ErrGap, runs.ErrPaused)
		return done, err
	})
	return result, err
}

// isPermanent reports whether a retry would fail in the same way, or err matches one of also.
func isPermanent(err error, also ...error) bool {
	if errs.IsAny(err, also...) {
		return true
	}
	if peers.NeedsArbiter(err) { // the arbiter may return
		return false
	}
	return errs.IsAny(err, leases.ErrInvalid, leases.ErrClosed, leases.ErrMissed,
		checkpoints.ErrStale, checkpoints.ErrStateLost, peers.ErrUnconfirmed)
}

// canceledError returns the error for an operation whose context ended. lastErr may be nil.
func canceledError(ctx context.Context, op string, lastErr error) error {
	cause := context.Cause(ctx)
	switch {
	case errors.Is(cause, leases.ErrClosed):
		return cause
	case lastErr == nil:
		return fmt.Errorf("%s: %w", op, cause)
	case strings.HasSuffix(lastErr.Error(), cause.Error()): //arch:error-text for wording only
		return errs.Errorf(errors.Join(lastErr, cause), "%s: %v", op, lastErr)
	default:
		return errs.Errorf(errors.Join(lastErr, cause), "%s: %v: %v", op, lastErr, cause)
	}
}
