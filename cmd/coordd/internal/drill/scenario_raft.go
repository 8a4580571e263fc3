package drill

import (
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
	run: func(s *script) {
		leader := s.awaitLeader()
		s.phase(s.times.leaderChange(), "leader killed")
		healed := s.fault("%s killed", leader)
		s.kill(leader)
		s.awaitNewLeader(leader)
		s.wait(settleTime)

		s.phase(noInterruption, "old leader restarted")
		s.restart(leader)
		healed("%s restarted with %s", leader, s.env.restartData())
		s.awaitHealthy()
	},
}

var memoryLost = scenario{
	Scenario: Scenario{
		Name:        "memory-lost",
		Description: "All nodes are killed at once and restart without their logs and leases.",
		Expected: "The arbiter still records the epoch. A node takes over, holders reclaim their leases, " +
			"and the nodes form a new Raft group.",
	},
	limit: timings.takeover,
	skip: func(env Environment) string {
		if !env.inMemory {
			return "it needs in-memory nodes, but a node has a data directory"
		}
		return ""
	},
	run: func(s *script) {
		s.phase(nil, "cluster down")
		healed := s.fault("all nodes killed")
		s.kill(s.names()...)
		s.restart(s.names()...)

		s.phase(s.times.takeover(), "cluster restarted")
		healed("all nodes restarted with no data")
		s.awaitMode(node.ModeFallback)

		s.phase(handoverLimit, "new Raft group")
		s.awaitMode(node.ModeRaft)
		s.awaitHealthy()
	},
}

var quorumLost = scenario{
	Scenario: Scenario{
		Name:        "quorum-lost",
		Description: "One of two sites is cut off, so Raft loses its quorum. The site returns later.",
		Expected: "The remaining nodes take over, recover the leases from their logs and grant again. " +
			"They then form a new Raft group, which the returning nodes join.",
	},
	limit: timings.siteLoss,
	skip: func(env Environment) string {
		if !env.canLoseSite {
			return "it needs at least four members, placed so that losing a site leaves two or more without a quorum"
		}
		return ""
	},
	run: func(s *script) {
		sites := s.losableSites()
		s.loseSite(sites[s.cfg.newRand(0).IntN(len(sites))], s.times.siteLoss())
	},
}

// cloudLostGrants is the time within which a free name must be granted after the loss of a cloud.
// Unlike a phase's limit, it fails the drill.
const cloudLostGrants = 10 * time.Second

var cloudLost = scenario{
	Scenario: Scenario{
		Name: "cloud-lost",
		Description: "One of two sites is cut off together with its store, one of the arbiter's three. " +
			"The site returns later.",
		Expected: "The remaining nodes take over through the other two stores and grant within 10 seconds. " +
			"In the end, every node uses all three stores again.",
	},
	limit:      timings.siteLoss,
	replicated: true,
	skip:       localOnly("it needs its own in-memory stores"),
	run: func(s *script) {
		site := s.sites[s.cfg.newRand(0).IntN(len(s.sites))]
		healed := s.fault("the store at site %s stops responding", site)
		if s.err == nil {
			s.stores.Cut(site)
		}
		s.loseSite(site, s.times.siteLoss(), func() error { return s.waitForGrant(s.ctx, cloudLostGrants) })
		s.await("every node to use all stores", func(v view) bool {
			return v.healthy() && !slices.ContainsFunc(v, func(s sample) bool { return s.failedStores > 0 })
		})
		healed("every node uses the store at site %s again", site)
	},
}

// loseSite cuts off a site until the others have taken over and failed back. The checks run as soon
// as the site is lost.
func (s *script) loseSite(site string, limit *Limit, checks ...func() error) {
	lost := s.namesAt(site)
	s.phase(limit, "site lost")
	healed := s.fault("site %s cut off: %s", site, joinNames(lost))
	s.isolate(lost...)
	for _, check := range checks {
		s.do(check)
	}
	s.awaitMode(node.ModeFallback)

	s.phase(handoverLimit, "new Raft group")
	s.awaitMode(node.ModeRaft)
	s.wait(settleTime)

	s.phase(noInterruption, "site restored")
	s.reconnect()
	healed("site %s reconnected", site)
	s.awaitHealthy()
}

var planned = scenario{
	Scenario: Scenario{
		Name:        "planned",
		Description: "An operator switches the cluster to fallback mode and back to Raft.",
		Expected: "There is no grace period. " +
			"The leader finishes its pending requests and copies the leases to the arbiter.",
		Limit: "1s each way",
	},
	run: func(s *script) {
		s.phase(handoverLimit, "handover to fallback")
		s.switchMode(node.ModeFallback)
		s.wait(settleTime)

		s.phase(handoverLimit, "failback to Raft")
		s.switchMode(node.ModeRaft)
		s.awaitHealthy()
	},
}
