package drill

import (
	"fmt"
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
		s.awaitFailback(s.times.members().StableLeader)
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
		Name:        "cloud-lost",
		Description: "Each site in turn is cut off together with its store, one of the arbiter's three.",
		Expected: "The remaining nodes take over through the other two stores and grant within 10 seconds. " +
			"A scheduled job runs once for each of its times.",
	},
	limit: timings.siteLoss,
	skip: func(env Environment) string {
		stores := distinct(env.storeClouds)
		if len(stores) != 3 || stores[0] == "" {
			return fmt.Sprintf("it needs three stores at different sites, but their sites are %q", env.storeClouds)
		}
		members := distinct(env.memberClouds)
		if shared := len(stores) + len(members) - len(distinct(stores, members)); shared < 2 || members[0] == "" {
			return fmt.Sprintf("it needs a --site on every member, and members at two of the sites %q", stores)
		}
		return ""
	},
	run: func(s *script) {
		s.do(s.startJob)
		s.awaitAllStores()
		for _, cloud := range distinct(s.env.storeClouds, s.env.memberClouds) {
			s.loseCloud(cloud)
		}
		s.do(s.finishJob)
	},
}

// distinct returns the sorted union of the lists.
func distinct(lists ...[]string) []string {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(lists...))))
}

func (s *script) awaitAllStores() {
	s.await("every node to use all stores", func(v view) bool {
		return v.healthy() && !slices.ContainsFunc(v, func(l sample) bool { return len(l.failedStores) > 0 })
	})
}

// loseCloud cuts off whatever members and store a cloud has, and restores them.
func (s *script) loseCloud(cloud string) {
	lost := slices.DeleteFunc(s.names(), func(name string) bool { return s.member(name).cloud != cloud })
	left := len(s.members) - len(lost)
	what := lost
	hasStore := slices.Contains(s.env.storeClouds, cloud)
	if hasStore {
		what = append(slices.Clone(lost), "its store")
	}

	s.phase(s.times.siteLoss(), cloud+" lost")
	healed := s.fault("site %s cut off: %s", cloud, joinNames(what))
	s.changeFaults(s.names(), func(m *member) { m.faults.store = cloud })
	s.isolate(lost...)
	cut := s.clock.Now()
	s.awaitGrant()
	s.do(func() error {
		pause := longest(gaps(grantTimes(s.history.History()), cut, s.clock.Now()))
		if pause > cloudLostGrants && left >= len(lost) { // with fewer, a grace period comes first
			return fmt.Errorf("grants paused for %.1fs, more than %v", pause.Seconds(), cloudLostGrants)
		}
		return nil
	})

	s.await("a remaining node to report the lost store", func(v view) bool {
		return slices.ContainsFunc(v, func(l sample) bool {
			return !hasStore || len(l.failedStores) > 0 && !slices.Contains(lost, l.node)
		})
	})
	if left > 1 { // one node forms no Raft group
		s.requestFailback()
	}

	s.wait(settleTime)

	s.phase(noInterruption, cloud+" restored")
	s.reconnect()
	healed("site %s reconnected", cloud)
	s.awaitAllStores()
	s.awaitGrant()
	s.wait(settleTime) // until the leader has recorded the new voters (A4), a takeover needs a whole grace period
}

// loseSite cuts off a site until the others have taken over and failed back.
func (s *script) loseSite(site string, limit *Limit) {
	lost := s.namesAt(site)
	s.phase(limit, "site lost")
	healed := s.fault("site %s cut off: %s", site, joinNames(lost))
	s.isolate(lost...)
	s.awaitMode(node.ModeFallback)

	s.phase(handoverLimit, "new Raft group")
	s.awaitFailback(s.times.members().StableLeader)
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
