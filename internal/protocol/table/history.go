package table

import (
	"slices"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// maxEndRecords is the number of ended leases that a table retains.
const maxEndRecords = 10_000

// history is a ring buffer of recently ended leases, indexed by name.
type history struct {
	capacity int
	ring     []historyEntry   // grows up to capacity
	oldest   int              // index in ring; 0 until it is full
	byName   map[string]int32 // index of each name's newest record
}

// historyEntry links a record to the previous one with the same name.
type historyEntry struct {
	leases.EndRecord
	prev int32 // index in ring, or -1; the slot may have been reused
}

func newHistory(n int) history { return history{capacity: n, byName: make(map[string]int32)} }

// add appends e, evicting the oldest record if the ring is full. Tokens must increase per name.
func (h *history) add(e leases.EndRecord) {
	at := len(h.ring)
	if at < h.capacity {
		h.ring = append(h.ring, historyEntry{})
	} else {
		at = h.oldest
		h.unindex(at)
		h.oldest = (at + 1) % h.capacity
	}

	prev, ok := h.byName[e.Name]
	if !ok {
		prev = -1
	}

	h.ring[at] = historyEntry{e, prev}
	h.byName[e.Name] = int32(at)
}

func (h *history) unindex(at int) {
	if name := h.ring[at].Name; h.byName[name] == int32(at) {
		delete(h.byName, name)
	}
}

// granted records t as the next token after the name's last ended lease.
func (h *history) granted(name string, t tokens.Token) {
	if at, ok := h.byName[name]; ok {
		h.ring[at].Next = t
	}
}

func (h *history) last(name string) (leases.EndRecord, bool) {
	at, ok := h.byName[name]
	if !ok {
		return leases.EndRecord{}, false
	}
	return h.ring[at].EndRecord, true
}

// find searches from newest to oldest, because most lookups are for the newest record.
func (h *history) find(name string, t tokens.Token) (leases.EndRecord, bool) {
	at, ok := h.byName[name]
	for ok {
		e := &h.ring[at]
		if e.Token == t {
			return e.EndRecord, true
		}
		if e.Token < t || e.prev < 0 {
			break
		}
		at = e.prev
		ok = h.ring[at].Name == name && h.ring[at].Token < e.Token // false if the slot was reused
	}
	return leases.EndRecord{}, false
}

// drop removes the records for which f returns true.
func (h *history) drop(f func(leases.EndRecord) bool) {
	kept := slices.DeleteFunc(h.list(), f)
	if len(kept) == len(h.ring) {
		return
	}
	*h = newHistory(h.capacity)
	for _, e := range kept {
		h.add(e)
	}
}

// list returns a copy of the records, oldest first.
func (h *history) list() []leases.EndRecord {
	l := make([]leases.EndRecord, 0, len(h.ring))
	for i := range h.ring {
		l = append(l, h.ring[(h.oldest+i)%len(h.ring)].EndRecord)
	}
	return l
}
