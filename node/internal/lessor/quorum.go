package lessor

import (
	"context"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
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

func newQuorumChecker(
	c clock.Clock, set rules.Set, timeout time.Duration, check func(context.Context) error,
) *quorumChecker {
	return &quorumChecker{clock: c, rules: set, timeout: timeout, check: check, wake: make(chan struct{}, 1)}
}

// wait waits for a check that starts after the call, and returns its start time. Errors match
// leases.ErrNoQuorum, leases.ErrUnavailable or, if ctx ends first, leases.ErrUnknownOutcome.
func (q *quorumChecker) wait(ctx context.Context) (clock.Instant, error) {
	if !q.rules.On(rules.QuorumCheck) {
		return q.clock.Now(), nil
	}

	q.mu.Lock()
	joined := q.waiting
	if !q.rules.On(rules.QuorumCheckFreshness) && q.running != nil {
		joined = q.running
	}
	if joined == nil {
		joined = &quorumCheck{done: make(chan struct{})}
		q.waiting = joined
		await.Signal(q.wake)
	}

	q.mu.Unlock()
	select {
	case <-joined.done:
		return joined.start, joined.err
	case <-ctx.Done():
		return 0, await.Unknown(ctx)
	}
}

// run performs checks until ctx ends, then fails all waiters with stopped.
func (q *quorumChecker) run(ctx context.Context, stopped error) {
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-q.wake:
			q.runOne(ctx)
		}
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	if q.waiting != nil {
		q.waiting.err = stopped
		close(q.waiting.done)
	}

	// Later calls to wait fail immediately.
	q.waiting = &quorumCheck{err: stopped, done: make(chan struct{})}
	close(q.waiting.done)
}

func (q *quorumChecker) runOne(ctx context.Context) {
	q.mu.Lock()
	current := q.waiting
	q.waiting = nil
	q.running = current
	q.mu.Unlock()
	if current == nil {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, q.timeout)
	defer cancel()
	current.start = q.clock.Now()
	current.err = q.check(ctx)
	q.mu.Lock()
	q.running = nil
	q.mu.Unlock()
	close(current.done)
}
