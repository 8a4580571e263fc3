package lessor

import (
	"context"

	"github.com/coordd/coordd/leases"
)

// drainState tracks a lessor's orderly shutdown for a handover, in which a Raft leader copies its
// leases to the arbiter and lets all members serve from there (section 8 of
// docs/design/protocol.md). The copy must be complete: if a grant committed after it was taken, the
// name could be granted a second time (S9). So the leader first drains its lessor.
// An op is in flight from its proposal until its result. Domain.Freeze, which stops a lessor whose
// table is only in memory, sets only reason, because that applies each op at once. Lessor.mu guards
// all fields.
type drainState struct {
	reason   error         // returned for new requests; nil until draining starts
	proposed int           // ops in flight, counted whether or not the lessor is draining
	done     chan struct{} // nil until Drain is called; closed once no ops are in flight
}

// Drain permanently stops accepting requests, fails all waiters as unavailable so that they are
// never proposed (S39), and waits for every proposed op to complete. If ctx ends first, it returns
// the cause.
func (le *Lessor) Drain(ctx context.Context) error {
	done := le.startDrain()

	for more := true; more; {
		more = le.rejectWaiters()
	}

	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Draining reports whether Drain has been called, or a Domain has been frozen.
func (le *Lessor) Draining() bool {
	le.mu.Lock()
	defer le.mu.Unlock()

	return le.draining.reason != nil
}

// startDrain makes new requests fail, and returns drainState.done. It may be called repeatedly.
func (le *Lessor) startDrain() <-chan struct{} {
	le.mu.Lock()
	defer le.mu.Unlock()

	drain := &le.draining
	if drain.reason == nil {
		drain.reason = &leases.UnavailableError{Reason: le.cfg.Node + " is handing over authority to the arbiter"}
		drain.done = make(chan struct{})
		le.signalIfDrained()
	}
	return drain.done
}

// signalIfDrained wakes Drain if no ops are left in flight. It must be called with mu held after
// each op completes.
func (le *Lessor) signalIfDrained() {
	drain := &le.draining
	if drain.proposed != 0 || drain.done == nil {
		return
	}

	select {
	case <-drain.done: // already closed
	default:
		close(drain.done)
	}
}

// rejectWaiters fails up to maxBatch waiters and reports whether more may remain. The limit lets
// others take mu in between.
func (le *Lessor) rejectWaiters() bool {
	le.mu.Lock()
	defer le.mu.Unlock()

	rejected := 0
	for _, q := range le.queues {
		if q.proposed != nil {
			q.proposed.stopWaiting() // if its op in flight fails, it must not be queued again
		}

		for len(q.waiting) > 0 {
			waiter := q.waiting[0]
			le.cancelWait(waiter)
			waiter.fail(le.draining.reason)

			rejected++
			if rejected == maxBatch {
				return true
			}
		}
	}
	return false
}
