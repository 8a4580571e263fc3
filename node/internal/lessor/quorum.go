package lessor

import (
	"context"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
)

// quorumChecker verifies that this node is still the Raft leader (N4). A leader can be deposed
// without noticing, and its table is then out of date. So before it gives a definite response from
// memory, it asks a majority of the voters to confirm its term. That is a quorum check.
//
// The simple design runs one check per request. To save round trips, quorumChecker runs one check at
// a time, and all requests that arrive meanwhile share the next one. A request must never join the
// running check: a voter may have confirmed the term, and then elected another leader, before the
// request arrived.
type quorumChecker struct {
	clock   clock.Clock
	rules   rules.Set
	timeout time.Duration               // for one check
	check   func(context.Context) error // RaftConfig.CheckQuorum
	wake    chan struct{}               // tells run that there is a next check; capacity 1

	mu      sync.Mutex   // guards the fields below
	next    *quorumCheck // collects requests until it starts; nil if none waits for it
	running *quorumCheck // nil between checks
}

// quorumCheck is a single check. Read start and err only after done is closed.
type quorumCheck struct {
	start clock.Instant // read before any voter was asked
	err   error         // nil if a majority confirmed the term
	done  chan struct{}
}

func newQuorumChecker(
	clk clock.Clock, set rules.Set, timeout time.Duration, check func(context.Context) error,
) *quorumChecker {
	return &quorumChecker{clock: clk, rules: set, timeout: timeout, check: check, wake: make(chan struct{}, 1)}
}

// wait waits for a check that starts after the call, and returns its start time. After a success,
// no successor was elected before that time. Errors match leases.ErrNoQuorum, leases.ErrUnavailable
// or, if ctx ends first, leases.ErrUnknownOutcome.
func (q *quorumChecker) wait(ctx context.Context) (clock.Instant, error) {
	if !q.rules.On(rules.QuorumCheck) { // rules.On is always true outside tests
		return q.clock.Now(), nil
	}

	q.mu.Lock()
	joined := q.join()
	q.mu.Unlock()

	select {
	case <-joined.done:
		return joined.start, joined.err
	case <-ctx.Done():
		return 0, await.Unknown(ctx)
	}
}

// join returns the next check, and schedules one if there is none. The caller must hold q.mu.
func (q *quorumChecker) join() *quorumCheck {
	// Tests turn this rule off to show that joining the running check is unsafe.
	if !q.rules.On(rules.QuorumCheckFreshness) && q.running != nil {
		return q.running
	}

	if q.next == nil {
		q.next = &quorumCheck{done: make(chan struct{})}
		await.Signal(q.wake)
	}
	return q.next
}

// run performs checks until ctx ends, then fails all current and later waiters with stoppedErr.
func (q *quorumChecker) run(ctx context.Context, stoppedErr error) {
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-q.wake:
			q.runNext(ctx)
		}
	}

	q.mu.Lock()
	defer q.mu.Unlock()

	if q.next != nil {
		q.next.err = stoppedErr
		close(q.next.done)
	}

	// Later calls to wait join this check, which has already failed.
	q.next = &quorumCheck{err: stoppedErr, done: make(chan struct{})}
	close(q.next.done)
}

// runNext performs the next check, if there is one. Requests that arrive from now on get another.
func (q *quorumChecker) runNext(ctx context.Context) {
	q.mu.Lock()
	current := q.next
	q.next = nil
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
