package checkpointsync

import (
	"bytes"
	"cmp"
	"fmt"
	"iter"
	"maps"
	"slices"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// Store holds one member's checkpoints in memory. It is not safe for concurrent use. Returned data
// is shared and must not be modified.
type Store struct {
	actor   vclock.Actor
	counter uint64 // counter of the last local dot, across all keys
	limits  checkpoints.Limits
	keys    map[checkpoints.Key]checkpoints.State
	index   keyIndex
	leases  map[string]*usage // only leases that have keys
	byRule  []ruleUsage
	bytes   uint64
	changed func(checkpoints.Key)
	rules   rules.Set
}

// usage summarizes the keys of one lease.
type usage struct {
	newest tokens.Token // highest token seen, including in removed versions
	bytes  uint64
	keys   int
}

// NewStore returns an empty store. actor must be unique to this start of the process. changed, if
// not nil, is called whenever Put, Drop or Join changes a key.
func NewStore(actor vclock.Actor, limits checkpoints.Limits, changed func(checkpoints.Key)) *Store {
	if changed == nil {
		changed = func(checkpoints.Key) {}
	}
	return &Store{
		actor: actor, limits: limits, keys: map[checkpoints.Key]checkpoints.State{}, leases: map[string]*usage{},
		changed: changed,
	}
}

// State returns the state of k, or the zero State if k is unknown.
func (s *Store) State(k checkpoints.Key) checkpoints.State { return s.keys[k] }

// Keys iterates over all keys in no particular order. The store must not be modified meanwhile.
func (s *Store) Keys() iter.Seq2[checkpoints.Key, checkpoints.State] { return maps.All(s.keys) }

// Len returns the number of keys, including those that hold only tombstones.
func (s *Store) Len() int { return len(s.keys) }

// Bytes returns the size that counts against Limits.Total.
func (s *Store) Bytes() uint64 { return s.bytes }

// Newest returns the highest token seen for a lease, or 0 if it has no keys. Forgetting the token
// is safe because compaction waits for the lease table to catch up with it.
func (s *Store) Newest(lease string) tokens.Token { return s.usage(lease).newest }

func (s *Store) usage(lease string) usage {
	if u := s.leases[lease]; u != nil {
		return *u
	}
	return usage{}
}

// Put stores a write whose token the caller has verified, and returns its version. If the store
// already has this write or a later one by the same writer, Put returns that version instead. node
// and site identify this member, and at is in Unix milliseconds. The write counts against quota,
// unless that is nil.
//
// On error nothing changes. The error matches checkpoints.ErrStale, leases.ErrInvalid,
// leases.ErrExhausted or, if another member could accept the write, leases.ErrUnavailable.
func (s *Store) Put(
	p checkpoints.Put, quota *quotas.Quota, node, site string, at int64,
) (checkpoints.Version, error) {
	if err := s.validate(p); err != nil {
		return checkpoints.Version{}, err
	}

	before := s.keys[p.Key]
	if v, ok, err := s.findExisting(before, p); ok || err != nil {
		return v, err
	}

	d := vclock.Dot{Actor: s.actor, Counter: s.counter + 1}
	if err := s.checkOrder(before, p, d); err != nil {
		return checkpoints.Version{}, err
	}

	value := checkpoints.Value{
		Token: p.Token, Writer: p.Writer, N: p.N, Deleted: p.Delete, Data: append([]byte(nil), p.Data...), Node: node,
		Site: site, At: at,
	}

	after := before.Write(s.withDuplicates(before, p.Context), d, value)
	if err := s.checkLimits(p, quota, before, after); err != nil {
		return checkpoints.Version{}, err
	}

	s.counter++
	s.set(p.Key, after)
	s.changed(p.Key)
	return checkpoints.Version{Dot: d, Value: value}, nil
}

// findExisting returns the greatest version by p's writer that is p or supersedes it.
func (s *Store) findExisting(
	before checkpoints.State, p checkpoints.Put,
) (found checkpoints.Version, ok bool, err error) {
	if !s.rules.On(rules.PutDeduplicate) {
		return found, false, nil
	}

	for _, v := range before.Versions {
		order := cmp.Or(cmp.Compare(v.Value.Token, p.Token), cmp.Compare(v.Value.N, p.N))
		if v.Value.Writer != p.Writer || order < 0 {
			continue
		}
		if order == 0 && (v.Value.Deleted != p.Delete || !bytes.Equal(v.Value.Data, p.Data)) {
			return checkpoints.Version{}, false, leases.Invalidf("n", p.N,
				"a number that this writer has not used for different data")
		}
		if !ok || checkpoints.Compare(v, found) > 0 {
			found = v
			ok = true
		}
	}
	return found, ok, nil
}

// withDuplicates extends seen with the duplicates of its versions, since a View lists only one.
func (s *Store) withDuplicates(state checkpoints.State, seen vclock.Context) vclock.Context {
	if !s.rules.On(rules.PutDuplicates) {
		return seen
	}
	var puts []checkpoints.Value
	for _, v := range state.Versions {
		if seen.Has(v.Dot) {
			puts = append(puts, v.Value)
		}
	}
	return seen.Union(vclock.Dots(duplicates(state, puts)...))
}

// duplicates returns the dots of all versions that come from the given puts.
func duplicates(state checkpoints.State, puts []checkpoints.Value) (dots []vclock.Dot) {
	for _, v := range state.Versions {
		if slices.ContainsFunc(puts, func(p checkpoints.Value) bool { return checkpoints.SamePut(p, v.Value) }) {
			dots = append(dots, v.Dot)
		}
	}
	return dots
}

// checkOrder rejects a write that would be lost or would replace a newer version.
func (s *Store) checkOrder(before checkpoints.State, p checkpoints.Put, d vclock.Dot) error {
	if newest := s.Newest(p.Key.Lease); s.rules.On(rules.PutStaleToken) && newest > p.Token {
		return &checkpoints.StaleError{Lease: p.Key.Lease, Token: p.Token, Known: newest}
	}
	// On merge, the context would replace the version with the higher token.
	if s.rules.On(rules.PutReadToken) && p.Read > p.Token {
		return &checkpoints.StaleError{Lease: p.Key.Lease, Token: p.Token, Known: p.Read}
	}

	for _, v := range before.Versions {
		replaces := p.Context.Has(v.Dot) && v.Value.Token == p.Token
		if s.rules.On(rules.PutIncreasingN) && replaces && v.Value.N >= p.N {
			return leases.Invalidf("n", p.N, "more than %d, the n of the version it replaces", v.Value.N)
		}
	}
	// Only a forged context from a peer can cover a future dot. The new version would be treated as
	// already replaced.
	if before.Context.Has(d) {
		return &leases.UnavailableError{
			Reason: fmt.Sprintf("the context of checkpoint %q of lease %q covers future writes by this member",
				p.Key.Name, p.Key.Lease),
		}
	}
	return nil
}

// Drop removes conflicting versions and their duplicates. It creates no version, so writers'
// contexts stay valid. Versions that were already removed are ignored.
//
// On error nothing changes. Drop returns leases.ErrInvalid for a version by the winner's writer,
// and peers.ErrBehind for an unknown version.
func (s *Store) Drop(k checkpoints.Key, dots ...vclock.Dot) error {
	state := s.keys[k]
	winner := checkpoints.NewView(k, state).Winner
	var puts []checkpoints.Value
	for _, d := range dots {
		v, live := state.Get(d)
		switch {
		case live && v.Writer == winner.Value.Writer:
			return leases.Invalidf("version", d.String(),
				"a conflicting version; use put or delete to replace the winner")
		case live:
			puts = append(puts, v)
		case !state.Context.Has(d):
			return &peers.BehindError{}
		}
	}
	if len(puts) == 0 {
		return nil
	}

	s.set(k, state.Drop(vclock.Dots(duplicates(state, puts)...)))
	s.changed(k)
	return nil
}

// Join merges a peer's state without checking limits or tokens, and reports whether k changed.
func (s *Store) Join(k checkpoints.Key, other checkpoints.State) bool {
	before := s.keys[k]
	after := before.Join(other)
	// Any new version also changes the context.
	if len(after.Versions) == len(before.Versions) && after.Context.Equal(before.Context) {
		return false
	}
	s.set(k, after)
	s.changed(k)
	return true
}

// Replace overwrites a key's state, for compaction. The zero State removes the key.
func (s *Store) Replace(k checkpoints.Key, state checkpoints.State) { s.set(k, state) }

// set stores a state and updates the usage totals.
func (s *Store) set(k checkpoints.Key, after checkpoints.State) {
	u := s.leases[k.Lease]
	if u == nil {
		u = &usage{}
		s.leases[k.Lease] = u
	}

	before := s.keys[k]
	if !before.IsZero() {
		u.keys--
	}

	delta := size(k, after) - size(k, before) // may wrap around; the sums are still correct
	u.bytes += delta
	s.bytes += delta
	for i, r := range s.byRule {
		if r.quota.Match(k.Lease) {
			s.byRule[i].bytes += delta
		}
	}

	for _, v := range after.Versions {
		u.newest = max(u.newest, v.Value.Token)
	}
	if after.IsZero() {
		delete(s.keys, k)
	} else {
		s.keys[k] = after
		u.keys++
		if before.IsZero() {
			s.index.add(k, s.keys)
		}
	}
	if u.keys == 0 {
		delete(s.leases, k.Lease)
	}
}
