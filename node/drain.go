package node

import (
	"context"

	"github.com/coordd/coordd/leases"
)

// drainState tracks shutdown for a handover (protocol section 8). Lessor.mu guards it.
type drain struct {
	reason   error         // returned for new requests; nil until draining starts
	proposed int           // ops in flight
	done     chan struct{} // closed when draining and no ops are in flight
}

// Drain permanently stops accepting requests, fails all waiters as unavailable, and waits for every
// proposed op to complete (S9, S39).
func (t *tenure) drain(ctx context.Context) error {
	done := t.shut()
	for t.turnSomeAway() {
	}
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Draining reports whether Drain has been called.
func (t *tenure) drains() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.draining.reason != nil
}

func (t *tenure) shut() <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := &t.draining
	if d.reason == nil {
		d.reason = &leases.UnavailableError{Reason: t.node + " is handing over authority to the arbiter"}
		d.done = make(chan struct{})
		t.drained()
	}
	return d.done
}

// signalIfDrained must be called with mu held after each op completes.
func (t *tenure) drained() {
	if d := &t.draining; d.proposed == 0 && d.done != nil {
		select {
		case <-d.done:
		default:
			close(d.done)
		}
	}
}

// rejectWaiters fails one batch of waiters and reports whether more may remain.
func (t *tenure) turnSomeAway() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	some := 0
	for _, q := range t.lines {
		if q.proposed != nil {
			q.proposed.Wait = 0 // prevents requeueing
		}
		for len(q.waiting) > 0 {
			c := q.waiting[0]
			t.leave(c)
			c.reply(leases.Grant{}, t.draining.reason)
			if some++; some == atOnce {
				return true
			}
		}
	}
	return false
}
