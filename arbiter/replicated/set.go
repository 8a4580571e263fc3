package replicated

import (
	"context"
	"slices"

	"github.com/coordd/coordd/arbiter"
)

// Before a Store can count a majority, it must know the set of stores that make up the arbiter. Its
// replicas, the stores that it was configured with, do not say, because a URL may be wrong or out
// of date. Each store has a marker instead, which names the arbiter's ID and its set, with a
// generation that rises with each change (rule P6 in docs/design/protocol.md).
//
// This file chooses the set from the markers. A set is usable if a majority of its stores have its
// marker. A marker value stands for a store's own marker, or for the set that it names.

// set returns the latest usable set. It reads the markers if it knows none.
func (s *Store) set(ctx context.Context) (marker, error) {
	err := arbiter.ContextErr(ctx)
	if err == nil && !s.hasUsableSet() {
		err = s.findSet(ctx)
	}

	return s.current(), err
}

func (s *Store) hasUsableSet() bool { return s.current().usable(s.markers()) }

// findSet reads the markers until they show a usable set, or explains why they do not.
func (s *Store) findSet(ctx context.Context) error {
	readMarker := func(ctx context.Context, i int) response {
		m, err := s.replicas[i].readMarker(ctx)
		set := s.newest() // even a failure can settle the set; see unrivaled
		if err != nil {
			return response{err: err}
		}

		return response{err: s.checkVote(m, set)}
	}

	failures := make([]error, len(s.replicas))
	err := s.ask(ctx, readMarker, func(r response) bool {
		failures[r.replica] = r.err
		return s.hasUsableSet()
	})
	if err == nil {
		return nil
	}
	if arbiter.ContextErr(ctx) != nil {
		return err
	}

	// An early response was judged without the later markers, so check those that passed again.
	for i, m := range s.markers() {
		if failures[i] == nil {
			failures[i] = s.checkVote(m, s.newest())
		}
	}

	return s.noMajority(failures)
}

// accepts reports whether a marker has the required arbiter ID (P12).
func (s *Store) accepts(m marker) bool { return s.id == AnyID || s.id == m.Arbiter }

// markers returns the cached markers, by replica.
func (s *Store) markers() []marker {
	markers := make([]marker, len(s.replicas))
	for i, r := range s.replicas {
		markers[i], _ = r.cached()
	}

	return markers
}

// current returns the latest set that has been usable, or the zero marker. It sends no request.
func (s *Store) current() marker {
	s.mu.Lock()
	defer s.mu.Unlock()

	markers := s.markers()
	for _, m := range markers {
		if m.Generation > s.latest.Generation && m.usable(markers) && s.isOwnArbiterLocked(m, markers) {
			s.latest = m
		}
	}

	return s.latest
}

// isOwnArbiterLocked reports whether a set belongs to the arbiter that this Store must use.
func (s *Store) isOwnArbiterLocked(set marker, markers []marker) bool {
	if set.Arbiter == s.latest.Arbiter {
		return true
	}
	if s.latest.hasSet() {
		return false // the first set has permanently decided the arbiter
	}
	if set.Arbiter == s.id {
		return true
	}

	// Without an ID, one wrong URL must not decide the arbiter by responding first.
	return s.id == AnyID && s.unrivaled(set, markers)
}

// unrivaled reports whether a set has more of the replicas than any other arbiter may have. A
// replica may belong to another until it has responded or failed. For example, a set of one store
// is not accepted on that store's response while a second replica is still silent.
func (s *Store) unrivaled(set marker, markers []marker) bool {
	rivals := 0
	for _, r := range s.replicas {
		m, known := r.cached()
		foreign := m.hasSet() && m.Arbiter != set.Arbiter
		pending := !known && r.health().Err == nil
		if foreign || pending {
			rivals++
		}
	}

	return set.voters(markers) > rivals
}

// newest returns the set to describe to operators: the current one while it is usable, and otherwise
// the latest that any store names.
func (s *Store) newest() marker {
	set := s.current()
	markers := s.markers()
	if set.usable(markers) {
		return set
	}

	for _, m := range markers {
		firstFound := !set.hasSet() && s.accepts(m)
		ownArbiter := firstFound || m.Arbiter == set.Arbiter
		if ownArbiter && m.Generation > set.Generation {
			set = m
		}
	}

	return set
}

// replicaFor returns the index of the replica that leads to a member of a set. If no replica has the
// member's ID, as after a wipe, it returns the one with the member's name.
func (s *Store) replicaFor(m member) (index int, ok bool) {
	index = slices.IndexFunc(s.markers(), func(found marker) bool { return found.Self == m.ID })
	if index < 0 {
		index = slices.IndexFunc(s.replicas, func(r *replica) bool { return r.isNamed(m) })
	}

	return index, index >= 0
}

// unlisted returns the members of a set that no replica leads to.
func (s *Store) unlisted(set marker) []member {
	return slices.DeleteFunc(slices.Clone(set.Members), func(m member) bool {
		_, listed := s.replicaFor(m)
		return listed
	})
}

// refreshMarkers rereads old markers in the background. Otherwise Health would miss a change of the
// set that no register shows.
func (s *Store) refreshMarkers() {
	for _, r := range s.replicas {
		if r.only {
			continue // every call shows the state of an only store
		}

		if r.claimRefresh() {
			detach := s.request(r, func(ctx context.Context) { _, _ = r.readMarker(ctx) })
			detach()
		}
	}
}
