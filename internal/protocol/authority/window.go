package authority

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// A Raft leader grants and renews leases only while its window is open: while it knows that no node
// can take over and serve from the arbiter instead (W1). A takeover waits until the root register
// in the arbiter has been unchanged for one authority lease (2 s by default). So each write of that
// register opens the window for that long, counted from when the write was sent and shortened for
// clock drift.
//
// This file has the window and those writes, which also publish the leader's changes to the
// members, the TTL ceiling (the longest TTL of any lease) and the epoch (the upper part of every
// fencing token). poll.go extends the same window by promises not to take over, from all takeover
// candidates: the nodes that the register allows to do so.

// WindowSource identifies what last extended a window.
type WindowSource string

// A write to the arbiter or promises from all takeover candidates extend a window (W1).
const (
	ByArbiter   WindowSource = "arbiter"
	ByUnanimity WindowSource = "unanimity"
)

// Window returns how much longer this node may grant and renew leases as the leader of term, and
// what last extended the window. It returns 0 if the window is closed.
func (m *Machine) Window(now clock.Instant, term uint64) (remaining time.Duration, source WindowSource) {
	l := m.leader
	if l == nil || l.suspended || !l.hasOpened() || !now.Before(l.until) {
		return 0, ""
	}
	if m.on(rules.WindowTerm) && l.term != term { // m.on is always true outside tests
		return 0, "" // another leader may have served between the terms (S7)
	}

	return l.until.Sub(now), l.source
}

// WindowSince is like Window, but returns 0 if Opened(term) no longer equals opened.
func (m *Machine) WindowSince(now clock.Instant, term uint64, opened clock.Instant) time.Duration {
	if m.Opened(term) != opened {
		return 0
	}

	remaining, _ := m.Window(now, term)

	return remaining
}

// Opened returns when the term's first window opened since the cluster last entered Raft mode, or
// 0. Epoch bumps do not reset it.
func (m *Machine) Opened(term uint64) clock.Instant {
	if m.leader == nil || m.leader.term != term {
		return 0
	}

	return m.leader.opened
}

// Deadline returns the earliest expiry of a lease that a new leader inherits. The previous leader
// may keep renewing it for one authority lease after opened (W4).
func (m *Machine) Deadline(opened clock.Instant, ttl time.Duration) clock.Instant {
	if !m.on(rules.WindowDeadlines) {
		return opened.Add(leases.AddDrift(ttl))
	}

	return opened.Add(leases.AddDrift(m.lease()) + leases.AddDrift(ttl))
}

// extend opens or extends the window. It never shortens it.
func (m *Machine) extend(until, now clock.Instant, source WindowSource) {
	l := m.leader
	if until <= l.until || until <= now {
		return
	}

	l.until = until
	l.source = source
	if !l.hasOpened() {
		l.opened = now
	}
}

// dropStaleWindow discards the window if this leader's group no longer has authority.
func (m *Machine) dropStaleWindow() {
	l := m.leader
	if l == nil || m.root.authorizes(l.group) {
		return
	}

	l.opened = 0
	l.until = 0
	l.source = ""
	l.suspended = false

	l.lastWrite = 0
	l.candidates = nil
	l.poll = nil
	l.nextWrite = 0
	l.nextPoll = 0
	l.raiseTask = nil
}

// maintainWindow keeps the leader's window open with both writes and promises (W1).
func (m *Machine) maintainWindow(now clock.Instant) Action {
	if m.root.Mode != Raft || !m.ready() {
		return nil
	}

	// The takeover from an unstable quorum needs the window to close, and the register to stay
	// unchanged. The leader serves until then.
	if m.leavesRaft(now) {
		return nil
	}

	// A handover, the planned move to serving from the arbiter, has its own write to make. The
	// leader only looks for a successor, in case it stalls.
	if m.HandingOver() {
		return firstAction(now, m.requestPromises, m.transferLeadership)
	}

	return firstAction(now, m.raise, m.writeWindow, m.requestPromises, m.transferLeadership)
}

