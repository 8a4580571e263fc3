package checkpoints

import (
	"fmt"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
)

// What no member ever takes more of, whatever its Bounds.
const (
	MaxName     = 128     // bytes of a checkpoint's name
	MaxValue    = 1 << 20 // bytes of a value
	MaxContext  = 4096    // intervals of the context that a client shows
	MaxSiblings = 64      // as Bounds.Siblings
)

// Limits are what a member takes from clients. What other members have taken is joined
// whatever its size; nothing is evicted. What replaces no less than itself always goes in.
type Limits struct {
	Value    int    // bytes of one value, at most MaxValue
	Lease    uint64 // bytes of all keys of a lease
	Total    uint64 // bytes of all keys
	Siblings int    // versions of one key, at most MaxSiblings
}

// DefaultBounds are those of a member that was told no others.
func DefaultBounds() Limits {
	return Limits{Value: MaxValue, Lease: 16 << 20, Total: 1 << 30, Siblings: 16}
}

// The flags that set the bounds.
const (
	flagValue    = "--checkpoint-value-bytes"
	flagLease    = "--checkpoint-lease-bytes"
	flagTotal    = "--checkpoint-total-bytes"
	flagSiblings = "--checkpoint-siblings"
)

// Validate returns nil or an *InvalidError of package leases.
func (b Limits) Validate() error {
	check := func(flag string, value, least, most uint64) error {
		if value < least || value > most {
			return &leases.InvalidError{Field: flag, Value: fmt.Sprint(value), Want: fmt.Sprintf("%d to %d", least, most)}
		}
		return nil
	}
	for _, err := range []error{
		check(flagValue, uint64(max(b.Value, 0)), 1, MaxValue),
		check(flagLease, b.Lease, uint64(max(b.Value, 0)), 1<<50),
		check(flagTotal, b.Total, b.Lease, 1<<50),
		check(flagSiblings, uint64(max(b.Siblings, 0)), 1, MaxSiblings),
	} {
		if err != nil {
			return err
		}
	}
	return nil
}

// What the parts of a key cost in memory beside names and data, about, in bytes.
const (
	keyCost      = 160
	versionCost  = 160
	intervalCost = 32
)

// size is what a key counts. Its context counts too, since clients make it grow.
func size(k Key, s State) uint64 {
	if s.IsZero() {
		return 0
	}
	return uint64(keyCost+len(k.Lease)+len(k.Name)+intervalCost*s.Context.Len()) + weight(s)
}

// weight is the part of the versions.
func weight(s State) uint64 {
	n := versionCost * len(s.Versions)
	for _, v := range s.Versions {
		n += len(v.Value.Data)
	}
	return uint64(n)
}

// ValidateKey looks at the bounds of a key. It returns nil or an *InvalidError of package
// leases.
func ValidateKey(k Key) error {
	if err := leases.ValidateName(k.Lease); err != nil {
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
		return &leases.InvalidError{Field: "key", Value: name[:min(len(name), 40)], Want: fmt.Sprintf("1 to %d bytes of printable ASCII without spaces", MaxName)}
	}
	return nil
}

// validate refuses what no member ever takes.
func (s *Store) validate(p Put) error {
	if err := ValidateKey(p.Key); err != nil {
		return err
	}
	invalid := func(field, value, bounds string) error {
		return &leases.InvalidError{Field: field, Value: value, Want: bounds}
	}
	switch {
	case p.Token == 0 || p.Token > tokens.Max:
		return invalid("token", fmt.Sprint(uint64(p.Token)), fmt.Sprintf("1 to %d", uint64(tokens.Max)))
	case p.Read > tokens.Max:
		return invalid("token that was read", fmt.Sprint(uint64(p.Read)), fmt.Sprintf("0 to %d", uint64(tokens.Max)))
	case p.Writer == Writer{}:
		return invalid("writer", "none", "16 random bytes")
	case p.N == 0 || p.N > vclock.MaxCounter:
		return invalid("n", fmt.Sprint(p.N), fmt.Sprintf("1 to %d", uint64(vclock.MaxCounter)))
	case p.Delete && len(p.Data) > 0:
		return invalid("data", fmt.Sprintf("%d bytes", len(p.Data)), "none with a delete")
	case len(p.Data) > MaxValue:
		return &leases.ExhaustedError{Resource: "bytes of a checkpoint's value", Limit: MaxValue}
	case p.Context.Len() > MaxContext:
		return invalid("context", fmt.Sprintf("%d intervals", p.Context.Len()), fmt.Sprintf("at most %d", MaxContext))
	}
	for i := range p.Context.All() {
		if i.Actor == s.actor && i.To > s.counter {
			return invalid("context", "a write that this member has not made", "a context that a read has told")
		}
	}
	return nil
}

// fits looks at the bounds that a change would exceed.
func (s *Store) fits(p Put, before, after State) error {
	grown := size(p.Key, after) - size(p.Key, before) // wraps around where it shrinks, and so do the sums
	exhausted := func(what string, bound uint64, flag string) error {
		return &leases.ExhaustedError{Resource: what, Limit: bound, Flag: flag}
	}
	switch {
	case len(after.Versions) > max(len(before.Versions), s.bounds.Siblings):
		return exhausted(fmt.Sprintf("versions of checkpoint %q of lease %q: read it before you put, or resolve some", p.Key.Name, p.Key.Lease), uint64(s.bounds.Siblings), flagSiblings)
	case after.Context.Len() > max(before.Context.Len()+1, maxGrown):
		return exhausted(fmt.Sprintf("intervals of the context of checkpoint %q of lease %q", p.Key.Name, p.Key.Lease), maxGrown, "")
	case replaces(before, after):
		return nil
	case len(p.Data) > s.bounds.Value:
		return exhausted("bytes of a checkpoint's value", uint64(s.bounds.Value), flagValue)
	case s.usage(p.Key.Lease).bytes+grown > s.bounds.Lease:
		return exhausted(fmt.Sprintf("bytes of the checkpoints of lease %q", p.Key.Lease), s.bounds.Lease, flagLease)
	case s.bytes+grown > s.bounds.Total:
		return exhausted("bytes of all checkpoints", s.bounds.Total, flagTotal)
	}
	return nil
}

// maxGrown is how many intervals a context may have after what clients show of it, and what
// sides of a partition make of it can still be shown. Beyond it only the member's own may
// come new.
const maxGrown = MaxContext / 4

// smallContext is how many intervals a context may have to go in with what replaces no
// less than itself: the starts of members since the last compaction. Beyond that only the
// member's own may come new, or made-up contexts would go past the bounds.
const smallContext = 64

// replaces reports whether a change adds nothing to the versions, and little to the
// context.
func replaces(before, after State) bool {
	return weight(after) <= weight(before) && after.Context.Len() <= max(before.Context.Len()+1, smallContext)
}
