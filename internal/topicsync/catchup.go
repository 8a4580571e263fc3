package topicsync

import (
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
)

// catchUp is how far a member has come in getting what it lacks of a topic.
type catchUp struct {
	source   *peer         // a pull from it is under way; nil: none is
	pulledAt clock.Instant // the newest sign of it
	with     uint64        // the version of the log at its beginning
	pull     uint64        // the ask that went with it
	asked    uint64        // the newest ask; 0: nobody waits for answers
	gone     uint64        // the ask by which it is to be known that messages are gone; 0: none
	goneAt   clock.Instant
}

// pulled takes the end of a pull. One that brought nothing is not repeated before
// something has changed.
func (l *log) pulled() {
	l.learn(l.source)
	if l.version == l.with {
		l.source.tried[l.topic] = l.version + 1
	}
	l.source = nil
}

// seek does what can be done about what a topic lacks here and others are known to have.
//
// What some dropped and nobody in reach keeps is let count as seen, once all have been
// asked. A member that is out of reach may keep it still; but a subscriber must not
// wait for ever, and order stands: those messages never come into this log any more, and
// subscribers are told so, unless somebody who keeps them is in reach again. What others
// keep of it is pulled first, so nothing is given up that is in reach.
//
// What readers lack and others keep is pulled too, though it was dropped here.
func (r *Replica) seek(l *log) {
	if l.lent.awaited {
		l.lent.awaited = false
		r.cfg.Changed(l.topic)
	}
	if l.source != nil {
		return
	}
	p := r.choose(l)
	if p == nil {
		return
	}
	r.asks++
	l.source, l.pulledAt, l.with, l.pull = p, r.now, l.version, r.asks
	d := p.owe(l.topic)
	d.want, d.ask = true, l.pull
	r.want(l)
}

// choose returns whom to pull from: by turns who keeps what readers wait for and who keeps
// what is lacking here, where there are both.
func (r *Replica) choose(l *log) *peer {
	lender := r.lender(l)
	if !r.giveUp(l) {
		return lender
	}
	source := r.sourceOf(l)
	if source == nil || lender != nil && l.lent.passed {
		l.lent.passed = false
		return lender
	}
	l.lent.passed = lender != source
	return source
}

// giveUp lets count as seen what nobody in reach keeps, and reports whether there is
// nothing of that left.
func (r *Replica) giveUp(l *log) bool {
	gone := r.gone(l)
	if gone.IsEmpty() {
		l.gone = 0
		return true
	}
	if l.gone == 0 {
		l.gone, l.goneAt = r.ask(l), r.now
	}
	if !r.answered(l) {
		return false
	}
	l.take(gone)
	l.gone = 0
	r.changed(l)
	return true
}

// gone is what members in reach have dropped, is not here, and none of them keeps.
func (r *Replica) gone(l *log) vclock.Context {
	var kept, floor vclock.Context
	for _, p := range r.order {
		if v := p.views[l.topic]; v != nil && p.connected {
			kept, floor = kept.Union(v.kept()), floor.Union(v.floor)
		}
	}
	return floor.Minus(l.has).Minus(kept)
}

// answered reports whether every member has answered the ask, or had its time to.
func (r *Replica) answered(l *log) bool {
	if r.now.Sub(l.goneAt) >= patience {
		return true
	}
	for _, p := range r.order {
		if !p.answers(l.topic, l.gone) {
			return false
		}
	}
	return true
}

// answers reports whether the member has answered an ask, over the stream that is open.
func (p *peer) answers(topic string, ask uint64) bool {
	return p.connected && p.answered[topic] >= ask
}

// sourceOf chooses from whom to pull: who keeps something that is lacking here, and of
// those who dropped least of what is lacking.
func (r *Replica) sourceOf(l *log) (best *peer) {
	var least uint64
	for _, p := range r.order {
		v := p.views[l.topic]
		if v == nil || !p.connected || p.tried[l.topic] == l.version+1 || l.has.Covers(v.kept()) {
			continue
		}
		if n := v.floor.Minus(l.has).Count(); best == nil || n < least {
			best, least = p, n
		}
	}
	return best
}

// ask asks all members in reach what they have of a topic now, and others when they
// come into reach.
func (r *Replica) ask(l *log) uint64 {
	r.asks++
	l.asked = r.asks
	for _, p := range r.order {
		if p.connected {
			p.owe(l.topic).ask = l.asked
		}
	}
	return l.asked
}
