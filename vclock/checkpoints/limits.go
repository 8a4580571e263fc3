package checkpoints

import (
	"cmp"

	"github.com/coordd/coordd/leases"
)

// Hard limits, which apply regardless of Limits.
const (
	MaxName     = 128     // bytes in a checkpoint name
	MaxValue    = 1 << 20 // bytes in a value
	MaxContext  = 4096    // intervals in a context sent by a client
	MaxSiblings = 64      // highest value of Limits.Siblings
)

// Limits restrict what a member accepts from clients. They do not apply to data replicated from
// other members, or to a write that is no larger than what it replaces. Nothing is evicted.
type Limits struct {
	Value    int    // bytes in one value, at most MaxValue
	Lease    uint64 // bytes in all keys of one lease
	Total    uint64 // bytes in all keys
	Siblings int    // versions of one key, at most MaxSiblings
}

// DefaultLimits returns the limits that a member uses unless configured otherwise.
func DefaultLimits() Limits {
	return Limits{Value: MaxValue, Lease: 16 << 20, Total: 1 << 30, Siblings: 16}
}

// Validate returns a *leases.InvalidError if a limit is out of range.
func (l Limits) Validate() error {
	check := func(field string, value, lo, hi uint64) error {
		if value < lo || value > hi {
			return leases.Invalidf(field, value, "%d to %d", lo, hi)
		}
		return nil
	}
	return cmp.Or(
		check("Value", uint64(max(l.Value, 0)), 1, MaxValue),
		check("Lease", l.Lease, uint64(max(l.Value, 0)), 1<<50),
		check("Total", l.Total, l.Lease, 1<<50),
		check("Siblings", uint64(max(l.Siblings, 0)), 1, MaxSiblings),
	)
}

// ValidateKey returns a *leases.InvalidError if either part of k is invalid.
func ValidateKey(k Key) error {
	if err := leases.ValidateAcquirable(k.Lease); err != nil {
		return err
	}
	return validateName(k.Name)
}

func validateName(name string) error {
	printable := true
	for _, c := range []byte(name) {
		printable = printable && ' ' < c && c <= '~'
	}
	if name == "" || len(name) > MaxName || !printable {
		return leases.Invalidf("key", name[:min(len(name), 40)],
			"1 to %d bytes of printable ASCII without spaces", MaxName)
	}
	return nil
}
