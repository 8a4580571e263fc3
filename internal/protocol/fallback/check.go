package fallback

import (
	"context"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// Check reports whether a fencing token still belongs to the current lease of its name. A cached
// answer could be out of date, because other nodes write the name's shard too. So Check first waits
// for a read of the arbiter that starts after the call. Errors match leases.ErrUnavailable.
//
// The caller must allow for the grace period after a takeover. In that period, a valid lease can be
// missing from the shard because its holder has not reclaimed it yet.
func (r *Replicator) Check(ctx context.Context, ref leases.Ref) (leases.CheckResult, error) {
	check := func(s *Shard) leases.CheckResult { return s.check(ref) }
	return linearizableRead(ctx, r.driverFor(ref.Name), r.readFlow(ctx, ref.Name), check)
}

// check looks up a token in the cached shard. This shard's token counter is enough to recognize a
// token that was never issued, because no other shard issues tokens for the name.
func (s *Shard) check(ref leases.Ref) leases.CheckResult {
	t := table.OpenShard(s.rules, s.view, s.index, s.shards, uint64(s.version))
	return t.Check(ref.Name, ref.Token)
}