// writeWindow renews the authority lease and publishes the leader's changes to the root register.
func (m *Machine) writeWindow(now clock.Instant) Action {
	l := m.leader
	if m.on(rules.OwnerTerm) && m.root.Owner.Term > l.term {
		return nil // a later leader has written the root register (W1)
	}
	if m.node.Epoch < m.root.Epoch {
		return nil // the lease table must reach the register's epoch first; see raise
	}
	if !m.mayWrite(now) {
		return nil
	}

	next, urgent := m.nextRoot()
	if !urgent && now.Before(m.writeDue()) {
		return nil
	}

	l.nextWrite = now.Add(m.durations.RootWriteInterval)
	l.unconfirmed = true
	m.restrictPromises(&next, now)

	return m.write(now, forWindow, next)
}

// restrictPromises accounts for a write that may take effect without the leader's knowledge. More
// nodes may then take over, or they may do so sooner (S5, S100).
func (m *Machine) restrictPromises(next *Root, sent clock.Instant) {
	m.requirePromises(next.Candidates)
	m.leader.promisesEnd = min(m.leader.promisesEnd, promisesEnd(next, sent))
}

// nextRoot returns the root register with the leader's changes. urgent means that they must not wait
// for the next renewal.
func (m *Machine) nextRoot() (_ Root, urgent bool) {
	root := &m.root
	next := root.clone()
	next.Owner = m.leaderOwner()
	next.Level = max(root.Level, m.node.Level)

	candidates := m.nextCandidates()
	candidatesChanged := m.on(rules.CandidatesVoters) && !slices.Equal(root.Candidates, candidates)
	if candidatesChanged {
		next.Candidates = candidates
	}
	next.setPromiseLimit()

	// After a takeover, the leases are collected from the logs of the recorded voters. A write with
	// other voters whose response was lost counts as a change, because only a new write voids it.
	next.Voters = m.voterRecord()
	votersChanged := !slices.Equal(next.Voters, root.Voters) || !m.recordsOnly(next.Voters)

	// A new ephemeral (diskless) member is not ready until it is listed.
	m.recordMembers(&next)
	ephemeralChanged := root.Ephemeral && !slices.Equal(next.Members, root.Members)
	membersChanged := ephemeralChanged || !slices.Equal(next.Removed, root.Removed)

	// A grant is waiting for a higher TTL ceiling. A lower one, after the long leases have ended,
	// only shortens the pause in grants after the next takeover (V8). A ceiling of 0 asks for no
	// change.
	ceiling := m.node.Ceiling
	ceilingRaised := ceiling > root.Ceiling()
	ceilingLowered := m.on(rules.CeilingFollows) && 0 < ceiling && ceiling < root.Ceiling()
	if ceilingRaised || ceilingLowered {
		next.CeilingMs = ceiling.Milliseconds()
	}

	epoch, reason, bumped := m.wantedEpoch()
	if bumped {
		next.Epoch = epoch
		next.RaftEpoch = epoch
		next.recordTransition(m.cfg.Name, reason, m.node.Now)
	}

	firstWrite := !m.leader.hasWritten()

	return next, firstWrite || candidatesChanged || votersChanged || membersChanged || ceilingRaised || bumped
}

// writeDue returns when the leader renews its window by a write. Promises cost no store request, so
// it writes early only if they have not extended the window. By default, it writes every 1.25 s, or
// as soon as only 1.2 s of the window is left.
func (m *Machine) writeDue() clock.Instant {
	reserve := 3 * m.lease() / 5 // for the write, which may be slow

	return min(m.leader.nextWrite, m.leader.until.Add(-reserve))
}

// windowWritten extends the window after a successful write (W1, F3).
func (m *Machine) windowWritten(s *Swap, now clock.Instant) {
	l := m.leader
	sentInThisTerm := l != nil && l.term == s.term && l.group == s.root.Group
	if !sentInThisTerm || !m.root.authorizes(l.group) {
		return
	}

	l.lastWrite = s.From + 1
	l.promisesEnd = promisesEnd(&s.root, s.sent)
	l.unconfirmed = false

	// Candidates that this write dropped can no longer take over. But if its response was lost and
	// a later read confirmed it, later writes may already be under way.
	l.candidates = setOf(s.root.Candidates)
	for _, next := range append(slices.Clip(m.unresolved), m.inflight) {
		if next != nil && next.purpose == forWindow && next.From > s.From {
			m.restrictPromises(&next.root, next.sent)
		}
	}

	m.extend(s.sent.Add(leases.SubDrift(m.lease())), now, ByArbiter)
}
