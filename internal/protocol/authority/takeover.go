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

// mayTakeOver reports whether this node is eligible to take over, timing aside (section 5).
func (m *Machine) mayTakeOver(now clock.Instant) bool {
	root := &m.r.root
	switch {
	case !root.Claimed() || m.rootErr != nil || root.Epoch >= tokens.MaxEpoch:
		return false
	case m.on(rules.Forced) && root.Mode == Raft && m.force != nil:
		return true // an operator can use any node (V4)
	case root.Mode == Raft:
		eligible := slices.Contains(root.Candidates, m.cfg.Name) || m.awaitsPromiseLimit()
		return eligible && !m.leaderMayServe(now)
	case root.Mode == Importing:
		// No window is open during an import, so any node may take over (V3).
		eligible := m.on(rules.ImportingTakeover) || slices.Contains(root.Candidates, m.cfg.Name)
		return eligible && !m.importing()
	}
	return false
}

// leaderMayServe reports whether a live leader may still open a window, or transfer leadership to a node that can
// (V2). Safety does not depend on it.
func (m *Machine) leaderMayServe(now clock.Instant) bool {
	if !m.node.HasLeader || m.quorumLost() { // Raft and the peers report a lost leader for a while
		return false
	}
	return !m.stranded(now) && !m.leaderUnstable(now)
}

// quorumLost reports whether the voters that this node reaches can neither keep a leader nor elect one (V34).
func (m *Machine) quorumLost() bool {
	return m.on(rules.TakeoverQuorumLost) && m.node.QuorumLost && m.node.Group == m.r.root.Group
}

// takeoverDelay returns how much longer than T1 and T2 require a takeover waits. An election or an import may
// outlast the authority lease, and a forced takeover needs time to notice a live leader (V33).
func (m *Machine) takeoverDelay() time.Duration {
	// Only this delay is needed for safety (E2).
	if m.awaitsPromiseLimit() && m.on(rules.TakeoverLimitWait) {
		return leases.AddDrift(m.r.root.Params.PromiseLimit()) - leases.AddDrift(m.lease())
	}

	urgent := m.r.root.Mode == Raft && m.quorumLost() && m.force == nil
	if urgent || !m.on(rules.TakeoverElection) {
		return 0
	}
	return max(m.durations.ElectionWait-m.lease(), 0)
}

// AwaitsTakeover reports whether this node will take over from the leader unless the root register changes.
func (m *Machine) AwaitsTakeover(now clock.Instant) bool {
	missedWrite := m.r.root.Mode == Raft && m.unchangedTo.Sub(m.unchangedFrom) > m.durations.RootWriteInterval
	leaderLost := missedWrite && m.quorumLost() && m.ArbiterReachable(now)
	return (leaderLost || m.leaderStalled(now)) && m.mayTakeOver(now)
}

// CandidatesDead reports whether the leader has stopped writing, and every takeover candidate is dead (H1).
func (m *Machine) CandidatesDead(now clock.Instant) bool {
	mayBeAlive := func(name string) bool {
		p := m.absent.find(name)
		return p == nil || !p.dead()
	}

	return m.leaderStalled(now) && !slices.ContainsFunc(m.r.root.Candidates, mayBeAlive)
}

// leaderUnstable reports whether a takeover is becoming due although an election has come since the last write.
// A site that flaps wins elections, but never serves for long (V25). This lasts only briefly, so that a
// leadership transfer or the arbiter's return causes no takeover.
func (m *Machine) leaderUnstable(now clock.Instant) bool {
	elected := m.node.Term > m.r.root.Owner.Term
	if !m.on(rules.TakeoverUnstable) || !elected || m.leader != nil {
		return false
	}

	due := max(m.windowsClosed, m.promisedUntil).Add(m.takeoverDelay())
	return now.Before(due.Add(m.durations.UnstablePeriod))
}

// stranded reports whether this node is the only voter and has had no window for a long
// time. That happens if a recovered log has a lower term than the root register's owner. The node
// cannot transfer leadership, and its peers do not take over because they see a leader (V11).
func (m *Machine) stranded(now clock.Instant) bool {
	l := m.leader
	if l == nil || len(m.node.VoterNames) != 1 || l.closedSince == 0 {
		return false
	}
	return now.Sub(l.closedSince) >= m.durations.StrandedTimeout
}

