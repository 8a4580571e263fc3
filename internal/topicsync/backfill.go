package topicsync

import (
	"slices"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// lent is what was dropped here of a topic and others keep, got back for readers that
// lack it, and forgotten when they no longer do. It counts as dropped for everybody else.
type lent struct {
	sought   vclock.Context    // what readers wait for
	wanted   vclock.Context    // what the pull under way asks for of it
	messages []*topics.Message // those of each pull in an order that causality allows
	has      vclock.Context    // their dots
	ids      map[topics.ID][]vclock.Dot
	until    clock.Instant // when it is forgotten
	passed   bool          // the newest pull was from another member than keeps what is sought
	awaited  bool          // a reader waits for any change
}

func (t *lent) add(m *topics.Message) {
	if t.ids == nil {
		t.ids = map[topics.ID][]vclock.Dot{}
	}
	t.messages = append(t.messages, m)
	t.has = t.has.Union(vclock.Dots(m.Dot))
	if !m.ID.IsZero() {
		t.ids[m.ID] = append(t.ids[m.ID], m.Dot)
	}
}

// keep forgets all but what is in kept.
func (t *lent) keep(kept vclock.Context) {
	gone := t.has.Minus(kept)
	if gone.IsEmpty() {
		return
	}
	t.has = t.has.Minus(gone)
	t.messages = slices.DeleteFunc(t.messages, func(m *topics.Message) bool {
		if gone.Has(m.Dot) {
			forget(t.ids, m)
			return true
		}
		return false
	})
}

// lacked puts the end off if a reader that lacks c needs some of it.
func (t *lent) lacked(c vclock.Context, now clock.Instant) {
	if !meet(c, t.has.Union(t.sought)).IsEmpty() {
		t.until = now.Add(patience)
	}
}

// meet is what is in both.
func meet(a, b vclock.Context) vclock.Context { return a.Minus(a.Minus(b)) }

// elsewhere is what members in reach keep of c, and was not got back.
func (r *Replica) elsewhere(l *log, c vclock.Context) vclock.Context {
	left := c.Minus(l.lent.has)
	if left.IsEmpty() {
		return left
	}
	var kept vclock.Context
	for _, p := range r.order {
		if p.lends(l.topic) {
			kept = kept.Union(p.views[l.topic].kept())
		}
	}
	return meet(left, kept)
}

// lends reports whether the member may be asked for what it keeps of a topic.
func (p *peer) lends(topic string) bool {
	return p.connected && p.views[topic] != nil && !p.late[topic]
}

// borrow has what readers lack got back from others. What is sought already costs nothing.
func (r *Replica) borrow(l *log, c vclock.Context) {
	if !l.lent.sought.Covers(c) {
		l.lent.sought = l.lent.sought.Union(c)
		l.lent.lacked(c, r.now)
		r.dirty[l.topic] = true
		r.settle()
	}
}

// lender is a member that keeps some of what readers wait for.
func (r *Replica) lender(l *log) *peer {
	l.lent.sought = r.elsewhere(l, l.lent.sought)
	for _, p := range r.order {
		if p.lends(l.topic) && !meet(l.lent.sought, p.views[l.topic].kept()).IsEmpty() {
			return p
		}
	}
	return nil
}

// want adds what readers wait for to a pull that begins. What no member keeps any more, as
// far as they have told, makes room: all that was got back is never more than what others
// keep, and what one pull brings.
func (r *Replica) want(l *log) {
	l.lent.wanted = l.lent.sought
	var kept vclock.Context
	for _, p := range r.order {
		if v := p.views[l.topic]; v != nil {
			kept = kept.Union(v.kept())
		}
	}
	l.lent.keep(kept)
}

// learn takes the end of a pull: what was wanted and did not come the member does not keep,
// whatever it told before. Its answer shows that it is not the end of an earlier one.
func (l *log) learn(p *peer) {
	if !l.lent.wanted.IsEmpty() && p.answers(l.topic, l.pull) {
		v := p.view(l.topic)
		v.floor = v.floor.Union(meet(l.lent.wanted, v.has).Minus(l.lent.has))
	}
	l.lent.wanted = vclock.Context{}
}

// release forgets what no reader has needed for a while.
func (r *Replica) release(l *log) {
	awaited := l.lent.awaited
	if r.now >= l.lent.until {
		l.lent = lent{awaited: awaited}
	}
	if awaited { // its time may be over
		r.dirty[l.topic] = true
	}
}
