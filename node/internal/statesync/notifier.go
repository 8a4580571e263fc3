package statesync

import (
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

// notifier tells subscribers which items changed, without blocking on slow subscribers.
type notifier[T comparable] struct {
	mu          *sync.Mutex // guards the subscribers; acquired after linkSet.mu
	subscribers map[*subscriber[T]]struct{}
}

// subscriber collects up to maxBacklog changed items.
type subscriber[T comparable] struct {
	wake    chan struct{} // signals pending changes
	match   func(T) bool
	changed map[T]struct{} // nil after an overflow
}

const maxBacklog = 10_000

func newNotifier[T comparable]() notifier[T] {
	return notifier[T]{mu: &sync.Mutex{}, subscribers: map[*subscriber[T]]struct{}{}}
}

func (n notifier[T]) changed(t T) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for f := range n.subscribers {
		if f.changed == nil || !f.match(t) {
			continue
		}
		f.changed[t] = struct{}{}
		if len(f.changed) > maxBacklog {
			f.changed = nil
		}
		await.Signal(f.wake)
	}
}

// subscribe collects the changes that match until the returned function is called.
func (n notifier[T]) subscribe(match func(T) bool) (*subscriber[T], func()) {
	f := &subscriber[T]{wake: make(chan struct{}, 1), match: match, changed: map[T]struct{}{}}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.subscribers[f] = struct{}{}
	return f, func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		delete(n.subscribers, f)
	}
}

// take waits for changes and returns all of them. After an overflow it returns
// leases.ErrUnavailable, and the caller must subscribe again.
func (n notifier[T]) take(ctx context.Context, f *subscriber[T]) ([]T, error) {
	select {
	case <-f.wake:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	if f.changed == nil {
		return nil, errs.Errorf(leases.ErrUnavailable,
			"fell behind by more than %d changes; restart the watch, and read faster or watch fewer keys", maxBacklog)
	}

	all := slices.Collect(maps.Keys(f.changed))
	clear(f.changed)
	return all, nil
}
