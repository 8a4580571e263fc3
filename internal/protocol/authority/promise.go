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
	root := &m.r.root
	switch {
	case !m.known || m.rootErr != nil || m.r.version == 0 || p.Cluster != root.Cluster:
		return false
	case m.on(rules.PromiseTerm) && !follows:
		return false // the request is not from this node's leader (W1 a)
	case m.on(rules.PromiseRootMatches) && (root.Mode != Raft || root.Group != p.Group || root.Epoch > p.Epoch):
		return false // the leader's authority has ended (W1 b, S1)
	case m.on(rules.PromisePendingTakeover) && m.pendingTakeover() != 0 && m.pendingTakeover() >= p.Seq:
		return false // this node's takeover may still take effect (W1 c, S2)
	case m.on(rules.PromiseFirstRead) && p.Seq <= m.firstVersion:
		return false // this node may have sent a takeover before it restarted (S3)
	}
	if until := now.Add(leases.AddDrift(m.lease())); m.promisedUntil < until {
		m.promisedUntil = until
	}
	return true
}
