package node

import (
	"context"

	"github.com/coordd/coordd/leases"
)

// runLeases implements runstore.Leases.
type runLeases struct {
	router  *router
	lessors *lessorManager
}

func (l runLeases) Get(ctx context.Context, name string) (leases.State, error) {
	return l.router.Get(ctx, name)
}

func (l runLeases) VerifyProof(ref leases.Ref, p leases.Proof) error {
	return l.lessors.proofKey().Verify(ref, p)
}