// takeOver enters fallback mode once the root register has been unchanged long enough (T1 to T3).
func (m *Machine) takeOver(now clock.Instant) Action {
	if !m.mayTakeOver(now) {
		return nil
	}

	delay := m.takeoverDelay()
	if m.on(rules.TakeoverWait) && m.unchangedTo < m.windowsClosed.Add(delay) {
		return nil // the leader's window may still be open (T2)
	}
	if m.on(rules.TakeoverPromise) && now.Before(m.promisedUntil.Add(delay)) {
		return nil // this node promised the leader to wait (T1)
	}

	mayHang := m.heartbeat.lost >= 2 || !m.ArbiterReachable(now)
	if m.on(rules.TakeoverWritable) && mayHang && m.r.root.Mode == Raft && m.force == nil {
		return nil // a takeover with an unknown outcome would block this node's promises (V30)
	}

	next := m.fallbackRoot(errors.New("the leader stopped during the import"))
	reason := Takeover
	if m.force != nil {
		reason = Forced
		if m.on(rules.SurveyForced) {
			next.Voters = nil // a window may still be open, so a survey could miss a grant (A3)
		}
	}

	next.recordTransition(m.cfg.Name, reason, m.node.Now)
	return m.writeAction(now, forTakeover, next)
}

// fallbackRoot returns the root register of the next fallback epoch. If that ends an import, it
// records a failed failback with the given cause.
func (m *Machine) fallbackRoot(cause error) Root {
	next := m.r.root.clone()
	next.Epoch++
	// An import starts after the grace period and grants nothing, so no new one is needed (V6).
	next.Mode, next.Owner, next.GraceDone = Fallback, Owner{Node: m.cfg.Name}, m.r.root.Mode == Importing
	if next.Failback.Started {
		next.Failback = next.Failback.failed(cause)
	}
	return next
}

// Force requests or cancels a takeover that ignores the candidate list and any live leader. The
// operator asserts that all candidates are permanently gone. The usual wait still applies (V4). The
// request is dropped if the root register changes, which disproves the assertion, or after a
// timeout, when it may be out of date.
func (m *Machine) Force(now clock.Instant, wanted bool) {
	m.force = nil
	if wanted {
		m.force = &forceRequest{requested: now, until: now.Add(m.durations.ForceTimeout), seen: m.r.version}
	}
}

// Forcing reports whether a forced takeover is pending.
func (m *Machine) Forcing() bool { return m.force != nil }

// forceRequest is an operator's pending request for a forced takeover.
type forceRequest struct {
	requested, until clock.Instant
	seen             arbiter.Version // version at the request or the first read after it
}

// unlessExpired returns f, or nil if it has expired.
func (f *forceRequest) unlessExpired(now clock.Instant) *forceRequest {
	if f == nil || f.until < now {
		return nil
	}
	return f
}

// unlessWritten returns f, or nil if a read started at sent shows a write since the request.
func (f *forceRequest) unlessWritten(sent clock.Instant, version arbiter.Version) *forceRequest {
	switch {
	case f == nil || sent < f.requested:
		return f
	case f.seen == 0:
		f.seen = version
	case version > f.seen:
		return nil
	}
	return f
}

// GraceRemaining returns the time left in the grace period, or 0. Another node may end it sooner.
func (m *Machine) GraceRemaining(now clock.Instant) time.Duration {
	if m.r.root.Mode != Fallback || m.r.root.GraceDone {
		return 0
	}
	return max(m.graceEnd().Sub(now), 1)
}

// graceEnd returns when this node may end the grace period, or 0 if there is none.
func (m *Machine) graceEnd() clock.Instant {
	if m.r.root.Mode != Fallback || m.r.root.GraceDone {
		return 0
	}
	if !m.on(rules.GraceWait) {
		return m.epochFrom
	}
	return m.epochFrom.Add(m.r.root.Grace())
}

func (m *Machine) endGrace(now clock.Instant) Action {
	if end := m.graceEnd(); end == 0 || now.Before(end) && m.surveyed != m.r.root.Epoch {
		return nil
	}
	next := m.r.root.clone()
	next.GraceDone = true
	return m.writeAction(now, forGrace, next)
}
