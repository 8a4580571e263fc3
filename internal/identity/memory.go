package identity

import "sync"

// Memory stores an identity for tests and in-memory nodes. It is safe for concurrent use.
type Memory struct {
	mu    sync.Mutex // guards both
	id    Identity
	saved bool
}

// NewMemory returns an empty store.
func NewMemory() *Memory { return &Memory{} }

// Load returns the saved identity, or false if there is none.
func (m *Memory) Load() (Identity, bool, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.id.clone(), m.saved, nil
}

// Save keeps a copy of id.
func (m *Memory) Save(id Identity) error {
	if err := id.Validate(); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.id = id.clone()
	m.saved = true
	return nil
}
