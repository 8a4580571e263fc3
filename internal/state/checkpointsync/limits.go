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

// size returns the bytes that a key counts against the limits. It includes the context, because
// clients can make that grow.
func size(k checkpoints.Key, s checkpoints.State) uint64 {
	if s.IsZero() {
		return 0
	}
	return uint64(keyCost+len(k.Lease)+len(k.Name)+intervalCost*s.Context.Len()) + versionBytes(s)
}

func versionBytes(s checkpoints.State) uint64 {
	n := versionCost * len(s.Versions)
	for _, v := range s.Versions {
		n += len(v.Value.Data)
	}
	return uint64(n)
}

// validate checks p against the hard limits.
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

	for i := range p.Context.All() {
		if i.Actor == s.actor && i.To > s.counter {
			return invalid("context", "unknown write by this member", "a context returned by a read")
		}
	}
	return nil
}

// SetTotal replaces Limits.Total for later writes.
func (s *Store) SetTotal(bytes uint64) { s.limits.Total = bytes }

// TotalUse returns the use of Limits.Total.
func (s *Store) TotalUse() quotas.Use {
	return quotas.Use{
		Resource: "bytes in all checkpoints", Used: int(s.bytes), Limit: int(s.limits.Total),
		Flag: leases.MemoryFlag(flagTotal, s.limits.Total, checkpoints.DefaultLimits().Total),
	}
}

// checkLimits returns an error if the change from before to after exceeds a limit.
func (s *Store) checkLimits(p checkpoints.Put, quota *quotas.Quota, before, after checkpoints.State) error {
	growth := size(p.Key, after) - size(p.Key, before) // may wrap around; the sums are still correct
	exhausted := func(resource string, limit uint64, flag string) error {
		return &leases.ExhaustedError{Resource: resource, Limit: limit, Flag: flag}
	}

	switch {
	case len(after.Versions) > max(len(before.Versions), s.limits.Siblings):
		return exhausted(
			fmt.Sprintf("versions of checkpoint %q of lease %q (read before writing, or resolve conflicts)",
				p.Key.Name, p.Key.Lease), uint64(s.limits.Siblings), flagSiblings,
		)
	case after.Context.Len() > max(before.Context.Len()+1, maxStoredContext):
		return exhausted(fmt.Sprintf("context intervals in checkpoint %q of lease %q", p.Key.Name, p.Key.Lease),
			maxStoredContext, "")
	case isReplacement(before, after):
		return nil
	case len(p.Data) > s.limits.Value:
		return exhausted("bytes in a checkpoint value", uint64(s.limits.Value), flagValue)
	case s.usage(p.Key.Lease).bytes+growth > s.limits.Lease:
		return exhausted(fmt.Sprintf("bytes in the checkpoints of lease %q", p.Key.Lease), s.limits.Lease,
			leases.MemoryFlag(flagLease, s.limits.Lease, checkpoints.DefaultLimits().Lease))
	case s.bytes+growth > s.limits.Total+s.excess(quota):
		u := s.TotalUse()
		return exhausted(u.Resource, s.limits.Total, u.Flag)
	case quota.Partial():
		return quota.Check(quotas.CheckpointBytes, s.QuotaUse(quota).Used+int(growth), int(s.limits.Total))
	}
	return nil
}

// excess returns the bytes by which rules exceed their quotas, as they can after the total was lowered.
// They do not count against q, if that is a quota: its holders must still be able to save.
func (s *Store) excess(q *quotas.Quota) (bytes uint64) {
	if !q.Partial() {
		return 0
	}
	for _, r := range s.byRule {
		if u := s.QuotaUse(r.quota); r.quota.Partial() && u.Used > u.Limit {
			bytes += uint64(u.Used - u.Limit)
		}
	}
	return bytes
}

// ruleUsage is the size of the checkpoints that count against a quota.
type ruleUsage struct {
	quota *quotas.Quota
	bytes uint64
}

// QuotaUse returns the bytes under q's names. Only the first call for those names visits every lease.
func (s *Store) QuotaUse(q *quotas.Quota) quotas.Use {
	i := slices.IndexFunc(s.byRule, func(r ruleUsage) bool { return r.quota.Rule == q.Rule })
	if i < 0 {
		i, s.byRule = len(s.byRule), append(s.byRule, ruleUsage{quota: q})
		for lease, u := range s.leases { //arch:any-order it sums them
			if q.Match(lease) {
				s.byRule[i].bytes += u.bytes
			}
		}
	}
	s.byRule[i].quota = q // a reload may have changed its share
	return q.Use(quotas.CheckpointBytes, int(s.byRule[i].bytes), int(s.limits.Total))
}

// maxStoredContext limits the intervals that clients can add to a stored context. It leaves room
// below MaxContext for merging after a partition. Above it, a write may add only one interval.
const maxStoredContext = checkpoints.MaxContext / 4

// smallContext is the number of intervals up to which a replacement bypasses the limits. It allows
// for member restarts between compactions, but stops forged contexts from using unlimited memory.
const smallContext = 64

// isReplacement reports whether a change adds no version bytes and few context intervals.
func isReplacement(before, after checkpoints.State) bool {
	return versionBytes(after) <= versionBytes(before) &&
		after.Context.Len() <= max(before.Context.Len()+1, smallContext)
}
