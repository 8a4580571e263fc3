package authority

import (
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Promise is a leader's request not to take over for one authority lease plus clock drift (W1).
type Promise struct {
	Cluster, Group leases.ID
	Epoch          uint32
	Term           uint64
	Seq            arbiter.Version // root register version of the leader's last write in Term, or 0
	Nonce          uint64          // matches responses to this request
	Inherit        *Inheritance    // nil unless the leader asks for a window without a write in Term
}

// Inheritance is what a leader assumes about the root register until it has written it (W11). Writes
// of earlier leaders may still take effect, and only their senders know them.
type Inheritance struct {
	Seq    arbiter.Version // the latest version that the leader knows
	Nodes  []string        // names of the nodes whose promises it needs
	Voters []string        // its voter record
}

// Promise reports whether this node makes the requested promise. follows must be true only if the
// sender, which may be this node, is its Raft leader in exactly p.Term.
func (m *Machine) Promise(now clock.Instant, p Promise, follows bool) bool {
	root := &m.r.root
	if p.Inherit != nil {
		p.Seq = p.Inherit.Seq
	}

	switch {
	case !m.known || m.rootErr != nil || !root.Claimed() || p.Cluster != root.Cluster:
		return false
	case m.on(rules.PromiseTerm) && !follows:
		return false // the request is not from this node's leader (W1 a)
	case m.on(rules.PromiseRootMatches) && (root.Mode != Raft || root.Group != p.Group || root.Epoch > p.Epoch):
		return false // the leader's authority has ended (W1 b, S1)
	case m.on(rules.PromisePendingTakeover) && m.pendingTakeover() != 0 && m.pendingTakeover() >= p.Seq:
		return false // this node's takeover may still take effect (W1 c, S2)
	case m.on(rules.PromiseFirstRead) && p.Seq <= m.firstVersion:
		return false // this node may have sent a takeover before it restarted (S3)
	case p.Inherit != nil && !m.supports(p.Inherit, p.Term):
		return false
	}
	if until := now.Add(leases.AddDrift(m.lease())); m.promisedUntil < until {
		m.promisedUntil = until
	}
	return true
}

// supports reports whether the leader of term may rely on in, whichever of this node's writes take effect.
func (m *Machine) supports(in *Inheritance, term uint64) bool {
	if m.leader != nil && m.leader.term != term {
		return false // this node may still write as an earlier leader
	}
	if m.r.version < in.Seq {
		return true // its writes can no longer succeed
	}

	unasked := func(name string) bool { return !slices.Contains(in.Nodes, name) }
	addsUnasked := func(s *Swap) bool { return slices.ContainsFunc(s.root.Candidates, unasked) }
	if m.on(rules.InheritedCandidates) &&
		(slices.ContainsFunc(m.r.root.nodes(), unasked) || m.mayTakeEffect(addsUnasked)) {
		return false // that node could take over (S95)
	}
	return !m.on(rules.InheritedVoters) || m.recordsOnly(in.Voters) // or a survey could miss a grant (S96)
}
