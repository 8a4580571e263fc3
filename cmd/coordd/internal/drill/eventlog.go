package drill

import (
	"cmp"
	"fmt"
	"slices"
	"sync"

	"github.com/coordd/coordd/leases/clock"
)

// eventLog records a drill's events, phases and faults in order. It is safe for concurrent use.
type eventLog struct {
	clock  clock.Clock
	start  clock.Instant // start of the drill
	notify func(Event)   // may be nil

	mu     sync.Mutex // guards the fields below; held during notify to keep events in order
	events []Event
	phases []phase
	faults []*fault
}

// phase is one part of a drill. to is zero until it ends.
type phase struct {
	name     string
	from, to clock.Instant
	limit    *Limit
}

// fault is an injected fault. to is zero until it is healed.
type fault struct {
	text     string
	from, to clock.Instant
}

func newEventLog(c clock.Clock, notify func(Event)) *eventLog {
	return &eventLog{clock: c, start: c.Now(), notify: notify}
}

// ms converts an instant to milliseconds since the start of the drill.
func (l *eventLog) ms(at clock.Instant) int64 { return at.Sub(l.start).Milliseconds() }

func (l *eventLog) record(kind EventKind, format string, args ...any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.add(l.clock.Now(), kind, fmt.Sprintf(format, args...))
}

// add requires mu.
func (l *eventLog) add(at clock.Instant, kind EventKind, text string) {
	e := Event{AtMS: l.ms(at), Kind: kind, Text: text}
	l.events = append(l.events, e)
	if l.notify != nil {
		l.notify(e)
	}
}

// phase ends the current phase and starts a new one.
func (l *eventLog) phase(limit *Limit, name string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := l.clock.Now()
	l.endPhase(now)
	l.phases = append(l.phases, phase{name: name, from: now, limit: limit})
	l.add(now, PhaseEvent, name)
}

// endPhase requires mu.
func (l *eventLog) endPhase(now clock.Instant) {
	if n := len(l.phases); n > 0 && l.phases[n-1].to == 0 {
		l.phases[n-1].to = now
	}
}

// fault records the start of a fault. The returned function records its end.
func (l *eventLog) fault(format string, args ...any) (healed func(format string, args ...any)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f := &fault{text: fmt.Sprintf(format, args...), from: l.clock.Now()}
	l.faults = append(l.faults, f)
	l.add(f.from, FaultEvent, f.text)
	return func(format string, args ...any) {
		l.mu.Lock()
		defer l.mu.Unlock()
		f.to = l.clock.Now()
		l.add(f.to, FaultEvent, fmt.Sprintf(format, args...))
	}
}

// end ends the current phase and all open faults, and returns the time.
func (l *eventLog) end() clock.Instant {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := l.clock.Now()
	l.endPhase(now)
	for _, f := range l.faults {
		f.to = cmp.Or(f.to, now)
	}
	return now
}

// read returns a copy of the log.
func (l *eventLog) read() (events []Event, phases []phase, faults []fault) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, f := range l.faults {
		faults = append(faults, *f)
	}
	return slices.Clone(l.events), slices.Clone(l.phases), faults
}
