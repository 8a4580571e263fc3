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

// maxBatch is the maximum number of changes per batch.
const maxBatch = 512

// feed is a ring buffer of recent table revisions, guarded by FSM.mu. Watchers read at their own
// pace and never block the FSM. One that falls too far behind gets a MissedError.
type feed struct {
	capacity int             // maximum length of ring
	floor    leases.Position // all later revisions are retained
	ring     []revision      // consecutive revisions after floor
	oldest   int             // index in ring; 0 until it is full

	more    chan struct{} // closed at the next revision if awaited is set
	awaited atomic.Bool   // atomic because watchers hold only the read lock
}

// revision records one update of the table.
type revision struct {
	epoch uint32 // the table's epoch after the update

	// The rest is the part of the op's result from which a watcher builds the change.
	outcome table.Outcome
	reason  leases.EndReason
	lease   *leases.Lease // nil if no lease changed, as in an epoch bump
	ended   tokens.Token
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
func (f *feed) add(r revision) {
	if n := len(f.ring); n < f.capacity {
		if n == cap(f.ring) { // append alone would grow beyond the capacity
			f.ring = append(make([]revision, 0, min(2*n+64, f.capacity)), f.ring...)
		}
		f.ring = append(f.ring, r)
	} else {
		f.floor = f.position(f.floor.Revision + 1)
		f.ring[f.oldest] = r
		f.oldest = (f.oldest + 1) % f.capacity
	}
	f.notify()
}

// at returns revision n, which must be retained.
func (f *feed) at(n uint64) *revision {
	i := uint64(f.oldest) + n - f.floor.Revision - 1
	return &f.ring[i%uint64(len(f.ring))]
}

// position returns the position of revision n, which must be retained or be the floor.
func (f *feed) position(n uint64) leases.Position {
	if n == f.floor.Revision {
		return f.floor
	}
	return leases.Position{Epoch: f.at(n).epoch, Revision: n}
}

func (f *feed) newest() leases.Position {
	return f.position(f.floor.Revision + uint64(len(f.ring)))
}

// missed returns a *leases.MissedError if from is too old or is not part of this table's history.
func (f *feed) missed(from leases.Position) error {
	now := f.newest()
	switch {
	case from.Revision >= now.Revision && from.Epoch >= now.Epoch: // this node may still catch up
	case from.Revision < f.floor.Revision, from.Revision > now.Revision, f.position(from.Revision) != from:
		return &leases.MissedError{From: from, Oldest: f.floor, Newest: now}
	}
	return nil
}

// since returns up to maxBatch changes after from to names that start with prefix. The batch is
// empty if from is in the future. Any error is a *leases.MissedError.
func (f *feed) since(prefix string, from leases.Position) (leases.Batch, error) {
	if err := f.missed(from); err != nil {
		return leases.Batch{}, err
	}

	b := leases.Batch{At: from}
	newest := f.newest().Revision
	for at := from.Revision; at < newest && len(b.Changes) < maxBatch; {
		at++
		if r := f.at(at); r.lease != nil && strings.HasPrefix(r.lease.Name, prefix) {
			end := leases.EndRecord{Token: r.ended, Reason: r.reason}
			if c, ok := table.ChangeOf(table.Result{Outcome: r.outcome, Lease: r.lease, End: end}, at); ok {
				b.Changes = append(b.Changes, c)
			}
		}
		b.At = f.position(at)
	}
	return b, nil
}

// wait returns a channel that is closed at the next revision.
func (f *feed) wait() <-chan struct{} {
	f.awaited.Store(true)
	return f.more
}

func (f *feed) notify() {
	if f.awaited.Load() && f.awaited.Swap(false) {
		close(f.more)
		f.more = make(chan struct{})
	}
}
