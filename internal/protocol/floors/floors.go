// Package floors keeps the highest version at which any member has seen each register. A register
// that is later read below its floor has lost a write. It implements section 7b of docs/design/protocol.md.
package floors

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases"
)

const (
	// Limit is the number of floors that a Table always keeps: those that rose last. It may have an eighth more.
	Limit = 1 << 16
	// EntrySize is the encoded size of one floor: an ID, a version and a stamp, each 8 bytes in big-endian order.
	EntrySize = 24

	maxValue = 1 << 60 // above any real version or stamp; a faulty one must not overflow
)

// Table holds floors. The zero value is empty. It is safe for concurrent use.
type Table struct {
	mu       sync.Mutex // guards the fields below
	byID     map[uint64]entry
	sequence uint64 // of the last change
	clock    uint64 // the highest stamp
	dropped  uint64 // the highest stamp of a floor that was dropped
}

type entry struct {
	id      uint64
	version arbiter.Version
	// stamp is the Lamport time at which the floor rose. It is copied with the floor, so that the old table
	// of a member that returns does not displace newer floors.
	stamp    uint64
	sequence uint64 // of the change in this table
}

// raise needs mu.
func (t *Table) raise(e entry) {
	old, known := t.byID[e.id]
	if e.version <= old.version || !known && e.stamp <= t.dropped || max(uint64(e.version), e.stamp) > maxValue {
		return
	}
	if t.byID == nil {
		t.byID = map[uint64]entry{}
	}
	t.sequence++
	e.stamp, e.sequence, t.clock = max(e.stamp, old.stamp), t.sequence, max(t.clock, e.stamp)
	if t.byID[e.id] = e; len(t.byID) > Limit+Limit/8 {
		all := slices.SortedFunc(maps.Values(t.byID), func(a, b entry) int { return cmp.Compare(b.stamp, a.stamp) })
		t.dropped = all[Limit].stamp
		for _, e := range all[Limit:] {
			delete(t.byID, e.id)
		}
	}
}

// Since encodes the first limit floors that changed after the given sequence number, or all if limit is 0. It also
// returns the sequence number of the last one.
func (t *Table) Since(sequence uint64, limit int) (data []byte, last uint64) {
	var changed []entry
	t.mu.Lock()
	for _, e := range t.byID {
		if e.sequence > sequence {
			changed = append(changed, e)
		}
	}
	t.mu.Unlock()
	slices.SortFunc(changed, func(a, b entry) int { return cmp.Compare(a.sequence, b.sequence) })
	for _, e := range changed[:min(len(changed), cmp.Or(limit, len(changed)))] {
		for _, field := range []uint64{e.id, uint64(e.version), e.stamp} {
			data = binary.BigEndian.AppendUint64(data, field)
		}
		sequence = e.sequence
	}
	return data, sequence
}

// Merge raises the floors to those in a result of Since.
func (t *Table) Merge(data []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for field := binary.BigEndian.Uint64; len(data) >= EntrySize; data = data[EntrySize:] {
		t.raise(entry{id: field(data), version: arbiter.Version(field(data[8:])), stamp: field(data[16:])})
	}
}

// Scope is the part of a Table that belongs to one cluster. Without a Table, all floors are 0.
type Scope struct {
	Table   *Table
	Cluster leases.ID
}

func (s Scope) id(key string) uint64 {
	sum := sha256.Sum256(fmt.Appendf(nil, "%x %s", s.Cluster[:], key))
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
	return s.Table.byID[id].version
}

// Raise records that the arbiter has confirmed a version of a register.
func (s Scope) Raise(key string, version arbiter.Version) {
	if s.Table == nil {
		return
	}
	id := s.id(key)
	s.Table.mu.Lock()
	defer s.Table.mu.Unlock()
	s.Table.raise(entry{id: id, version: version, stamp: s.Table.clock + 1})
}
