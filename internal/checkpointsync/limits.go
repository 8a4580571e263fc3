package checkpointsync

import (
	"fmt"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// The flags that set the bounds.
const (
	flagValue    = "--checkpoint-value-bytes"
	flagLease    = "--checkpoint-lease-bytes"
	flagTotal    = "--checkpoint-total-bytes"
	flagSiblings = "--checkpoint-siblings"
)

// What the parts of a key cost in memory beside names and data, about, in bytes.
const (
	keyCost      = 160
	versionCost  = 160
	intervalCost = 32
)

// size is what a key counts. Its context counts too, since clients make it grow.
func size(k checkpoints.Key, s checkpoints.State) uint64 {
	if s.IsZero() {
		return 0
	}
	return uint64(keyCost+len(k.Lease)+len(k.Name)+intervalCost*s.Context.Len()) + weight(s)
}

// weight is the part of the versions.
func weight(s checkpoints.State) uint64 {
	n := versionCost * len(s.Versions)
	for _, v := range s.Versions {
		n += len(v.Value.Data)
	}
	return uint64(n)
}

// validate refuses what no member ever takes.
func (s *Store) validate(p checkpoints.Put) error {
	if err := checkpoints.ValidateKey(p.Key); err != nil {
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
	case p.Writer == checkpoints.Writer{}:
		return invalid("writer", "none", "16 random bytes")
	case p.N == 0 || p.N > vclock.MaxCounter:
		return invalid("n", fmt.Sprint(p.N), fmt.Sprintf("1 to %d", uint64(vclock.MaxCounter)))
	case p.Delete && len(p.Data) > 0:
		return invalid("data", fmt.Sprintf("%d bytes", len(p.Data)), "none with a delete")
	case len(p.Data) > checkpoints.MaxValue:
		return &leases.ExhaustedError{Resource: "bytes of a checkpoint's value", Limit: checkpoints.MaxValue}
	case p.Context.Len() > checkpoints.MaxContext:
		return invalid("context", fmt.Sprintf("%d intervals", p.Context.Len()), fmt.Sprintf("at most %d", checkpoints.MaxContext))
	}
	for i := range p.Context.All() {
		if i.Actor == s.actor && i.To > s.counter {
			return invalid("context", "a write that this member has not made", "a context that a read has told")
		}
	}
	return nil
}

// fits looks at the bounds that a change would exceed.
func (s *Store) fits(p checkpoints.Put, before, after checkpoints.State) error {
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
const maxGrown = checkpoints.MaxContext / 4

// smallContext is how many intervals a context may have to go in with what replaces no
// less than itself: the starts of members since the last compaction. Beyond that only the
// member's own may come new, or made-up contexts would go past the bounds.
const smallContext = 64

// replaces reports whether a change adds nothing to the versions, and little to the
// context.
func replaces(before, after checkpoints.State) bool {
	return weight(after) <= weight(before) && after.Context.Len() <= max(before.Context.Len()+1, smallContext)
}
