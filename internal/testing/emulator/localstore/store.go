// Package localstore runs database servers and emulators as child processes for tests.
package localstore

import (
	"fmt"
	"sync"
	"testing"

	"github.com/coordd/coordd/internal/testing/tier"
)

// Store is a server that all tests in a process share. It is safe for concurrent use.
type Store struct {
	Name string
	// Start is called once, on first use. It returns ErrMissing if the server is not installed.
	Start func() (*Process, error)

	mu      sync.Mutex // guards the fields below
	managed bool       // Main is running
	process *Process
	err     error // from Start
}

// Address starts the server if needed and returns its address. It skips the test in the fast tier,
// and otherwise fails it if the server is not installed. TestMain must use Main.
func (s *Store) Address(t testing.TB) string {
	t.Helper()
	tier.Require(t, tier.Integration)
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.managed {
		t.Fatalf("cannot start %s: TestMain must use the store's Main, which stops it", s.Name)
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

// Main wraps m so that Run also stops the stores that the tests started. Calls can be nested.
//
//	goleak.VerifyTestMain(localstore.Main(m, store))
func Main(m interface{ Run() int }, stores ...*Store) interface{ Run() int } {
	return runner{m, stores}
}

type runner struct {
	m      interface{ Run() int }
	stores []*Store
}

func (r runner) Run() int {
	for _, s := range r.stores {
		s.manage(true)
		defer s.manage(false)
	}
	return r.m.Run()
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
