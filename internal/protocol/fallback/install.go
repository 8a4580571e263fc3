package fallback

import (
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// installedStamp marks an installed lease that has not been renewed since. No register reaches this
// version, and JSON represents it exactly.
const installedStamp = 1<<53 - 1

// NewInstall returns a Rewrite that moves one shard to epoch, adds the held leases and closes the
// shard in one write (A9). held must contain every valid lease of the shard, as found by a handover
// or a survey. A closed shard stays unchanged, so the first install wins (S10).
//
// The leases are applied as reclaims (A8), with two differences. A broken lease stays broken (S51).
// Each lease also keeps its attempt ID, so a client that missed its grant can retry instead of
// waiting for a TTL (A7). This is safe because the client measures the TTL from its first request,
// which preceded the epoch. Clients never retry an attempt that they withdrew or released (S47).
func NewInstall(
	index uint32, shards leases.Shards, set rules.Set, nonce func() arbiter.Nonce, epoch, raftEpoch uint32,
	held []*leases.Lease,
) *Rewrite {
	return &Rewrite{
		index: index, epoch: epoch, nonce: nonce,
		change: func(found table.Shard, stamp uint64) (table.Shard, bool, []*leases.Lease) {
			moved := table.MoveShard(set, found, epoch, raftEpoch)
			if !set.On(rules.HandoverReclaims) {
				return overwritten(moved, held, stamp), true, nil
			}
			if moved.Closed {
				return found, false, nil
			}
			t := table.OpenShard(set, moved, index, shards, stamp)
			reclaimed := reclaimAll(t, held)
			after := t.Shard()
			after.Closed = set.On(rules.InstallCloses)
			for i, l := range after.Leases {
				if from := reclaimed[l.Name]; from != nil {
					installed := *l
					installed.Stamp = installedStamp
					if set.On(rules.InstallAttempts) {
						installed.Attempt = from.Attempt
					}
					after.Leases[i] = &installed
				}
			}
			return after, true, nil
		},
	}
}

// reclaimAll reclaims the held leases in t and returns those that were accepted, by name.
func reclaimAll(t *table.Table, held []*leases.Lease) map[string]*leases.Lease {
	reclaimed := map[string]*leases.Lease{}
	for _, l := range held {
		// The holder may have reclaimed the lease already.
		if h, ok := t.Get(l.Name); !ok || h.Token != l.Token {
			r := t.Apply(table.Op{
				Kind: table.KindReclaim, Epoch: t.Epoch(), Name: l.Name, Session: l.Session, Token: l.Token,
				TTL: l.TTL, Owner: l.Owner, Attributes: l.Attributes, AcquiredAt: l.AcquiredAt,
			})
			if r.Outcome != table.Reclaimed {
				continue
			}
			reclaimed[l.Name] = l
		}
		if l.Broken {
			t.Apply(table.Op{Kind: table.KindBreak, Epoch: t.Epoch(), Name: l.Name, Token: l.Token})
		}
	}
	return reclaimed
}

// overwritten replaces the shard's leases. It is used only if HandoverReclaims is disabled.
func overwritten(s table.Shard, held []*leases.Lease, stamp uint64) table.Shard {
	s.Leases = slices.Clone(held)
	for i, l := range s.Leases {
		copied := *l
		copied.Stamp = stamp
		s.Leases[i] = &copied
	}
	return s
}
