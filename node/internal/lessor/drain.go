package lessor

import (
	"context"

	"github.com/coordd/coordd/leases"
)

// drainState tracks shutdown for a handover (protocol section 8). Lessor.mu guards it.
type drainState struct {
	reason   error         // returned for new requests; nil until draining starts
	proposed int           // ops in flight
	done     chan struct{} // closed when draining and no ops are in flight
}

// Drain permanently stops accepting requests, fails all waiters as unavailable, and waits for every
// proposed op to complete (S9, S39).
func (le *Lessor) Drain(ctx context.Context) error {
	done := le.startDrain()
	for le.rejectWaiters() {
	}
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Draining reports whether Drain has been called.
func (le *Lessor) Draining() bool {
	le.mu.Lock()
	defer le.mu.Unlock()
	return le.draining.reason != nil
}

func (le *Lessor) startDrain() <-chan struct{} {
	le.mu.Lock()
	defer le.mu.Unlock()
	d := &le.draining
	if d.reason == nil {
		d.reason = &leases.UnavailableError{Reason: le.cfg.Node + " is handing over authority to the arbiter"}
		d.done = make(chan struct{})
		le.signalIfDrained()
	}
	return d.done
}

// signalIfDrained must be called with mu held after each op completes.
func (le *Lessor) signalIfDrained() {
	if d := &le.draining; d.proposed == 0 && d.done != nil {
		select {
		case <-d.done:
		default:
			close(d.done)
		}
	}
}

// rejectWaiters fails one batch of waiters and reports whether more may remain.
func (le *Lessor) rejectWaiters() bool {
	le.mu.Lock()
	defer le.mu.Unlock()
	n := 0
	for _, q := range le.queues {
		if q.proposed != nil {
			q.proposed.Wait = 0 // prevents requeueing
		}
		for len(q.waiting) > 0 {
			c := q.waiting[0]
			le.cancelWait(c)
			c.reply(leases.Grant{}, le.draining.reason)
			n++
			if n == maxBatch {
				return true
			}
		}
	}
	return false
}
