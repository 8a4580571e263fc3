// Package stalltest simulates a hung disk under a Raft node.
package stalltest

import (
	"sync"

	"github.com/hashicorp/raft"
)

// Gate blocks writes to the stores it wraps while it is closed. Reads always pass. The zero value is
// open. A Gate is safe for concurrent use.
type Gate struct {
	mu      sync.Mutex    // guards the fields below
	opened  chan struct{} // closed when the gate opens; nil while it is open
	blocked int
}

// Close blocks all later writes.
func (g *Gate) Close() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.opened == nil {
		g.opened = make(chan struct{})
	}
}

// Open unblocks current and later writes.
func (g *Gate) Open() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.opened != nil {
		close(g.opened)
		g.opened = nil
	}
}

// Blocked returns the number of blocked writes.
func (g *Gate) Blocked() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.blocked
}

// Wait blocks until the gate is open.
func (g *Gate) Wait() {
	g.mu.Lock()
	defer g.mu.Unlock()
	for g.opened != nil {
		opened := g.opened
		g.blocked++
		g.mu.Unlock()
		<-opened
		g.mu.Lock()
		g.blocked--
	}
}

// Logs puts a log store behind the gate.
func (g *Gate) Logs(inner raft.LogStore) raft.LogStore { return &logStore{inner, g} }

// Stable puts a stable store behind the gate.
func (g *Gate) Stable(inner raft.StableStore) raft.StableStore { return &stableStore{inner, g} }

type logStore struct {
	raft.LogStore
	gate *Gate
}

func (s *logStore) StoreLog(log *raft.Log) error {
	s.gate.Wait()
	return s.LogStore.StoreLog(log)
}

func (s *logStore) StoreLogs(logs []*raft.Log) error {
	s.gate.Wait()
	return s.LogStore.StoreLogs(logs)
}

func (s *logStore) DeleteRange(first, last uint64) error {
	s.gate.Wait()
	return s.LogStore.DeleteRange(first, last)
}

type stableStore struct {
	raft.StableStore
	gate *Gate
}

func (s *stableStore) Set(key, value []byte) error {
	s.gate.Wait()
	return s.StableStore.Set(key, value)
}

func (s *stableStore) SetUint64(key []byte, value uint64) error {
	s.gate.Wait()
	return s.StableStore.SetUint64(key, value)
}
