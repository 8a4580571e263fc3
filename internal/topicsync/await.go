package topicsync

import (
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// wait is for what a position has and this member lacks.
type wait struct {
	log      *log
	position vclock.Context
	ask      uint64 // which members in reach are to answer
	until    clock.Instant
	done     func(error)
}

// Await calls done, perhaps before it returns, once this member has all of a position,
// or every member has said that it lacks the rest: then that was lost with the process
// that had taken it. Where somebody who may have it is not heard, it is a *BehindError.
// A subscriber may read on nonetheless, see Reader.
func (r *Replica) Await(topic string, position vclock.Context, until clock.Instant, done func(error)) {
	err := topics.ValidateName(topic)
	if err == nil {
		err = r.validatePosition(topic, position)
	}
	if err == nil {
		err = r.room(topic)
	}
	if err != nil {
		done(err)
		return
	}
	r.await(topic, position, until, done)
	r.settle()
}

func (r *Replica) await(topic string, position vclock.Context, until clock.Instant, done func(error)) {
	l := r.log(topic)
	w := &wait{log: l, position: position, until: until, done: done}
	if !l.has.Covers(position) {
		w.ask = r.ask(l)
	}
	r.waits = append(r.waits, w)
	l.waits++
	r.dirty[topic] = true
}

// What may wait at a time: all publishes and subscriptions, and those of one topic that
// wait for what is lacking.
const (
	maxWaiting      = 1 << 14
	maxTopicWaiting = 1 << 12
)

// room refuses one more wait than there may be.
func (r *Replica) room(topic string) error {
	if len(r.pending)+len(r.waits) >= maxWaiting {
		return &leases.ExhaustedError{Resource: "publishes and subscriptions that wait", Limit: maxWaiting}
	}
	if l := r.logs[topic]; l != nil && l.waits >= maxTopicWaiting {
		return &leases.ExhaustedError{Resource: "publishes and subscriptions of a topic that wait", Limit: maxTopicWaiting}
	}
	return nil
}

// settleWaits ends the waits that are over, for topics of which something has changed.
func (r *Replica) settleWaits(touched map[string]bool) {
	all := r.waits
	r.waits = nil
	for _, w := range all {
		var over bool
		var err error
		if touched[w.log.topic] || r.now >= w.until {
			over, err = r.over(w)
		}
		if over {
			w.log.waits--
			r.dirty[w.log.topic] = true // it may end
			w.done(err)
		} else {
			r.waits = append(r.waits, w)
		}
	}
}

// reachable reports whether a member in reach has some of what is lacking.
func (r *Replica) reachable(topic string, lacking vclock.Context) bool {
	for _, p := range r.order {
		if v := p.views[topic]; p.connected && v != nil && !lacking.Minus(v.has).Equal(lacking) {
			return true
		}
	}
	return false
}

// over reports whether a wait is, and how it ended.
func (r *Replica) over(w *wait) (bool, error) {
	lacking := w.position.Minus(w.log.has)
	if lacking.IsEmpty() {
		return true, nil
	}
	late := r.now >= w.until
	var missing []string
	for _, p := range r.order {
		if p.answers(w.log.topic, w.ask) {
			continue
		}
		missing = append(missing, p.Name)
		if p.connected && !late {
			return false, nil
		}
	}
	if r.reachable(w.log.topic, lacking) && !late {
		return false, nil
	}
	if len(missing) > 0 || late {
		return true, &peers.BehindError{Missing: missing}
	}
	return true, nil
}
