package topicsync

import (
	"slices"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// waiter is a call that is waiting for this member to reach a position.
type waiter struct {
	log      *log
	position vclock.Context
	query    uint64 // query that the connected peers must respond to
	deadline clock.Instant
	done     func(error)
}

// Await calls done, possibly before it returns, once this member has reached position. It also
// succeeds if all members report that they lack the remaining messages, which were then lost in a
// crash. If a member that might have them does not respond, done receives a *peers.BehindError. The
// caller can still read in that case; see Reader.
func (r *Replica) Await(topic string, position vclock.Context, deadline clock.Instant, done func(error)) {
	err := topics.ValidateName(topic)
	if err == nil {
		err = r.validatePosition(topic, position)
	}
	if err == nil {
		err = r.checkWaitLimits(topic)
	}
	if err != nil {
		done(err)
		return
	}

	r.await(topic, position, deadline, done)
	r.advance()
}

func (r *Replica) await(topic string, position vclock.Context, deadline clock.Instant, done func(error)) {
	l := r.log(topic)
	w := &waiter{log: l, position: position, deadline: deadline, done: done}
	if !l.unknown(position).IsEmpty() {
		w.query = r.query(l)
	}
	r.waiters = append(r.waiters, w)
	l.waiters++
	r.dirty[topic] = true
}

// Limits on all waiting calls, and on the waiters of one topic.
const (
	maxWaiting      = 1 << 14
	maxTopicWaiting = 1 << 12
)

func (r *Replica) checkWaitLimits(topic string) error {
	if len(r.pending)+len(r.waiters) >= maxWaiting {
		return &leases.ExhaustedError{Resource: "pending publishes and subscriptions", Limit: maxWaiting}
	}
	if l := r.logs[topic]; l != nil && l.waiters >= maxTopicWaiting {
		return &leases.ExhaustedError{
			Resource: "pending publishes and subscriptions for one topic", Limit: maxTopicWaiting,
		}
	}
	return nil
}

// advanceWaiters completes the waiters that have timed out or are satisfied by a changed topic.
func (r *Replica) advanceWaiters(touched map[string]bool) {
	all := r.waiters
	r.waiters = nil
	for _, w := range all {
		var finished bool
		var err error
		if touched[w.log.topic] || r.now >= w.deadline {
			finished, err = r.waitResult(w)
		}
		if finished {
			w.log.waiters--
			r.dirty[w.log.topic] = true // the topic may now be unused
			w.done(err)
		} else {
			r.waiters = append(r.waiters, w)
		}
	}
}

// reachable reports whether a connected peer has any of the missing dots.
func (r *Replica) reachable(topic string, needed vclock.Context) bool {
	return slices.ContainsFunc(r.sortedPeers, func(p *peer) bool {
		v := p.views[topic]
		return p.connected && v != nil && !needed.Minus(v.has).Equal(needed)
	})
}

// waitResult reports whether w is finished, and with which error.
func (r *Replica) waitResult(w *waiter) (bool, error) {
	needed := w.log.unknown(w.position)
	if needed.IsEmpty() {
		return true, nil
	}

	timedOut := r.now >= w.deadline
	var missing []string
	for _, p := range r.sortedPeers {
		if p.hasResponded(w.log.topic, w.query) {
			continue
		}
		missing = append(missing, p.Name)
		if p.connected && !timedOut {
			return false, nil
		}
	}
	if r.reachable(w.log.topic, needed) && !timedOut {
		return false, nil
	}
	if len(missing) > 0 || timedOut {
		return true, &peers.BehindError{Missing: missing}
	}
	return true, nil
}
