package fallback

import (
	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// This file has the two changes to a shard that a failback makes. A failback is the return from
// fallback mode to Raft. The new leader first verifies that it can read and write every shard in
// good time. It then starts a new epoch, seals the shards so that no node can change them any more,
// and imports their leases into the Raft log. See section 6 of docs/design/protocol.md.

// NewSeal returns a Rewrite that moves one shard to epoch, the epoch of an import. That seals it,
// because nodes do not write a shard that is in a later epoch than their own (F2). The leases stay
// in the shard in case the import fails.
//
// Its result is the leases to import. raftEpoch is the last epoch in Raft mode. If the shard has not
// been written since, its leases are outdated and the result is empty (S12).
func NewSeal(
	index uint32, shards leases.Shards, set rules.Set, nonce func() arbiter.Nonce, epoch, raftEpoch uint32,
) *Rewrite {
	plan := func(found table.Shard, _ uint64) shardChange {
		sealed := table.MoveShard(set, found, epoch, raftEpoch)

		imported := sealed.Leases
		if !set.On(rules.ExportCurrent) { // set.On is always true outside tests
			imported = found.Leases
		}

		sealedByEarlierTry := found.Epoch == epoch
		write := set.On(rules.Sealing) && !sealedByEarlierTry
		return shardChange{write: write, after: sealed, result: imported}
	}

	return &Rewrite{index: index, epoch: epoch, nonce: nonce, failIfLost: true, plan: plan}
}

// NewVerify returns a Rewrite that rehearses the sealing of one shard, so that a failback that could
// not finish does not start (F0). It reads the shard and, if that is empty, writes it back unchanged.
//
// Its result is the shard's leases. It does not write a shard that has any, because their next
// renewal would conflict and take twice as long. VerifyAll writes a scratch register instead.
func NewVerify(index uint32, nonce func() arbiter.Nonce, epoch uint32) *Rewrite {
	// plan's stamp is the register's version plus one, so it changes whenever any node writes.
	var firstStamp uint64 // 0 before the first read; stamps start at 1

	plan := func(found table.Shard, stamp uint64) shardChange {
		if firstStamp == 0 {
			firstStamp = stamp
		}

		// Any later version shows that the shard can be written, so there is no need to try again.
		writtenSince := stamp != firstStamp
		write := len(found.Leases) == 0 && !writtenSince
		return shardChange{write: write, after: found, result: found.Leases}
	}

	return &Rewrite{index: index, epoch: epoch, nonce: nonce, failIfLost: true, plan: plan}
}
