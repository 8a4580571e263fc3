package cli

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// The delay between retries doubles from MinRetryDelay to MaxRetryDelay.
	MinRetryDelay = 50 * time.Millisecond
	MaxRetryDelay = 500 * time.Millisecond
	// ReleaseTimeout limits a release. If the release fails, the lease expires.
	ReleaseTimeout = 5 * time.Second
	// ProbeInterval is how often a waiting command checks that the cluster is available. It warns
	// after two intervals, which is longer than a normal election.
	ProbeInterval = 3 * time.Second
	// AnyReadTimeout limits a checkpoint read that may be incomplete.
	AnyReadTimeout = 3 * time.Second
	// A try that starts with less than minTryTime left may fail for lack of time alone.
	minTryTime = 250 * time.Millisecond
)

// WithFlagTimeout limits ctx by the value of a flag. The context's cause names the flag.
func WithFlagTimeout(ctx context.Context, after time.Duration, flag string) (context.Context, context.CancelFunc) {
	return WithFlagDeadline(ctx, time.Now().Add(after), after, flag)
}

// WithFlagDeadline is like WithFlagTimeout for a limit that began earlier and lasts until end.
func WithFlagDeadline(
	ctx context.Context, end time.Time, after time.Duration, flag string,
) (context.Context, context.CancelFunc) {
	return context.WithDeadlineCause(ctx, end, timeoutError(after, flag))
}

// flagTimeout reports that the time limit set by a flag has elapsed.
type flagTimeout struct{ error }

func timeoutError(after time.Duration, flag string) error {
	return Exit(ExitUnavailable, flagTimeout{fmt.Errorf("gave up after %v (%s)", after, flag)})
}

// WithIdleTimeout limits ctx by --timeout. The caller stops or resets the timer on progress.
func WithIdleTimeout(ctx context.Context, timeout time.Duration) (context.Context, *time.Timer, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(timeout, func() { cancel(timeoutError(timeout, "--timeout")) })
	return ctx, timer, func() {
		timer.Stop()
		cancel(nil)
	}
}

// requestTimeout limits one request before another node is tried. A hung node may keep its
// connections open.
const requestTimeout = 2 * time.Second

// WithRequestTimeout limits ctx to the time allowed for one request.
func WithRequestTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return WithTimeout(ctx, requestTimeout)
}

// WithTimeout is like context.WithTimeout, with a cause that can be shown to the user.
func WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, d, Exit(ExitUnavailable, errors.New("no response")))
}

// Retry repeats call until it succeeds, fails permanently or times out. The call must be
// idempotent. The flag is the one that set the timeout, for the error message.
func Retry(ctx context.Context, timeout time.Duration, flag string, call func(context.Context) error) error {
	ctx, cancel := WithTimeout(ctx, timeout)
	defer cancel()
	var lastErr error // from the last try that had enough time
	for pause := MinRetryDelay; ; pause = min(2*pause, MaxRetryDelay) {
		end, _ := ctx.Deadline()
		tooLate := time.Until(end) < minTryTime
		err := call(ctx)
		if !Retryable(err) {
			return err
		}
		if lastErr == nil || ctx.Err() == nil && !tooLate {
			lastErr = err
		}
		if !Sleep(ctx, pause) {
			return fmt.Errorf("%w: %w", lastErr, timeoutError(timeout, flag))
		}
	}
}

// Retryable reports whether a request that failed with err may succeed later.
func Retryable(err error) bool {
	return ExitCode(err) == ExitUnavailable && !errors.Is(err, leases.ErrExhausted)
}

// Outage tracks how long the cluster has been unavailable. The zero value is ready to use.
type Outage struct {
	Since  clock.Instant // 0 while the cluster is available
	warned bool
}

// ShouldWarn records the result of a try. It returns true once per outage, when the outage has
// lasted longer than an election normally does.
func (o *Outage) ShouldWarn(err error) bool {
	now := clock.System().Now()
	switch {
	case !Retryable(err):
		*o = Outage{}
	case o.Since == 0:
		o.Since = now
	case !o.warned && now.Sub(o.Since) > 2*ProbeInterval:
		o.warned = true
		return true
	}
	return false
}

// Sleep waits for d. It returns false if ctx is done first.
func Sleep(ctx context.Context, d time.Duration) bool {
	c := clock.System()
	return clock.Wait(ctx, c, c.Now().Add(d)) == nil
}
