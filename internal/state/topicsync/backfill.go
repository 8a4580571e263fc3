package topicsync

import (
	"slices"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// backfill temporarily holds locally discarded messages that were fetched from peers for slow
// readers. For all other purposes they remain discarded.
type backfill struct {
	needed        vclock.Context    // dots that readers are waiting for
	requested     vclock.Context    // the subset requested by the current pull
	messages      []*topics.Message // in causal order within each pull
	has           vclock.Context    // dots of messages
	ids           map[topics.ID][]vclock.Dot
	deadline      clock.Instant // expiry time
	skipped       bool          // the last pull went to a peer other than the backfill source
	readerBlocked bool          // a reader is blocked until the next change
}

func (b *backfill) add(m *topics.Message) {
	if b.ids == nil {
		b.ids = map[topics.ID][]vclock.Dot{}
	}
	b.messages = append(b.messages, m)
	b.has = b.has.Union(vclock.Dots(m.Dot))
	if !m.ID.IsZero() {
		b.ids[m.ID] = append(b.ids[m.ID], m.Dot)
	}
}

// keep discards the messages that are not in kept.
func (b *backfill) keep(kept vclock.Context) {
	discarded := b.has.Minus(kept)
	if discarded.IsEmpty() {
		return
	}
	b.has = b.has.Minus(discarded)
	b.messages = slices.DeleteFunc(b.messages, func(m *topics.Message) bool {
		if discarded.Has(m.Dot) {
			removeID(b.ids, m)
			return true
		}
		return false
	})
}

// touch postpones expiry if any dot in c is held or needed.
func (b *backfill) touch(c vclock.Context, now clock.Instant) {
	if !intersect(c, b.has.Union(b.needed)).IsEmpty() {
		b.deadline = now.Add(peerTimeout)
	}
}

func intersect(a, b vclock.Context) vclock.Context { return a.Minus(a.Minus(b)) }

// fetchable returns the dots in c that connected peers retain and that are not yet backfilled.
func (r *Replica) fetchable(l *log, c vclock.Context) vclock.Context {
	left := c.Minus(l.backfill.has)
	if left.IsEmpty() {
		return left
	}
	var kept vclock.Context
	for _, p := range r.sortedPeers {
		if p.canBackfill(l.topic) {
			kept = kept.Union(p.views[l.topic].retained())
		}
	}
	return intersect(left, kept)
}

func (p *peer) canBackfill(topic string) bool {
	return p.connected && p.views[topic] != nil && !p.unresponsive[topic]
}

// requestBackfill starts fetching c, unless it was already requested.
func (r *Replica) requestBackfill(l *log, c vclock.Context) {
	if !l.backfill.needed.Covers(c) {
		l.backfill.needed = l.backfill.needed.Union(c)
		l.backfill.touch(c, r.now)
		r.dirty[l.topic] = true
		r.advance()
	}
}

// backfillSource returns a peer that retains messages that readers need, or nil.
func (r *Replica) backfillSource(l *log) *peer {
	l.backfill.needed = r.fetchable(l, l.backfill.needed)
	for _, p := range r.sortedPeers {
		if p.canBackfill(l.topic) && !intersect(l.backfill.needed, p.views[l.topic].retained()).IsEmpty() {
			return p
		}
	}
	return nil
}

// prepareBackfill adds the needed dots to a new pull. It discards messages that no peer retains any
// longer, which limits the backfill to what peers retain plus one pull.
func (r *Replica) prepareBackfill(l *log) {
	l.backfill.requested = l.backfill.needed
	var kept vclock.Context
	for _, p := range r.sortedPeers {
		if v := p.views[l.topic]; v != nil {
			kept = kept.Union(v.retained())
		}
	}
	l.backfill.keep(kept)
}

// finishBackfill records that p has discarded the requested messages that it did not send. The
// query ID distinguishes the end of this pull from that of an earlier one.
func (l *log) finishBackfill(p *peer) {
	if !l.backfill.requested.IsEmpty() && p.hasResponded(l.topic, l.pullQuery) {
		v := p.view(l.topic)
		v.floor = v.floor.Union(intersect(l.backfill.requested, v.has).Minus(l.backfill.has))
	}
	l.backfill.requested = vclock.Context{}
}

// expireBackfill discards the backfill if no reader has needed it recently.
func (r *Replica) expireBackfill(l *log) {
	blocked := l.backfill.readerBlocked
	if r.now >= l.backfill.deadline {
		l.backfill = backfill{readerBlocked: blocked}
	}
	if blocked { // the reader may have timed out
		r.dirty[l.topic] = true
	}
}
