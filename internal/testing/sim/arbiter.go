package sim

import (
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/arbiter"
)

// store simulates the arbiter: the external store, such as DynamoDB, whose registers decide who may
// grant leases. A register supports only a read and a compare-and-swap (CAS) on its version.
//
// The registers themselves are linearizable and never fail. The faults are in the network between
// them and each node. The hardest one is a write whose sender times out: it may have been lost, may
// have taken effect, or may still take effect much later, even after the sender has crashed. The
// events that reach a register therefore belong to no process.
type store struct {
	sim  *Sim
	regs []arbiter.Register // indexed by key

	// Optional hooks for scripts. A hook that returns true holds back the write, or the read's
	// response, until the script calls the given function.
	delayWrite func(n *node, key int, w arbiter.Write, takeEffect func()) bool
	delayRead  func(n *node, key int, deliver func()) bool

	rootHiddenFrom *node // if not nil, this node cannot read the root register

	// If set, these replace direct access to regs, so that a script can put production code in between.
	readThrough  func(n *node, key int) (arbiter.Register, error)
	writeThrough func(*write) error
}

// The root register holds the cluster's mode and epoch. It is followed by the shards, which hold the
// leases in fallback mode, and then by one heartbeat register for each node.
const (
	rootKey       = 0
	firstShardKey = 1
)

func shardKey(index int) int { return firstShardKey + index }

func (s *Sim) heartbeatKey(node int) int { return firstShardKey + int(s.params.Shards.Count) + node }

// unclaimedVersion is the version of the root register and the shards before any node has written them.
const unclaimedVersion = 1

// arbiterFaults holds the times at which the faults between one node and the arbiter end.
type arbiterFaults struct {
	arbiterCut   Time // requests time out, although a late write may still arrive
	responsesCut Time // requests take effect, but their responses are lost
	throttled    Time // requests fail at once
	readOnly     Time // writes fail at once
	writesLost   Time // writes time out without effect
	slow         Time // writes time out, and arrive after a long delay
}

var (
	errUnreachable = fmt.Errorf("%w: simulated", arbiter.ErrUnreachable)
	errTimeout     = errors.New("timed out")
)

// load reads a register for n. It passes the result to done in a later event, unless n crashes.
func (st *store) load(n *node, key int, done func(arbiter.Register, error)) {
	s := st.sim

	generation := n.generation
	respond := func(delay time.Duration, reg arbiter.Register, err error) {
		if n.generation == generation {
			n.after(delay, func() { done(reg, err) })
		}
	}

	if s.now < n.throttled {
		respond(n.latency(), arbiter.Register{}, errUnreachable)
		return
	}
	hidden := key == rootKey && n == st.rootHiddenFrom
	if s.now < n.arbiterCut || hidden {
		respond(n.arbiterTimeout(), arbiter.Register{}, errUnreachable)
		return
	}

	s.after(n.latency(), nil, driver, func() {
		reg, err := st.read(n, key)
		if st.losesResponse(n) {
			respond(n.arbiterTimeout(), arbiter.Register{}, errUnreachable)
			return
		}

		deliver := func() { respond(n.latency(), reg, err) }
		if st.delayRead != nil && st.delayRead(n, key, deliver) {
			return
		}
		deliver()
	})
}

func (st *store) read(n *node, key int) (arbiter.Register, error) {
	if st.readThrough != nil {
		return st.readThrough(n, key)
	}
	return st.regs[key], nil
}

// losesResponse decides whether a response to n is lost.
func (st *store) losesResponse(n *node) bool {
	return st.sim.now < n.responsesCut || n.chance(st.sim.profile.LoseResponse)
}

// write is a CAS in flight.
type write struct {
	node       *node
	generation uint32 // the node's, when it sent the write
	key        int
	from       arbiter.Version // the version that the register must have
	value      arbiter.Write
	done       func(error)

	deadline  Time // when the sender times out
	completed bool // done has been called; the response and the timeout may race
}

// senderCrashed relies on the node's generation, which every crash and start changes.
func (w *write) senderCrashed() bool { return w.node.generation != w.generation }

// swap writes a register for n. It passes the result to done in a later event, unless n crashes.
func (st *store) swap(n *node, key int, from arbiter.Version, value arbiter.Write, done func(error)) {
	s := st.sim
	w := &write{
		node:       n,
		generation: n.generation,
		key:        key,
		from:       from,
		value:      value,
		done:       done,
		deadline:   s.now + n.arbiterTimeout(),
	}
	takeEffect := func() { st.takeEffect(w) }

	if st.delayWrite != nil && st.delayWrite(n, key, value, takeEffect) {
		st.timeOut(w)
		return
	}

	// A late write takes effect after its sender has timed out, even if the node is cut off.
	late := n.chance(s.profile.LateWrite) || s.now < n.slow
	cut := s.now < n.arbiterCut
	lostInCut := cut && !late

	// After errUnreachable, the sender knows that the write has no effect. After timeOut, it does not.
	switch {
	case s.now < n.throttled || s.now < n.readOnly:
		st.respond(w, n.latency(), errUnreachable)
	case cut && n.chance(0.5): // it failed to connect
		st.respond(w, n.arbiterTimeout(), errUnreachable)
	case lostInCut || s.now < n.writesLost:
		st.timeOut(w)
	case late:
		st.timeOut(w)
		s.after(n.latency()+n.longDelay(), nil, driver, takeEffect)
	default:
		s.after(n.latency(), nil, driver, takeEffect)
	}
}

// takeEffect executes a write that has reached the store, and responds. This is the write's
// linearization point.
func (st *store) takeEffect(w *write) {
	err := st.compareAndSwap(w)

	if st.losesResponse(w.node) {
		st.timeOut(w)
		return
	}
	st.respond(w, w.node.latency(), err)
}

func (st *store) compareAndSwap(w *write) error {
	if st.writeThrough != nil {
		return st.writeThrough(w)
	}

	s := st.sim
	old := st.regs[w.key]
	if old.Version != w.from {
		if w.key == rootKey && w.from == unclaimedVersion {
			s.counts.BootstrapConflicts++
		}
		return &arbiter.ConflictError{From: w.from, Found: old}
	}

	reg := arbiter.Register{Version: w.from + 1, Nonce: w.value.Nonce, Data: w.value.Data}
	st.regs[w.key] = reg

	suffix := ""
	if s.now > w.deadline {
		s.counts.LateWrites++
		suffix = ", late"
	}
	if s.tracing {
		s.trace("write by %s to register %d (version %d) takes effect%s", w.node.name, w.key, reg.Version, suffix)
	}

	s.written(w.key, old.Data, reg)
	return nil
}

// respond completes the write after a delay, unless it has completed by then.
func (st *store) respond(w *write, delay time.Duration, err error) {
	if w.senderCrashed() {
		return
	}

	w.node.after(delay, func() {
		if !w.completed {
			w.completed = true
			w.done(err)
		}
	})
}

// timeOut reports an unknown outcome after the node's timeout, unless the write has completed by then.
func (st *store) timeOut(w *write) {
	if w.senderCrashed() {
		return
	}

	n := w.node
	n.after(n.arbiterTimeout(), func() {
		if w.completed {
			return
		}
		w.completed = true

		// Some real stores read the register after a timeout, and report what they found.
		unknown := &arbiter.UnknownError{Err: errTimeout}
		canRead := st.sim.now >= n.arbiterCut && st.sim.now >= n.responsesCut
		if canRead && n.chance(0.3) {
			unknown.Found = st.regs[w.key]
		}

		w.done(unknown)
	})
}
