// Package floors keeps the highest version at which any member has seen each register. A register
// that is later read below its floor has lost a write. It implements section 7b of docs/design/protocol.md.
package floors

import (
	"container/list"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"sync"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases"
)

const (
	// Limit is the number of floors in a Table. Beyond it, the one that rose longest ago is dropped.
	Limit = 1 << 16
	// EntrySize is the encoded size of one floor: an ID and a version, each 8 bytes in big-endian order.
	EntrySize = 16
)

// Table holds floors in the order of their last change. The zero value is empty. It is safe for concurrent use.
type Table struct {
	mu       sync.Mutex // guards the fields below
	byID     map[uint64]*list.Element
	order    list.List // of entry
	sequence uint64    // of the last change
}

type entry struct {
	id       uint64
	version  arbiter.Version
	sequence uint64
}

func (t *Table) get(id uint64) arbiter.Version {
	if e := t.byID[id]; e != nil {
		return e.Value.(entry).version
	}
	return 0
}

func (t *Table) raise(id uint64, version arbiter.Version) {
	if version <= t.get(id) {
		return
	}
	switch old := t.byID[id]; {
	case old != nil:
		t.order.Remove(old)
	case t.byID == nil:
		t.byID = map[uint64]*list.Element{}
	case len(t.byID) == Limit:
		delete(t.byID, t.order.Remove(t.order.Front()).(entry).id)
	}
	t.sequence++
	t.byID[id] = t.order.PushBack(entry{id, version, t.sequence})
}

// Sequence returns the number of changes so far.
func (t *Table) Sequence() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.sequence
}

// Since encodes the first limit floors that rose after the given change, and returns the last change that it covers.
func (t *Table) Since(sequence uint64, limit int) (data []byte, last uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var first *list.Element
	for e := t.order.Back(); e != nil && e.Value.(entry).sequence > sequence; e = e.Prev() {
		first = e
	}
	for e := first; e != nil && len(data) < limit*EntrySize; e = e.Next() {
		f := e.Value.(entry)
		data = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(data, f.id), uint64(f.version))
		sequence = f.sequence
	}
	return data, sequence
}

// Merge raises the floors to those in a result of Since.
func (t *Table) Merge(data []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for ; len(data) >= EntrySize; data = data[EntrySize:] {
		t.raise(binary.BigEndian.Uint64(data), arbiter.Version(binary.BigEndian.Uint64(data[8:])))
	}
}

// Scope is the part of a Table that belongs to one cluster. Without a Table, all floors are 0.
type Scope struct {
	Table   *Table
	Cluster leases.ID
	// Recovery is the epoch of the last recovery, for registers that a recovery does not rewrite. Their
	// earlier floors no longer apply.
	Recovery uint32
}

func (s Scope) id(key string) uint64 {
	sum := sha256.Sum256(fmt.Appendf(nil, "%x %d %s", s.Cluster[:], s.Recovery, key))
	return binary.BigEndian.Uint64(sum[:])
}

// Get returns a register's floor, or 0. It applies only to reads that start after the call.
func (s Scope) Get(key string) arbiter.Version {
	if s.Table == nil {
		return 0
	}
	id := s.id(key)
	s.Table.mu.Lock()
	defer s.Table.mu.Unlock()
	return s.Table.get(id)
}

// Raise records that the arbiter has confirmed a version of a register.
func (s Scope) Raise(key string, version arbiter.Version) {
	if s.Table == nil {
		return
	}
	id := s.id(key)
	s.Table.mu.Lock()
	defer s.Table.mu.Unlock()
	s.Table.raise(id, version)
}
