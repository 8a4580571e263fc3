package checkpointsync

import (
	"fmt"
	"slices"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// Every member keeps all checkpoints in memory, so a Store limits what clients can write. validate
// checks a request against the hard limits, which are constants. checkLimits checks what the request
// would leave in the store, mostly against the member's settings and the writer's quota. A quota is
// the share of the total that one rule of the access policy may use. States from peers are merged
// without these checks, so a store can be above its limits.
//
// A key takes memory for its versions, of which concurrent writes leave several, and for its context.
// That is the set of writes seen, stored as intervals of their IDs, and each put adds its own context
// to it.

// Flags named in limit errors.
const (
	flagValue    = "--checkpoint-value-bytes"
	flagLease    = "--checkpoint-lease-bytes"
	flagTotal    = "--checkpoint-total-bytes"
	flagSiblings = "--checkpoint-siblings"
)

// Approximate memory overhead in bytes, excluding names and data.
const (
	keyCost      = 160
	versionCost  = 160
	intervalCost = 32
)

const (
	// maxStoredContext limits the intervals that clients can add to a stored context. It leaves room
	// below MaxContext for merging after a partition. Above it, a write may add only one interval.
	maxStoredContext = checkpoints.MaxContext / 4

	// smallContext is the number of intervals up to which a replacement bypasses the limits. It allows
	// for member restarts between compactions, but stops forged contexts from using unlimited memory.
	smallContext = 64
)

// size returns the bytes that a key counts against the limits. It includes the context, because
// clients can make that grow.
func size(k checkpoints.Key, s checkpoints.State) uint64 {
	if s.IsZero() {
		return 0
	}

	keyBytes := keyCost + len(k.Lease) + len(k.Name)
	contextBytes := intervalCost * s.Context.Len()
	return uint64(keyBytes+contextBytes) + versionBytes(s)
}

// versionBytes returns the part of size that the versions take.
func versionBytes(s checkpoints.State) uint64 {
	n := versionCost * len(s.Versions)
	for _, v := range s.Versions {
		n += len(v.Value.Data)
	}
	return uint64(n)
}

// validate checks that p is well formed and within the hard limits.
func (s *Store) validate(p checkpoints.Put) error {
	if err := checkpoints.ValidateKey(p.Key); err != nil {
		return err
	}

	invalid := func(field, value, want string) error {
		return &leases.InvalidError{Field: field, Value: value, Want: want}
	}

	switch {
	case p.Token == 0 || p.Token > tokens.Max:
		return invalid("token", fmt.Sprint(uint64(p.Token)), fmt.Sprintf("1 to %d", uint64(tokens.Max)))
	case p.Read > tokens.Max:
		return invalid("read token", fmt.Sprint(uint64(p.Read)), fmt.Sprintf("0 to %d", uint64(tokens.Max)))
	case p.Writer == checkpoints.Writer{}:
		return invalid("writer", "none", "16 random bytes")
	case p.N == 0 || p.N > vclock.MaxCounter:
		return invalid("n", fmt.Sprint(p.N), fmt.Sprintf("1 to %d", uint64(vclock.MaxCounter)))
	case p.Delete && len(p.Data) > 0:
		return invalid("data", fmt.Sprintf("%d bytes", len(p.Data)), "no data in a delete")
	case len(p.Data) > checkpoints.MaxValue:
		return &leases.ExhaustedError{Resource: "bytes in a checkpoint value", Limit: checkpoints.MaxValue}
	case p.Context.Len() > checkpoints.MaxContext:
		return invalid("context", fmt.Sprintf("%d intervals", p.Context.Len()),
			fmt.Sprintf("at most %d", checkpoints.MaxContext))
	}

	// A context that covered this process's future writes would make them look replaced. A write's ID is
	// the process (actor) that accepted it and a counter, and s.counter is the last one used here.
	for interval := range p.Context.All() {
		if interval.Actor == s.actor && interval.To > s.counter {
			return invalid("context", "unknown write by this member", "a context returned by a read")
		}
	}
	return nil
}

// checkLimits returns an error if p, which changes its key from before to after, exceeds a limit.
func (s *Store) checkLimits(p checkpoints.Put, quota *quotas.Quota, before, after checkpoints.State) error {
	// A merge can leave a key above these two limits, and its writer must still be able to save. So a key
	// may always keep its number of versions, and gain the one interval that the write's own ID may need.
	if len(after.Versions) > max(len(before.Versions), s.limits.Siblings) {
		resource := fmt.Sprintf("versions of checkpoint %q of lease %q (read before writing, or resolve conflicts)",
			p.Key.Name, p.Key.Lease)
		return &leases.ExhaustedError{Resource: resource, Limit: uint64(s.limits.Siblings), Flag: flagSiblings}
	}
	if after.Context.Len() > max(before.Context.Len()+1, maxStoredContext) {
		resource := fmt.Sprintf("context intervals in checkpoint %q of lease %q", p.Key.Name, p.Key.Lease)
		return &leases.ExhaustedError{Resource: resource, Limit: maxStoredContext}
	}

	// Even in a full store, a job can overwrite its checkpoint with one that is no larger.
	if isReplacement(before, after) {
		return nil
	}

	growth := size(p.Key, after) - size(p.Key, before) // may wrap around; the sums are still correct
	return s.checkBytes(p, quota, growth)
}

// isReplacement reports whether a change adds no version bytes and few context intervals.
func isReplacement(before, after checkpoints.State) bool {
	return versionBytes(after) <= versionBytes(before) &&
		after.Context.Len() <= max(before.Context.Len()+1, smallContext)
}

// checkBytes returns an error if p's value is too large, or if growth more bytes do not fit in its
// lease, the store or the quota.
func (s *Store) checkBytes(p checkpoints.Put, quota *quotas.Quota, growth uint64) error {
	if len(p.Data) > s.limits.Value {
		return &leases.ExhaustedError{
			Resource: "bytes in a checkpoint value",
			Limit:    uint64(s.limits.Value),
			Flag:     flagValue,
		}
	}

	if s.usage(p.Key.Lease).bytes+growth > s.limits.Lease {
		return &leases.ExhaustedError{
			Resource: fmt.Sprintf("bytes in the checkpoints of lease %q", p.Key.Lease),
			Limit:    s.limits.Lease,
			Flag:     quotas.MemoryFlag(flagLease, s.limits.Lease, checkpoints.DefaultLimits().Lease),
		}
	}

	// A writer whose quota is Partial, that is, a share of the total, must be able to use that share even
	// if other rules are above theirs.
	total := s.limits.Total
	if quota.Partial() {
		total += s.excess()
	}
	if s.bytes+growth > total {
		use := s.TotalUse()
		return &leases.ExhaustedError{Resource: use.Resource, Limit: s.limits.Total, Flag: use.Flag}
	}

	if !quota.Partial() {
		return nil
	}
	needed := s.QuotaUse(quota).Used + int(growth)
	return quota.Check(quotas.CheckpointBytes, needed, int(s.limits.Total))
}

// excess returns the bytes by which rules exceed their quotas, as they can after the total was lowered.
func (s *Store) excess() uint64 {
	var bytes uint64
	for _, rule := range s.byRule {
		use := s.QuotaUse(rule.quota)
		if rule.quota.Partial() && use.Used > use.Limit {
			bytes += uint64(use.Used - use.Limit)
		}
	}
	return bytes
}

// SetTotal replaces Limits.Total for later writes.
func (s *Store) SetTotal(bytes uint64) { s.limits.Total = bytes }

// TotalUse returns the use of Limits.Total.
func (s *Store) TotalUse() quotas.Use {
	return quotas.Use{
		Resource: "bytes in all checkpoints",
		Used:     int(s.bytes),
		Limit:    int(s.limits.Total),
		Flag:     quotas.MemoryFlag(flagTotal, s.limits.Total, checkpoints.DefaultLimits().Total),
	}
}

// ruleUsage is the size of the checkpoints that count against a quota. Store.set keeps it current.
type ruleUsage struct {
	quota *quotas.Quota
	bytes uint64
}

// QuotaUse returns the bytes under q's names. Only the first call for those names visits every lease.
func (s *Store) QuotaUse(q *quotas.Quota) quotas.Use {
	i := slices.IndexFunc(s.byRule, func(u ruleUsage) bool { return u.quota.Rule == q.Rule })
	if i < 0 {
		i = len(s.byRule)
		s.byRule = append(s.byRule, ruleUsage{quota: q})
		for lease, u := range s.leases { //arch:any-order it sums them
			if q.Match(lease) {
				s.byRule[i].bytes += u.bytes
			}
		}
	}

	s.byRule[i].quota = q // a reload of the policy may have changed its share
	return q.Use(quotas.CheckpointBytes, int(s.byRule[i].bytes), int(s.limits.Total))
}
