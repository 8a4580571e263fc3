package topicsync

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// pending is a message that is to be confirmed.
type pending struct {
	topic    string
	dot      vclock.Dot
	position vclock.Context // of the publisher that has it
	want     peers.Confirmation
	until    clock.Instant
	done     func(peers.Receipt, error)
}

// Publish takes a message, once all that it is after is here, and calls done when it is
// confirmed as far as is wanted, perhaps before it returns. A message that is known by
// its ID is not taken again, and confirmed by its first dot; where that was dropped
// meanwhile, nobody knows, and it is another message.
//
// What every member says that it lacks is left out of After: it was lost with the process
// that had taken it.
//
// The receipt's Context is After and the message's own dot. Who goes on from one to the
// next, and reads nothing, gains a hole for each message that somebody else publishes in
// between, and is refused at topics.MaxContext intervals; see Publish.After for what to leave out.
//
// Errors: ErrInvalid, ErrExhausted, *BehindError, ErrUnavailable where this node is no
// member, and nothing was changed; *UnconfirmedError at the instant until.
func (r *Replica) Publish(p topics.Publish, want peers.Confirmation, until clock.Instant, done func(peers.Receipt, error)) {
	err := topics.ValidateTopic(p.Topic)
	if err == nil {
		err = r.validate(p, want)
	}
	if err == nil {
		err = cmp.Or(r.admit(), r.room(p.Topic))
	}
	if err != nil {
		done(peers.Receipt{}, err)
		return
	}
	r.await(p.Topic, p.After, until, func(err error) {
		var d vclock.Dot
		if err = cmp.Or(err, r.admit()); err == nil {
			d, err = r.publish(p)
		}
		if err != nil {
			done(peers.Receipt{}, err)
			return
		}
		r.pending = append(r.pending, &pending{p.Topic, d, p.After.Union(vclock.Dots(d)), want, until, done})
		if d.Actor != r.cfg.Actor && want != peers.Local {
			r.ask(r.logs[p.Topic]) // nobody acknowledges another's message unasked
		}
	})
	r.settle()
}

// admit refuses what clients publish at a node that is no member.
func (r *Replica) admit() error {
	if r.stranger() {
		return peers.ErrNotMember
	}
	return nil
}

// stranger reports whether this node is no member.
func (r *Replica) stranger() bool { return !r.member && !r.broken.strangers }

// PublishReserved publishes what this member itself saw into a reserved topic, after all that it
// has of that. Who is no member notes it for when it is one.
func (r *Replica) PublishReserved(topic string, payload []byte, at int64) (vclock.Dot, error) {
	if !isReserved(topic) {
		return vclock.Dot{}, &leases.InvalidError{Field: "topic", Value: topic, Want: fmt.Sprintf("a name that begins with %q", topics.ReservedPrefix)}
	}
	p := topics.Publish{Topic: topic, Payload: payload, At: at}
	if l := r.logs[topic]; l != nil {
		p.After = firsts(l.has)
	}
	if err := r.validate(p, peers.Local); err != nil {
		return vclock.Dot{}, err
	}
	d, err := r.publish(p)
	r.settle()
	return d, err
}

// validate refuses what no member ever takes.
func (r *Replica) validate(p topics.Publish, want peers.Confirmation) error {
	invalid := func(field, value, bounds string) error {
		return &leases.InvalidError{Field: field, Value: value, Want: bounds}
	}
	if err := topics.ValidateName(p.Topic); err != nil {
		return err
	}
	switch {
	case len(p.Payload) > topics.MaxPayload:
		return &leases.ExhaustedError{Resource: "bytes of a message", Limit: topics.MaxPayload}
	case want > peers.All:
		return invalid("confirmation", fmt.Sprint(uint8(want)), "local, two-sites or all")
	case (p.ID.Publisher == [16]byte{}) != (p.ID.Count == 0) || p.ID.Count > vclock.MaxCounter:
		return invalid("id", fmt.Sprint(p.ID.Count), fmt.Sprintf("16 random bytes and a count of 1 to %d, or neither", uint64(vclock.MaxCounter)))
	case p.At < 0 || p.At > vclock.MaxCounter:
		return invalid("time", fmt.Sprint(p.At), "Unix milliseconds")
	}
	return r.validatePosition(p.Topic, p.After)
}

func (r *Replica) validatePosition(topic string, c vclock.Context) error {
	if c.Len() > topics.MaxContext {
		return &leases.InvalidError{Field: "position", Value: fmt.Sprintf("%d intervals", c.Len()), Want: fmt.Sprintf("at most %d: leave out own messages but the last, and read what is between", topics.MaxContext)}
	}
	if n := newest(c, r.cfg.Actor); n > r.counter(topic) {
		return &leases.InvalidError{Field: "position", Value: fmt.Sprintf("message %d of this member", n), Want: fmt.Sprintf("one that was read in topic %.40q, of which it took %d", topic, r.counter(topic))}
	}
	return nil
}

