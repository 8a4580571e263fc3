package node

import (
	"cmp"
	"context"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/faults"
)

// betterDiskFactor is how many times less delay a successor's disk must have. A transfer moves every
// client and restarts every TTL, which a slightly better disk is not worth.
const betterDiskFactor = 4

// avoidSlowDisk passes leadership on while this node's disk is slow and another voter's is not (V41).
// Every commit waits for the leader's disk, but not for that of any one follower (N10).
func (ms *membership) avoidSlowDisk() {
	for ms.ctx.Err() == nil && ms.cfg.hooks.Rules.On(rules.TransferSlowDisk) {
		ms.pause(ms.cfg.ElectionTimeout)

		g := ms.local.leadingGroup()
		if g == nil {
			continue
		}

		if successor, found := ms.successorWithBetterDisk(g); found {
			ms.leaveSlowDisk(g, successor)
		}
	}
}

// successorWithBetterDisk returns the voter that should lead instead of this node, if there is one.
func (ms *membership) successorWithBetterDisk(g *group) (directory.Peer, bool) {
	ownDelay := ms.faults.DiskDelay()
	if ownDelay < faults.SlowDisk {
		return directory.Peer{}, false
	}

	successors := slices.DeleteFunc(ms.dir.Reachable(), func(peer directory.Peer) bool {
		server, inGroup := g.Server(peer.ID)
		votes := inGroup && server.Suffrage == raft.Voter
		betterDisk := betterDiskFactor*peer.DiskDelay <= ownDelay
		lacksArbiter := peer.NoArbiter && ms.driver.inUse()
		unfit := peer.Stopping || lacksArbiter || ms.faults.LinkUnstable(peer.Name)

		return !votes || !betterDisk || unfit
	})
	if len(successors) == 0 {
		return directory.Peer{}, false
	}

	// The nearest one keeps the latency of most clients as it is.
	byRoundTrip := func(a, b directory.Peer) int { return cmp.Compare(a.RoundTrip, b.RoundTrip) }

	return slices.MinFunc(successors, byRoundTrip), true
}

func (ms *membership) leaveSlowDisk(g *group, successor directory.Peer) {
	ctx, cancel := context.WithTimeout(ms.ctx, 4*ms.cfg.ElectionTimeout)
	defer cancel()

	ms.log.Warn("transferring leadership to a member with a faster disk", "to", successor.Name)

	if _, err := ms.transferLeadership(ctx, g, successor.Name); err != nil {
		ms.log.Warn("failed to transfer leadership", "err", err)
	}
}
