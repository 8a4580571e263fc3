package sim

import "github.com/coordd/coordd/internal/protocol/table"

// That Raft has committed an op is not enough to tell the client so. Another node may have taken over
// in the meantime, and surveyed the voters' logs for leases before the op reached them. A grant that
// the survey missed could be made a second time.
//
// The lessor therefore holds back each result until it is sure that any survey would find the op: its
// window, in which no takeover can happen, is still open (A1), and the arbiter names no other voters
// than those who committed the op (A4). The labels are rules of docs/design/protocol.md. The lessor
// is the part of a Raft leader that serves leases, and the arbiter is the external store that says
// who may do so.

// mayAcknowledge reports whether any survey would find the ops that have been committed so far.
func (le *lessor) mayAcknowledge() bool {
	n := le.node

	// le.opened identifies the window in which this lessor started, so a later window does not count.
	return n.machine.MayAcknowledge(n.clock(), le.term, le.opened, le.server.voters())
}

// whenAcknowledged wraps done so that a result waits until it may be acknowledged. An error promises
// nothing, so it passes at once.
func (le *lessor) whenAcknowledged(done func(table.Result, error)) func(table.Result, error) {
	return func(res table.Result, err error) {
		if err != nil {
			done(res, err)
			return
		}

		enqueue := func() {
			le.unacknowledged = append(le.unacknowledged, func(err error) { done(res, err) })
			le.acknowledge()
		}

		// A test's script may hold the result back here.
		if delay := le.node.sim.delayResult; delay != nil && delay(enqueue) {
			return
		}
		enqueue()
	}
}

// acknowledge delivers the waiting results in order, as far as it may. Once the lessor has stopped,
// those that still cannot be acknowledged fail with an unknown outcome.
func (le *lessor) acknowledge() {
	for len(le.unacknowledged) > 0 {
		var err error
		if !le.mayAcknowledge() {
			if !le.stopped {
				return // syncLessor calls again after the next step of the authority state machine
			}
			le.node.sim.counts.Unacknowledged++
			err = errDeposed
		}

		deliver := le.unacknowledged[0]
		le.unacknowledged = le.unacknowledged[1:]
		deliver(err)
	}
}
