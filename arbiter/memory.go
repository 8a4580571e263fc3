package arbiter

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
)

// Memory is an in-memory Store for development and tests.
type Memory struct {
	mu        sync.Mutex // guards registers
	registers map[string]Register
}

var _ Lister = (*Memory)(nil)

// NewMemory returns an empty store.
func NewMemory() *Memory { return &Memory{registers: map[string]Register{}} }

// Load implements Store.
func (m *Memory) Load(ctx context.Context, key string) (Register, error) {
	if err := ContextErr(ctx); err != nil {
		return Register{}, Unreachable(key, err)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.registers[key], nil
}

// CompareAndSwap implements Store.
func (m *Memory) CompareAndSwap(ctx context.Context, key string, from Version, w Write) error {
	if err := Validate(key, w.Data); err != nil {
		return err
	}
	if err := ContextErr(ctx); err != nil {
		return Unreachable(key, err)
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	found := m.registers[key]
	if found.Version != from || from > 0 && w.Replaces != (Nonce{}) && w.Replaces != found.Nonce {
		if found.Version == from+1 && found.Nonce == w.Nonce {
			return nil // a retry of the last write
		}
		return &ConflictError{Key: key, From: from, Found: found}
	}

	m.registers[key] = Register{Version: cmp.Or(w.Version, from+1), Nonce: w.Nonce, Data: bytes.Clone(w.Data)}
	return nil
}

// Keys implements Lister.
func (m *Memory) Keys(context.Context) ([]string, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Collect(maps.Keys(m.registers)), nil
}

// Delete removes a register, to simulate its loss.
func (m *Memory) Delete(key string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.registers, key)
}

// Erase implements Eraser.
func (m *Memory) Erase(_ context.Context, key string) error {
	m.Delete(key)
	return nil
}
