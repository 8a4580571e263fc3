// Package faults remembers the recent failures of a member's links, disk and stores. It tells a part
// that keeps failing from one that has failed once, and keeps that verdict until the part has been
// well for a while.
package faults

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// Window is how long a failure or a slow write counts.
	Window = time.Minute

	// A part is unstable with minIncidents within Window. Failures that are less than incidentGap
	// apart are one incident, because the calls that one outage hits do not all end together.
	minIncidents = 3
	incidentGap  = 5 * time.Second

	// A write counts toward DiskDelay with the time that it takes beyond promptWrite, up to
	// maxWriteDelay. That limit keeps a pause of the whole process from looking like a slow disk.
	promptWrite   = 100 * time.Millisecond
	maxWriteDelay = time.Second

	// SlowDisk is the DiskDelay from which a disk is slow.
	SlowDisk = 3 * time.Second

	// maxLosses is enough to span the least time between two losses that make a quorum unstable.
	maxLosses = 8
)

// Monitor holds one member's observations. It is safe for concurrent use.
type Monitor struct {
	name  string
	clock clock.Clock

	mu        sync.Mutex               // guards the fields below
	incidents map[part][]clock.Instant // the latest minIncidents, oldest first
	writes    []slowWrite              // oldest first; promptWrite limits how many fit in Window
	losses    []authority.QuorumLoss   // oldest first; replaced, never modified
}

// part identifies a link by the member at its other end, or a store. One of the fields is set.
type part struct{ member, store string }

type slowWrite struct {
	at    clock.Instant
	delay time.Duration
}

// NewMonitor returns a Monitor for the named member.
func NewMonitor(name string, c clock.Clock) *Monitor {
	return &Monitor{name: name, clock: c, incidents: map[part][]clock.Instant{}}
}

// LinkRecovered records that the named member responds again after a silence.
func (m *Monitor) LinkRecovered(member string) { m.addIncident(part{member: member}) }

// LinkUnstable reports whether the link to the named member keeps failing.
func (m *Monitor) LinkUnstable(member string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	return m.unstable(part{member: member})
}

// StoreRecovered records that the named store responds, but has just failed or been slow.
func (m *Monitor) StoreRecovered(store string) { m.addIncident(part{store: store}) }

// UnstableStores returns the names of the stores that keep failing, sorted.
func (m *Monitor) UnstableStores() (names []string) {
	m.mu.Lock()
	defer m.mu.Unlock()

	for p := range m.incidents {
		if p.store != "" && m.unstable(p) {
			names = append(names, p.store)
		}
	}

	slices.Sort(names)

	return names
}

func (m *Monitor) addIncident(p part) {
	m.mu.Lock()
	defer m.mu.Unlock()

	now := m.clock.Now()
	sinceLast := func(times []clock.Instant) time.Duration { return now.Sub(times[len(times)-1]) }

	// Ephemeral members have a new name at every start, so old entries must not stay.
	maps.DeleteFunc(m.incidents, func(_ part, times []clock.Instant) bool { return sinceLast(times) >= Window })

	times := m.incidents[p]
	if len(times) > 0 && sinceLast(times) < incidentGap {
		return
	}

	m.incidents[p] = appendLimited(times, now, minIncidents)
}

// unstable reports whether p keeps failing. The caller must hold mu.
func (m *Monitor) unstable(p part) bool {
	times := m.incidents[p]

	return len(times) == minIncidents && m.clock.Now().Sub(times[0]) < Window
}

// WriteFinished records how long a write to the Raft log took. Writes must not overlap.
func (m *Monitor) WriteFinished(took time.Duration) {
	if took <= promptWrite {
		return
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	m.forgetOldWrites()
	m.writes = append(m.writes, slowWrite{at: m.clock.Now(), delay: min(took-promptWrite, maxWriteDelay)})
}

// DiskDelay returns how much time slow writes have cost within Window. A sum shows a disk that
// stalls now and then as well as one that is always slow. The voters write the same entries, so
// their results can be compared.
func (m *Monitor) DiskDelay() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()

	m.forgetOldWrites()

	var total time.Duration
	for _, w := range m.writes {
		total += w.delay
	}

	return total
}

// forgetOldWrites drops the writes from before Window. The caller must hold mu.
func (m *Monitor) forgetOldWrites() {
	now := m.clock.Now()
	m.writes = slices.DeleteFunc(m.writes, func(w slowWrite) bool { return now.Sub(w.at) >= Window })
}

// QuorumLost records that this member has stopped leading, because the named voters did not respond.
func (m *Monitor) QuorumLost(silent []string) {
	m.mu.Lock()
	defer m.mu.Unlock()

	loss := authority.QuorumLoss{At: m.clock.Now(), Leader: m.name, Silent: silent}
	m.losses = appendLimited(m.losses, loss, maxLosses)
}

// QuorumLosses returns this member's latest losses, oldest first. The result is read-only.
func (m *Monitor) QuorumLosses() []authority.QuorumLoss {
	m.mu.Lock()
	defer m.mu.Unlock()

	return m.losses
}

// appendLimited returns a new slice with the last limit elements of s and v.
func appendLimited[T any](s []T, v T, limit int) []T {
	kept := s[max(len(s)+1-limit, 0):]

	return slices.Concat(kept, []T{v})
}
