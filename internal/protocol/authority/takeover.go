package authority

import (
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// A takeover moves authority from a Raft leader that has stopped to fallback mode, in which every
// node serves leases from the arbiter, an external store (docs/design/protocol.md, section 5). The
// leader may in fact still be running, so a node must be sure that its window, the period in which
// it may serve, has closed:
//
//   - The node's own promise not to take over has expired (T1).
//   - The root register, which the leader writes to extend its window, has been unchanged for one
//     authority lease (T2).
//   - The node's CAS from that version succeeds (T3).
//
// Most other conditions here only avoid a takeover that is needless or would do harm. A grace
// period follows, in which nothing new is granted, because the arbiter does not know the old leases
// yet.
//
// The takeover candidates are the nodes that the root register allows to take over. A leader that
// cannot write the register extends its window by getting a promise from each of them.

// takeOver enters fallback mode once the root register has been unchanged long enough (T1 to T3).
func (m *Machine) takeOver(now clock.Instant) Action {
	if !m.mayTakeOver(now) {
		return nil
	}

	delay := m.takeoverDelay(now)

	// windowsClosed is one authority lease plus clock drift after this node first saw the current
	// version, and unchangedTo is the start of the latest read that still found it. Here and below,
	// m.on is always true outside tests.
	if m.on(rules.TakeoverWait) && m.unchangedTo.Before(m.windowsClosed.Add(delay)) {
		return nil // the leader's window may still be open (T2)
	}
	if m.on(rules.TakeoverPromise) && now.Before(m.promisedUntil.Add(delay)) {
		return nil // this node promised the leader to wait (T1)
	}

	// Lost writes of this node's heartbeat register suggest that the takeover would be lost too.
	writesMayHang := m.heartbeat.lostWrites >= hangingAfter || !m.ArbiterReachable(now)
	if m.on(rules.TakeoverWritable) && writesMayHang && m.root.Mode == Raft && !m.Forcing() {
		return nil // a takeover with an unknown outcome would block this node's promises (V30)
	}

	next := m.fallbackRoot(errors.New("the leader stopped during the import"))
	reason := Takeover
	if m.leavesRaft(now) {
		reason = Unstable
	}
	if m.Forcing() {
		reason = Forced
		if m.on(rules.SurveyForced) {
			// A window may still be open, so a survey, which collects the leases from these voters'
			// logs to end the grace period early, could miss a grant (A3).
			next.Voters = nil
		}
	}
	next.recordTransition(m.cfg.Name, reason, m.node.Now)

	return m.write(now, forTakeover, next)
}

// fallbackRoot returns the root register of the next fallback epoch. If that ends an import, the
// copying of the leases back into Raft, it records that failure with the given cause.
func (m *Machine) fallbackRoot(cause error) Root {
	next := m.root.clone()
	next.Epoch++
	next.Mode = Fallback
	next.Owner = Owner{Node: m.cfg.Name}

	// An import starts after the grace period and grants nothing, so no new one is needed (V6).
	next.GraceDone = m.root.Mode == Importing

	if next.Failback.Started {
		next.Failback = next.Failback.failed(cause)
	}

	return next
}

// mayTakeOver reports whether this node is eligible to take over, timing aside.
func (m *Machine) mayTakeOver(now clock.Instant) bool {
	root := &m.root
	if !root.Claimed() || m.rootErr != nil || root.Epoch >= tokens.MaxEpoch {
		return false
	}

	switch root.Mode {
	case Raft:
		if m.on(rules.Forced) && m.Forcing() {
			return true // an operator can use any node (V4)
		}

		// The leader does not need every node's promise, so usually only candidates can take over.
		eligible := slices.Contains(root.Candidates, m.cfg.Name) || m.awaitsPromiseLimit()

		return eligible && !m.leaderMayServe(now)

	case Importing:
		// No window is open during an import, so any node may take over (V3).
		eligible := m.on(rules.ImportingTakeover) || slices.Contains(root.Candidates, m.cfg.Name)

		return eligible && !m.importing()
	}

	return false
}

// leaderMayServe reports whether a live leader may still open a window, or transfer leadership to a
// node that can (V2). Safety does not depend on it.
func (m *Machine) leaderMayServe(now clock.Instant) bool {
	// Raft and the peers keep reporting a lost leader for a while, so a lost quorum overrides them.
	if !m.node.HasLeader || m.quorumLost() {
		return false
	}

	return !m.leavesRaft(now) && !m.stranded(now) && !m.leaderUnstable(now)
}

// quorumLost reports whether the voters that this node reaches can neither keep a leader nor elect
// one (V34).
func (m *Machine) quorumLost() bool {
	return m.on(rules.TakeoverQuorumLost) && m.node.QuorumLost && m.node.Group == m.root.Group
}

// stranded reports whether this node is the only voter and has had no window for a long
// time. That happens if a recovered log has a lower term than the root register's owner. The node
// cannot transfer leadership, and its peers do not take over because they see a leader (V11).
func (m *Machine) stranded(now clock.Instant) bool {
	l := m.leader
	if l == nil || len(m.node.VoterNames) != 1 || !l.lacksWindow() {
		return false
	}

	return now.Sub(l.closedSince) >= m.durations.StrandedTimeout
}

// leaderUnstable reports whether this follower should disregard a leader that was elected after the
// last write of the root register. A site that flaps wins elections, but never serves for long
// (V25). The exception ends shortly after a takeover is due, so that a leadership transfer or the
// arbiter's return causes no takeover.
func (m *Machine) leaderUnstable(now clock.Instant) bool {
	electedSinceWrite := m.node.Term > m.root.Owner.Term
	if !m.on(rules.TakeoverUnstable) || !electedSinceWrite || m.leader != nil {
		return false
	}

	due := max(m.windowsClosed, m.promisedUntil).Add(m.takeoverDelay(now))

	return now.Before(due.Add(m.durations.UnstablePeriod))
}

// takeoverDelay returns how much longer than T1 and T2 require a takeover waits.
func (m *Machine) takeoverDelay(now clock.Instant) time.Duration {
	delay := m.electionDelay(now)

	// An ephemeral (diskless) node that is no candidate waits until the others' promises can no
	// longer keep a window open. T2 already covers one authority lease of that. Only this delay is
	// needed for safety (E2).
	if m.awaitsPromiseLimit() && m.on(rules.TakeoverLimitWait) {
		return max(delay, leases.AddDrift(m.root.PromiseLimit())-leases.AddDrift(m.lease()))
	}

	return delay
}

// electionDelay returns the part of takeoverDelay that only avoids a needless takeover.
func (m *Machine) electionDelay(now clock.Instant) time.Duration {
	// An election or an import may outlast the authority lease, and a forced takeover needs time to
	// notice a live leader (V33). Without a stable quorum, no election is worth waiting for.
	noStableQuorum := m.quorumLost() || m.leavesRaft(now)
	urgent := m.root.Mode == Raft && noStableQuorum && !m.Forcing()
	if urgent || !m.on(rules.TakeoverElection) {
		return 0
	}

	return max(m.durations.ElectionWait-m.lease(), 0)
}

// AwaitsTakeover reports whether this node will take over from the leader unless the root register
// changes.
func (m *Machine) AwaitsTakeover(now clock.Instant) bool {
	missedWrite := m.root.Mode == Raft && m.unchangedFor() > m.durations.RootWriteInterval
	leaderLost := missedWrite && m.quorumLost() && m.ArbiterReachable(now)
	leaderSilent := leaderLost || m.leaderStalled(now)

	return leaderSilent && m.mayTakeOver(now)
}

// CandidatesDead reports whether the leader has stopped writing, and the heartbeats show that every
// takeover candidate is dead (H1).
func (m *Machine) CandidatesDead(now clock.Instant) bool {
	if !m.leaderStalled(now) {
		return false
	}

	for _, name := range m.root.Candidates {
		if peer := m.absent.find(name); peer == nil || !peer.dead() {
			return false
		}
	}

	return true
}

// Force requests or cancels a takeover that ignores the candidate list and any live leader. The
// operator asserts that all candidates are permanently gone. The usual wait still applies (V4). The
// request is dropped if the root register changes, which disproves the assertion, or after a
// timeout, when it may be out of date.
func (m *Machine) Force(now clock.Instant, wanted bool) {
	if !wanted {
		m.force = nil
		return
	}

	m.force = &forceRequest{requested: now, until: now.Add(m.durations.ForceTimeout), seen: m.rootVersion}
}

// Forcing reports whether a forced takeover is pending.
func (m *Machine) Forcing() bool { return m.force != nil }

// forceRequest is an operator's pending request for a forced takeover. Its methods accept nil.
type forceRequest struct {
	requested, until clock.Instant

	// seen is the root register's version at the request. If none was known, it is 0 until the first
	// read after the request.
	seen arbiter.Version
}

// unlessExpired returns f, or nil if it has expired.
func (f *forceRequest) unlessExpired(now clock.Instant) *forceRequest {
	if f == nil || f.until.Before(now) {
		return nil
	}

	return f
}

// unlessWritten returns f, or nil if a read started at sent shows a write since the request.
func (f *forceRequest) unlessWritten(sent clock.Instant, version arbiter.Version) *forceRequest {
	if f == nil || sent.Before(f.requested) {
		return f
	}

	if f.seen == 0 {
		f.seen = version
	}
	if version > f.seen {
		return nil
	}

	return f
}

// GraceRemaining returns the time left in the grace period, or 0. Another node may end it sooner.
func (m *Machine) GraceRemaining(now clock.Instant) time.Duration {
	if !m.root.inGrace() {
		return 0
	}

	// The period lasts until a write ends it, even if its time is up.
	return max(m.graceEnd().Sub(now), time.Nanosecond)
}

// graceEnd returns when this node may end the grace period, or 0 if there is none. By then, every
// lease from before the takeover has expired, or its holder has reclaimed it by presenting it
// again.
func (m *Machine) graceEnd() clock.Instant {
	if !m.root.inGrace() {
		return 0
	}
	if !m.on(rules.GraceWait) {
		return m.epochFrom
	}

	return m.epochFrom.Add(m.root.Grace())
}

// endGrace ends the grace period when its time is up, or when this node's survey has copied the
// leases from the Raft logs to the arbiter.
func (m *Machine) endGrace(now clock.Instant) Action {
	if !m.root.inGrace() {
		return nil
	}

	surveyed := m.surveyed == m.root.Epoch
	if !surveyed && now.Before(m.graceEnd()) {
		return nil
	}

	return m.writeGraceDone(now)
}

func (m *Machine) writeGraceDone(now clock.Instant) Action {
	next := m.root.clone()
	next.GraceDone = true

	return m.write(now, forGrace, next)
}
