package fsm

import (
	"strings"
	"sync/atomic"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// RetainedChanges is the number of table revisions that a node keeps for watchers.
const RetainedChanges = 10_000

const (
	minRetainedChanges = 100 // for NewLocal
	maxBatch           = 512 // changes in one leases.Batch
	minRingGrowth      = 64  // revisions
)

// feed keeps the recent history of the lease table for watchers, the clients that follow changes to
// leases. Each op that changes the table creates the next revision. A position is a revision number
// with the table's epoch at that point, because numbers alone can repeat after a disaster recovery.
//
// The simple design sends each change to each watcher, but a slow one would then block the FSM or need
// an unlimited queue. So all watchers share one ring buffer, and read it at their own pace. One that
// falls too far behind gets a *leases.MissedError, and must list the leases again.
//
// The ring holds the revisions after floor, without gaps. FSM.mu guards the feed. The read lock is
// enough for all methods except restart, add and notify.
type feed struct {
	capacity int             // maximum length of ring; constant
	floor    leases.Position // the oldest position from which a watcher can continue
	ring     []revision      // grows up to capacity, and then wraps around
	oldest   int             // index in ring of the revision after floor; 0 until the ring is full

	// more is closed and replaced at the next revision, but only if awaited is set, so that a feed
	// without watchers does not allocate. awaited is atomic because watchers hold only the read lock.
	more    chan struct{}
	awaited atomic.Bool
}

// revision records one update of the table.
type revision struct {
	epoch uint32 // the table's epoch after the update

	// The rest is the part of the op's table.Result from which a watcher builds the change.
	outcome table.Outcome
	reason  leases.EndReason // why a lease ended, if one did
	lease   *leases.Lease    // nil if no lease changed, as in an epoch bump
	ended   tokens.Token     // of the lease that ended, if one did
}

func newFeed(capacity int) *feed { return &feed{capacity: capacity, more: make(chan struct{})} }

// restart discards all revisions after the table has been replaced by one at pos.
func (f *feed) restart(pos leases.Position) {
	f.floor = pos
	f.ring = nil
	f.oldest = 0

	f.notify()
}

// add appends the next revision, evicting the oldest if the ring is full.
func (f *feed) add(rev revision) {
	if len(f.ring) < f.capacity {
		if len(f.ring) == cap(f.ring) {
			f.grow()
		}
		f.ring = append(f.ring, rev)
	} else {
		f.floor = f.position(f.floor.Revision + 1)
		f.ring[f.oldest] = rev
		f.oldest = (f.oldest + 1) % f.capacity
	}

	f.notify()
}

// grow enlarges the ring's array. Left to append, it would end up larger than the feed's capacity.
func (f *feed) grow() {
	size := min(2*len(f.ring)+minRingGrowth, f.capacity)
	f.ring = append(make([]revision, 0, size), f.ring...)
}

// at returns revision n, which must be retained.
func (f *feed) at(n uint64) *revision {
	offset := n - f.floor.Revision - 1 // from the oldest
	i := (uint64(f.oldest) + offset) % uint64(len(f.ring))
	return &f.ring[i]
}

// position returns the position of revision n, which must be retained or be the floor.
func (f *feed) position(n uint64) leases.Position {
	if n == f.floor.Revision {
		return f.floor
	}
	return leases.Position{Epoch: f.at(n).epoch, Revision: n}
}

// newest returns the table's current position.
func (f *feed) newest() leases.Position {
	return f.position(f.floor.Revision + uint64(len(f.ring)))
}

// checkPosition returns a *leases.MissedError if a watcher cannot continue from a position, because
// that is too old or is not part of this table's history.
func (f *feed) checkPosition(from leases.Position) error {
	newest := f.newest()

	// The position may come from a member that is further ahead, and this one may still catch up.
	if from.Revision >= newest.Revision && from.Epoch >= newest.Epoch {
		return nil
	}

	// The same revision in another epoch belongs to another history.
	retained := f.floor.Revision <= from.Revision && from.Revision <= newest.Revision
	if retained && f.position(from.Revision) == from {
		return nil
	}

	return &leases.MissedError{From: from, Oldest: f.floor, Newest: newest}
}

// since returns up to maxBatch changes after from to names that start with prefix. The batch's
// position also advances over the revisions that do not match. The batch is empty if from is in the
// future. Any error is a *leases.MissedError.
func (f *feed) since(prefix string, from leases.Position) (leases.Batch, error) {
	if err := f.checkPosition(from); err != nil {
		return leases.Batch{}, err
	}

	batch := leases.Batch{At: from}
	newest := f.newest().Revision
	for batch.At.Revision < newest && len(batch.Changes) < maxBatch {
		n := batch.At.Revision + 1
		batch.At = f.position(n)

		rev := f.at(n)
		if rev.lease == nil || !strings.HasPrefix(rev.lease.Name, prefix) {
			continue
		}

		end := leases.EndRecord{Token: rev.ended, Reason: rev.reason}
		result := table.Result{Outcome: rev.outcome, Lease: rev.lease, End: end}
		if change, ok := table.ChangeOf(result, n); ok {
			batch.Changes = append(batch.Changes, change)
		}
	}
	return batch, nil
}

// wait returns a channel that is closed at the next revision or restart.
func (f *feed) wait() <-chan struct{} {
	f.awaited.Store(true)
	return f.more
}

// notify wakes the watchers that have called wait.
func (f *feed) notify() {
	if !f.awaited.Load() {
		return
	}

	// No watcher can set it in between, because the caller holds the write lock.
	f.awaited.Store(false)
	close(f.more)
	f.more = make(chan struct{})
}
