package table

import (
	"slices"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// maxEndRecords is the number of ended leases that a table retains.
const maxEndRecords = 10_000

// history is a ring buffer of recently ended leases, indexed by name.
type memory struct {
	kept   int
	ring   []remembered     // grows up to capacity
	oldest int              // index in ring; 0 until it is full
	byName map[string]int32 // index of each name's newest record
}

// historyEntry links a record to the previous one with the same name.
type remembered struct {
	leases.EndRecord
	before int32 // index in ring, or -1; the slot may have been reused
}

func newMemory(kept int) memory { return memory{kept: kept, byName: make(map[string]int32)} }

// add appends e, evicting the oldest record if the ring is full. Tokens must increase per name.
func (m *memory) add(e leases.EndRecord) {
	at := len(m.ring)
	if at < m.kept {
		m.ring = append(m.ring, remembered{})
	} else {
		at = m.oldest
		m.forget(at)
		m.oldest = (at + 1) % m.kept
	}
	before, ok := m.byName[e.Name]
	if !ok {
		before = -1
	}
	m.ring[at] = remembered{e, before}
	m.byName[e.Name] = int32(at)
}

func (m *memory) forget(at int) {
	if name := m.ring[at].Name; m.byName[name] == int32(at) {
		delete(m.byName, name)
	}
}

// granted records t as the next token after the name's last ended lease.
func (m *memory) granted(name string, t tokens.Token) {
	if at, ok := m.byName[name]; ok {
		m.ring[at].Next = t
	}
}

func (m *memory) last(name string) (leases.EndRecord, bool) {
	at, ok := m.byName[name]
	if !ok {
		return leases.EndRecord{}, false
	}
	return m.ring[at].EndRecord, true
}

// find searches from newest to oldest, because most lookups are for the newest record.
func (m *memory) find(name string, t tokens.Token) (leases.EndRecord, bool) {
	at, ok := m.byName[name]
	for ok {
		e := &m.ring[at]
		if e.Token == t {
			return e.EndRecord, true
		}
		if e.Token < t || e.before < 0 {
			break
		}
		at = e.before
		ok = m.ring[at].Name == name && m.ring[at].Token < e.Token // false if the slot was reused
	}
	return leases.EndRecord{}, false
}

// drop removes the records for which f returns true.
func (m *memory) drop(f func(leases.EndRecord) bool) {
	kept := slices.DeleteFunc(m.list(), f)
	if len(kept) == len(m.ring) {
		return
	}
	*m = newMemory(m.kept)
	for _, e := range kept {
		m.add(e)
	}
}

// list returns a copy of the records, oldest first.
func (m *memory) list() []leases.EndRecord {
	l := make([]leases.EndRecord, 0, len(m.ring))
	for i := range m.ring {
		l = append(l, m.ring[(m.oldest+i)%len(m.ring)].EndRecord)
	}
	return l
}
