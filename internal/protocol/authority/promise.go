package authority

import (
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Promises keep a Raft leader serving while the arbiter is down. Normally the leader holds off a
// takeover by writing the root register in the arbiter. If instead every node that could take over
// promises not to, the leader is just as safe (W1). This file decides whether a node may make that
// promise. poll.go has the leader's side.

// Promise is a leader's request not to take over for one authority lease (2 s by default) plus
// clock drift (W1). It extends the leader's window, the period in which it may serve.
type Promise struct {
	Cluster, Group leases.ID
	Epoch          uint32
	Term           uint64
	Seq            arbiter.Version // root register version of the leader's last write in Term, or 0
	Nonce          uint64          // matches responses to this request
	Inherit        *Inheritance    // nil unless the leader asks for a window without a write in Term
}

// Inheritance is what a leader assumes about the root register until it has written it (W11).
// Writes of earlier leaders may still take effect, and only their senders know them. So each node
// checks these assumptions against its own writes.
type Inheritance struct {
	Seq    arbiter.Version // the latest version that the leader knows
	Nodes  []string        // names of the nodes whose promises it needs
	Voters []string        // the voters that it would record in the root register
}

// Promise reports whether this node makes the requested promise. follows must be true only if the
// sender, which may be this node, is its Raft leader in exactly p.Term.
func (m *Machine) Promise(now clock.Instant, p Promise, follows bool) bool {
	if !m.mayPromise(p, follows) {
		return false
	}

	until := now.Add(leases.AddDrift(m.lease()))
	m.promisedUntil = max(m.promisedUntil, until)

	return true
}

// mayPromise reports whether the sender still has authority, and this node can keep the promise.
func (m *Machine) mayPromise(p Promise, follows bool) bool {
	root := &m.root
	if !m.known || m.rootErr != nil || !root.Claimed() || p.Cluster != root.Cluster {
		return false
	}

	if m.on(rules.PromiseTerm) && !follows { // m.on is always true outside tests
		return false // the request is not from this node's leader (W1 a)
	}

	superseded := !root.authorizes(p.Group) || root.Epoch > p.Epoch
	if m.on(rules.PromiseRootMatches) && superseded {
		return false // the leader's authority has ended (W1 b, S1)
	}

	// The leader has seen the register reach version seq, so a takeover, which is a
	// compare-and-swap, can no longer succeed from an earlier version. One from seq or later still
	// could.
	seq := p.Seq
	if p.Inherit != nil {
		seq = p.Inherit.Seq
	}
	if m.on(rules.PromisePendingTakeover) && m.takeoverPending() && m.rootVersion >= seq {
		return false // this node's takeover may still take effect (W1 c, S2)
	}

	// Before it restarted, this node may have sent a takeover from any version up to the first that it
	// has read since. Only a later version rules that out (S3). This also refuses a seq of 0.
	if m.on(rules.PromiseFirstRead) && seq <= m.firstVersion {
		return false
	}

	return p.Inherit == nil || m.supports(p.Inherit, p.Term)
}

// supports reports whether the assumptions of the leader of term hold, whichever of this node's
// writes take effect.
func (m *Machine) supports(assumed *Inheritance, term uint64) bool {
	if m.leader != nil && m.leader.term != term {
		return false // this node may still write as an earlier leader
	}
	if m.rootVersion < assumed.Seq {
		return true // this node's writes are from older versions, so they can no longer succeed
	}

	if m.on(rules.InheritedCandidates) && m.knowsNodeOutside(assumed.Nodes) {
		return false // the leader does not ask that node, so it could take over (S95)
	}
	if m.on(rules.InheritedVoters) && !m.recordsOnly(assumed.Voters) {
		// After a takeover, the leases are collected from the logs of the recorded voters. Other
		// voters than the leader's could lack a grant (S96).
		return false
	}

	return true
}

// knowsNodeOutside reports whether the root register has a member or takeover candidate (a node
// that may take over) that is not among names, or a write by this node may still add such a
// candidate.
func (m *Machine) knowsNodeOutside(names []string) bool {
	outside := func(name string) bool { return !slices.Contains(names, name) }
	addsOutsider := func(s *Swap) bool { return slices.ContainsFunc(s.root.Candidates, outside) }

	return slices.ContainsFunc(m.root.nodes(), outside) || m.mayTakeEffect(addsOutsider)
}
