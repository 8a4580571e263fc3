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

// retrier retries a call across nodes until it completes or its context ends. It is not safe for
// concurrent use.
type retrier struct {
	client   *Client
	op       string          // describes the call in errors and logs
	lastErr  error           // last failure that was not caused by the caller's deadline
	slow     bool            // see withSlowRetry
	lifetime context.Context // ends retryCall; by default, when Close starts
	received bool            // the current try has received data
}

// maxTryTimeout is longer than a transport waits for one node.
const maxTryTimeout = 8 * maxRequestTimeout

// errStopped means that the caller broke out of an iterator. run converts it to nil.
var errStopped = errors.New("iteration stopped")

// run calls try with a response timeout, backing off between calls, until it reports done.
func (r *retrier) run(ctx context.Context, try func(limit time.Duration) (done bool, err error)) error {
	c := r.client
	var failing outage
	for n := 0; ; n++ {
		sleep(ctx, c.clock, backoff(n, maxRequestTimeout))
		if ctx.Err() != nil {
			return canceledError(ctx, r.op, r.lastErr)
		}
		r.received = false
		start := c.clock.Now()
		late := nearDeadline(ctx)
		limit := tryTimeout(n)
		if r.slow && n > 0 {
			limit = maxTryTimeout
		}
		done, err := try(limit)
		switch {
		case err == errStopped:
			return nil
		case done:
			return err
		case r.slow && n <= 1 && hasNextStep(err), ctx.Err() == nil && (n == 0 || r.lastErr == nil || !late):
			r.lastErr = err
		}
		c.log.Debug("retrying", "op", r.op, "try", n, "err", err)
		if r.received {
			failing = outage{}
		} else if ctx.Err() == nil && failing.shouldWarn(start, c.clock.Now()) {
			c.log.Warn("waiting for the cluster; retrying", "op", r.op, "err", err)
		}
		if r.received && c.clock.Now().Sub(start) > maxRequestTimeout {
			n = 0
		}
	}
}

func hasNextStep(err error) bool {
	_, next := errs.Split(err)
	return next != ""
}

// outage decides when to warn about a series of failures. The zero value has seen none.
type outage struct {
	warnAt clock.Instant
}

// shouldWarn records a failed try that began at start. It returns true once the failures have lasted
// longer than an election normally does, and then once a minute.
func (o *outage) shouldWarn(start, now clock.Instant) bool {
	o.warnAt = cmp.Or(o.warnAt, start.Add(3*time.Second))
	if now.Before(o.warnAt) {
		return false
	}
	o.warnAt = now.Add(time.Minute)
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
// returns false. A nonzero limit is the timeout for the first item, which detects hung nodes. The
// call runs in its own goroutine, so that Close never waits for the caller's loop body.
func stream[T any](
	ctx context.Context, t *retrier, limit time.Duration, call func(context.Context, func(T) error) error,
	deliver func(T) bool,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	items := make(chan T)
	ended := make(chan error, 1)
	if !t.client.spawn(func() {
		ended <- call(ctx, func(x T) error {
			select {
			case items <- x:
				return nil
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		})
	}) {
		return errClosed
	}

	var timeout <-chan time.Time
	if limit > 0 {
		timeout = time.After(limit)
	}

	for {
		select {
		case x := <-items:
			timeout = nil
			t.received = true
			t.lastErr = nil
			if !deliver(x) {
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

// withRetry repeats call until it succeeds, fails permanently or ctx ends. op prefixes the error.
func withRetry[T any](
	ctx context.Context, c *Client, op string, call func(context.Context) (T, error),
) (T, error) {
	return retryCall(ctx, &retrier{client: c, op: op}, call)
}

// withSlowRetry is withRetry for a request that may make many calls to the arbiter. The first try is short,
// because only its node may have a slow link. Later ones must not be abandoned halfway, so the transport detects a
// hung node. They may last until ctx ends. The second one's error is reported even then, if it says what to do.
func withSlowRetry[T any](ctx context.Context, c *Client, op string, call func(context.Context) (T, error)) (T, error) {
	return retryCall(ctx, &retrier{client: c, op: op, slow: true}, call)
}

func retryCall[T any](ctx context.Context, t *retrier, call func(context.Context) (T, error)) (result T, err error) {
	ctx, cancel := mergeCancel(ctx, cmp.Or(t.lifetime, t.client.callsCtx))
	defer cancel()
	t.lastErr = &leases.UnavailableError{Reason: "no node has responded yet"}
	err = t.run(ctx, func(limit time.Duration) (done bool, err error) {
		limited, cancel := withTimeout(ctx, limit)
		defer cancel()
		result, err = call(limited)
		return err == nil || isPermanent(err, leases.ErrExhausted, leases.ErrNotHeld, ErrGap, runs.ErrPaused), err
	})
	return result, err
}

// isPermanent reports whether a retry would fail in the same way.
func isPermanent(err error, also ...error) bool {
	return !peers.NeedsArbiter(err) && errs.IsAny(err, leases.ErrInvalid, leases.ErrClosed, leases.ErrMissed,
		checkpoints.ErrStale, checkpoints.ErrStateLost, peers.ErrUnconfirmed) || errs.IsAny(err, also...)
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
