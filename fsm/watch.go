package fsm

import (
	"context"

	"github.com/coordd/coordd/leases"
)

// A watch follows the changes to the leases whose names start with a prefix. It reads them from the
// feed (feed.go), which keeps the table's recent revisions, and sleeps when it has read them all. Each
// batch of changes comes with a position in the table's history. The FSM keeps no state for a watcher,
// so a client can resume from its last position, even on another member.

// Position returns the table's current position.
func (f *FSM) Position() leases.Position {
	f.mu.RLock()
	defer f.mu.RUnlock()

	return f.feed.newest()
}

// WatchStart returns where a watch starts: from, or the current position if from is zero. Any error
// is a *leases.MissedError, and means that the changes after from are not available.
func (f *FSM) WatchStart(from leases.Position) (leases.Position, error) {
	f.mu.RLock()
	defer f.mu.RUnlock()

	if from == (leases.Position{}) {
		return f.feed.newest(), nil
	}
	return from, f.feed.checkPosition(from)
}

// Watch calls send with an empty batch at from, and then with all changes to names that start with
// prefix, in order. Later empty batches report progress. When ctx ends, a last batch reports any
// further progress, so that the watcher resumes from as late as possible.
//
// Watch never returns nil. The error is send's, a *leases.MissedError or ctx's cause.
func (f *FSM) Watch(ctx context.Context, prefix string, from leases.Position, send func(leases.Batch) error) error {
	batch := leases.Batch{At: from}
	for {
		if err := send(batch); err != nil {
			return err
		}

		next, err := f.waitForChanges(ctx, prefix, batch.At)
		if err != nil {
			if sendErr := f.sendProgress(prefix, batch.At, send); sendErr != nil {
				return sendErr
			}
			return err
		}

		batch = next
	}
}

// sendProgress sends the last batch of a watch, if the feed can continue from the given position and
// has moved past it.
func (f *FSM) sendProgress(prefix string, from leases.Position, send func(leases.Batch) error) error {
	last, _, err := f.since(prefix, from)
	if err != nil {
		return nil // the watch is already ending with its own error
	}

	if last.At == from {
		return nil
	}
	return send(last)
}

// waitForChanges waits for changes after from to names that start with prefix, and returns up to
// maxBatch of them. It may return an empty batch to report progress. If from is ahead of this node, it
// waits for the node to catch up. The error is a *leases.MissedError or ctx's cause.
func (f *FSM) waitForChanges(ctx context.Context, prefix string, from leases.Position) (leases.Batch, error) {
	at := from
	for {
		batch, more, err := f.since(prefix, at)
		if err != nil {
			return leases.Batch{}, err
		}

		progress := batch.At.Revision - from.Revision
		if len(batch.Changes) > 0 || progress >= f.progressInterval() {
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

// progressReportsPerFeed is how often an idle watcher hears of progress while the feed's contents are
// replaced once.
const progressReportsPerFeed = 10

// progressInterval returns the number of unrelated revisions after which a watcher gets an empty batch.
// Otherwise the last position that it knows would drop out of the feed, and it could not resume.
func (f *FSM) progressInterval() uint64 { return uint64(f.feed.capacity) / progressReportsPerFeed }

// since returns the available changes and a channel that is closed at the next revision. It gets both
// under one lock, so that no revision can slip in between.
func (f *FSM) since(prefix string, from leases.Position) (leases.Batch, <-chan struct{}, error) {
	f.mu.RLock()
	defer f.mu.RUnlock()

	batch, err := f.feed.since(prefix, from)
	return batch, f.feed.wait(), err
}
