package authority

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/rules"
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
type round struct {
	nonce uint64
	sent  clock.Instant // no later than the first request
	yes   map[string]bool
}

// dropStaleWindow discards the window if this leader's group no longer has authority.
func (m *Machine) heed() {
	l := m.lead
	if l == nil || m.r.root.Mode == Raft && m.r.root.Group == l.group {
		return
	}
	l.wrote, l.takers, l.opened, l.until, l.by, l.shut, l.round, l.raising = 0, nil, 0, 0, "", false, nil, nil
	l.nextWrite, l.nextRound = 0, 0
}

// Window returns how much longer this node may grant and renew leases as the leader of term, and
// what last extended the window. It returns 0 if the window is closed.
func (m *Machine) Window(now clock.Instant, term uint64) (left time.Duration, by WindowSource) {
	l := m.lead
	if l == nil || l.term != term && m.cfg.Rules.On(rules.WindowTerm) || l.shut || l.opened == 0 || !now.Before(l.until) {
		return 0, ""
	}
	return l.until.Sub(now), l.by
}

// WindowSince is like Window, but returns 0 if Opened(term) no longer equals opened.
func (m *Machine) WindowSince(now clock.Instant, term uint64, opened clock.Instant) time.Duration {
	if m.Opened(term) != opened {
		return 0
	}
	left, _ := m.Window(now, term)
	return left
}

// Opened returns when the term's first window opened since the cluster last entered Raft mode, or
// 0. Epoch bumps do not reset it.
func (m *Machine) Opened(term uint64) clock.Instant {
	if l := m.lead; l != nil && l.term == term {
		return l.opened
	}
	return 0
}

// Deadline returns the earliest expiry of a lease that a new leader inherits. The previous leader
// may keep renewing it for one authority lease after opened (W4).
func (m *Machine) Deadline(opened clock.Instant, ttl time.Duration) clock.Instant {
	if !m.cfg.Rules.On(rules.WindowDeadlines) {
		return opened.Add(leases.AddDrift(ttl))
	}
	return opened.Add(leases.AddDrift(m.lease()) + leases.AddDrift(ttl))
}

// extend opens or extends the window.
func (m *Machine) extend(until, now clock.Instant, by WindowSource) {
	l := m.lead
	if until <= l.until || until <= now {
		return
	}
	l.until, l.by = until, by
	if l.opened == 0 {
		l.opened = now
	}
}

// maintainWindow keeps the leader's window open with both writes and promises (W1).
func (m *Machine) serve(now clock.Instant) Action {
	switch {
	case m.r.root.Mode != Raft || !m.ready():
		return nil
	case m.hand != nil && m.hand.stage != waits: // if it stalls, change leaders
		return m.cede(now)
	}
	for _, part := range []func(clock.Instant) Action{m.raise, m.writeWindow, m.ask, m.cede} {
		if a := part(now); a != nil {
			return a
		}
	}
	return nil
}

// writeWindow renews the authority lease and publishes the leader's changes to the root register.
func (m *Machine) writeWindow(now clock.Instant) Action {
	l, root := m.lead, &m.r.root
	if root.Owner.Term > l.term && m.cfg.Rules.On(rules.OwnerTerm) || m.facts.Epoch < root.Epoch || m.flight != nil || now.Before(m.nextTry) {
		return nil
	}
	next := root.clone()
	next.Owner = Owner{Node: m.cfg.Name, Term: l.term}
	urgent := l.wrote == 0
	if m.cfg.Rules.On(rules.CandidatesVoters) && !slices.Equal(next.Candidates, m.facts.Candidates) && len(m.facts.Candidates) > 0 {
		next.Candidates, urgent = m.facts.Candidates, true
	}
	if len(m.facts.Members) > 0 {
		next.Members = m.facts.Members
	}
	if c := m.facts.Ceiling; c > root.Ceiling() || 0 < c && c < root.Ceiling() && m.cfg.Rules.On(rules.CeilingFollows) {
		next.CeilingMs, urgent = c.Milliseconds(), urgent || c > root.Ceiling()
	}
	if epoch, why := m.bump(); epoch > root.Epoch {
		next.Epoch, next.RaftEpoch, urgent = epoch, epoch, true
		next.changed(m.cfg.Name, why, m.facts.Now)
	}
	if !urgent && now.Before(l.nextWrite) {
		return nil
	}
	s := m.write(now, forWindow, next)
	if s == nil {
		return nil
	}
	l.nextWrite = now.Add(m.lease() / 4)
	m.need(next.Candidates)
	return s
}

