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

// Check returns the confirmed state of a token (N5). During a grace period it cannot report a token
// as ended, because the holder may still reclaim it. It tests for a grace period before the read,
// which is safe because a grace period never restarts within an epoch.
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

// check fails if the term ends during the call, because the table may then be another group's.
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

func (r *registerReplicator) check(ctx context.Context, h leases.Ref) (leases.CheckResult, error) {
	return r.replicator.Check(ctx, h)
}
