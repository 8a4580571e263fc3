package checkpointsync

import (
	"bytes"
	"cmp"
	"fmt"
	"iter"
	"maps"
	"slices"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// Store is what one member keeps: the state of every key, in memory. It is not safe for
// concurrent use. The data of what it returns are shared, and not to be changed.
type Store struct {
	actor   vclock.Actor
	counter uint64 // of the last dot that was used, over all keys
	bounds  checkpoints.Limits
	keys    map[checkpoints.Key]checkpoints.State
	order   order             // of the keys
	leases  map[string]*usage // of those that have keys
	bytes   uint64
	changed func(checkpoints.Key)
	without lifted
}

// usage is what the store holds of one lease.
type usage struct {
	newest tokens.Token // the greatest ever seen in a version, also of one that is gone
	bytes  uint64
	keys   int
}

// lifted has the rules that a test has switched off, to show that they are needed.
type lifted struct {
	door  bool // a Put whose lease has a version of a greater token is stale
	read  bool // so is one whose writer has read of a greater token elsewhere
	late  bool // a repeated Put, or one that its writer has replaced, changes nothing
	grows bool // n exceeds those of the versions of its token that a Put replaces
	apart bool // a reader's context leaves out the versions in conflict with the winner
	again bool // a Put replaces the repeats of what it replaces
}

// NewStore returns an empty store. The actor is new with each start of a process.
// changed, which may be nil, is called after every change of a key's state by Put, Drop
// or Join.
func NewStore(actor vclock.Actor, bounds checkpoints.Limits, changed func(checkpoints.Key)) *Store {
	if changed == nil {
		changed = func(checkpoints.Key) {}
	}
	return &Store{actor: actor, bounds: bounds, keys: map[checkpoints.Key]checkpoints.State{}, leases: map[string]*usage{}, changed: changed}
}

// State is what is known of a key; the zero State where that is nothing.
func (s *Store) State(k checkpoints.Key) checkpoints.State { return s.keys[k] }

// Keys yields every key and its state, in no order. Nothing may be changed meanwhile.
func (s *Store) Keys() iter.Seq2[checkpoints.Key, checkpoints.State] { return maps.All(s.keys) }

// Len is the number of keys, those with nothing but tombstones included.
func (s *Store) Len() int { return len(s.keys) }

// Bytes is the size of all keys, as Bounds counts it.
func (s *Store) Bytes() uint64 { return s.bytes }

// Newest is the greatest token of a lease that was ever seen in a version here; 0 where
// no key of the lease is left. Compaction ends keys only behind what the lease table
// shows, so the door loses nothing by that.
func (s *Store) Newest(lease string) tokens.Token { return s.usage(lease).newest }

func (s *Store) usage(lease string) usage {
	if u := s.leases[lease]; u != nil {
		return *u
	}
	return usage{}
}

// Put takes a Put whose token the door has let in, and returns its version. Where it
// was taken already, or the writer has put something later meanwhile, that version is
// returned and nothing changes. What it replaces goes with its repeats: a reader was told of
// one of them. node and site are this member's, at is its time in Unix milliseconds.
//
// Errors, after which nothing is changed: a *checkpoints.StaleError; ErrInvalid and ErrExhausted of
// package leases; ErrUnavailable, where this member alone cannot take it.
func (s *Store) Put(p checkpoints.Put, node, site string, at int64) (checkpoints.Version, error) {
	if err := s.validate(p); err != nil {
		return checkpoints.Version{}, err
	}
	before := s.keys[p.Key]
	if v, ok, err := s.taken(before, p); ok || err != nil {
		return v, err
	}
	d := vclock.Dot{Actor: s.actor, Counter: s.counter + 1}
	if err := s.admit(before, p, d); err != nil {
		return checkpoints.Version{}, err
	}
	value := checkpoints.Value{Token: p.Token, Writer: p.Writer, N: p.N, Deleted: p.Delete, Data: append([]byte(nil), p.Data...), Node: node, Site: site, At: at}
	after := before.Write(s.withRepeats(before, p.Context), d, value)
	if err := s.fits(p, before, after); err != nil {
		return checkpoints.Version{}, err
	}
	s.counter++
	s.set(p.Key, after)
	s.changed(p.Key)
	return checkpoints.Version{Dot: d, Value: value}, nil
}

// taken looks for the Put, or a later one of its writer: the greatest of those.
func (s *Store) taken(before checkpoints.State, p checkpoints.Put) (found checkpoints.Version, ok bool, err error) {
	for _, v := range before.Versions {
		order := cmp.Or(cmp.Compare(v.Value.Token, p.Token), cmp.Compare(v.Value.N, p.N))
		if s.without.late || v.Value.Writer != p.Writer || order < 0 {
			continue
		}
		if order == 0 && (v.Value.Deleted != p.Delete || !bytes.Equal(v.Value.Data, p.Data)) {
			return checkpoints.Version{}, false, &leases.InvalidError{Field: "n", Value: fmt.Sprint(p.N), Want: "one that this writer has not used for other data"}
		}
		if !ok || checkpoints.Compare(v, found) > 0 {
			found, ok = v, true
		}
	}
	return found, ok, nil
}

// withRepeats is the dots of seen, and of the versions that are repeats of one of them.
func (s *Store) withRepeats(state checkpoints.State, seen vclock.Context) vclock.Context {
	if s.without.again {
		return seen
	}
	var puts []checkpoints.Value
	for _, v := range state.Versions {
		if seen.Has(v.Dot) {
			puts = append(puts, v.Value)
		}
	}
	return seen.Union(vclock.Dots(repeats(state, puts)...))
}

// repeats is the dots of the versions that are of some Puts.
func repeats(state checkpoints.State, puts []checkpoints.Value) (dots []vclock.Dot) {
	for _, v := range state.Versions {
		if slices.ContainsFunc(puts, func(p checkpoints.Value) bool { return checkpoints.SamePut(p, v.Value) }) {
			dots = append(dots, v.Dot)
		}
	}
	return dots
}

// admit refuses what would be lost, or win over what it does not come after.
func (s *Store) admit(before checkpoints.State, p checkpoints.Put, d vclock.Dot) error {
	if newest := s.Newest(p.Key.Lease); newest > p.Token && !s.without.door {
		return &checkpoints.StaleError{Lease: p.Key.Lease, Token: p.Token, Known: newest}
	}
	// The context would replace that version wherever the two meet.
	if p.Read > p.Token && !s.without.read {
		return &checkpoints.StaleError{Lease: p.Key.Lease, Token: p.Token, Known: p.Read}
	}
	for _, v := range before.Versions {
		if p.Context.Has(v.Dot) && v.Value.Token == p.Token && v.Value.N >= p.N && !s.without.grows {
			return &leases.InvalidError{Field: "n", Value: fmt.Sprint(p.N), Want: fmt.Sprintf("more than %d, the n of what it replaces", v.Value.N)}
		}
	}
	// Only a made-up context that was joined brings this about. A version under a dot
	// that passes for seen would vanish.
	if before.Context.Has(d) {
		return &leases.UnavailableError{Reason: fmt.Sprintf("checkpoint %q of lease %q counts writes as seen that this member has not made yet: ask another one", p.Key.Name, p.Key.Lease)}
	}
	return nil
}

// Drop removes versions that are in conflict with the winner, each with its repeats.
// There is no new version, so what a writer has read stays good. What is gone already is
// no error.
//
// Errors, after which nothing is changed: ErrInvalid of package leases for the winner
// and what its writer has put; ErrBehind of package peers for a version that this member
// has not seen.
func (s *Store) Drop(k checkpoints.Key, dots ...vclock.Dot) error {
	state := s.keys[k]
	winner := checkpoints.NewView(k, state).Winner
	var puts []checkpoints.Value
	for _, d := range dots {
		v, live := state.Get(d)
		switch {
		case live && v.Writer == winner.Value.Writer:
			return &leases.InvalidError{Field: "version", Value: d.String(), Want: "one in conflict with the winner, and this is the winner's: put or delete instead"}
		case live:
			puts = append(puts, v)
		case !state.Context.Has(d):
			return &peers.BehindError{}
		}
	}
	if len(puts) == 0 {
		return nil
	}
	s.set(k, state.Drop(vclock.Dots(repeats(state, puts)...)))
	s.changed(k)
	return nil
}

// Join takes what another member knows of a key, whatever its size and its tokens, and
// reports whether anything was new.
func (s *Store) Join(k checkpoints.Key, other checkpoints.State) bool {
	before := s.keys[k]
	after := before.Join(other)
	// A version that is new has a dot that is new.
	if len(after.Versions) == len(before.Versions) && after.Context.Equal(before.Context) {
		return false
	}
	s.set(k, after)
	s.changed(k)
	return true
}

// Replace sets a key's state, for compaction. A state that says nothing ends the key.
func (s *Store) Replace(k checkpoints.Key, state checkpoints.State) { s.set(k, state) }

// set keeps the sums right.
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
	delta := size(k, after) - size(k, before) // wraps around where it shrinks, and so do the sums
	u.bytes += delta
	s.bytes += delta
	for _, v := range after.Versions {
		u.newest = max(u.newest, v.Value.Token)
	}
	if after.IsZero() {
		delete(s.keys, k)
	} else {
		s.keys[k] = after
		u.keys++
		if before.IsZero() {
			s.order.add(k, s.keys)
		}
	}
	if u.keys == 0 {
		delete(s.leases, k.Lease)
	}
}
