package drill

import (
	"context"

	"github.com/coordd/coordd/cmd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/node"
)

var arbiterMajority = scenario{
	Scenario: Scenario{
		Name:        "partition-arbiter-majority",
		Description: "The leader and half of the workers are cut off from the other nodes and the arbiter.",
		Expected:    "The other nodes elect a new leader. The old leader's authority expires, and its workers stop at their lease deadlines.",
	},
	limit: timings.leaderChange,
	run: func(ctx context.Context, r *runner) error {
		leader, err := r.waitForLeader(ctx)
		if err != nil {
			return err
		}
		minority, majority := r.splitWorkers()
		minority, majority = append(minority, leader), append(majority, r.names(leader)...)
		r.events.phase(r.times.leaderChange(), "leader isolated")
		healed := r.events.fault("%s cut off from the other nodes and the arbiter", joinNames(minority))
		err = steps(
			func() error { return r.partition(ctx, minority, majority) },
			func() error { return r.cutArbiter(ctx, leader) },
			func() error {
				return r.waitFor(ctx, r.times.recoveryTimeout(), "a new serving leader", func(v view) bool {
					next := v.leader()
					return next != "" && next != leader
				})
			},
			func() error { return r.waitForGrant(ctx, r.times.recoveryTimeout()) },
			func() error { r.sleep(ctx, r.times.outage()/2); return ctx.Err() },
		)
		if err != nil {
			return err
		}
		r.events.phase(noInterruption, "partition healed")
		if err := r.heal(ctx); err != nil {
			return err
		}
		healed("connectivity restored")
		return r.waitForHealthy(ctx)
	},
}

var arbiterMinority = scenario{
	Scenario: Scenario{
		Name:        "partition-arbiter-minority",
		Description: "One follower and half of the workers are cut off from the other nodes. Only that follower reaches the arbiter.",
		Expected:    "The leader cannot renew its authority lease. The follower takes over and grants leases in fallback mode.",
	},
	limit: timings.takeover,
	run: func(ctx context.Context, r *runner) error {
		leader, err := r.waitForLeader(ctx)
		if err != nil {
			return err
		}
		one := r.randomFollower(leader)
		r.events.phase(r.times.takeover(), "only one node reaches the arbiter")
		healed := r.events.fault("%s and half of the workers cut off; the other nodes lose the arbiter", one)
		err = steps(
			func() error { return r.partitionMinority(ctx, one) },
			func() error { return r.waitForMode(ctx, node.ModeFallback) },
			func() error { r.sleep(ctx, r.times.lease); return ctx.Err() },
		)
		if err != nil {
			return err
		}
		r.events.phase(handoverLimit, "partition healed")
		if err := r.heal(ctx); err != nil {
			return err
		}
		healed("connectivity restored")
		return steps(func() error { return r.waitForMode(ctx, node.ModeRaft) }, func() error { return r.waitForHealthy(ctx) })
	},
}

// partitionMinority cuts off one node and half of the workers. Only that node keeps the arbiter.
func (r *runner) partitionMinority(ctx context.Context, one string) error {
	minority, majority := r.splitWorkers()
	others := r.names(one)
	return steps(
		func() error { return r.partition(ctx, append(minority, one), append(majority, others...)) },
		func() error { return r.cutArbiter(ctx, others...) },
	)
}

var arbiterNeither = scenario{
	Scenario: Scenario{
		Name:        "partition-arbiter-neither",
		Description: "The two sites are cut off from each other, and neither reaches the arbiter.",
		Expected:    "Grants and renewals stop, and holders stop at their lease deadlines. After the partition heals, Raft resumes or a node takes over.",
		Limit:       " after the partition heals",
		NotGuaranteed: map[Invariant]string{
			Continuity: "the outage can outlast a lease",
		},
	},
	limit: timings.takeover,
	run: func(ctx context.Context, r *runner) error {
		one, other := r.splitWorkers()
		r.events.phase(nil, "no serving node")
		healed := r.events.fault("sites %s and %s cut off from each other and the arbiter", r.sites[0], r.sites[1])
		err := steps(
			func() error {
				return r.partition(ctx, append(one, r.namesAt(r.sites[0])...), append(other, r.namesAt(r.sites[1])...))
			},
			func() error { return r.cutArbiter(ctx, r.names()...) },
			func() error { r.sleep(ctx, r.times.outage()); return ctx.Err() },
		)
		if err != nil {
			return err
		}
		r.events.phase(r.times.takeover(), "partition healed")
		if err := r.heal(ctx); err != nil {
			return err
		}
		healed("connectivity restored")
		return steps(func() error { return r.waitForGrant(ctx, r.times.recoveryTimeout()) }, func() error { return r.waitForHealthy(ctx) })
	},
}

var arbiterOut = scenario{
	Scenario: Scenario{
		Name:        "arbiter-out",
		Description: "No node can reach the arbiter for three authority lease periods.",
		Expected:    "Service continues. The leader keeps its authority through promises from the other nodes.",
		Limit:       noInterruptionText,
	},
	run: func(ctx context.Context, r *runner) error {
		r.events.phase(noInterruption, "arbiter unreachable")
		healed := r.events.fault("all nodes cut off from the arbiter")
		if err := r.cutArbiter(ctx, r.names()...); err != nil {
			return err
		}
		r.sleep(ctx, r.times.outage())
		r.events.phase(noInterruption, "arbiter reachable")
		if err := r.heal(ctx); err != nil {
			return err
		}
		healed("connectivity restored")
		return r.waitForHealthy(ctx)
	},
}

var arbiterThrottled = scenario{
	Scenario: Scenario{
		Name:        "arbiter-throttled",
		Description: "The arbiter rejects 90% of calls and delays the rest, for three authority lease periods.",
		Expected:    "Service continues. The leader keeps its authority through promises and the calls that succeed.",
		Limit:       noInterruptionText,
	},
	run: func(ctx context.Context, r *runner) error {
		r.events.phase(noInterruption, "arbiter throttled")
		healed := r.events.fault("arbiter rejects 9 out of 10 calls")
		if err := r.setArbiterFault(ctx, subject.Throttled, r.names()...); err != nil {
			return err
		}
		r.sleep(ctx, r.times.outage())
		r.events.phase(noInterruption, "throttling ended")
		if err := r.heal(ctx); err != nil {
			return err
		}
		healed("arbiter accepts all calls again")
		return r.waitForHealthy(ctx)
	},
}
