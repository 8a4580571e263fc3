package table

import (
	"slices"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// maxEndRecords is how many ended leases a table remembers.
const maxEndRecords = 10_000

// memory keeps the last endings, and finds each by its name.
type memory struct {
	kept   int              // how many at most
	ring   []remembered     // grows up to kept
	oldest int              // where in ring; 0 until the ring is full
	byName map[string]int32 // the newest of each name
}

// remembered is an ending and where the one before it of the same name was.
type remembered struct {
	leases.EndRecord
	before int32 // where in ring, if it has not been overwritten; -1: there was none
}

func newMemory(kept int) memory { return memory{kept: kept, byName: make(map[string]int32)} }

// add remembers e, and forgets the oldest ending if there are too many. The
// tokens of a name grow from ending to ending.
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

// granted notes under which token the name was granted next.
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

// find goes back from the newest ending of the name: most who ask mean that one.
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
		ok = m.ring[at].Name == name && m.ring[at].Token < e.Token // else it was overwritten
	}
	return leases.EndRecord{}, false
}

// drop forgets the endings for which f says so.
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

// list copies the endings, the oldest first.
func (m *memory) list() []leases.EndRecord {
	l := make([]leases.EndRecord, 0, len(m.ring))
	for i := range m.ring {
		l = append(l, m.ring[(m.oldest+i)%len(m.ring)].EndRecord)
	}
	return l
}
