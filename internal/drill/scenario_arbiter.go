package drill

import (
	"context"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/drill/subject"
)

var arbiterMajority = scenario{
	Scenario: Scenario{
		Name:        "partition-arbiter-majority",
		Description: "The leader, with half of the workers, is cut off from the other nodes, which reach the arbiter.",
		Expected:    "Those choose another leader, which the arbiter confirms. The old one's window runs out: its workers stop at their own deadlines.",
		Limit:       leaderText,
	},
	play: func(ctx context.Context, s *stage) error {
		leader, err := s.leader(ctx)
		if err != nil {
			return err
		}
		alone, crowd := s.halves()
		alone, crowd = append(alone, leader), append(crowd, s.names(leader)...)
		s.journal.phase(s.times.leaderChange(), "the leader is cut off")
		mended := s.journal.fault("%s are cut off from the others and from the arbiter", list(alone))
		err = steps(
			func() error { return s.partition(ctx, alone, crowd) },
			func() error { return s.cutArbiter(ctx, leader) },
			func() error {
				return s.until(ctx, s.times.recover(), "another node leads and has a window", func(v view) bool {
					next := v.leader()
					return next != "" && next != leader
				})
			},
			func() error { return s.granted(ctx, s.times.recover()) },
			func() error { s.rest(ctx, s.times.several()/2); return ctx.Err() },
		)
		if err != nil {
			return err
		}
		s.journal.phase(noInterruption, "the partition is mended")
		if err := s.mend(ctx); err != nil {
			return err
		}
		mended("all reach each other again")
		return s.whole(ctx)
	},
}

var arbiterMinority = scenario{
	Scenario: Scenario{
		Name:        "partition-arbiter-minority",
		Description: "One node, with half of the workers, is cut off from the others, and it alone reaches the arbiter.",
		Expected:    "The others have a leader but neither the arbiter nor all pledges: its window runs out. The one takes over and grants by the registers, to whoever reaches it.",
		Limit:       takeoverText,
	},
	play: func(ctx context.Context, s *stage) error {
		leader, err := s.leader(ctx)
		if err != nil {
			return err
		}
		one := s.follower(leader)
		s.journal.phase(s.times.takeover(), "one node alone reaches the arbiter")
		mended := s.journal.fault("%s alone, with half of the workers, reaches the arbiter, and nobody else", one)
		err = steps(
			func() error { return s.minority(ctx, one) },
			func() error { return s.mode(ctx, authority.Fallback) },
			func() error { s.rest(ctx, s.times.lease); return ctx.Err() },
		)
		if err != nil {
			return err
		}
		s.journal.phase(handOver, "the partition is mended")
		if err := s.mend(ctx); err != nil {
			return err
		}
		mended("all reach each other and the arbiter again")
		return steps(func() error { return s.mode(ctx, authority.Raft) }, func() error { return s.whole(ctx) })
	},
}

// minority leaves the arbiter to one node, with half of the workers, and cuts it off
// from the others.
func (s *stage) minority(ctx context.Context, one string) error {
	with, against := s.halves()
	others := s.names(one)
	return steps(
		func() error { return s.partition(ctx, append(with, one), append(against, others...)) },
		func() error { return s.cutArbiter(ctx, others...) },
	)
}

var arbiterNeither = scenario{
	Scenario: Scenario{
		Name:        "partition-arbiter-neither",
		Description: "The two sites are cut off from each other, and neither reaches the arbiter.",
		Expected:    "Nobody may grant or renew: holders stop at their own deadlines. Once all reach each other and the arbiter again, whichever is first goes on: the Raft group, or a node that takes over, after a grace.",
		Limit:       "the partition, and then " + takeoverText,
		NotGuaranteed: map[Invariant]string{
			Continuity: "nobody serves for longer than a lease lasts",
		},
	},
	play: func(ctx context.Context, s *stage) error {
		one, other := s.halves()
		s.journal.phase(nil, "nobody has authority")
		mended := s.journal.fault("sites %s and %s are cut off from each other and from the arbiter", s.sites[0], s.sites[1])
		err := steps(
			func() error {
				return s.partition(ctx, append(one, s.at(s.sites[0])...), append(other, s.at(s.sites[1])...))
			},
			func() error { return s.cutArbiter(ctx, s.names()...) },
			func() error { s.rest(ctx, s.times.several()); return ctx.Err() },
		)
		if err != nil {
			return err
		}
		s.journal.phase(s.times.takeover(), "the partition is mended")
		if err := s.mend(ctx); err != nil {
			return err
		}
		mended("all reach each other and the arbiter again")
		return steps(func() error { return s.granted(ctx, s.times.recover()) }, func() error { return s.whole(ctx) })
	},
}

var arbiterOut = scenario{
	Scenario: Scenario{
		Name:        "arbiter-out",
		Description: "No node reaches the arbiter for three authority leases.",
		Expected:    "Nothing: the leader's window rests on the pledges of all nodes instead.",
		Limit:       noneText,
	},
	play: func(ctx context.Context, s *stage) error {
		s.journal.phase(noInterruption, "the arbiter is out")
		mended := s.journal.fault("no node reaches the arbiter")
		if err := s.cutArbiter(ctx, s.names()...); err != nil {
			return err
		}
		s.rest(ctx, s.times.several())
		s.journal.phase(noInterruption, "the arbiter is back")
		if err := s.mend(ctx); err != nil {
			return err
		}
		mended("all nodes reach the arbiter again")
		return s.whole(ctx)
	},
}

var arbiterThrottled = scenario{
	Scenario: Scenario{
		Name:        "arbiter-throttled",
		Description: "The arbiter refuses nine of ten calls for three authority leases, and is slow with the others.",
		Expected:    "Nothing: the leader's window rests on the pledges of all nodes, and on what comes through.",
		Limit:       noneText,
	},
	play: func(ctx context.Context, s *stage) error {
		s.journal.phase(noInterruption, "the arbiter throttles")
		mended := s.journal.fault("the arbiter refuses nine of ten calls")
		if err := s.arbiter(ctx, subject.Throttled, s.names()...); err != nil {
			return err
		}
		s.rest(ctx, s.times.several())
		s.journal.phase(noInterruption, "the arbiter throttles no more")
		if err := s.mend(ctx); err != nil {
			return err
		}
		mended("the arbiter takes all calls again")
		return s.whole(ctx)
	},
}
