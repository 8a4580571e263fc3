package arbiterqueue

import (
	"context"
	"errors"
	"math"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
)

const (
	// A slow call lowers the limit on calls in progress to minCalls, which is half of the connections to a large
	// PostgreSQL store. The limit then grows by one in each growthStep, up to maxCalls.
	maxCalls, minCalls = 64, 8
	growthStep         = time.Second / 4
	// For yieldPeriod after Limiter.Yield, the limit starts at yieldCalls instead, and grows in steps of yieldStep.
	yieldCalls             = 1
	yieldPeriod, yieldStep = 2 * time.Second, time.Second
	// A store that throttles needs a low rate instead. For failurePeriod after a failure, there are only
	// failedCalls slots, and each stays idle for failurePause after a call.
	failedCalls   = 2
	failurePeriod = time.Second
	failurePause  = 500 * time.Millisecond
	// A read is slow if it takes queueDelay longer than the fastest of the last one or two periods. Older ones
	// do not count, because the round trip rises when a store is lost.
	queueDelay    = 100 * time.Millisecond
	fastestPeriod = 5 * time.Second
)

// pacer adapts the calls in progress to the arbiter. It is safe for concurrent use.
type pacer struct {
	mu                sync.Mutex // guards the fields below
	slowAt, yieldedAt time.Time
	found, missing    baseline // a replicated arbiter needs a second round trip for a missing register
	// A rejected write limits only writes, so that a read-only arbiter still shows its run records.
	failed, rejected failure
	roundTrips       [5]time.Duration // of the latest observed reads, oldest first
	observed         baseline
}

// failure is the latest failed call of one kind.
type failure struct {
	cause error
	at    time.Time
}

// recent returns the cause if the failure was within failurePeriod, or nil.
func (f failure) recent() error {
	if time.Since(f.at) >= failurePeriod {
		return nil
	}
	return f.cause
}

func (p *pacer) limit() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.failed.recent() != nil:
		return failedCalls
	case time.Since(p.yieldedAt) < yieldPeriod:
		return int(min(yieldCalls+time.Since(p.slowAt)/yieldStep, maxCalls))
	}
	return int(min(minCalls+time.Since(p.slowAt)/growthStep, maxCalls))
}

func (p *pacer) writeLimit() int {
	if _, rejected := p.recentFailures(); rejected != nil {
		return failedCalls
	}
	return math.MaxInt
}

func (p *pacer) recordSlow() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.slowAt = time.Now()
}

// baseline tracks the fastest recent read of one kind.
type baseline struct {
	fastest   [2]time.Duration // in the current and the previous period
	periodEnd time.Time        // zero before the first read
}

func (b *baseline) get() time.Duration { return min(b.fastest[0], b.fastest[1]) }

func (b *baseline) add(took time.Duration) {
	if now := time.Now(); b.periodEnd.IsZero() {
		b.fastest, b.periodEnd = [2]time.Duration{took, took}, now.Add(fastestPeriod)
	} else if now.After(b.periodEnd) {
		b.fastest, b.periodEnd = [2]time.Duration{took, b.fastest[0]}, now.Add(fastestPeriod)
	}
	b.fastest[0] = min(b.fastest[0], took)
}

// slowRead returns the duration from which a read is slow, whatever it finds.
func (p *pacer) slowRead() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case !p.missing.periodEnd.IsZero():
		return max(p.found.get(), p.missing.get()) + queueDelay
	case !p.found.periodEnd.IsZero():
		return 2*p.found.get() + queueDelay
	}
	return minCallTime
}

// recordRead takes the duration of a successful read, and whether its register exists.
func (p *pacer) recordRead(took time.Duration, found bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	b := &p.missing
	if found {
		b = &p.found
	}
	if !b.periodEnd.IsZero() && took >= b.get()+queueDelay {
		p.slowAt = time.Now()
	}
	b.add(took)
}

func (p *pacer) recordRoundTrip(took time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.roundTrips[copy(p.roundTrips[:], p.roundTrips[1:])] = took
	p.observed.add(took)
}

// record takes the result of a call with the given context.
func (p *pacer) record(ctx context.Context, write bool, err error) {
	if !errs.IsAny(err, arbiter.ErrUnreachable, arbiter.ErrUnknown) ||
		errs.IsAny(err, arbiter.ErrDamaged, arbiter.ErrNotRegister, context.Canceled) {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	latest := &p.failed
	if write && ctx.Err() == nil && errors.Is(err, arbiter.ErrUnreachable) {
		latest = &p.rejected
	}
	*latest, p.slowAt = failure{arbiter.Cause(err), time.Now()}, time.Now()
}

func (p *pacer) recentFailures() (failed, rejected error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.failed.recent(), p.rejected.recent()
}

// leave frees a slot of q after a pause, which is long if there is a recent failure.
func leave(q *Queue, recent error) {
	pause := time.Millisecond // or a new request would pass the caller's next call
	if recent != nil {
		pause = failurePause
	}
	time.AfterFunc(pause, q.Leave)
}
