package lessor

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
)

// positionUpdates tracks the wait queues in which waiters have moved. A client that waits for a lease
// receives its position in the queue, when it is queued and whenever that changes. But one grant
// moves every waiter of the name, so telling them at once would make each grant cost as much as the
// queue is long. Instead the queue is only marked here, and positionLoop sends the latest positions
// a little later. They are only hints. Lessor.mu guards names.
type positionUpdates struct {
	names map[string]struct{} // of the marked queues
	wake  chan struct{}       // wakes positionLoop; capacity 1
}

const (
	// positionInterval is the shortest time between two batches of updates.
	positionInterval = 250 * time.Millisecond
	// positionBatch is the number of waiters after which a batch starts no further queue.
	positionBatch = 4096
)

// positionUnsent in pendingAcquire.position means that the client needs an update, whatever its
// position is. Real positions start at 1.
const positionUnsent = 0

func newPositionUpdates() positionUpdates {
	return positionUpdates{names: map[string]struct{}{}, wake: make(chan struct{}, 1)}
}

// moved marks name's queue for the next batch.
func (p *positionUpdates) moved(name string) {
	p.names[name] = struct{}{}
	await.Signal(p.wake)
}

// notifyPosition sends a waiter its position, unless it has that already. The caller must hold
// Lessor.mu.
func (p *pendingAcquire) notifyPosition(position int) {
	if p.position == position {
		return
	}

	p.position = position
	p.session.notify(leases.Queued{Name: p.Name, Attempt: p.Attempt, Position: position, Err: p.failure})
}

// setFailure records the problem that keeps a waiter from being granted, or nil if there is none.
// The client learns of it with its position, so the start or end of a problem forces the next
// notifyPosition to send an update. The caller must hold Lessor.mu.
func (p *pendingAcquire) setFailure(err error) {
	wasFailing := p.failure != nil
	isFailing := err != nil
	if isFailing != wasFailing {
		p.position = positionUnsent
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

		// Let further moves accumulate, so that they share one update.
		sendAt := le.cfg.Clock.Now().Add(positionInterval)
		if err := clock.Wait(ctx, le.cfg.Clock, sendAt); err != nil {
			return
		}

		le.sendPositions()
	}
}

// sendPositions sends one batch of updates. The batch is limited because it holds mu.
func (le *Lessor) sendPositions() {
	le.mu.Lock()
	defer le.mu.Unlock()

	visited := 0
	for name := range le.positions.names {
		if visited >= positionBatch {
			le.positions.moved(name) // wakes the loop for another batch
			return
		}

		delete(le.positions.names, name)

		q := le.queues[name]
		if q == nil {
			continue
		}

		for i, waiter := range q.waiting {
			waiter.notifyPosition(i + 1)
		}
		visited += len(q.waiting)
	}
}
