package subject

import (
	"errors"
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
)

type healthReporter interface{ Health() arbiter.Health }

// withHealth adds a Health method to f if the underlying store has one.
func (s *Subject) withHealth(f *faulty.Store) arbiter.Store {
	inner, ok := s.store.(healthReporter)
	if !ok {
		return f
	}
	return &healthStore{f, s, inner}
}

type healthStore struct {
	*faulty.Store
	subject *Subject
	inner   healthReporter
}

var errCut = errors.New("connection cut by a drill")

// Health returns the underlying store's health, marked unreachable while the connection is cut.
func (s *healthStore) Health() arbiter.Health {
	h := s.inner.Health()
	s.subject.mu.Lock()
	defer s.subject.mu.Unlock()
	if s.subject.fault == Cut {
		h.Reachable = false
		h.Err = errCut
		h.Stores = slices.Clone(h.Stores)
		for i := range h.Stores {
			h.Stores[i].Reachable = false
			h.Stores[i].Err = errCut
		}
	}
	return h
}
