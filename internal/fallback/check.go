package fallback

import (
	"context"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
)

// Check tells what the token of h is worth, as a reading of the arbiter begun after the
// call has shown; else its error matches leases.ErrUnavailable. It knows nothing of a
// grace: in one, what is not there may yet be reclaimed.
func (r *Replicator) Check(ctx context.Context, h leases.Ref) (leases.CheckResult, error) {
	return confirmed(ctx, r.at(h.Name), func(s *Shard) leases.CheckResult { return s.check(h) })
}

// check goes by the counter of this shard: no other hands out tokens of that name.
func (s *Shard) check(h leases.Ref) leases.CheckResult {
	return table.OpenShard(s.rules, s.view, s.index, s.shards, uint64(s.version)).Check(h.Name, h.Token)
}
