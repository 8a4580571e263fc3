package sim

import (
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/arbiter"
)

// store simulates the arbiter: linearizable registers behind a network that drops messages and
// delays writes past their timeouts. Register 0 is the root register. The shards and the
// heartbeats follow.
type store struct {
	s    *Sim
	regs []arbiter.Register

	// Hooks for scripts. If one returns true, the write or the read's response is delayed until the
	// script calls the given function. Node rootHiddenFrom, if not 0, cannot read the root
	// register.
	delayWrite     func(n *node, key int, w arbiter.Write, effect func()) bool
	delayRead      func(n *node, key int, deliver func()) bool
	rootHiddenFrom int

	// If set, these replace direct access to the registers.
	readThrough  func(n *node, key int) (arbiter.Register, error)
	writeThrough func(*write) error
}

const rootKey = 0

func (s *Sim) heartbeatKey(node int) int { return 1 + int(s.params.Shards.Count) + node }

var errUnreachable = fmt.Errorf("%w: simulated", arbiter.ErrUnreachable)

// load reads a register for n and passes the result to done.
func (a *store) load(n *node, key int, done func(arbiter.Register, error)) {
	s := a.s
	generation := n.generation
	respond := func(d time.Duration, reg arbiter.Register, err error) {
		if n.generation == generation {
			n.after(d, func() { done(reg, err) })
		}
	}

	switch {
	case s.now < n.throttled:
		respond(n.latency(), arbiter.Register{}, errUnreachable)
		return
	case s.now < n.arbiterCut, key == rootKey && n.id == a.rootHiddenFrom && a.rootHiddenFrom != 0:
		respond(n.timeout(), arbiter.Register{}, errUnreachable)
		return
	}

	s.after(n.latency(), nil, driver, func() {
		reg := a.regs[key]
		err := error(nil)
		if a.readThrough != nil {
			reg, err = a.readThrough(n, key)
		}
		if s.now < n.responsesCut || n.chance(s.p.LoseResponse) {
			respond(n.timeout(), arbiter.Register{}, errUnreachable)
			return
		}
		deliver := func() { respond(n.latency(), reg, err) }
		if a.delayRead == nil || !a.delayRead(n, key, deliver) {
			deliver()
		}
	})
}

// write is a CAS in flight.
type write struct {
	n          *node
	generation uint32
	key        int
	from       arbiter.Version
	w          arbiter.Write
	done       func(error)

	deadline  Time // when the sender times out
	completed bool // done has been called
}

// swap writes a register for n and passes the result to done.
func (a *store) swap(n *node, key int, from arbiter.Version, w arbiter.Write, done func(error)) {
	s := a.s
	c := &write{n: n, generation: n.generation, key: key, from: from, w: w, done: done, deadline: s.now + n.timeout()}
	if a.delayWrite != nil && a.delayWrite(n, key, w, func() { a.effect(c) }) {
		a.timeOut(c, n.timeout())
		return
	}

	switch late := n.chance(s.p.Late) || s.now < n.slow; {
	case s.now < max(n.throttled, n.readOnly):
		a.respond(c, n.latency(), errUnreachable)
	case s.now < n.arbiterCut && n.chance(0.5):
		a.respond(c, n.timeout(), errUnreachable) // failed to connect
	case s.now < n.arbiterCut && !late, s.now < n.writesLost:
		a.timeOut(c, n.timeout()) // request lost
	case late:
		a.timeOut(c, n.timeout())
		s.after(n.latency()+time.Duration(n.rng.Int64N(int64(s.p.LateBy))), nil, driver, func() { a.effect(c) })
	default:
		s.after(n.latency(), nil, driver, func() { a.effect(c) })
	}
}

// respond completes the write after d, unless it has completed already.
func (a *store) respond(c *write, d time.Duration, err error) {
	if c.n.generation != c.generation {
		return
	}
	c.n.after(d, func() {
		if !c.completed {
			c.completed = true
			c.done(err)
		}
	})
}

// timeOut reports an unknown outcome after d, unless the write has completed by then.
func (a *store) timeOut(c *write, d time.Duration) {
	if c.n.generation != c.generation {
		return
	}

	c.n.after(d, func() {
		if c.completed {
			return
		}
		c.completed = true
		e := &arbiter.UnknownError{Err: errTimeout}
		if a.s.now >= c.n.arbiterCut && a.s.now >= c.n.responsesCut && c.n.chance(0.3) {
			e.Found = a.regs[c.key] // some stores read the register after a timeout
		}
		c.done(e)
	})
}

var errTimeout = errors.New("timed out")

// effect applies the CAS. This is its linearization point.
func (a *store) effect(c *write) {
	s := a.s
	reg := &a.regs[c.key]
	var err error
	if a.writeThrough != nil {
		err = a.writeThrough(c)
	} else if reg.Version == c.from {
		old := *reg
		*reg = arbiter.Register{Version: c.from + 1, Nonce: c.w.Nonce, Data: c.w.Data}
		suffix := ""
		if s.now > c.deadline {
			s.counts.LateWrites++
			suffix = ", late"
		}
		if s.tracing {
			s.trace("write by %s to register %d (version %d) takes effect%s", c.n.name, c.key, reg.Version, suffix)
		}
		s.written(c.key, old.Data, *reg)
	} else {
		if c.key == rootKey && c.from == 1 {
			s.counts.BootstrapConflicts++
		}
		err = &arbiter.ConflictError{From: c.from, Found: *reg}
	}
	if s.now < c.n.responsesCut || c.n.chance(s.p.LoseResponse) {
		a.timeOut(c, c.n.timeout())
		return
	}

	a.respond(c, c.n.latency(), err)
}
