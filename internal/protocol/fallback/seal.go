package fallback

import (
	"cmp"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// NewSeal returns a Rewrite that moves one shard to the epoch of an import, which blocks writes
// from earlier epochs (F2). Its result is the leases to import, or none if Raft has served since
// the shard was written (S12). The leases stay in the shard in case the import fails. A shard that
// is already at epoch was sealed by an earlier try and is not written again.
func NewSeal(
	index uint32, shards leases.Shards, set rules.Set, nonce func() arbiter.Nonce, epoch, raftEpoch uint32,
) *Rewrite {
	return &Rewrite{
		index: index, epoch: epoch, nonce: nonce, failIfLost: true,
		change: func(found table.Shard, _ uint64) (table.Shard, bool, []*leases.Lease) {
			sealed := table.MoveShard(set, found, epoch, raftEpoch)
			current := sealed.Leases
			if !set.On(rules.ExportCurrent) {
				current = found.Leases
			}
			return sealed, set.On(rules.Sealing) && found.Epoch != epoch, current
		},
	}
}

// NewVerify returns a Rewrite that reads one shard and, if it is empty, writes it back unchanged. That
// costs as much as sealing it (F0). Any later version ends it. Its result is the shard's leases. It
// does not write those, because their next renewal would conflict and take twice as long.
func NewVerify(index uint32, nonce func() arbiter.Nonce, epoch uint32) *Rewrite {
	var first uint64
	return &Rewrite{
		index: index, epoch: epoch, nonce: nonce, failIfLost: true,
		change: func(found table.Shard, stamp uint64) (table.Shard, bool, []*leases.Lease) {
			first = cmp.Or(first, stamp)
			return found, stamp == first && len(found.Leases) == 0, found.Leases
		},
	}
}
