package drill

import (
	"context"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/drill/subject"
)

var arbiterMajority = scenario{
	Scenario: Scenario{
		Name:        "partition-arbiter-majority",
		Description: "The leader and half of the workers are cut off from the other nodes and the arbiter.",
		Expected:    "The other nodes elect a new leader. The old leader's authority expires, and its workers stop at their lease deadlines.",
	},
	limit: timings.leaderChange,
	run: func(ctx context.Context, s *runner) error {
		leader, err := s.waitForLeader(ctx)
		if err != nil {
			return err
		}
		minority, majority := s.splitWorkers()
		minority, majority = append(minority, leader), append(majority, s.names(leader)...)
		s.events.phase(s.times.leaderChange(), "leader isolated")
		healed := s.events.fault("%s cut off from the other nodes and the arbiter", joinNames(minority))
		err = steps(
			func() error { return s.partition(ctx, minority, majority) },
			func() error { return s.cutArbiter(ctx, leader) },
			func() error {
				return s.waitFor(ctx, s.times.recoveryTimeout(), "a new serving leader", func(v view) bool {
					next := v.leader()
					return next != "" && next != leader
				})
			},
			func() error { return s.waitForGrant(ctx, s.times.recoveryTimeout()) },
			func() error { s.sleep(ctx, s.times.outage()/2); return ctx.Err() },
		)
		if err != nil {
			return err
		}
		s.events.phase(noInterruption, "partition healed")
		if err := s.heal(ctx); err != nil {
			return err
		}
		healed("connectivity restored")
		return s.waitForHealthy(ctx)
	},
}

var arbiterMinority = scenario{
	Scenario: Scenario{
		Name:        "partition-arbiter-minority",
		Description: "One follower and half of the workers are cut off from the other nodes. Only that follower reaches the arbiter.",
		Expected:    "The leader cannot renew its authority lease. The follower takes over and grants leases in fallback mode.",
	},
	limit: timings.takeover,
	run: func(ctx context.Context, s *runner) error {
		leader, err := s.waitForLeader(ctx)
		if err != nil {
			return err
		}
		one := s.randomFollower(leader)
		s.events.phase(s.times.takeover(), "only one node reaches the arbiter")
		healed := s.events.fault("%s and half of the workers cut off; the other nodes lose the arbiter", one)
		err = steps(
			func() error { return s.partitionMinority(ctx, one) },
			func() error { return s.waitForMode(ctx, authority.Fallback) },
			func() error { s.sleep(ctx, s.times.lease); return ctx.Err() },
		)
		if err != nil {
			return err
		}
		s.events.phase(handoverLimit, "partition healed")
		if err := s.heal(ctx); err != nil {
			return err
		}
		healed("connectivity restored")
		return steps(func() error { return s.waitForMode(ctx, authority.Raft) }, func() error { return s.waitForHealthy(ctx) })
	},
}

// partitionMinority cuts off one node and half of the workers. Only that node keeps the arbiter.
func (s *runner) partitionMinority(ctx context.Context, one string) error {
	minority, majority := s.splitWorkers()
	others := s.names(one)
	return steps(
		func() error { return s.partition(ctx, append(minority, one), append(majority, others...)) },
		func() error { return s.cutArbiter(ctx, others...) },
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
	run: func(ctx context.Context, s *runner) error {
		one, other := s.splitWorkers()
		s.events.phase(nil, "no serving node")
		healed := s.events.fault("sites %s and %s cut off from each other and the arbiter", s.sites[0], s.sites[1])
		err := steps(
			func() error {
				return s.partition(ctx, append(one, s.namesAt(s.sites[0])...), append(other, s.namesAt(s.sites[1])...))
			},
			func() error { return s.cutArbiter(ctx, s.names()...) },
			func() error { s.sleep(ctx, s.times.outage()); return ctx.Err() },
		)
		if err != nil {
			return err
		}
		s.events.phase(s.times.takeover(), "partition healed")
		if err := s.heal(ctx); err != nil {
			return err
		}
		healed("connectivity restored")
		return steps(func() error { return s.waitForGrant(ctx, s.times.recoveryTimeout()) }, func() error { return s.waitForHealthy(ctx) })
	},
}

var arbiterOut = scenario{
	Scenario: Scenario{
		Name:        "arbiter-out",
		Description: "No node can reach the arbiter for three authority lease periods.",
		Expected:    "Service continues. The leader keeps its authority through promises from the other nodes.",
		Limit:       noInterruptionText,
	},
	run: func(ctx context.Context, s *runner) error {
		s.events.phase(noInterruption, "arbiter unreachable")
		healed := s.events.fault("all nodes cut off from the arbiter")
		if err := s.cutArbiter(ctx, s.names()...); err != nil {
			return err
		}
		s.sleep(ctx, s.times.outage())
		s.events.phase(noInterruption, "arbiter reachable")
		if err := s.heal(ctx); err != nil {
			return err
		}
		healed("connectivity restored")
		return s.waitForHealthy(ctx)
	},
}

var arbiterThrottled = scenario{
	Scenario: Scenario{
		Name:        "arbiter-throttled",
		Description: "The arbiter rejects 90% of calls and delays the rest, for three authority lease periods.",
		Expected:    "Service continues. The leader keeps its authority through promises and the calls that succeed.",
		Limit:       noInterruptionText,
	},
	run: func(ctx context.Context, s *runner) error {
		s.events.phase(noInterruption, "arbiter throttled")
		healed := s.events.fault("arbiter rejects 9 out of 10 calls")
		if err := s.setArbiterFault(ctx, subject.Throttled, s.names()...); err != nil {
			return err
		}
		s.sleep(ctx, s.times.outage())
		s.events.phase(noInterruption, "throttling ended")
		if err := s.heal(ctx); err != nil {
			return err
		}
		healed("arbiter accepts all calls again")
		return s.waitForHealthy(ctx)
	},
}