// requirePromises adds names to the candidates needed for unanimity (S5).
func (m *Machine) need(names []string) {
	l := m.lead
	if l.takers == nil || !m.cfg.Rules.On(rules.CandidatesSent) {
		return // unanimity does not count before the first successful write
	}
	for _, n := range names {
		l.takers[n] = struct{}{}
	}
}

// windowWritten extends the window after a successful write (W1, F3).
func (m *Machine) wrote(s *Swap, now clock.Instant) {
	l := m.lead
	if l == nil || l.term != s.term || l.group != s.root.Group || m.r.root.Mode != Raft || m.r.root.Group != l.group {
		return
	}
	l.wrote = s.From + 1
	l.takers = map[string]struct{}{}
	for _, n := range s.root.Candidates {
		l.takers[n] = struct{}{}
	}
	if f := m.flight; f != nil && f.why == forWindow {
		m.need(f.root.Candidates)
	}
	m.extend(s.sent.Add(leases.SubDrift(m.lease())), now, ByArbiter)
}

// IsCandidate reports whether this leader has recorded name as a takeover candidate in its term.
func (m *Machine) IsCandidate(name string) bool {
	l := m.lead
	return l != nil && l.wrote != 0 && m.r.root.Owner == (Owner{Node: m.cfg.Name, Term: l.term}) && slices.Contains(m.r.root.Candidates, name)
}

func (m *Machine) ask(now clock.Instant) Action {
	l := m.lead
	if l.wrote == 0 && m.cfg.Rules.On(rules.CandidatesWritten) || now.Before(l.nextRound) {
		return nil
	}
	if l.takers == nil {
		l.takers = map[string]struct{}{}
		for _, n := range m.r.root.Candidates {
			l.takers[n] = struct{}{}
		}
	}
	l.nextRound = now.Add(m.lease() / 4)
	l.rounds++
	l.round = &round{nonce: l.rounds, sent: now, yes: map[string]bool{}}
	seq := l.wrote
	if seq == 0 {
		seq = m.r.version // reached only if CandidatesWritten is disabled
	}
	a := RequestPromises{Promise: Promise{
		Cluster: m.r.root.Cluster, Group: l.group, Epoch: m.r.root.Epoch, Term: l.term, Seq: seq, Nonce: l.rounds,
	}}
	for n := range l.takers {
		a.Names = append(a.Names, n)
	}
	slices.Sort(a.Names)
	return a
}

// Promised reports one node's response to RequestPromises: whether it made the promise, and whether
// it can reach the arbiter.
func (m *Machine) Promised(now clock.Instant, p Promise, name string, yes, reaches bool) {
	l := m.lead
	if l == nil || l.term != p.Term || l.group != p.Group || l.round == nil || m.r.root.Mode != Raft || l.round.nonce != p.Nonce && m.cfg.Rules.On(rules.PromiseRound) {
		return
	}
	if reaches && name != m.cfg.Name {
		l.reaching[name] = p.Nonce
	}
	if !yes {
		return
	}
	l.round.yes[name] = true
	for n := range l.takers {
		if !l.round.yes[n] {
			return
		}
	}
	m.extend(l.round.sent.Add(leases.SubDrift(m.lease())), now, ByUnanimity)
}
