package authority

import (
	"time"

	"github.com/coordd/coordd/leases"
)

// RecoveryEpochs is how far a recovery raises the last known epoch (N6, section 7a).
const RecoveryEpochs = 1 << 10

// Recovered returns the root register that replaces a lost one. It gives authority to a new group
// that never has a leader, so nothing is served until a candidate takes over (S87).
func (r *Root) Recovered(group leases.ID, now time.Time) Root {
	next := Root{
		Cluster: r.Cluster, Params: r.Params, ProofKey: r.ProofKey, Mode: Raft, Group: group,
		Owner: Owner{Node: "operator"}, Ephemeral: r.Ephemeral,
		Epoch: r.Epoch + RecoveryEpochs, RaftEpoch: r.Epoch + RecoveryEpochs,
		Candidates: r.Candidates, Members: r.Members, Removed: r.Removed, CeilingMs: r.CeilingMs, Level: r.Level,
	}
	next.recordTransition(next.Owner.Node, Recovery, now)
	return next
}
