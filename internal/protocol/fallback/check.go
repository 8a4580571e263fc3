package fallback

import (
	"context"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// Check returns the state of h's token, using a linearizable read. Errors match
// leases.ErrUnavailable. The caller must allow for the grace period, in which a missing lease can
// still be reclaimed.
func (r *Replicator) Check(ctx context.Context, h leases.Ref) (leases.CheckResult, error) {
	return linearizableRead(
		ctx,
		r.driverFor(h.Name),
		r.readFlow(ctx, h.Name),
		func(s *Shard) leases.CheckResult { return s.check(h) },
	)
}

// check needs only this shard's counter, because no other shard issues tokens for the name.
func (s *Shard) check(h leases.Ref) leases.CheckResult {
	return table.OpenShard(s.rules, s.view, s.index, s.shards, uint64(s.version)).Check(h.Name, h.Token)
}
