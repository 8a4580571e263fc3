package table

import (
	"bytes"

	"github.com/coordd/coordd/leases"
)

// staging collects ImportPart ops until an Import commits them. Importing the whole table in one
// log entry would delay heartbeats (V9).
type staging struct {
	epoch uint32 // epoch of the pending import, or 0
	leaseSet
}

// importPart stages leases. A higher epoch discards what a superseded leader had staged.
func (t *Table) importPart(op *Op) Result {
	for _, l := range op.Leases {
		if !importable(l, op.Epoch) {
			return Result{Outcome: Ignored}
		}
	}

	switch {
	case op.Epoch < t.staged.epoch:
		return Result{Outcome: StaleEpoch}
	case op.Epoch > t.staged.epoch:
		t.staged = staging{epoch: op.Epoch, leaseSet: newLeaseSet()}
		t.staged.setShards(t.held.shards)
	}

	for _, l := range op.Leases {
		t.staged.put(staged(l))
	}
	return Result{Outcome: Staged}
}

// importable reports whether l has an unreserved name and a token from before epoch.
func importable(l *leases.Lease, epoch uint32) bool {
	return replicable(l.Name) && l.Token.Epoch() < epoch
}

// staged returns a deep copy of l without its stamp, which Import assigns.
func staged(l *leases.Lease) *leases.Lease {
	s := *l
	s.Stamp, s.AcquiredAt, s.Attributes = 0, fromMillis(toMillis(l.AcquiredAt)), nil
	if len(l.Attributes) > 0 {
		s.Attributes = bytes.Clone(l.Attributes)
	}
	return &s
}

// importAll replaces all leases with the staged ones.
func (t *Table) importAll(op *Op) Result {
	if op.Epoch < t.staged.epoch {
		return Result{Outcome: StaleEpoch}
	}

	next := newLeaseSet()
	if op.Epoch == t.staged.epoch {
		next = t.staged.leaseSet
	} else {
		next.setShards(t.held.shards)
	}
	if uint64(next.leases.Len()) != uint64(op.Count) {
		return Result{Outcome: Mismatch, Field: "count"}
	}

	// Mutating the leases is safe here: callers have not seen them, and snapshots do not read the
	// stamps of staged leases.
	next.leases.Ascend(func(e entry) bool {
		e.lease.Stamp = t.stamp(nil)
		return true
	})

	t.held = next
	t.advance(op.Epoch)
	t.ended.drop(t.contradicts)
	return Result{Outcome: Imported}
}

// contradicts reports whether e records the end of a held lease, or of a later one with its name.
func (t *Table) contradicts(e leases.EndRecord) bool {
	l, ok := t.held.get(e.Name)
	return ok && e.Token >= l.Token
}

// adopt sets the shard configuration of a cluster that had no arbiter (N9).
func (t *Table) adopt(op *Op) Result {
	switch t.held.shards {
	case op.Shards:
		return Result{Outcome: Repeated}
	case leases.Shards{}:
	default:
		return Result{Outcome: Mismatch, Field: "shards"}
	}

	sharded := t.held
	if !sharded.setShards(op.Shards) {
		return Result{Outcome: ShardFull}
	}

	t.held = sharded
	if t.staged.epoch != 0 {
		t.staged.setShards(op.Shards)
	}
	return Result{Outcome: Adopted}
}
