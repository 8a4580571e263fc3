package drill

import (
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
func (j *eventLog) ms(at clock.Instant) int64 { return at.Sub(j.start).Milliseconds() }

func (j *eventLog) record(kind EventKind, format string, args ...any) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.add(j.clock.Now(), kind, fmt.Sprintf(format, args...))
}

// add requires mu.
func (j *eventLog) add(at clock.Instant, kind EventKind, text string) {
	e := Event{AtMS: j.ms(at), Kind: kind, Text: text}
	j.events = append(j.events, e)
	if j.notify != nil {
		j.notify(e)
	}
}

// phase ends the current phase and starts a new one.
func (j *eventLog) phase(limit *Limit, name string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	now := j.clock.Now()
	j.endPhase(now)
	j.phases = append(j.phases, phase{name: name, from: now, limit: limit})
	j.add(now, PhaseEvent, name)
}

// endPhase requires mu.
func (j *eventLog) endPhase(now clock.Instant) {
	if n := len(j.phases); n > 0 && j.phases[n-1].to == 0 {
		j.phases[n-1].to = now
	}
}

// fault records the start of a fault. The returned function records its end.
func (j *eventLog) fault(format string, args ...any) (healed func(format string, args ...any)) {
	j.mu.Lock()
	defer j.mu.Unlock()
	f := &fault{text: fmt.Sprintf(format, args...), from: j.clock.Now()}
	j.faults = append(j.faults, f)
	j.add(f.from, FaultEvent, f.text)
	return func(format string, args ...any) {
		j.mu.Lock()
		defer j.mu.Unlock()
		f.to = j.clock.Now()
		j.add(f.to, FaultEvent, fmt.Sprintf(format, args...))
	}
}

// end ends the current phase and all open faults, and returns the time.
func (j *eventLog) end() clock.Instant {
	j.mu.Lock()
	defer j.mu.Unlock()
	now := j.clock.Now()
	j.endPhase(now)
	for _, f := range j.faults {
		if f.to == 0 {
			f.to = now
		}
	}
	return now
}

// read returns a copy of the log.
func (j *eventLog) read() (events []Event, phases []phase, faults []fault) {
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, f := range j.faults {
		faults = append(faults, *f)
	}
	return slices.Clone(j.events), slices.Clone(j.phases), faults
}
