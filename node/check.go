package node

import (
	"context"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/tokens"
)

// Check implements leases.Directory.
func (l local) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	h := leases.Ref{Name: name, Token: token}
	if err := h.Validate(); err != nil {
		return leases.CheckResult{}, err
	}
	t, err := l.node.tenure()
	if err != nil {
		return leases.CheckResult{}, err
	}
	return t.check(ctx, h)
}

// Check implements leases.Directory.
func (n *Node) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	b, err := n.nearest()
	if err != nil {
		return leases.CheckResult{}, err
	}
	return b.Check(ctx, name, token)
}

// check tells what a token is worth, once that is certain (N5). In a grace that is not so
// of what nobody holds: its holder may yet reclaim it. Whether there is one is asked
// before the registers are read: after the grace of an epoch there is none in it again.
func (t *tenure) check(ctx context.Context, h leases.Ref) (leases.CheckResult, error) {
	unsettled := t.unsettled()
	c, err := t.replicator.check(ctx, h)
	switch {
	case err != nil:
		return leases.CheckResult{}, err
	case unsettled != nil && c.TokenState == leases.TokenEnded:
		return leases.CheckResult{}, unsettled
	}
	return c, nil
}

// check implements replicator. Once the term is over the table may be another group's.
func (r *raftReplicator) check(ctx context.Context, h leases.Ref) (c leases.CheckResult, err error) {
	if err := r.certain(ctx, h.Name); err != nil {
		return c, err
	}
	r.fsm.View(func(table *table.Table) { c = table.Check(h.Name, h.Token) })
	if r.tenure.ctx.Err() != nil {
		return leases.CheckResult{}, r.over()
	}
	return c, nil
}

// check implements replicator.
func (r *registerReplicator) check(ctx context.Context, h leases.Ref) (leases.CheckResult, error) {
	return r.replicator.Check(ctx, h)
}
