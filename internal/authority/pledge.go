package authority

import (
	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Promise asks a node to start no takeover for L(1+ρ) (W1).
type Promise struct {
	Cluster, Group leases.ID
	Epoch          uint32
	Term           uint64
	Seq            arbiter.Version // R's after the leader's last write of this term
	Nonce          uint64          // tells this round from others
}

// Promise answers a request for one. follows says that this node follows the asking
// leader in Raft, or is it, at exactly that term.
func (m *Machine) Promise(now clock.Instant, p Promise, follows bool) bool {
	on := m.cfg.Rules.On
	root := &m.r.root
	switch {
	case !m.known || m.refused != nil || m.r.version == 0 || p.Cluster != root.Cluster:
		return false
	case !follows && on(rules.PromiseTerm):
		return false
	case (root.Mode != Raft || root.Group != p.Group || root.Epoch > p.Epoch) && on(rules.PromiseAware):
		return false
	case on(rules.PromisePendingTakeover) && m.doubt() != 0 && m.doubt() >= p.Seq:
		return false
	case p.Seq <= m.first && on(rules.PromiseFirstRead):
		return false
	}
	if until := now.Add(leases.AddDrift(m.lease())); m.pledged < until {
		m.pledged = until
	}
	return true
}
