package drill

import (
	"context"
	"slices"
	"time"

	"github.com/coordd/coordd/node"
)

var leaderKilled = scenario{
	Scenario: Scenario{
		Name:        "leader-killed",
		Description: "The leader is killed and later restarted.",
		Expected:    "Another node becomes leader within a few election timeouts, without a takeover.",
	},
	limit: timings.leaderChange,
	run: func(ctx context.Context, r *runner) error {
		leader, err := r.waitForLeader(ctx)
		if err != nil {
			return err
		}
		r.events.phase(r.times.leaderChange(), "leader killed")
		healed := r.events.fault("%s killed", leader)
		err = steps(
			func() error { return r.kill(ctx, leader) },
			func() error {
				return r.waitFor(ctx, r.times.recoveryTimeout(), "a new serving leader", func(v view) bool {
					next := v.leader()
					return next != "" && next != leader
				})
			},
			func() error { return r.waitForGrant(ctx, r.times.recoveryTimeout()) },
			func() error { return r.settle(ctx) },
		)
		if err != nil {
			return err
		}
		r.events.phase(noInterruption, "old leader restarted")
		if err := r.restart(ctx, leader); err != nil {
			return err
		}
		healed("%s restarted with %s", leader, r.env.restartData())
		return r.waitForHealthy(ctx)
	},
}

var memoryLost = scenario{
	Scenario: Scenario{
		Name:        "memory-lost",
		Description: "All nodes are killed at once and restart without their logs and leases.",
		Expected:    "The arbiter still records the epoch. A node takes over, holders reclaim their leases, and the nodes form a new Raft group.",
	},
	limit: timings.takeover,
	skip: func(env Environment) string {
		if !env.inMemory {
			return "it needs in-memory nodes, but a node has a data directory"
		}
		return ""
	},
	run: func(ctx context.Context, r *runner) error {
		r.events.phase(nil, "cluster down")
		healed := r.events.fault("all nodes killed")
		err := steps(
			func() error { return r.kill(ctx, r.names()...) },
			func() error { return r.restart(ctx, r.names()...) },
		)
		if err != nil {
			return err
		}
		r.events.phase(r.times.takeover(), "cluster restarted")
		healed("all nodes restarted with no data")
		if err := r.waitForMode(ctx, node.ModeFallback); err != nil {
			return err
		}
		r.events.phase(handoverLimit, "new Raft group")
		return steps(func() error { return r.waitForMode(ctx, node.ModeRaft) }, func() error { return r.waitForHealthy(ctx) })
	},
}

var quorumLost = scenario{
	Scenario: Scenario{
		Name:        "quorum-lost",
		Description: "One of two sites is cut off, so Raft loses its quorum. The site returns later.",
		Expected:    "The remaining nodes take over, recover the leases from their logs and grant again. They then form a new Raft group, which the returning nodes join.",
	},
	limit: timings.siteLoss,
	skip: func(env Environment) string {
		if !env.canLoseSite {
			return "it needs at least four members, placed so that losing a site leaves two or more without a quorum"
		}
		return ""
	},
	run: func(ctx context.Context, r *runner) error {
		sites := r.losableSites()
		return r.loseSite(ctx, sites[r.cfg.newRand(0).IntN(len(sites))], r.times.siteLoss())
	},
}

// cloudLostGrants is the time within which a free name must be granted after the loss of a cloud.
// Unlike a phase's limit, it fails the drill.
const cloudLostGrants = 10 * time.Second

var cloudLost = scenario{
	Scenario: Scenario{
		Name:        "cloud-lost",
		Description: "One of two sites is cut off together with its store, one of the arbiter's three. The site returns later.",
		Expected:    "The remaining nodes take over through the other two stores and grant within 10 seconds. In the end, every node uses all three stores again.",
	},
	limit:      timings.siteLoss,
	replicated: true,
	skip: func(env Environment) string {
		if env.staging {
			return "it needs its own in-memory stores"
		}
		return ""
	},
	run: func(ctx context.Context, r *runner) error {
		site := r.sites[r.cfg.newRand(0).IntN(len(r.sites))]
		healed := r.events.fault("the store at site %s stops responding", site)
		r.stores.Cut(site)
		err := r.loseSite(ctx, site, r.times.siteLoss(), func() error { return r.waitForGrant(ctx, cloudLostGrants) })
		if err != nil {
			return err
		}
		err = r.waitFor(ctx, r.times.recoveryTimeout(), "every node to use all stores", func(v view) bool {
			return v.healthy() && !slices.ContainsFunc(v, func(s sample) bool { return s.failedStores > 0 })
		})
		if err == nil {
			healed("every node uses the store at site %s again", site)
		}
		return err
	},
}

// loseSite cuts off a site until the others have taken over and failed back. The checks run as soon
// as the site is lost.
func (r *runner) loseSite(ctx context.Context, site string, limit *Limit, checks ...func() error) error {
	lost := r.namesAt(site)
	r.events.phase(limit, "site lost")
	healed := r.events.fault("site %s cut off: %s", site, joinNames(lost))
	err := steps(
		func() error { return r.isolate(ctx, lost...) },
		func() error { return steps(checks...) },
		func() error { return r.waitForMode(ctx, node.ModeFallback) },
	)
	if err != nil {
		return err
	}
	r.events.phase(handoverLimit, "new Raft group")
	err = steps(func() error { return r.waitForMode(ctx, node.ModeRaft) }, func() error { return r.settle(ctx) })
	if err != nil {
		return err
	}
	r.events.phase(noInterruption, "site restored")
	if err := r.heal(ctx); err != nil {
		return err
	}
	healed("site %s reconnected", site)
	return r.waitForHealthy(ctx)
}

var planned = scenario{
	Scenario: Scenario{
		Name:        "planned",
		Description: "An operator switches the cluster to fallback mode and back to Raft.",
		Expected:    "There is no grace period. The leader finishes its pending requests and copies the leases to the arbiter.",
		Limit:       "1s each way",
	},
	run: func(ctx context.Context, r *runner) error {
		r.events.phase(handoverLimit, "handover to fallback")
		err := steps(
			func() error { return r.handOver(ctx, node.ModeFallback) },
			func() error { return r.waitForMode(ctx, node.ModeFallback) },
			func() error { return r.settle(ctx) },
		)
		if err != nil {
			return err
		}
		r.events.phase(handoverLimit, "failback to Raft")
		return steps(
			func() error { return r.handOver(ctx, node.ModeRaft) },
			func() error { return r.waitForMode(ctx, node.ModeRaft) },
			func() error { return r.waitForHealthy(ctx) },
		)
	},
}
