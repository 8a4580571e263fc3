package sim

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
)

// A cluster that never grants a lease breaks no safety invariant. Every run therefore ends with a
// check of liveness: all faults stop, and a client tries to acquire a lease until the cluster is back
// in its normal state. In that state, Raft mode, one Raft leader grants all leases. In the other,
// fallback mode, any node grants them through the arbiter's registers.

// checkRecovery checks the promise that once the faults end, the cluster returns to full service
// within a limited time, and without any repair of its data or membership by an operator.
func (s *Sim) checkRecovery() {
	s.heal()
	s.probe()

	limit := s.recoveryLimit()
	s.play(s.now + limit)
	if !s.recovered {
		s.violate("live", "cluster did not recover within %v after the faults ended", limit)
	}
}

// recoveryLimit returns how long the cluster may take to recover.
func (s *Sim) recoveryLimit() time.Duration {
	// The longest way back has four steps: a takeover into fallback mode, a grace period in which the
	// old leases run out, the forming of a new Raft group, and the import of the leases into it. The
	// grace period lasts for the ceiling, which is the longest allowed TTL. Allow for it twice, and
	// for the messages and writes that are still delayed.
	gracePeriod := leases.AddDrift(s.root.Ceiling())
	longestWay := 4*s.lease + s.rebootstrapAfter + gracePeriod
	limit := 2*longestWay + s.profile.LateBy

	// Attempts to return to Raft mode back off after a failure, and the current one may fail too.
	if failback := s.root.Failback; failback != (authority.FailbackState{}) {
		limit += authority.FailbackBackoff(failback.Failures + 1)
	}

	// The wait for a stable leader may have doubled several times.
	if s.profile.Damped {
		limit += longestStabilityWait
	}
	return limit
}

const longestStabilityWait = 400 * time.Second

// heal ends the faults, and starts the nodes that are down.
func (s *Sim) heal() {
	s.healed = true
	if s.tracing {
		s.trace("all faults end")
	}

	// Restore the network, and let a leader notice again when it has lost its quorum.
	s.reconnectAll()
	s.clientCut = [maxClients][maxNodes]Time{}
	s.responsesCut = [maxNodes][maxClients]Time{}
	s.leaderLease = s.contactTimeout()

	// Remove the hooks of scripts.
	s.arbiter.delayWrite = nil
	s.arbiter.delayRead = nil
	s.arbiter.rootHiddenFrom = nil
	s.delayPromise = nil
	s.delayLogRead = nil
	s.delayResult = nil

	// Stop the random faults. LoseSurvey stays, because a survey, which collects the leases from the
	// Raft logs after a takeover, only shortens the grace period.
	s.profile.Lose = 0
	s.profile.LoseResponse = 0
	s.profile.LateWrite = 0
	s.profile.Duplicate = 0
	s.profile.Misroute = 0
	s.profile.LateMessage = 0
	s.profile.SlowBatch = 0

	for _, c := range s.clients {
		c.pinned = false
		s.resume(&c.process)
	}

	for _, n := range s.nodes {
		s.resume(&n.process)
		n.arbiterFaults = arbiterFaults{}
		if !n.up {
			n.start()
		}
		n.scheduleDrive()
	}
}

// probe tries to acquire a lease, again and again, until that shows that the cluster has recovered.
func (s *Sim) probe() {
	const wait, noWait = true, false // whether an acquire queues

	// A handover, the planned change to fallback mode, pins the cluster there until an operator
	// allows the return. One may have finished since the last probe.
	for _, n := range s.nodes {
		n.machine.Unpin()
	}

	c := s.clients[probeClient]
	if s.profile.usesDelegation() {
		if sub := c.attempts[delegated]; sub == nil || sub.holder.Err() != nil {
			c.begin(delegated, time.Second, wait)
		}
	}

	a := c.attempts[probe]
	holding := a != nil && !a.ended && a.valid()
	switch {
	case holding && s.showsRecovery(a):
		s.recovered = true
		return
	case holding: // too early, so try again for a newer grant
		a.relinquish(release)
	case c.needsAttempt(probe):
		c.begin(probe, s.lease, noWait)
	}

	s.after(s.lease/4, nil, driver, s.probe)
}

// showsRecovery reports whether a's lease was granted in the current Raft epoch of a healthy cluster.
// If the run uses delegation, some client must also hold the delegated name.
func (s *Sim) showsRecovery(a *attempt) bool {
	// A token's high part is the epoch of its grant, and RaftEpoch is the one in which Raft mode
	// began.
	grantedByRaft := s.root.Mode == authority.Raft && a.holder.Token().Epoch() >= s.root.RaftEpoch
	if !grantedByRaft || !s.healthy() {
		return false
	}

	if !s.profile.usesDelegation() {
		return true
	}
	return slices.ContainsFunc(s.histories[delegated].holders, (*attempt).valid)
}

// healthy reports whether all nodes vote in the current Raft group and exactly one may serve. A
// leader may do so while its window, in which no other node can take over, is open.
func (s *Sim) healthy() bool {
	openWindows := 0
	for _, n := range s.nodes {
		if n.windowOpen() {
			openWindows++
		}
		if srv := n.server; srv == nil || srv.group.id != s.root.Group || !srv.isVoter() {
			return false
		}
	}
	return openWindows == 1
}
