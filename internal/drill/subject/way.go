package subject

import (
	"errors"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
)

// health is what some stores tell of themselves.
type health interface{ Health() arbiter.Health }

// wayTo is a store with faults that tells of itself what the one inside does.
func (s *Subject) wayTo(f *faulty.Store) arbiter.Store {
	inside, ok := s.store.(health)
	if !ok {
		return f
	}
	return &told{f, s, inside}
}

// told is a store with faults, and the health of the one inside.
type told struct {
	*faulty.Store
	subject *Subject
	inside  health
}

var errCut = errors.New("a drill cuts this node off from it")

// Health is that of the store inside, unless nothing gets there.
func (t *told) Health() arbiter.Health {
	h := t.inside.Health()
	t.subject.mu.Lock()
	defer t.subject.mu.Unlock()
	if t.subject.way == Cut {
		h.Reachable, h.Err = false, errCut
	}
	return h
}