// publish takes a message whose After is here but for what is lost, or finds it.
func (r *Replica) publish(p topics.Publish) (vclock.Dot, error) {
	l := r.log(p.Topic)
	if d, ok := l.copy(p.ID); ok && !r.broken.noRepeats {
		return d, l.sameAs(d, p)
	}
	m := &topics.Message{
		Topic: p.Topic, Dot: vclock.Dot{Actor: r.cfg.Actor, Counter: l.counter + 1}, After: r.after(l, p.After), ID: p.ID,
		Payload: bytes.Clone(p.Payload), Node: r.cfg.Self.Name, Site: r.cfg.Self.Site, At: p.At,
	}
	if err := r.fits(l, m); err != nil {
		return vclock.Dot{}, err
	}
	l.counter++
	r.join(m, 0)
	for _, o := range r.order {
		if o.connected {
			o.push(record{m, r.now})
		}
	}
	return m.Dot, nil
}

// sameAs refuses another message under the id of one that is kept.
func (l *log) sameAs(d vclock.Dot, p topics.Publish) error {
	i := slices.IndexFunc(l.records, func(r record) bool { return r.Dot == d })
	if bytes.Equal(l.records[i].Payload, p.Payload) {
		return nil
	}
	return &leases.InvalidError{Field: "count", Value: fmt.Sprint(p.ID.Count), Want: "one that the publisher has not used for another message"}
}

// after is what a new message says that it is after: what is here of the position, but
// for the intervals that every member has dropped. How kept messages lie to each other
// can be told without them; an ended process's leave all new messages in this way.
func (r *Replica) after(l *log, position vclock.Context) vclock.Context {
	switch {
	case r.broken.nodeClock:
		return l.has
	case r.broken.vectors:
		return r.broken.vector(position)
	}
	here := position.Minus(position.Minus(l.has))
	dropped := r.dropped(l)
	if dropped.IsEmpty() {
		return here
	}
	var left []vclock.Interval
	for i := range here.All() {
		if !dropped.Covers(vclock.NewContext(i)) {
			left = append(left, i)
		}
	}
	return vclock.NewContext(left...)
}

// dropped is what every member is known to keep no longer. What a member has once dropped it
// never keeps again, so what it told last is good though it is out of reach.
func (r *Replica) dropped(l *log) vclock.Context {
	dropped := l.floor
	for _, p := range r.order {
		v := p.views[l.topic]
		if v == nil || dropped.IsEmpty() {
			return vclock.Context{}
		}
		dropped = dropped.Minus(dropped.Minus(v.floor))
	}
	return dropped
}

// fits looks at the bounds over all topics. What goes out of this topic for the message
// makes room for it; no other topic loses anything. A topic of which every message is gone
// leaves its place to another one, and only its floor counts, against a far larger bound.
func (r *Replica) fits(l *log, m *topics.Message) error {
	if isReserved(l.topic) {
		return nil
	}
	if len(l.records) == 0 {
		known, kept := r.topics()
		if kept >= r.cfg.Topics {
			return &leases.ExhaustedError{Resource: "topics", Limit: uint64(r.cfg.Topics), Flag: "--max-topics"}
		}
		if l.has.IsEmpty() && known >= topics.MaxTopicNames {
			return &leases.ExhaustedError{Resource: "names of topics, those included of which every message is gone", Limit: topics.MaxTopicNames}
		}
	}
	if is := r.bytes + size(m) - l.goes(m); is > r.cfg.Total && is > r.bytes {
		return &leases.ExhaustedError{Resource: "bytes of all topics", Limit: r.cfg.Total, Flag: "--topic-total-bytes"}
	}
	return nil
}

// topics is of how many there was ever a message here, and of how many one is kept, without
// the reserved ones.
func (r *Replica) topics() (known, kept int) {
	for name, l := range r.logs {
		if isReserved(name) || l.has.IsEmpty() {
			continue
		}
		known++
		if len(l.records) > 0 {
			kept++
		}
	}
	return known, kept
}

func isReserved(topic string) bool { return strings.HasPrefix(topic, topics.ReservedPrefix) }

// settlePending answers what is confirmed, of topics of which something has changed, and
// what has waited for long enough.
func (r *Replica) settlePending(touched map[string]bool) {
	all := r.pending
	r.pending = nil
	for _, p := range all {
		if !touched[p.topic] && r.now < p.until {
			r.pending = append(r.pending, p)
			continue
		}
		missing, ok := r.confirmed(p)
		switch receipt := (peers.Receipt{Dot: p.dot, Context: p.position, Confirmed: p.want, Missing: missing}); {
		case ok:
			p.done(receipt, nil)
		case r.now >= p.until:
			receipt.Confirmed = peers.Local
			p.done(receipt, &peers.UnconfirmedError{Receipt: receipt})
		default:
			r.pending = append(r.pending, p)
		}
	}
}

// confirmed reports who has not joined a message, and whether enough have.
func (r *Replica) confirmed(p *pending) (missing []string, ok bool) {
	var another, sites, elsewhere bool
	for _, o := range r.order {
		far := o.Site != r.cfg.Self.Site
		sites = sites || far
		if v := o.views[p.topic]; v == nil || !v.has.Has(p.dot) {
			missing = append(missing, o.Name)
			continue
		}
		another, elsewhere = true, elsewhere || far
	}
	switch {
	case p.want == peers.Local:
		return missing, true
	case r.stranger(): // it may not know who the members are
		return missing, false
	case p.want == peers.All:
		return missing, len(missing) == 0
	}
	return missing, elsewhere || another && !sites
}
