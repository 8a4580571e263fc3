// Package localstore starts real stores for tests: programs of this machine, each of which
// all tests of a process share, and which end with that process.
package localstore

import (
	"fmt"
	"sync"
	"testing"

	"github.com/coordd/coordd/internal/testing/tier"
)

// Store is a server that all tests of a process share. Its methods may be called at once.
type Store struct {
	Name string
	// Start is called once, by the first test that asks. Its error matches ErrMissing where
	// the server is not on this machine.
	Start func() (*Process, error)

	mu      sync.Mutex // guards what follows
	managed bool       // Main runs
	process *Process
	err     error // why there is none
}

// Address returns where the server answers, as its Program's Ready has said. If it is not on
// this machine the test is skipped or, under COORDD_STORES=1, fails. TestMain has to use Main.
func (s *Store) Address(t testing.TB) string {
	t.Helper()
	tier.Require(t, tier.Integration)
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.managed {
		t.Fatalf("nobody would stop %s: TestMain has to run the Main of the package that starts it", s.Name)
	}
	if s.process == nil && s.err == nil {
		if s.process, s.err = s.Start(); s.err != nil {
			s.err = fmt.Errorf("start %s: %w", s.Name, s.err)
		}
	}
	if s.err != nil {
		t.Fatal(s.err)
	}
	return s.process.Address
}

// Main is m, a testing.M or what another package has made of one, whose Run also stops what
// the tests have started of stores.
func Main(m interface{ Run() int }, stores ...*Store) interface{ Run() int } {
	return tests{m, stores}
}

type tests struct {
	m      interface{ Run() int }
	stores []*Store
}

func (t tests) Run() int {
	for _, s := range t.stores {
		s.manage(true)
		defer s.manage(false)
	}
	return t.m.Run()
}

func (s *Store) manage(on bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.managed = on
	if s.process != nil {
		s.process.Stop()
		s.process = nil
	}
}
