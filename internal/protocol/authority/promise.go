package authority

import (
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
	Seq            arbiter.Version // root register version of the leader's last write in Term
	Nonce          uint64          // matches responses to this request
}

// Promise reports whether this node makes the requested promise. follows must be true only if the
// sender, which may be this node, is its Raft leader in exactly p.Term.
func (m *Machine) Promise(now clock.Instant, p Promise, follows bool) bool {
	on := m.cfg.Rules.On
	root := &m.r.root
	switch {
	case !m.known || m.rootErr != nil || m.r.version == 0 || p.Cluster != root.Cluster:
		return false
	case !follows && on(rules.PromiseTerm):
		return false
	case (root.Mode != Raft || root.Group != p.Group || root.Epoch > p.Epoch) && on(rules.PromiseRootMatches):
		return false
	case on(rules.PromisePendingTakeover) && m.pendingTakeover() != 0 && m.pendingTakeover() >= p.Seq:
		return false
	case p.Seq <= m.firstVersion && on(rules.PromiseFirstRead):
		return false
	}
	if until := now.Add(leases.AddDrift(m.lease())); m.promisedUntil < until {
		m.promisedUntil = until
	}
	return true
}
