package domains

import (
	"context"
	"errors"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// freePosition is the position of a domain without a delegate. A watch continues from there with
// the first change under the next delegation.
var freePosition = leases.Position{Epoch: 1}

// pollInterval is how often a watch of a free domain looks for a delegate.
const pollInterval = 250 * time.Millisecond

// Free responds to reads of a domain that has no delegate, and therefore no leases (D2).
type Free struct{}

// Get reports that the name is not held.
func (Free) Get(_ context.Context, name string) (leases.State, error) {
	return leases.State{Name: name}, nil
}

// List returns no leases.
func (Free) List(context.Context, string, string, int) (leases.Page, error) {
	return leases.Page{At: freePosition}, nil
}

// Queue returns no waiters.
func (Free) Queue(context.Context, string) ([]leases.Waiter, error) { return nil, nil }

// Check reports that the token is not held.
func (Free) Check(_ context.Context, h leases.Ref) (leases.CheckResult, error) {
	return leases.CheckResult{Name: h.Name, Token: h.Token, TokenState: leases.TokenEnded}, nil
}

// Watch is leases.Reader.Watch for a prefix in a domain. It waits for a delegate instead of taking
// the domain, so that observers do not decide where it is served. Like Find, it redirects to
// another member, possibly after the first batch.
func (m *Manager) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	for started := false; ; started = true {
		d, err := m.Find(ctx, leases.DomainOf(prefix))
		switch {
		case err != nil:
			return err
		case d != nil:
			return d.watch(ctx, prefix, from, on)
		case from != freePosition && from != (leases.Position{}):
			return &leases.MissedError{From: from, Oldest: freePosition, Newest: freePosition}
		case !started:
			from = freePosition
			if err := on(leases.Batch{At: from}); err != nil {
				return err
			}
		}
		if err := clock.Wait(ctx, m.cfg.Clock, m.cfg.Clock.Now().Add(pollInterval)); err != nil {
			return err
		}
	}
}

func (d *Domain) watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	d.watchers.Add(1)
	defer d.watchers.Add(-1)
	if from == d.from.At && d.from.Token != 0 || from == freePosition && d.from.Token == 0 {
		from = d.start
	}

	changes := d.Lessor.Changes()
	at, err := changes.WatchStart(from)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(d.ctx, func() { cancel(context.Cause(d.ctx)) })()
	err = changes.Watch(ctx, prefix, at, on)
	if d.ctx.Err() != nil && errors.Is(err, context.Cause(d.ctx)) {
		return &leases.UnavailableError{Reason: "the delegate of " + d.name + " has changed"}
	}
	return err
}
