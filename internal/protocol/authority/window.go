package authority

import (
	"maps"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// WindowSource identifies what last extended a window.
type WindowSource string

// A write to the arbiter or promises from all takeover candidates extend a window (W1).
const (
	ByArbiter   WindowSource = "arbiter"
	ByUnanimity WindowSource = "unanimity"
)

// promisePoll collects the responses to one RequestPromises action.
type promisePoll struct {
	nonce    uint64
	sent     clock.Instant // no later than the first request
	voters   []string      // when the poll started
	promised map[string]bool
}

// dropStaleWindow discards the window if this leader's group no longer has authority.
func (m *Machine) dropStaleWindow() {
	l := m.leader
	if l == nil || m.r.root.Mode == Raft && m.r.root.Group == l.group {
		return
	}

	l.lastWrite = 0
	l.candidates = nil
	l.opened = 0
	l.until = 0
	l.source = ""
	l.suspended = false
	l.poll = nil
	l.raiseTask = nil
	l.nextWrite = 0
	l.nextPoll = 0
}

// Window returns how much longer this node may grant and renew leases as the leader of term, and
// what last extended the window. It returns 0 if the window is closed.
func (m *Machine) Window(now clock.Instant, term uint64) (remaining time.Duration, source WindowSource) {
	l := m.leader
	if l == nil || l.suspended || l.opened == 0 || !now.Before(l.until) {
		return 0, ""
	}
	if m.on(rules.WindowTerm) && l.term != term {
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
	if l := m.leader; l != nil && l.term == term {
		return l.opened
	}
	return 0
}

// Deadline returns the earliest expiry of a lease that a new leader inherits. The previous leader
// may keep renewing it for one authority lease after opened (W4).
func (m *Machine) Deadline(opened clock.Instant, ttl time.Duration) clock.Instant {
	if !m.on(rules.WindowDeadlines) {
		return opened.Add(leases.AddDrift(ttl))
	}
	return opened.Add(leases.AddDrift(m.lease()) + leases.AddDrift(ttl))
}

// extend opens or extends the window.
func (m *Machine) extend(until, now clock.Instant, source WindowSource) {
	l := m.leader
	if until <= l.until || until <= now {
		return
	}
	l.until = until
	l.source = source
	if l.opened == 0 {
		l.opened = now
	}
}

// maintainWindow keeps the leader's window open with both writes and promises (W1).
func (m *Machine) maintainWindow(now clock.Instant) Action {
	switch {
	case m.r.root.Mode != Raft || !m.ready():
		return nil
	case m.handover != nil && m.handover.stage != stageWait: // if it stalls, change leaders
		if a := m.requestPromises(now); a != nil {
			return a
		}
		return m.transferLeadership(now)
	}

	for _, step := range []func(clock.Instant) Action{m.raise, m.writeWindow, m.requestPromises, m.transferLeadership} {
		if a := step(now); a != nil {
			return a
		}
	}
	return nil
}

// writeWindow renews the authority lease and publishes the leader's changes to the root register.
func (m *Machine) writeWindow(now clock.Instant) Action {
	l := m.leader
	root := &m.r.root
	if m.on(rules.OwnerTerm) && root.Owner.Term > l.term {
		return nil // a later leader has written the root register (W1)
	}
	if m.node.Epoch < root.Epoch || m.inflight != nil || now.Before(m.nextTry) {
		return nil
	}

	next, urgent := m.nextRoot()
	if !urgent && now.Before(m.writeDue()) {
		return nil
	}

	s := m.write(now, forWindow, next)
	if s == nil {
		return nil
	}

	l.nextWrite = now.Add(m.durations.RootWriteInterval)
	l.unconfirmed = true
	m.requirePromises(next.Candidates)
	return s
}

// nextRoot returns the root register with the leader's changes. urgent means that they must not wait
// for the next renewal.
func (m *Machine) nextRoot() (next Root, urgent bool) {
	l := m.leader
	root := &m.r.root
	next = root.clone()
	next.Owner = Owner{Node: m.cfg.Name, Term: l.term}
	next.Level = max(root.Level, m.node.Level)
	urgent = l.lastWrite == 0
	if names := m.nextCandidates(); m.on(rules.CandidatesVoters) && !slices.Equal(next.Candidates, names) {
		next.Candidates = names
		urgent = true
	}

	next.Voters = m.voterRecord()
	if !slices.Equal(next.Voters, root.Voters) || !m.recordsOnly(next.Voters) {
		urgent = true
	}

	m.recordMembers(&next)
	if !slices.Equal(next.Removed, root.Removed) {
		urgent = true
	}
	if root.Ephemeral && !slices.Equal(next.Members, root.Members) {
		urgent = true // a new member is not ready until it is listed
	}
	if c := m.node.Ceiling; c > root.Ceiling() {
		next.CeilingMs = c.Milliseconds()
		urgent = true
	} else if m.on(rules.CeilingFollows) && 0 < c && c < root.Ceiling() {
		next.CeilingMs = c.Milliseconds() // the long leases have ended (V8)
	}
	if epoch, reason := m.bump(); epoch > root.Epoch {
		next.Epoch = epoch
		next.RaftEpoch = epoch
		urgent = true
		next.recordTransition(m.cfg.Name, reason, m.node.Now)
	}
	return next, urgent
}

// writeDue returns when the leader renews its window by a write. Promises cost no store request, so it writes early
// only if they have not extended the window.
func (m *Machine) writeDue() clock.Instant {
	reserve := 3 * m.lease() / 5 // for the write, which may be slow
	return min(m.leader.nextWrite, m.leader.until.Add(-reserve))
}

// promiseInterval returns the time between successful polls for promises.
func (m *Machine) promiseInterval() time.Duration { return m.lease() / 4 }

// requirePromises adds names to the candidates needed for unanimity (S5). Only a confirmed write
// removes any (S75).
func (m *Machine) requirePromises(names []string) {
	l := m.leader
	if !m.on(rules.CandidatesSent) || l.candidates == nil {
		return // no poll counts yet
	}
	if !m.on(rules.CandidatesConfirmed) {
		clear(l.candidates)
	}
	for _, n := range names {
		l.candidates[n] = struct{}{}
	}
}

// windowWritten extends the window after a successful write (W1, F3).
func (m *Machine) windowWritten(s *Swap, now clock.Instant) {
	l := m.leader
	if l == nil || l.term != s.term || l.group != s.root.Group || m.r.root.Mode != Raft || m.r.root.Group != l.group {
		return
	}
	l.lastWrite = s.From + 1
	l.unconfirmed = false
	l.lastWriteSent = s.sent
	l.candidates = setOf(s.root.Candidates)
	if f := m.inflight; f != nil && f.purpose == forWindow {
		m.requirePromises(f.root.Candidates)
	}
	m.extend(s.sent.Add(leases.SubDrift(m.lease())), now, ByArbiter)
}

// IsCandidate reports whether this leader has recorded name as a takeover candidate in its term.
func (m *Machine) IsCandidate(name string) bool {
	l := m.leader
	return l != nil && l.lastWrite != 0 && m.r.root.Owner == (Owner{Node: m.cfg.Name, Term: l.term}) &&
		slices.Contains(m.r.root.Candidates, name)
}

func (m *Machine) requestPromises(now clock.Instant) Action {
	l := m.leader
	// A leader that cannot make its first write, or that is handing over, also polls to learn who can lead (V26).
	// Its sequence number is 0, for which no node promises unless it knows how to inherit a window (S3, S4).
	probe := m.on(rules.CandidatesWritten) && l.lastWrite == 0 || m.HandingOver()
	outage := m.rejected || !m.ArbiterReachable(now) || m.leaderStalled(now)
	probeDue := m.on(rules.TransferProbe) && (outage || now.Sub(l.readyAt) >= m.durations.StallTimeout)
	if probe && !probeDue || now.Before(l.nextPoll) {
		return nil
	}

	p := Promise{Cluster: m.r.root.Cluster, Group: l.group, Epoch: m.r.root.Epoch, Term: l.term, Nonce: l.polls + 1}
	switch {
	case probe:
		p.Inherit = m.inherit(now)
	case l.lastWrite == 0: // reached only if CandidatesWritten is disabled
		p.Seq, l.candidates = m.r.version, setOf(m.r.root.Candidates)
	default:
		p.Seq = l.lastWrite
	}

	// The next poll discards the responses to this one, so it waits until this one has succeeded or timed out.
	l.nextPoll = now.Add(max(m.promiseInterval(), m.durations.RequestTimeout))
	l.polls = p.Nonce
	l.poll = &promisePoll{nonce: p.Nonce, sent: now, voters: m.node.VoterNames, promised: map[string]bool{}}
	names := slices.AppendSeq(slices.Clone(l.poll.voters), maps.Keys(l.candidates))
	slices.Sort(names)
	return RequestPromises{Names: slices.Compact(names), Promise: p}
}

// inherit prepares a poll for a window without a write in this term (W11). It returns nil if the leader may not
// have one.
func (m *Machine) inherit(now clock.Instant) *Inheritance {
	l := m.leader
	root := &m.r.root
	if root.Ephemeral {
		return nil // the promise limit counts from a write (E1)
	}
	if !m.on(rules.WindowInherited) || m.HandingOver() || m.node.Epoch != root.Epoch || root.Owner.Term > l.term {
		return nil
	}

	names := root.Candidates
	if m.on(rules.InheritedNodes) { // any member may have led since this version (S94)
		names = append(root.nodes(), m.node.VoterNames...)
	}

	// Promises delay a takeover (V25), so they must be both needed and sufficient. A first poll looks for a voter
	// that can lead instead.
	isVoter := func(name string) bool { return slices.Contains(m.node.VoterNames, name) }
	isAbsent := func(name string) bool { return !m.reaches(name) }
	if l.opened == 0 &&
		(l.polls == 0 || slices.ContainsFunc(m.Successors(now), isVoter) || slices.ContainsFunc(names, isAbsent)) {
		return nil
	}

	l.candidates = setOf(slices.AppendSeq(slices.Clone(names), maps.Keys(l.candidates)))
	return &Inheritance{Seq: m.r.version, Nodes: slices.Sorted(maps.Keys(l.candidates)), Voters: m.voterRecord()}
}

func setOf(names []string) map[string]struct{} {
	set := map[string]struct{}{}
	for _, name := range names {
		set[name] = struct{}{}
	}
	return set
}

// Promised reports one node's response to RequestPromises: whether it made the promise, and whether
// it can lead (see CanLead).
func (m *Machine) Promised(now clock.Instant, p Promise, name string, promised, canLead bool) {
	l := m.leader
	if l == nil || l.term != p.Term || l.group != p.Group || l.poll == nil || m.r.root.Mode != Raft {
		return
	}
	if m.on(rules.PromiseNonce) && l.poll.nonce != p.Nonce {
		return // a promise for an earlier request expires sooner (S25)
	}

	delete(l.arbiterSeen, name) // an earlier response may predate an outage that affects all nodes
	if canLead && name != m.cfg.Name {
		l.arbiterSeen[name] = p.Nonce
	}
	if !promised || l.candidates == nil {
		return
	}

	l.poll.promised[name] = true
	for n := range l.candidates {
		if !l.poll.promised[n] {
			return
		}
	}
	if m.on(rules.PromiseMajority) && !l.poll.hasMajority() {
		return // a later leader may have been elected (S76)
	}

	l.nextPoll = l.poll.sent.Add(m.promiseInterval())
	until := l.poll.sent.Add(leases.SubDrift(m.lease()))
	m.extend(m.limitPromisedWindow(until), now, ByUnanimity)
}
