package authority

import (
	"maps"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// A Raft leader serves only while its window is open: while no node can take over. It normally
// ensures that by writing the root register in the arbiter. So that an arbiter outage does not stop
// it, the leader also polls the other nodes. If all takeover candidates (the nodes that the
// register allows to take over) and a majority of the voters promise not to take over, the window
// extends to one authority lease (2 s by default) after the start of the poll (W1). promise.go has
// their side.
//
// Each response also says whether the node could write to the arbiter as leader. A poll that is sent
// mainly to learn that is a probe.

// promisePoll collects the responses to one RequestPromises action.
type promisePoll struct {
	nonce    uint64
	sent     clock.Instant   // no later than the first request
	voters   []string        // names of the Raft voters when the poll started
	promised map[string]bool // by node name
}

// hasAll reports whether all of the named nodes have promised.
func (p *promisePoll) hasAll(names map[string]struct{}) bool {
	for name := range names {
		if !p.promised[name] {
			return false
		}
	}

	return true
}

// hasMajority reports whether most voters have promised. That proves that no later leader was
// elected before the poll, which the candidates alone may be too few to show (S76).
func (p *promisePoll) hasMajority() bool {
	promised := 0
	for _, name := range p.voters {
		if p.promised[name] {
			promised++
		}
	}

	return promised > len(p.voters)/2
}

// promiseInterval returns the time between successful polls for promises.
func (m *Machine) promiseInterval() time.Duration { return m.lease() / 4 }

// requirePromises adds names to the candidates whose promises are needed. A node can take over as
// soon as a write adds it, even if the leader never learns of that (S5). For the same reason, only
// a confirmed write removes any (S75).
//
// Here and below, m.on is always true outside tests.
func (m *Machine) requirePromises(names []string) {
	l := m.leader
	if !m.on(rules.CandidatesSent) || l.candidates == nil {
		return // promises do not count until a confirmed write or inherit has set the candidates
	}

	if !m.on(rules.CandidatesConfirmed) {
		clear(l.candidates)
	}
	for _, name := range names {
		l.candidates[name] = struct{}{}
	}
}

// requestPromises starts a poll if one is due.
func (m *Machine) requestPromises(now clock.Instant) Action {
	l := m.leader
	if now.Before(l.nextPoll) {
		return nil
	}

	// A leader that cannot make its first write, or that is handing over to fallback mode, polls to
	// learn who can lead (V26). Promise.Seq, the version of its last write, then stays 0. No node
	// promises for that, unless the leader asks for an inherited window (S3, S4); see inherit.
	unwritten := m.on(rules.CandidatesWritten) && !l.hasWritten()
	probe := unwritten || m.HandingOver()
	if probe && !m.probeDue(now) {
		return nil
	}

	p := Promise{Cluster: m.root.Cluster, Group: l.group, Epoch: m.root.Epoch, Term: l.term, Nonce: l.polls + 1}
	switch {
	case probe:
		p.Inherit = m.inherit(now)
	case !l.hasWritten(): // reached only if CandidatesWritten is disabled
		p.Seq = m.rootVersion
		l.candidates = setOf(m.root.Candidates)
	default:
		p.Seq = l.lastWrite
	}

	// The next poll discards the responses to this one, so it waits until this one has timed out.
	// Promised moves it forward if this one succeeds.
	l.nextPoll = now.Add(max(m.promiseInterval(), m.durations.RequestTimeout))
	l.polls = p.Nonce
	l.poll = &promisePoll{nonce: p.Nonce, sent: now, voters: m.node.VoterNames, promised: map[string]bool{}}

	names := slices.AppendSeq(slices.Clone(l.poll.voters), maps.Keys(l.candidates))
	slices.Sort(names)

	return RequestPromises{Names: slices.Compact(names), Promise: p}
}

// probeDue reports whether the leader should stop counting on its own write: an outage is evident,
// or it has had enough time.
func (m *Machine) probeDue(now clock.Instant) bool {
	if !m.on(rules.TransferProbe) {
		return false
	}

	outage := m.rejected || !m.ArbiterReachable(now) || m.leaderStalled(now)

	return outage || now.Sub(m.leader.readyAt) >= m.durations.StallTimeout
}

// inherit prepares a poll for an inherited window: one that a new leader opens without a write in
// its term (W11). It returns nil if the leader may not have one.
//
// A first write would void the delayed writes of earlier leaders, which may add candidates. Without
// it, the leader needs a promise from every member, each of which checks its own delayed writes
// against the Inheritance.
func (m *Machine) inherit(now clock.Instant) *Inheritance {
	l := m.leader
	root := &m.root
	if root.Ephemeral {
		return nil // diskless members' promises count only for a limited time after a write (E1)
	}
	if !m.on(rules.WindowInherited) || m.HandingOver() {
		return nil
	}
	if m.node.Epoch != root.Epoch || root.Owner.Term > l.term {
		return nil // the register shows another epoch or a later leader
	}

	names := root.Candidates
	if m.on(rules.InheritedNodes) { // any member may have led since this version (S94)
		names = append(root.nodes(), m.node.VoterNames...)
	}
	if !l.hasOpened() && !m.worthInheriting(now, names) {
		return nil
	}

	l.candidates = setOf(slices.AppendSeq(slices.Clone(names), maps.Keys(l.candidates)))

	return &Inheritance{Seq: m.rootVersion, Nodes: slices.Sorted(maps.Keys(l.candidates)), Voters: m.voterRecord()}
}

// worthInheriting reports whether promises from the named nodes are both needed and enough to open
// a first window. Otherwise they would only delay a takeover (V25).
func (m *Machine) worthInheriting(now clock.Instant, names []string) bool {
	if m.leader.polls == 0 {
		return false // the first poll looks for a voter that can lead instead
	}

	isVoter := func(name string) bool { return slices.Contains(m.node.VoterNames, name) }
	if slices.ContainsFunc(m.Successors(now), isVoter) {
		return false
	}

	isAbsent := func(name string) bool { return !m.reaches(name) }

	return !slices.ContainsFunc(names, isAbsent)
}

// Promised reports one node's response to RequestPromises: whether it made the promise, and whether
// it can lead (see CanLead).
func (m *Machine) Promised(now clock.Instant, p Promise, name string, promised, canLead bool) {
	l := m.leader
	askedInThisTerm := l != nil && l.term == p.Term && l.group == p.Group
	if !askedInThisTerm || l.poll == nil || m.root.Mode != Raft {
		return
	}
	if m.on(rules.PromiseNonce) && l.poll.nonce != p.Nonce {
		return // a promise for an earlier request expires sooner (S25)
	}

	// Only the node's latest response counts. An earlier one may predate an outage of the arbiter.
	delete(l.canLead, name)
	if canLead && name != m.cfg.Name {
		l.canLead[name] = p.Nonce
	}

	if !promised || l.candidates == nil {
		return
	}

	l.poll.promised[name] = true
	if !l.poll.hasAll(l.candidates) {
		return
	}
	if m.on(rules.PromiseMajority) && !l.poll.hasMajority() {
		return // a later leader may have been elected (S76)
	}

	// Each node counts its promise from when it got the request, which was after poll.sent. So a
	// window that counts from poll.sent, less clock drift, ends before any of the promises.
	l.nextPoll = l.poll.sent.Add(m.promiseInterval())
	until := l.poll.sent.Add(leases.SubDrift(m.lease()))
	m.extend(m.limitPromisedWindow(until), now, ByUnanimity)
}

// setOf returns a set of the names, which is never nil.
func setOf(names []string) map[string]struct{} {
	set := map[string]struct{}{}
	for _, name := range names {
		set[name] = struct{}{}
	}

	return set
}
