package fsm

import (
	"cmp"
	"context"

	"github.com/coordd/coordd/leases"
)

// progressInterval is the number of unrelated revisions after which a watcher gets an empty batch.
// This keeps its resume position within the retained history.
func (f *FSM) progressInterval() uint64 { return uint64(f.feed.capacity) / 10 }

// Position returns the table's current position.
func (f *FSM) Position() leases.Position {
	f.mu.RLock()
	defer f.mu.RUnlock()
	return f.feed.newest()
}

// WatchStart returns where a watch starts: from, or the current position if from is zero. Any error
// is a *leases.MissedError.
func (f *FSM) WatchStart(from leases.Position) (leases.Position, error) {
	f.mu.RLock()
	defer f.mu.RUnlock()
	if from == (leases.Position{}) {
		return f.feed.newest(), nil
	}
	return from, f.feed.missed(from)
}

// Watch calls on with an empty batch at from, and then with all changes to names that start with
// prefix. It returns the first error from on or Changes. When ctx ends, a last batch reports any
// progress, so that the watcher resumes from as late as possible.
func (f *FSM) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) (err error) {
	for b := (leases.Batch{At: from}); err == nil; {
		if err := on(b); err != nil {
			return err
		}
		from = b.At
		b, err = f.Changes(ctx, prefix, from)
	}
	if last, _, missed := f.since(prefix, from); missed == nil && last.At != from {
		return cmp.Or(on(last), err)
	}
	return err
}

// Changes waits for changes after from to names that start with prefix, and returns up to 512 of
// them. It may return an empty batch to report progress. If from is ahead of this node, it waits
// for the node to catch up. The error is a *leases.MissedError or ctx's cause.
func (f *FSM) Changes(ctx context.Context, prefix string, from leases.Position) (leases.Batch, error) {
	for at := from; ; {
		batch, more, err := f.since(prefix, at)
		switch {
		case err != nil:
			return leases.Batch{}, err
		case len(batch.Changes) > 0 || batch.At.Revision-from.Revision >= f.progressInterval():
			return batch, nil
		}
		at = batch.At
		select {
		case <-more:
		case <-ctx.Done():
			return leases.Batch{}, context.Cause(ctx)
		}
	}
}

// since returns the available changes and a channel that is closed at the next revision.
func (f *FSM) since(prefix string, from leases.Position) (b leases.Batch, more <-chan struct{}, err error) {
	f.mu.RLock()
	defer f.mu.RUnlock()
	b, err = f.feed.since(prefix, from)
	return b, f.feed.wait(), err
}
