package table

import (
	"fmt"
	"iter"
	"slices"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

// Shard is the content of one shard register.
type Shard struct {
	// Epoch is the epoch in which the shard is served, or 0 if it was never written.
	Epoch uint32
	// Closed means that leases from earlier epochs can no longer be reclaimed.
	Closed bool
	// Counter is the number of grants in this epoch. The last token's counter is
	// Counter*Shards.Count + the shard's index.
	Counter uint32
	// Leases is sorted by name.
	Leases []*leases.Lease
}

// MoveShard advances s to epoch, to be served or sealed. It returns s unchanged if s is already at
// that epoch or a later one. raftEpoch is the last epoch served by Raft.
//
// If s.Epoch <= raftEpoch, its leases are outdated, so the result is empty and open to reclaims.
// Otherwise the leases are kept and the shard is closed, because a node still in the old epoch may
// have made new grants.
func MoveShard(set rules.Set, s Shard, epoch, raftEpoch uint32) Shard {
	if s.Epoch >= epoch {
		return s
	}

	current := s.Epoch > raftEpoch
	moved := Shard{Epoch: epoch, Closed: set.On(rules.KeptShardCloses) && current}
	if set.On(rules.MoveByRaftEpoch) && !current {
		return moved // Raft has served since, so the leases are outdated (S12)
	}
	if !set.On(rules.MoveKeeps) && current {
		return moved
	}

	moved.Leases = s.Leases
	return moved
}

// openShard is the additional state of a Table that represents a shard.
type openShard struct {
	index  uint32
	stamp  uint64
	closed bool
}

// OpenShard returns a Table for applying ops to shard number index. The caller writes it back if
// Revision is not 0. stamp is the register version that this write will create.
//
// The table ignores Bootstrap, Bump, ImportPart, Import, Adopt and names in other shards. It shares
// its leases with s, and starts with an empty history.
func OpenShard(set rules.Set, s Shard, index uint32, shards leases.Shards, stamp uint64) *Table {
	if index >= shards.Count {
		panic(fmt.Sprintf("table: shard index %d out of range for %d shards", index, shards.Count))
	}
	t := New(set)
	t.epoch = s.Epoch
	t.counter = s.Counter
	t.shard = &openShard{index: index, stamp: stamp, closed: s.Closed}
	t.held.shards, t.held.fill = shards, make([]uint32, 1)
	for _, l := range s.Leases {
		t.held.put(l)
	}
	return t
}

// Shard returns the content of a shard's table.
func (t *Table) Shard() Shard {
	s := Shard{Epoch: t.epoch, Counter: t.counter}
	if t.shard != nil {
		s.Closed = t.shard.closed
	}
	s.Leases = slices.AppendSeq(s.Leases, t.All())
	return s
}

// tokenCounter returns the token counter for the nth grant in this epoch, or 0 if n is 0. Shards
// interleave their counters, so tokens are unique across the cluster.
func (t *Table) tokenCounter(n uint64) uint64 {
	if t.shard == nil || n == 0 {
		return n
	}
	return n*uint64(t.held.shards.Count) + uint64(t.shard.index)
}

// granted closes the shard, because a later reclaim could restore a superseded lease (S14).
func (s *openShard) granted(set rules.Set) {
	if set.On(rules.ShardCloses) {
		s.closed = true
	}
}

// stamp returns the stamp for a lease being written. before is its previous value, or nil.
func (t *Table) stamp(before *leases.Lease) uint64 {
	switch {
	case t.shard == nil:
		return t.revision + 1 // the revision after this op
	case t.rules.On(rules.StampUnique):
		return t.shard.stamp
	case before == nil:
		return 1
	}
	return before.Stamp + 1 // rule disabled: stamps can repeat
}

// Cost returns the bytes that a lease reserves in its shard.
func Cost(name string, o leases.Owner, attributes []byte) int { return int(cost(name, o, attributes)) }

// Costs iterates over the name and Cost of each held lease.
func (t *Table) Costs() iter.Seq2[string, int] {
	return func(yield func(string, int) bool) {
		for l := range t.All() {
			if !yield(l.Name, Cost(l.Name, l.Owner, l.Attributes)) {
				return
			}
		}
	}
}

// CheckQuota returns a *quotas.Error unless the lease that op requests fits in op.Quota. costs
// has the leases of its shard. A rule's first lease in a shard always fits, however small the shard.
func (op Op) CheckQuota(shards leases.Shards, costs iter.Seq2[string, int]) error {
	if !op.Quota.Partial() {
		return nil
	}

	used := 0
	for name, n := range costs {
		if name != op.Name && op.Quota.Match(name) {
			used += n
		}
	}
	if used == 0 {
		return nil
	}
	return op.Quota.Check(quotas.ShardBytes, used+Cost(op.Name, op.Owner, op.Attributes), int(shards.Bytes))
}
