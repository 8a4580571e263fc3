package causal

import (
	"slices"

	"github.com/coordd/coordd/vclock"
)

// retention stores every seen message above the floor, for retransmission.
type retention struct {
	limit, byteLimit int
	unconfirmed      func(Message) bool // reports whether a local message may be the only copy

	own, others queue
	count       uint64 // total messages added
	bytes       int
	floor       vclock.Clock // always causally closed
}

// queue holds messages in delivery order.
type queue []retained

type retained struct {
	Message
	at uint64 // delivery order across both queues
}

func (r *retention) add(m Message, own bool) {
	r.count++
	r.bytes += size(m)
	if own {
		r.own = append(r.own, retained{m, r.count})
	} else {
		r.others = append(r.others, retained{m, r.count})
	}
	for len(r.own)+len(r.others) > r.limit || r.bytes > r.byteLimit {
		r.drop()
	}
}

// drop evicts the oldest message. If that one is local and unconfirmed, it evicts the oldest remote
// message instead, provided that the floor stays causally closed.
func (r *retention) drop() {
	q := &r.own
	if r.before(r.others, r.own) || len(r.others) > 0 && r.unconfirmed(r.own[0].Message) &&
		covers(r.floor, r.others[0].Clock) {
		q = &r.others
	}
	m := (*q)[0].Message
	(*q)[0] = retained{} // release the payload
	*q = (*q)[1:]
	r.bytes -= size(m)
	r.floor = r.floor.With(m.Dot.Actor, m.Dot.Counter)
}

// before reports whether the oldest message of q was delivered before that of o.
func (r *retention) before(q, o queue) bool {
	return len(q) > 0 && (len(o) == 0 || q[0].at < o[0].at)
}

// raise discards the messages below floor, which must be causally closed.
func (r *retention) raise(floor vclock.Clock) {
	r.floor = r.floor.Merge(floor)
	for _, q := range []*queue{&r.own, &r.others} {
		*q = slices.DeleteFunc(*q, func(m retained) bool {
			under := floor.Has(m.Dot)
			if under {
				r.bytes -= size(m.Message)
			}
			return under
		})
	}
}

// after returns about limit bytes of messages that a peer at seen can deliver immediately, in
// order. Other messages would only fill its buffer.
func (r *retention) after(seen vclock.Clock, limit int) (out []Message) {
	for own, others := r.own, r.others; len(own)+len(others) > 0; {
		q := &own
		if r.before(others, own) {
			q = &others
		}
		m := (*q)[0].Message
		*q = (*q)[1:]
		if !ready(seen, m) {
			continue
		}
		limit -= size(m)
		if limit < 0 && len(out) > 0 {
			break
		}
		out = append(out, m)
		seen = seen.With(m.Dot.Actor, m.Dot.Counter)
	}
	return out
}

// size estimates the memory used by m. It is at least the encoded size.
func size(m Message) int { return 80 + 24*m.Clock.Len() + len(m.Payload) }
