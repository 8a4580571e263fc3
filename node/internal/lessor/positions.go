package lessor

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
)

// Waiters are notified of their position when they are queued and when it changes. One release
// moves every waiter, so updates are sent in batches, at most once per positionInterval.
const (
	positionInterval = 250 * time.Millisecond
	positionBatch    = 4096
)

// positionUpdates tracks the queues whose positions changed. Lessor.mu guards it.
type positionUpdates struct {
	names map[string]struct{}
	wake  chan struct{} // capacity 1
}

func newPositionUpdates() positionUpdates {
	return positionUpdates{names: map[string]struct{}{}, wake: make(chan struct{}, 1)}
}

func (p *positionUpdates) moved(name string) {
	p.names[name] = struct{}{}
	await.Signal(p.wake)
}

// notifyPosition sends a waiter its 1-based position if it changed.
func (p *pendingAcquire) notifyPosition(position int) {
	if p.position != position {
		p.position = position
		p.session.notify(leases.Queued{Name: p.Name, Attempt: p.Attempt, Position: position, Err: p.failure})
	}
}

// setFailure makes the next notifyPosition report the start or end of a failure.
func (p *pendingAcquire) setFailure(err error) {
	if (err == nil) != (p.failure == nil) {
		p.position = 0
	}
	p.failure = err
}

// positionLoop sends position updates until ctx ends.
func (le *Lessor) positionLoop(ctx context.Context) {
	for {
		select {
		case <-le.positions.wake:
		case <-ctx.Done():
			return
		}
		if clock.Wait(ctx, le.cfg.Clock, le.cfg.Clock.Now().Add(positionInterval)) != nil {
			return
		}
		le.sendPositions()
	}
}

func (le *Lessor) sendPositions() {
	le.mu.Lock()
	defer le.mu.Unlock()
	sent := 0
	for name := range le.positions.names {
		if sent >= positionBatch {
			le.positions.moved(name) // continue with the next batch
			return
		}
		delete(le.positions.names, name)
		if q := le.queues[name]; q != nil {
			for i, c := range q.waiting {
				c.notifyPosition(i + 1)
			}
			sent += len(q.waiting)
		}
	}
}
