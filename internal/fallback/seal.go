package fallback

import (
	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
)

// NewSeal returns a Rewrite that moves one shard to the epoch of an import, which blocks writes
// from earlier epochs (F2). Its result is the leases to import, or none if Raft has served since
// the shard was written (S12). The leases stay in the shard in case the import fails. A shard that
// is already at epoch was sealed by an earlier try and is not written again.
func NewSeal(index uint32, shards leases.Shards, set rules.Set, nonce func() arbiter.Nonce, epoch, raftEpoch uint32) *Rewrite {
	return &Rewrite{
		index: index, epoch: epoch, nonce: nonce,
		change: func(found table.Shard, _ uint64) (table.Shard, bool, []*leases.Lease) {
			sealed := table.MoveShard(set, found, epoch, raftEpoch)
			current := sealed.Leases
			if !set.On(rules.ExportCurrent) {
				current = found.Leases
			}
			return sealed, found.Epoch != epoch && set.On(rules.Sealing), current
		},
	}
}
