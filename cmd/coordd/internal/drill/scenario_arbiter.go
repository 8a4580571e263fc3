package drill

import (
	"github.com/coordd/coordd/cmd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/node"
)

var arbiterMajority = scenario{
	Scenario: Scenario{
		Name:        "partition-arbiter-majority",
		Description: "The leader and half of the workers are cut off from the other nodes and the arbiter.",
		Expected: "The other nodes elect a new leader. " +
			"The old leader's authority expires, and its workers stop at their lease deadlines.",
	},
	limit: timings.leaderChange,
	run: func(s *script) {
		leader := s.awaitLeader()
		workers, _ := s.splitWorkers()
		s.phase(s.times.leaderChange(), "leader isolated")
		healed := s.fault("%s cut off from the other nodes and the arbiter", joinNames(append(workers, leader)))
		s.cutOff(leader)
		s.setArbiterFault(subject.Cut, leader)
		s.awaitNewLeader(leader)
		s.wait(s.times.outage() / 2)

		s.phase(noInterruption, "partition healed")
		s.reconnect()
		healed("connectivity restored")
		s.awaitHealthy()
	},
}

var arbiterMinority = scenario{
	Scenario: Scenario{
		Name: "partition-arbiter-minority",
		Description: "One follower and half of the workers are cut off from the other nodes. " +
			"Only that follower reaches the arbiter.",
		Expected: "The leader cannot renew its authority lease. " +
			"The follower takes over and grants leases in fallback mode.",
	},
	limit: timings.takeover,
	run: func(s *script) {
		one := s.randomFollower(s.awaitLeader())
		s.phase(s.times.takeover(), "only one node reaches the arbiter")
		healed := s.fault("%s and half of the workers cut off; the other nodes lose the arbiter", one)
		s.cutOff(one)
		s.setArbiterFault(subject.Cut, s.names(one)...)
		s.awaitMode(node.ModeFallback)
		s.wait(s.times.members().OutageTimeout)

		s.phase(handoverLimit, "partition healed")
		s.reconnect()
		healed("connectivity restored")
		s.requestFailback()
		s.awaitHealthy()
	},
}

var arbiterNeither = scenario{
	Scenario: Scenario{
		Name:        "partition-arbiter-neither",
		Description: "The two sites are cut off from each other, and neither reaches the arbiter.",
		Expected: "Grants and renewals stop, and holders stop at their lease deadlines. " +
			"After the partition heals, Raft resumes or a node takes over.",
		Limit: " after the partition heals",
		NotGuaranteed: map[Invariant]string{
			Continuity: "the outage can outlast a lease",
		},
	},
	limit: timings.takeover,
	run: func(s *script) {
		s.phase(nil, "no serving node")
		healed := s.fault("sites %s and %s cut off from each other and the arbiter", s.sites[0], s.sites[1])
		s.partitionSites()
		s.setArbiterFault(subject.Cut, s.names()...)
		s.wait(s.times.outage())

		s.phase(s.times.takeover(), "partition healed")
		s.reconnect()
		healed("connectivity restored")
		s.awaitGrant()
		s.requestFailback()
		s.awaitHealthy()
	},
}

var arbiterOut = scenario{
	Scenario: Scenario{
		Name:        "arbiter-out",
		Description: "No node can reach the arbiter for several authority lease periods.",
		Expected:    "Service continues. The leader keeps its authority through promises from the other nodes.",
		Limit:       noInterruptionText,
	},
	run: func(s *script) {
		s.phase(noInterruption, "arbiter unreachable")
		healed := s.fault("all nodes cut off from the arbiter")
		s.setArbiterFault(subject.Cut, s.names()...)
		s.wait(s.times.outage())

		s.phase(noInterruption, "arbiter reachable")
		s.reconnect()
		healed("connectivity restored")
		s.awaitHealthy()
	},
}

var arbiterThrottled = scenario{
	Scenario: Scenario{
		Name:        "arbiter-throttled",
		Description: "The arbiter rejects 90% of calls and delays the rest, for several authority lease periods.",
		Expected:    "Service continues. The leader keeps its authority through promises and the calls that succeed.",
		Limit:       noInterruptionText,
	},
	run: func(s *script) {
		s.phase(noInterruption, "arbiter throttled")
		healed := s.fault("arbiter rejects 9 out of 10 calls")
		s.setArbiterFault(subject.Throttled, s.names()...)
		s.wait(s.times.outage())

		s.phase(noInterruption, "throttling ended")
		s.reconnect()
		healed("arbiter accepts all calls again")
		s.awaitHealthy()
	},
}
