package client

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// retrier retries a call across nodes until it completes or its context ends. It is not safe for
// concurrent use.
type tries struct {
	client *Client
	what   string // describes the call in errors and logs
	word   error  // last failure that was not caused by the caller's deadline
	heard  bool   // the current try has received data
}

// errStopped means that the caller broke out of an iterator. run converts it to nil.
var errLeft = errors.New("iteration stopped")

// run calls try with a response timeout, backing off between calls, until it reports done.
func (t *tries) run(ctx context.Context, try func(limit time.Duration) (over bool, err error)) error {
	c := t.client
	for n := 0; ; n++ {
		sleep(ctx, c.clock, backoff(n, maxPatience))
		if ctx.Err() != nil {
			return ended(ctx, t.what, t.word)
		}
		t.heard = false
		began, hurried := c.clock.Now(), hurried(ctx)
		over, err := try(slower(n))
		switch {
		case err == errLeft:
			return nil
		case over:
			return err
		case ctx.Err() == nil && (n == 0 || t.word == nil || !hurried):
			t.word = err
		}
		c.log.Debug("retrying", "op", t.what, "try", n, "error", err)
		if t.heard && c.clock.Now().Sub(began) > maxPatience {
			n = 0
		}
	}
}

// tryTimeout returns the timeout after n failures. It grows in case the network is just slow.
func slower(n int) time.Duration { return maxPatience << min(n, 3) }

// nearDeadline reports whether a try could fail merely because ctx is about to end. Its error would
// be less useful than the previous one.
func hurried(ctx context.Context) bool {
	end, bounded := ctx.Deadline()
	return bounded && time.Until(end) < minPatience
}

// withTimeout is context.WithTimeout with a descriptive cause.
func atMost(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, d, fmt.Errorf("no response within %v", d))
}

// stream runs a streaming call and passes each item to deliver. It returns errStopped if deliver
// returns false. A nonzero limit is the timeout for the first item, which detects hung nodes. The
// call runs in its own goroutine, so that Close never waits for the caller's loop body.
func hear[T any](ctx context.Context, t *tries, limit time.Duration, ask func(context.Context, func(T) error) error, tell func(T) bool) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	told, ended := make(chan T), make(chan error, 1)
	if !t.client.spawn(func() {
		ended <- ask(ctx, func(x T) error {
			select {
			case told <- x:
				return nil
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		})
	}) {
		return errClosed
	}
	var silence <-chan time.Time
	if limit > 0 {
		silence = time.After(limit)
	}
	for {
		select {
		case x := <-told:
			silence, t.heard, t.word = nil, true, nil
			if !tell(x) {
				return errLeft
			}
		case err := <-ended:
			return err
		case <-silence:
			return &leases.UnavailableError{Reason: fmt.Sprintf("no response within %v", limit)}
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// withRetry repeats call until it succeeds, fails permanently or ctx ends. op prefixes the error.
func consult[T any](ctx context.Context, c *Client, what string, ask func(context.Context) (T, error)) (answer T, err error) {
	ctx, cancel := bound(ctx, c.waits)
	defer cancel()
	t := &tries{client: c, what: what, word: &leases.UnavailableError{Reason: "no node has responded yet"}}
	err = t.run(ctx, func(limit time.Duration) (over bool, err error) {
		limited, cancel := atMost(ctx, limit)
		defer cancel()
		answer, err = ask(limited)
		return err == nil || beyondHelp(err, leases.ErrExhausted), err
	})
	return answer, err
}

// isPermanent reports whether a retry would fail in the same way.
func beyondHelp(err error, also ...error) bool {
	return matches(err, leases.ErrInvalid, leases.ErrClosed, leases.ErrMissed, checkpoints.ErrStale, peers.ErrUnconfirmed) || matches(err, also...)
}

// canceledError returns the error for an operation whose context ended. lastErr may be nil.
func ended(ctx context.Context, what string, word error) error {
	cause := context.Cause(ctx)
	switch {
	case errors.Is(cause, leases.ErrClosed):
		return cause
	case word == nil:
		return fmt.Errorf("%s: %w", what, cause)
	default:
		return fmt.Errorf("%s: %w (%w)", what, word, cause)
	}
}
