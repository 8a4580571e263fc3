package drill

import (
	"context"

	"github.com/coordd/coordd/internal/authority"
)

var leaderKilled = scenario{
	Scenario: Scenario{
		Name:        "leader-killed",
		Description: "The leader's process is killed, and started again with what it keeps: nothing, or its data.",
		Expected:    "Another node leads within a few election timeouts. The arbiter only confirms it.",
		Limit:       leaderText,
	},
	play: func(ctx context.Context, s *stage) error {
		leader, err := s.leader(ctx)
		if err != nil {
			return err
		}
		s.journal.phase(s.times.leaderChange(), "the leader is killed")
		mended := s.journal.fault("%s is killed", leader)
		err = steps(
			func() error { return s.kill(ctx, leader) },
			func() error {
				return s.until(ctx, s.times.recover(), "another node leads and has a window", func(v view) bool {
					next := v.leader()
					return next != "" && next != leader
				})
			},
			func() error { return s.granted(ctx, s.times.recover()) },
			func() error { return s.settle(ctx) },
		)
		if err != nil {
			return err
		}
		s.journal.phase(noInterruption, "it comes back")
		if err := s.startAll(ctx, leader); err != nil {
			return err
		}
		mended("%s starts again, with %s", leader, s.setting.memory())
		return s.whole(ctx)
	},
}

var memoryLost = scenario{
	Scenario: Scenario{
		Name:        "memory-lost",
		Description: "All nodes are killed at once and start again with nothing: no log, no leases.",
		Expected:    "The arbiter's registers remember who had authority. A node takes over, holders present their leases again, and the nodes form a new Raft group.",
		Limit:       takeoverText,
	},
	unfit: func(at Environment) string {
		if !at.forget {
			return "a node has its data in a folder, and so loses no memory"
		}
		return ""
	},
	play: func(ctx context.Context, s *stage) error {
		s.journal.phase(nil, "all nodes are killed")
		mended := s.journal.fault("all nodes are killed")
		err := steps(
			func() error { return s.kill(ctx, s.names()...) },
			func() error { return s.startAll(ctx, s.names()...) },
		)
		if err != nil {
			return err
		}
		s.journal.phase(s.times.takeover(), "they start again, with an empty memory")
		mended("all nodes start again, with an empty memory")
		if err := s.mode(ctx, authority.Fallback); err != nil {
			return err
		}
		s.journal.phase(handOver, "they form a new Raft group")
		return steps(func() error { return s.mode(ctx, authority.Raft) }, func() error { return s.whole(ctx) })
	},
}

var quorumLost = scenario{
	Scenario: Scenario{
		Name:        "quorum-lost",
		Description: "One of two sites, and the majority with it, is cut off from everybody, and comes back later.",
		Expected:    "The nodes that are left are no majority: after the authority lease and a grace they grant by the arbiter's registers, then form a Raft group of their own. Those that come back join it.",
		Limit:       takeoverText,
	},
	unfit: func(at Environment) string {
		if !at.divisive {
			return "no site can be lost with the majority and leave two nodes, which takes four members at least"
		}
		return ""
	},
	play: func(ctx context.Context, s *stage) error {
		doomed := s.doomed()
		site := doomed[s.cfg.chance(0).IntN(len(doomed))]
		lost := s.at(site)
		s.journal.phase(s.times.takeover(), "a site is lost")
		mended := s.journal.fault("site %s is cut off: %s", site, list(lost))
		err := steps(func() error { return s.isolate(ctx, lost...) }, func() error { return s.mode(ctx, authority.Fallback) })
		if err != nil {
			return err
		}
		s.journal.phase(handOver, "the others form a Raft group")
		err = steps(func() error { return s.mode(ctx, authority.Raft) }, func() error { return s.settle(ctx) })
		if err != nil {
			return err
		}
		s.journal.phase(noInterruption, "the site comes back")
		if err := s.mend(ctx); err != nil {
			return err
		}
		mended("site %s is back", site)
		return s.whole(ctx)
	},
}

var planned = scenario{
	Scenario: Scenario{
		Name:        "planned",
		Description: "An operator passes authority to the arbiter's registers, and back.",
		Expected:    "No wait and no grace: the leader finishes what it has begun and writes the leases into the registers itself.",
		Limit:       "1 s each way",
	},
	play: func(ctx context.Context, s *stage) error {
		s.journal.phase(handOver, "authority passes to the registers")
		err := steps(
			func() error { return s.pass(ctx, authority.Fallback) },
			func() error { return s.mode(ctx, authority.Fallback) },
			func() error { return s.settle(ctx) },
		)
		if err != nil {
			return err
		}
		s.journal.phase(handOver, "authority passes back")
		return steps(
			func() error { return s.pass(ctx, authority.Raft) },
			func() error { return s.mode(ctx, authority.Raft) },
			func() error { return s.whole(ctx) },
		)
	},
}
