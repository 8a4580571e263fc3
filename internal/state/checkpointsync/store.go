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

// Store holds one member's checkpoints in memory, and decides whether to accept a client's write.
//
// It would be a map from keys to values, except that every member accepts writes without asking the
// others. So each write gets a unique ID, its dot, and carries a context, the set of dots that its
// writer has read. It replaces only those versions. Concurrent writes remain side by side, and all
// members pick the same winner: the version with the highest fencing token and then the highest N,
// a number that writers increase with each put.
//
// A client may also retry a put at another member, which gives it a second dot. Such versions are
// duplicates, and whatever removes one removes the others that the store has.
//
// The store never reuses a dot and holds no key with a zero state. Only set changes a key, so the
// index and the usage totals always match the keys.
//
// A Store is not safe for concurrent use. Returned data is shared and must not be modified.
type Store struct {
	actor   vclock.Actor // this process, which is the first half of each local dot
	counter uint64       // the second half of the last local dot, across all keys
	keys    map[checkpoints.Key]checkpoints.State
	index   keyIndex
	changed func(checkpoints.Key) // see NewStore
	rules   rules.Set             // all are on, except in tests

	// The limits, and what counts against them; see limits.go.
	limits checkpoints.Limits
	bytes  uint64            // of all keys
	leases map[string]*usage // only leases that have keys
	byRule []ruleUsage       // only the policy rules that QuotaUse was asked about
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
		actor:   actor,
		keys:    map[checkpoints.Key]checkpoints.State{},
		changed: changed,
		limits:  limits,
		leases:  map[string]*usage{},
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
// is safe: compaction removes a deleted key only once the lease table has issued its token, and the
// table then rejects older ones.
func (s *Store) Newest(lease string) tokens.Token { return s.usage(lease).newest }

// usage returns the usage of a lease, which is zero if it has no keys.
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
func (s *Store) Put(p checkpoints.Put, quota *quotas.Quota, node, site string, at int64) (checkpoints.Version, error) {
	if err := s.validate(p); err != nil {
		return checkpoints.Version{}, err
	}

	// Look for a retry first. It succeeds even if its token has become stale since it was stored.
	before := s.keys[p.Key]
	existing, found, err := s.findExisting(before, p)
	if err != nil {
		return checkpoints.Version{}, err
	}
	if found {
		return existing, nil
	}

	dot := vclock.Dot{Actor: s.actor, Counter: s.counter + 1}
	if err := s.checkOrder(before, p, dot); err != nil {
		return checkpoints.Version{}, err
	}

	// Build the new state on the side, because the limits depend on what the write replaces.
	value := checkpoints.Value{
		Token:   p.Token,
		Writer:  p.Writer,
		N:       p.N,
		Deleted: p.Delete,
		Data:    append([]byte(nil), p.Data...),
		Node:    node,
		Site:    site,
		At:      at,
	}
	after := before.Write(s.withDuplicates(before, p.Context), dot, value)
	if err := s.checkLimits(p, quota, before, after); err != nil {
		return checkpoints.Version{}, err
	}

	s.counter++
	s.set(p.Key, after)
	s.changed(p.Key)
	return checkpoints.Version{Dot: dot, Value: value}, nil
}

// findExisting returns the greatest version by p's writer that is p or supersedes it, and whether
// there is one. It fails if the writer has used p's token and N for different content.
func (s *Store) findExisting(state checkpoints.State, p checkpoints.Put) (checkpoints.Version, bool, error) {
	if !s.rules.On(rules.PutDeduplicate) { // On is always true outside tests
		return checkpoints.Version{}, false, nil
	}

	var greatest checkpoints.Version
	found := false
	for _, v := range state.Versions {
		order := cmp.Or(cmp.Compare(v.Value.Token, p.Token), cmp.Compare(v.Value.N, p.N))
		if v.Value.Writer != p.Writer || order < 0 {
			continue
		}

		if order == 0 && !sameContent(v.Value, p) {
			err := leases.Invalidf("n", p.N, "a number that this writer has not used for different data")
			return checkpoints.Version{}, false, err
		}
		if !found || checkpoints.Compare(v, greatest) > 0 {
			greatest = v
			found = true
		}
	}
	return greatest, found, nil
}

func sameContent(v checkpoints.Value, p checkpoints.Put) bool {
	return v.Deleted == p.Delete && bytes.Equal(v.Data, p.Data)
}

// withDuplicates extends seen with the duplicates of its versions. A read shows a client only one
// version of each put, so the client cannot name the others.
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
	return seen.Union(dotsOfPuts(state, puts))
}

