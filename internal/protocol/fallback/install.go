package fallback

import (
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// This file copies the leases that Raft granted into a shard, at the start of fallback mode. That is
// called an install. The leases come from the leader in a planned handover, or from a survey, which
// collects them from the surviving Raft logs after an unplanned takeover.
//
// Without an install, each holder must restore its own lease with a reclaim, and nothing can be
// granted until all of them have had time to. An install restores all leases at once and closes the
// shard to further reclaims. When all shards are closed, grants can resume. Holders reclaim while
// the install runs, so it merges its leases with the shard's instead of replacing them.

// installedStamp marks an installed lease that has not been renewed since. A lease's stamp is
// normally the register version of its last renewal. No register reaches this version, and JSON
// represents it exactly.
const installedStamp = 1<<53 - 1

// NewInstall returns a Rewrite that moves one shard to epoch, adds the held leases and closes the
// shard in one write (A9). held must contain every valid lease of the shard, and raftEpoch is the
// last epoch in Raft mode. A closed shard stays unchanged, so the first install wins, and a late
// one cannot bring back a lease that has ended since (S10).
//
// The leases are applied as reclaims (A8), except that a lease that an operator has broken stays
// broken (S51), and that each lease keeps its attempt ID (A7).
func NewInstall(
	index uint32, shards leases.Shards, set rules.Set, nonce func() arbiter.Nonce, epoch, raftEpoch uint32,
	held []*leases.Lease,
) *Rewrite {
	plan := func(found table.Shard, stamp uint64) shardChange {
		// Bring the shard up to epoch, which drops its leases if Raft has served since they were
		// written.
		moved := table.MoveShard(set, found, epoch, raftEpoch)
		if !set.On(rules.HandoverReclaims) { // set.On is always true outside tests
			return shardChange{write: true, after: overwritten(moved, held, stamp)}
		}
		if moved.Closed {
			return shardChange{write: false}
		}

		t := table.OpenShard(set, moved, index, shards, stamp)
		added := reclaimAll(t, held)

		after := t.Shard()
		after.Closed = set.On(rules.InstallCloses)
		for i, lease := range after.Leases {
			if original, ok := added[lease.Name]; ok {
				after.Leases[i] = markInstalled(set, lease, original)
			}
		}
		return shardChange{write: true, after: after}
	}

	return &Rewrite{index: index, epoch: epoch, nonce: nonce, plan: plan}
}

// reclaimAll reclaims the held leases in t, and returns those that it has added, by name.
func reclaimAll(t *table.Table, held []*leases.Lease) map[string]*leases.Lease {
	added := map[string]*leases.Lease{}
	for _, lease := range held {
		current, ok := t.Get(lease.Name)
		reclaimedByHolder := ok && current.Token == lease.Token
		if !reclaimedByHolder {
			result := t.Apply(reclaimOp(lease, t.Epoch()))
			if result.Outcome != table.Reclaimed {
				continue // for example, the shard has a later lease of that name
			}
			added[lease.Name] = lease
		}

		if lease.Broken {
			t.Apply(table.Op{Kind: table.KindBreak, Epoch: t.Epoch(), Name: lease.Name, Token: lease.Token})
		}
	}
	return added
}

// reclaimOp returns the op with which the holder would reclaim lease in epoch.
func reclaimOp(lease *leases.Lease, epoch uint32) table.Op {
	return table.Op{
		Kind:       table.KindReclaim,
		Epoch:      epoch,
		Name:       lease.Name,
		Session:    lease.Session,
		Token:      lease.Token,
		TTL:        lease.TTL,
		Owner:      lease.Owner,
		Attributes: lease.Attributes,
		AcquiredAt: lease.AcquiredAt,
	}
}

// markInstalled returns a copy of a reclaimed lease, with installedStamp and the attempt ID that the
// original had in Raft.
//
// The ID identifies the acquire that was granted. With it, a client that missed its grant can retry
// instead of waiting for a TTL (A7). That is safe because the client measures the TTL from its first
// request, which preceded the epoch, and never retries an attempt that it withdrew or released (S47).
func markInstalled(set rules.Set, reclaimed, original *leases.Lease) *leases.Lease {
	installed := *reclaimed
	installed.Stamp = installedStamp
	if set.On(rules.InstallAttempts) {
		installed.Attempt = original.Attempt
	}
	return &installed
}

// overwritten replaces the shard's leases with held. That is unsafe, and happens only in a test that
// disables the rule HandoverReclaims.
func overwritten(shard table.Shard, held []*leases.Lease, stamp uint64) table.Shard {
	shard.Leases = slices.Clone(held)
	for i, lease := range shard.Leases {
		copied := *lease
		copied.Stamp = stamp
		shard.Leases[i] = &copied
	}
	return shard
}
