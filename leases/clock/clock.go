// Package clock provides monotonic time that keeps running while the machine is suspended. Go's own
// monotonic clock stops during suspend, so an expired lease would look valid after a resume.
//
// Clients and nodes use [System] by default, so most programs do not need this package. Use [Wait] or
// [AfterFunc] for a deadline of your own that must count a suspend. In a [testing/synctest] bubble, give
// clients and nodes a clock from [NewRuntime], as [github.com/coordd/coordd/coorddtest] does.
package clock

import (
	"context"
	"math"
	"sync"
	"time"
)

// Instant is a Clock reading in nanoseconds since an arbitrary origin. Instants from different
// clocks are not comparable.
type Instant int64

// Add returns i+d, saturating at the maximum Instant.
func (i Instant) Add(d time.Duration) Instant {
	sum := i + Instant(d)
	if d > 0 && sum < i {
		return math.MaxInt64
	}
	return sum
}

// Sub returns i-j.
func (i Instant) Sub(j Instant) time.Duration { return time.Duration(i - j) }

// Before reports whether i is earlier than j.
func (i Instant) Before(j Instant) bool { return i < j }

// Clock is a time source. Implementations must be monotonic, count time spent in suspend and be
// safe for concurrent use.
type Clock interface {
	Now() Instant
}

// maxSleep is the interval at which timers reread the clock, because Go's timers stop in suspend.
const maxSleep = 500 * time.Millisecond

// Timer calls a function once when a Clock reaches a deadline. If the deadline passes during
// suspend, it fires within 500ms of the resume.
type Timer struct {
	clock Clock
	f     func()

	mu    sync.Mutex
	at    Instant
	timer *time.Timer
	done  bool
}

// AfterFunc calls f in its own goroutine once c reaches at.
func AfterFunc(c Clock, at Instant, f func()) *Timer {
	t := &Timer{clock: c, f: f, at: at}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.timer = time.AfterFunc(t.sleep(), t.poll)
	return t
}

// sleep returns the delay until the next poll. The caller must hold mu.
func (t *Timer) sleep() time.Duration {
	return min(max(t.at.Sub(t.clock.Now()), 0), maxSleep)
}

func (t *Timer) poll() {
	t.mu.Lock()
	if t.done {
		t.mu.Unlock()
		return
	}
	if t.clock.Now().Before(t.at) {
		t.timer.Reset(max(t.sleep(), time.Microsecond))
		t.mu.Unlock()
		return
	}

	t.done = true
	t.mu.Unlock()
	t.f()
}

// Reset changes the deadline. Unlike time.Timer.Reset, it does nothing and returns false if the
// timer has fired or been stopped.
func (t *Timer) Reset(at Instant) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.done {
		return false
	}
	t.at = at
	t.timer.Reset(t.sleep())
	return true
}

// Stop cancels the timer and reports whether it was pending. It does not wait for a running
// callback.
func (t *Timer) Stop() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.done {
		return false
	}
	t.done = true
	t.timer.Stop()
	return true
}

// Wait blocks until c reaches at. It returns ctx's cause if ctx has ended, even if at has passed,
// so that a loop that falls behind still stops.
func Wait(ctx context.Context, c Clock, at Instant) error {
	for {
		remaining := at.Sub(c.Now())
		if remaining <= 0 {
			return context.Cause(ctx)
		}
		timer := time.NewTimer(min(remaining, maxSleep))
		select {
		case <-ctx.Done():
			timer.Stop()
			return context.Cause(ctx)
		case <-timer.C:
		}
	}
}

// Runtime is Go's monotonic clock, which stops during suspend. It is meant for testing/synctest.
type Runtime struct{ start time.Time }

// NewRuntime returns a clock whose origin is now.
func NewRuntime() *Runtime { return &Runtime{start: time.Now()} }

// Now returns the time since the clock was created.
func (r *Runtime) Now() Instant { return Instant(time.Since(r.start)) }