// dotsOfPuts returns the dots of all versions that come from the given puts, including duplicates.
func dotsOfPuts(state checkpoints.State, puts []checkpoints.Value) vclock.Context {
	var dots []vclock.Dot
	for _, v := range state.Versions {
		samePut := func(put checkpoints.Value) bool { return checkpoints.SamePut(put, v.Value) }
		if slices.ContainsFunc(puts, samePut) {
			dots = append(dots, v.Dot)
		}
	}
	return vclock.Dots(dots...)
}

// checkOrder rejects a write that would be lost or would replace a newer version. dot is the one that
// the write would get.
func (s *Store) checkOrder(before checkpoints.State, p checkpoints.Put, dot vclock.Dot) error {
	// A higher token in any key of the lease proves that the writer no longer holds it.
	newest := s.Newest(p.Key.Lease)
	if s.rules.On(rules.PutStaleToken) && newest > p.Token {
		return &checkpoints.StaleError{Lease: p.Key.Lease, Token: p.Token, Known: newest}
	}

	// The writer may have read a version with a higher token at another member, and reports that token
	// in p.Read. Its context would replace that version when the two members merge.
	if s.rules.On(rules.PutReadToken) && p.Read > p.Token {
		return &checkpoints.StaleError{Lease: p.Key.Lease, Token: p.Token, Known: p.Read}
	}

	// A write must rank above the versions that it replaces.
	for _, v := range before.Versions {
		replacesSameToken := p.Context.Has(v.Dot) && v.Value.Token == p.Token
		if s.rules.On(rules.PutIncreasingN) && replacesSameToken && v.Value.N >= p.N {
			return leases.Invalidf("n", p.N, "more than %d, the n of the version it replaces", v.Value.N)
		}
	}

	// Only a forged context from a peer can cover a future dot. The new version would be treated as
	// already replaced.
	if before.Context.Has(dot) {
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
	winner := checkpoints.NewView(k, state).Winner // not nil if any version is present

	var puts []checkpoints.Value
	for _, dot := range dots {
		value, present := state.Get(dot)
		if !present {
			if !state.Context.Has(dot) {
				return &peers.BehindError{}
			}
			continue // already removed
		}

		if value.Writer == winner.Value.Writer {
			return leases.Invalidf("version", dot.String(),
				"a conflicting version; use put or delete to replace the winner")
		}
		puts = append(puts, value)
	}
	if len(puts) == 0 {
		return nil
	}

	s.set(k, state.Drop(dotsOfPuts(state, puts)))
	s.changed(k)
	return nil
}

// Join merges a peer's state, and reports whether k changed. It checks neither limits nor tokens,
// because the members must converge on whatever any of them has accepted.
func (s *Store) Join(k checkpoints.Key, other checkpoints.State) bool {
	before := s.keys[k]
	after := before.Join(other)

	// Any new version also changes the context, so it is enough to count the versions.
	unchanged := len(after.Versions) == len(before.Versions) && after.Context.Equal(before.Context)
	if unchanged {
		return false
	}

	s.set(k, after)
	s.changed(k)
	return true
}

// Replace overwrites a key's state, for compaction. The zero State removes the key. It does not call
// the change callback.
func (s *Store) Replace(k checkpoints.Key, state checkpoints.State) { s.set(k, state) }

// set stores a state, or removes the key if the state is zero. It updates the index and the totals.
func (s *Store) set(k checkpoints.Key, after checkpoints.State) {
	before := s.keys[k]
	lease := s.leases[k.Lease]
	if lease == nil {
		lease = &usage{}
		s.leases[k.Lease] = lease
	}

	growth := size(k, after) - size(k, before) // may wrap around; the sums are still correct
	lease.bytes += growth
	s.bytes += growth
	for i, rule := range s.byRule {
		if rule.quota.Match(k.Lease) {
			s.byRule[i].bytes += growth
		}
	}

	for _, v := range after.Versions {
		lease.newest = max(lease.newest, v.Value.Token)
	}

	existed := !before.IsZero()
	if after.IsZero() {
		delete(s.keys, k)
		if existed {
			lease.keys--
		}
	} else {
		s.keys[k] = after
		if !existed {
			lease.keys++
			s.index.add(k, s.keys)
		}
	}

	if lease.keys == 0 {
		delete(s.leases, k.Lease)
	}
}
