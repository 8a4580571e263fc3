package vclock

import (
	"fmt"
	"sync"
)

// Process maintains the vector clock of one process (Fidge 1988; Mattern 1989). One event happened
// before another if and only if its clock is Before the other's.
//
// It is safe for concurrent use. To keep clocks and side effects in the same order, hold your own
// lock around both.
type Process struct {
	actor Actor

	mu    sync.Mutex // guards clock
	clock Clock
}

// NewProcess returns a Process with an empty clock. The actor must be new; see Actor.
func NewProcess(a Actor) *Process { return &Process{actor: a} }

// Clock returns the clock of the latest event.
func (p *Process) Clock() Clock {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.clock
}

// Tick records a local event and returns its clock.
func (p *Process) Tick() Clock {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.advance()
}

// Send records a send event and returns the clock to attach to the message.
func (p *Process) Send() Clock { return p.Tick() }

// Receive merges a message's clock, records a receive event and returns its clock. If c includes
// future events of this process, it returns ErrMalformed and changes nothing. Such a clock is
// forged or comes from a reused actor.
func (p *Process) Receive(c Clock) (Clock, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if local, remote := p.clock.Get(p.actor), c.Get(p.actor); remote > local {
		return Clock{}, fmt.Errorf("%w clock: counter %d for local actor %v exceeds %d; use a new actor at each start",
			ErrMalformed, remote, p.actor, local)
	}
	p.clock = p.clock.Merge(c)
	return p.advance(), nil
}

// advance increments the local counter. p.mu must be held.
func (p *Process) advance() Clock {
	n := p.clock.Get(p.actor)
	if n >= MaxCounter {
		panic(fmt.Sprintf("vclock: actor %v reached the maximum counter %d", p.actor, n))
	}
	p.clock = p.clock.With(p.actor, n+1)
	return p.clock
}
