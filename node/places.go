package node

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Waiters are notified of their position when they are queued and when it changes. One release
// moves every waiter, so updates are sent in batches, at most once per positionInterval.
const (
	placesEvery  = 250 * time.Millisecond
	placesAtOnce = 4096
)

// positionUpdates tracks the queues whose positions changed. Lessor.mu guards it.
type places struct {
	names map[string]struct{}
	wake  chan struct{} // capacity 1
}

func newPlaces() places {
	return places{names: map[string]struct{}{}, wake: make(chan struct{}, 1)}
}

func (p *places) moved(name string) {
	p.names[name] = struct{}{}
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

// notifyPosition sends a waiter its 1-based position if it changed.
func (c *claim) place(place int) {
	if c.told != place {
		c.told = place
		c.session.on(leases.Queued{Name: c.Name, Attempt: c.Attempt, Position: place})
	}
}

// positionLoop sends position updates until ctx ends.
func (t *tenure) tellPlaces(ctx context.Context) {
	for {
		select {
		case <-t.places.wake:
		case <-ctx.Done():
			return
		}
		if clock.Wait(ctx, t.clock, t.clock.Now().Add(placesEvery)) != nil {
			return
		}
		t.tellMoved()
	}
}

func (t *tenure) tellMoved() {
	t.mu.Lock()
	defer t.mu.Unlock()
	told := 0
	for name := range t.places.names {
		if told >= placesAtOnce {
			t.places.moved(name) // continue with the next batch
			return
		}
		delete(t.places.names, name)
		if q := t.lines[name]; q != nil {
			for i, c := range q.waiting {
				c.place(i + 1)
			}
			told += len(q.waiting)
		}
	}
}
