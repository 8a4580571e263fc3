package authority

import (
	"time"

	"github.com/coordd/coordd/leases"
)

// A recovery is an operator's repair after the cluster has lost state that it cannot do without,
// such as the root register in the arbiter, which says who may grant leases
// (docs/design/protocol.md, section 7a).

// RecoveryEpochs is how far a recovery raises the last known epoch (N6). The epoch is the upper
// part of every fencing token. The surviving copy may have missed some later epochs, so a recovery
// skips many to keep tokens increasing.
const RecoveryEpochs = 1 << 10

// Recovered returns the root register that replaces a lost one, of which r is the last known copy.
//
// It gives authority to group, a new Raft group that never has a leader. Nothing is served until
// one of the Candidates takes over, as it would from any leader that has stopped, and starts
// serving from the arbiter (S87).
//
// A grace period follows, in which nothing new is granted and holders present their leases again.
// No voters are recorded, so it is not cut short by collecting the leases from their Raft logs,
// which may be out of date.
func (r *Root) Recovered(group leases.ID, now time.Time) Root {
	epoch := r.Epoch + RecoveryEpochs
	next := Root{
		Epoch:     epoch,
		RaftEpoch: epoch,
		Mode:      Raft,
		Group:     group,
		Owner:     Owner{Node: "operator"},

		// The cluster keeps its identity, settings and members.
		Cluster:    r.Cluster,
		ProofKey:   r.ProofKey,
		Params:     r.Params,
		Ephemeral:  r.Ephemeral,
		Level:      r.Level,
		CeilingMs:  r.CeilingMs,
		Candidates: r.Candidates,
		Members:    r.Members,
		Removed:    r.Removed,
	}
	next.recordTransition(next.Owner.Node, Recovery, now)

	return next
}
