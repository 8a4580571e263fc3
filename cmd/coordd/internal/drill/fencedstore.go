package drill

import (
	"slices"
	"sync"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// fencedStore is the resource that the drill's leases protect. It keeps the highest token seen for
// each name and rejects writes with a lower one. It is safe for concurrent use.
type fencedStore struct {
	clock clock.Clock

	mu     sync.Mutex // guards the fields below
	fences map[string]tokens.Token
	writes []write
}

// write records one accepted or rejected write.
type write struct {
	at       clock.Instant
	by, name string
	token    tokens.Token
	accepted bool
	fence    tokens.Token // highest token for the name before this write
}

func newFencedStore(c clock.Clock) *fencedStore {
	return &fencedStore{clock: c, fences: map[string]tokens.Token{}}
}

// write records a write and reports whether it was accepted.
func (s *fencedStore) write(by, name string, t tokens.Token) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	w := write{at: s.clock.Now(), by: by, name: name, token: t, fence: s.fences[name]}
	w.accepted = t >= w.fence
	if w.accepted {
		s.fences[name] = t
	}
	s.writes = append(s.writes, w)
	return w.accepted
}

// all returns every write in order of arrival.
func (s *fencedStore) all() []write {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.writes)
}
