package faulty

import (
	"bytes"
	"context"
	"slices"
)

// maxLate limits the number of pending late writes. The oldest is dropped first.
const maxLate = 1024

// LateWrite is a write that is still in flight although its caller already got ErrUnknown.
type LateWrite struct {
	store *Store
	call  Call
}

// holdBack queues a copy of the write, so that the caller can reuse its buffer.
func (s *Store) holdBack(c Call) {
	c.Write.Data = bytes.Clone(c.Write.Data)
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.late) == maxLate {
		s.late = slices.Delete(s.late, 0, 1)
	}
	s.late = append(s.late, &LateWrite{store: s, call: c})
}

// Late returns the pending late writes, oldest first.
func (s *Store) Late() []*LateWrite {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.late)
}

// Call returns the call that sent the write.
func (l *LateWrite) Call() Call { return l.call }

// Release delivers the write and returns the store's response. Only the first Release or Drop has
// an effect.
func (l *LateWrite) Release(ctx context.Context) error {
	if !l.remove() {
		return nil
	}
	return l.store.inner.CompareAndSwap(ctx, l.call.Key, l.call.From, l.call.Write)
}

// Drop discards the write.
func (l *LateWrite) Drop() { l.remove() }

// remove dequeues the write and reports whether it was still pending.
func (l *LateWrite) remove() bool {
	s := l.store
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.Index(s.late, l)
	if i < 0 {
		return false
	}
	s.late = slices.Delete(s.late, i, i+1)
	return true
}
