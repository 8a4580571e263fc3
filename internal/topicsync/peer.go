package topicsync

import (
	"slices"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// peer is another member, and the stream with it.
type peer struct {
	peers.Member
	actor     vclock.Actor
	views     map[string]*view  // by topic of which it has something, as this actor has told
	answered  map[string]uint64 // by topic that is known here: the newest ask that this actor has answered
	synced    bool              // all that it had, at some time since the start, is here
	connected bool              // what follows is of the stream that is open
	greeted   bool              // it has told all its topics
	told      map[string]uint64 // by topic: the version of the log that it was told
	tried     map[string]uint64 // by topic: the version of the log, plus 1, with which a pull brought nothing
	late      map[string]bool   // by topic: it did not answer for patience, and nothing has come since
	out       outbox
}

// view is what a member is known to have of a topic.
type view struct {
	has, floor vclock.Context
}

// kept is what the member has and did not drop.
func (v *view) kept() vclock.Context { return v.has.Minus(v.floor) }

func newPeer(m peers.Member) *peer {
	return &peer{Member: m, views: map[string]*view{}, answered: map[string]uint64{}}
}

// open begins a stream. What the same process has told stays true: it only ever has more.
func (p *peer) open(actor vclock.Actor) {
	if actor != p.actor {
		p.actor, p.views, p.answered = actor, map[string]*view{}, map[string]uint64{}
	}
	p.connected, p.greeted = true, false
	p.told, p.tried, p.late = map[string]uint64{}, map[string]uint64{}, map[string]bool{}
	p.out = outbox{digests: map[string]*digest{}, greet: true}
}

func (p *peer) close() { p.connected, p.out = false, outbox{} }

// view is never nil.
func (p *peer) view(topic string) *view {
	v := p.views[topic]
	if v == nil {
		v = &view{}
		p.views[topic] = v
	}
	return v
}

// hear takes what the member has of a topic. That it has nothing is the same as that it has
// not told of it.
func (p *peer) hear(d *digest) {
	delete(p.late, d.topic)
	if d.has.IsEmpty() {
		return
	}
	v := p.view(d.topic)
	if !v.has.Covers(d.has) || !v.floor.Covers(d.floor) {
		delete(p.tried, d.topic)
	}
	v.has, v.floor = v.has.Union(d.has), v.floor.Union(d.floor)
}

// forget takes back what was kept and owed for a topic that has ended, but for an answer.
func (p *peer) forget(topic string) {
	delete(p.told, topic)
	delete(p.answered, topic)
	delete(p.late, topic)
	d := p.out.digests[topic]
	switch {
	case d == nil:
	case d.answer > 0:
		d.ask, d.want = 0, false
	default:
		delete(p.out.digests, topic)
		p.out.queue = slices.DeleteFunc(p.out.queue, func(t string) bool { return t == topic })
	}
}

// knows notes that the member has a message.
func (p *peer) knows(topic string, d vclock.Dot) {
	if v := p.view(topic); !v.has.Has(d) {
		v.has = v.has.Union(vclock.Dots(d))
		delete(p.tried, topic)
	}
}

// outbox is what is to be sent over a stream. Pushes have a bound; of the rest there is
// one for each topic.
type outbox struct {
	pushes  []record
	size    int                // of pushes
	queue   []string           // topics with an entry in digests, in order
	digests map[string]*digest // owed; has and floor are filled in when it is sent
	serving []serving
	greet   bool // say so once the digests are sent
}

// maxPushed bounds the bytes that wait to be pushed to a member.
const maxPushed = 4 << 20

// serving is a pull by the other member.
type serving struct {
	topic string
	has   vclock.Context // what it asked with
	next  uint64         // the place in the log
}

// owe owes the member a digest, to which the caller may add a wish.
func (p *peer) owe(topic string) *digest {
	d := p.out.digests[topic]
	if d == nil {
		d = &digest{topic: topic}
		p.out.digests[topic] = d
		p.out.queue = append(p.out.queue, topic)
	}
	return d
}

// push sends a message on. If the queue is full it is dropped: the member finds in the
// digests what it lacks, and pulls.
func (p *peer) push(m record) {
	n := most(m.Message)
	if p.out.size+n <= maxPushed {
		p.out.pushes, p.out.size = append(p.out.pushes, m), p.out.size+n
		return
	}
	for _, r := range append(p.out.pushes, m) {
		p.owe(r.Topic)
	}
	p.out.pushes, p.out.size = nil, 0
}

func (p *peer) serve(topic string, has vclock.Context) {
	s := serving{topic: topic, has: has}
	if i := slices.IndexFunc(p.out.serving, func(s serving) bool { return s.topic == topic }); i >= 0 {
		p.out.serving[i] = s
		return
	}
	p.out.serving = append(p.out.serving, s)
}

// Next returns what is to be sent next to a member, at most maxBatch bytes; ok is false
// where nothing is. A driver that takes from it only what its stream can carry bounds
// what waits.
func (r *Replica) Next(to string) (b []byte, ok bool) {
	p := r.peers[to]
	if p == nil || !p.connected {
		return nil, false
	}
	b = r.sendPushes(p, b)
	b = r.sendDigests(p, b)
	if len(p.out.queue) == 0 && p.out.greet && len(b) < maxBatch {
		p.out.greet = false
		b = greeted{}.append(b)
	}
	if len(p.out.pushes) == 0 && len(p.out.queue) == 0 {
		b = r.sendServing(p, b)
	}
	return b, len(b) > 0
}

// sendPushes goes before the digests that tell of the same messages.
func (r *Replica) sendPushes(p *peer, b []byte) []byte {
	for len(p.out.pushes) > 0 {
		some, room := &records{topic: p.out.pushes[0].Topic}, maxBatch-len(b)-topics.MaxTopic-8
		for _, m := range p.out.pushes {
			if room -= most(m.Message); room < 0 || m.Topic != some.topic {
				break
			}
			some.aged = append(some.aged, r.aged(m))
			p.out.size -= most(m.Message)
		}
		if len(some.aged) == 0 {
			return b
		}
		clear(p.out.pushes[:len(some.aged)])
		p.out.pushes = p.out.pushes[len(some.aged):]
		b = some.append(b)
	}
	return b
}

func (r *Replica) aged(m record) aged { return aged{m.Message, max(r.now.Sub(m.since), 0)} }

func (r *Replica) sendDigests(p *peer, b []byte) []byte {
	for len(p.out.queue) > 0 {
		name := p.out.queue[0]
		d := p.out.digests[name]
		r.fill(p, d)
		more := d.append(b)
		if len(more) > maxBatch {
			return b
		}
		b = more
		delete(p.out.digests, name)
		p.out.queue = p.out.queue[1:]
	}
	return b
}

// fill tells what is had now.
func (r *Replica) fill(p *peer, d *digest) {
	l := r.logs[d.topic]
	if l == nil {
		return
	}
	p.told[d.topic] = l.version
	has := l.has
	if d.want && l.source == p && !l.lent.wanted.IsEmpty() {
		has = has.Minus(l.lent.wanted)
		delete(p.told, d.topic) // the rest is to be told
	}
	d.has, d.floor = firsts(has), firsts(l.floor)
	if r.broken.noFloors {
		d.floor = vclock.Context{}
	}
	d.floor = d.floor.Minus(d.floor.Minus(d.has)) // what was left out of one is left out of the other
}

// sendServing answers a pull: what the other lacks, in the order of this log, then a
// digest of what was sent.
func (r *Replica) sendServing(p *peer, b []byte) []byte {
	for len(p.out.serving) > 0 {
		s := &p.out.serving[0]
		some, done := r.lacking(p, s, maxBatch-len(b)-topics.MaxTopic-8)
		if len(some.aged) > 0 {
			b = some.append(b)
		}
		if !done {
			return b
		}
		end := &digest{topic: s.topic, end: true}
		r.fill(p, end)
		more := end.append(b)
		if len(more) > maxBatch {
			return b
		}
		b, p.out.serving = more, p.out.serving[1:]
	}
	return b
}

// lacking returns the next records for a pull that fit into room, and whether those were
// all.
func (r *Replica) lacking(p *peer, s *serving, room int) (*records, bool) {
	some := &records{topic: s.topic}
	l := r.logs[s.topic]
	if l == nil {
		return some, true
	}
	all, place := l.from(s.next)
	if r.broken.anyOrder {
		all = slices.Clone(all)
		slices.Reverse(all)
	}
	for i, m := range all {
		s.next = place + uint64(i)
		if s.has.Has(m.Dot) {
			continue
		}
		if room -= most(m.Message); room < 0 {
			return some, false
		}
		some.aged = append(some.aged, r.aged(m))
	}
	s.next = l.end()
	return some, true
}
