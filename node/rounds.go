package node

import (
	"context"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases/clock"
)

// quorumChecker verifies that this node is still the leader (N4). It runs one check at a time,
// shared by all requests that arrived before the check started.
type rounds struct {
	clock   clock.Clock
	rules   rules.Set
	timeout time.Duration
	ask     func(context.Context) error

	mu      sync.Mutex // guards what follows
	waiting *round     // collects requests until it starts
	running *round
	wake    chan struct{} // capacity 1
}

// quorumCheck is a single check. done is closed when it completes.
type round struct {
	began clock.Instant
	err   error
	done  chan struct{}
}

func newRounds(c clock.Clock, set rules.Set, timeout time.Duration, ask func(context.Context) error) *rounds {
	return &rounds{clock: c, rules: set, timeout: timeout, ask: ask, wake: make(chan struct{}, 1)}
}

// wait waits for a check that starts after the call, and returns its start time. Errors match
// leases.ErrNoQuorum, leases.ErrUnavailable or, if ctx ends first, leases.ErrUnknownOutcome.
func (r *rounds) join(ctx context.Context) (clock.Instant, error) {
	if !r.rules.On(rules.QuorumCheck) {
		return r.clock.Now(), nil
	}
	r.mu.Lock()
	joined := r.waiting
	if !r.rules.On(rules.QuorumCheckFreshness) && r.running != nil {
		joined = r.running
	}
	if joined == nil {
		joined = &round{done: make(chan struct{})}
		r.waiting = joined
		select {
		case r.wake <- struct{}{}:
		default:
		}
	}
	r.mu.Unlock()
	select {
	case <-joined.done:
		return joined.began, joined.err
	case <-ctx.Done():
		return 0, unknown(ctx)
	}
}

// run performs checks until ctx ends, then fails all waiters with stopped.
func (r *rounds) run(ctx context.Context, over error) {
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-r.wake:
			r.hold(ctx)
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.waiting != nil {
		r.waiting.err = over
		close(r.waiting.done)
	}
	// Later calls to wait fail immediately.
	r.waiting = &round{err: over, done: make(chan struct{})}
	close(r.waiting.done)
}

func (r *rounds) hold(ctx context.Context) {
	r.mu.Lock()
	now := r.waiting
	r.waiting, r.running = nil, now
	r.mu.Unlock()
	if now == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	now.began = r.clock.Now()
	now.err = r.ask(ctx)
	r.mu.Lock()
	r.running = nil
	r.mu.Unlock()
	close(now.done)
}
