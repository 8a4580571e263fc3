package lessor

import (
	"context"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
)

// quorumChecker verifies that this node is still the leader (N4). It runs one check at a time,
// shared by all requests that arrived before the check started.
type quorumChecker struct {
	clock   clock.Clock
	rules   rules.Set
	timeout time.Duration
	check   func(context.Context) error

	mu      sync.Mutex   // guards the fields below
	waiting *quorumCheck // collects requests until it starts
	running *quorumCheck
	wake    chan struct{} // capacity 1
}

// quorumCheck is a single check. done is closed when it completes.
type quorumCheck struct {
	start clock.Instant
	err   error
	done  chan struct{}
}

func newQuorumChecker(c clock.Clock, set rules.Set, timeout time.Duration, check func(context.Context) error) *quorumChecker {
	return &quorumChecker{clock: c, rules: set, timeout: timeout, check: check, wake: make(chan struct{}, 1)}
}

// wait waits for a check that starts after the call, and returns its start time. Errors match
// leases.ErrNoQuorum, leases.ErrUnavailable or, if ctx ends first, leases.ErrUnknownOutcome.
func (r *quorumChecker) wait(ctx context.Context) (clock.Instant, error) {
	if !r.rules.On(rules.QuorumCheck) {
		return r.clock.Now(), nil
	}
	r.mu.Lock()
	joined := r.waiting
	if !r.rules.On(rules.QuorumCheckFreshness) && r.running != nil {
		joined = r.running
	}
	if joined == nil {
		joined = &quorumCheck{done: make(chan struct{})}
		r.waiting = joined
		select {
		case r.wake <- struct{}{}:
		default:
		}
	}
	r.mu.Unlock()
	select {
	case <-joined.done:
		return joined.start, joined.err
	case <-ctx.Done():
		return 0, await.Unknown(ctx)
	}
}

// run performs checks until ctx ends, then fails all waiters with stopped.
func (r *quorumChecker) run(ctx context.Context, stopped error) {
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-r.wake:
			r.runOne(ctx)
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.waiting != nil {
		r.waiting.err = stopped
		close(r.waiting.done)
	}
	// Later calls to wait fail immediately.
	r.waiting = &quorumCheck{err: stopped, done: make(chan struct{})}
	close(r.waiting.done)
}

func (r *quorumChecker) runOne(ctx context.Context) {
	r.mu.Lock()
	current := r.waiting
	r.waiting, r.running = nil, current
	r.mu.Unlock()
	if current == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	current.start = r.clock.Now()
	current.err = r.check(ctx)
	r.mu.Lock()
	r.running = nil
	r.mu.Unlock()
	close(current.done)
}
