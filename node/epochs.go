package node

import (
	"sync/atomic"

	"github.com/coordd/coordd/leases/table"
)

// epochs knows the highest epoch that this node has seen: in its table, in the root
// register, or with another member. A table below it shows nothing of what is granted.
type epochs struct {
	node *Node
	told atomic.Uint32 // by other members
}

// ObserveEpoch implements statesync.TokenVerifier.
func (e *epochs) tell(epoch uint32) {
	for before := e.told.Load(); epoch > before && !e.told.CompareAndSwap(before, epoch); before = e.told.Load() {
	}
}

// externalEpoch returns the highest epoch seen in the root register or reported by a peer. A lease
// table below that epoch is out of date.
func (e *epochs) newest() uint32 {
	newest := e.told.Load()
	if root, known := e.node.authorityRoot(); known {
		newest = max(newest, root.Epoch)
	}
	return newest
}

// NewestEpoch implements statesync.TokenVerifier.
func (e *epochs) all() (newest uint32) {
	e.node.fsm.View(func(t *table.Table) { newest = t.Epoch() })
	return max(newest, e.newest())
}
