// Package backuptest copies and restores the registers of an in-memory arbiter.
package backuptest

import (
	"context"
	"strings"

	"github.com/coordd/coordd/arbiter"
)

// Backup is a copy of all registers.
type Backup map[string]arbiter.Register

// Take copies the registers of m.
func Take(m *arbiter.Memory) Backup {
	b := Backup{}
	keys, _ := m.Keys(context.Background())
	for _, key := range keys {
		b[key], _ = m.Load(context.Background(), key)
	}
	return b
}

// Restore returns the registers whose keys contain part to their state in b. It is not atomic.
func (b Backup) Restore(m *arbiter.Memory, part string) {
	for key := range Take(m) {
		if strings.Contains(key, part) {
			m.Delete(key)
		}
	}
	for key, r := range b {
		if strings.Contains(key, part) {
			_ = m.CompareAndSwap(context.Background(), key, 0,
				arbiter.Write{Nonce: r.Nonce, Data: r.Data, Version: r.Version})
		}
	}
}
