package topicsync

import (
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// peer is another member and the stream to it. All maps are keyed by topic.
type peer struct {
	peers.Member
	actor        vclock.Actor
	views        map[string]*view  // the non-empty topics that this actor has reported
	responded    map[string]uint64 // latest query that this actor responded to
	synced       bool              // this process has caught up with the peer at least once
	intact       bool              // the peer reported that it had every message that it ever confirmed
	connected    bool              // the fields below belong to the current stream
	initDone     bool              // the peer has sent its initial digests
	caughtUp     bool              // this member has since had everything that the peer reported
	sentVersion  map[string]uint64 // log version in the last digest sent
	emptyPull    map[string]uint64 // log version of the last empty pull, plus 1
	unresponsive map[string]bool   // the peer timed out and has sent no digest since
	out          outbox
}

// view is the last known state of a topic at a peer.
type view struct {
	has, floor     vclock.Context
	sameCompaction bool // the peer has reported the local log's compaction
}

func (v *view) retained() vclock.Context { return v.has.Minus(v.floor) }

func newPeer(m peers.Member) *peer {
	return &peer{Member: m, views: map[string]*view{}, responded: map[string]uint64{}}
}

// open starts a stream. Views of the same actor remain valid, because its contexts only grow.
func (p *peer) open(actor vclock.Actor) {
	if actor != p.actor {
		p.actor, p.views, p.responded = actor, map[string]*view{}, map[string]uint64{}
	}
	p.connected = true
	p.initDone = false
	p.caughtUp = false
	p.intact = false
	p.sentVersion = map[string]uint64{}
	p.emptyPull = map[string]uint64{}
	p.unresponsive = map[string]bool{}
	p.out = outbox{digests: map[string]*digest{}, sendInitDone: true}
}

func (p *peer) close() {
	p.connected = false
	p.out = outbox{}
}

// view returns the view of a topic, creating it if needed.
func (p *peer) view(topic string) *view {
	v := p.views[topic]
	if v == nil {
		v = &view{}
		p.views[topic] = v
	}
	return v
}

// applyDigest updates the view. An empty digest does not create one.
func (p *peer) applyDigest(d *digest) {
	delete(p.unresponsive, d.topic)
	if d.has.IsEmpty() {
		return
	}
	v := p.view(d.topic)
	if !v.has.Covers(d.has) || !v.floor.Covers(d.floor) {
		delete(p.emptyPull, d.topic)
	}
	v.has, v.floor = v.has.Union(d.has), v.floor.Union(d.floor)
}

// forget discards the state for an unused topic, except for a pending response.
func (p *peer) forget(topic string) {
	delete(p.sentVersion, topic)
	delete(p.responded, topic)
	delete(p.unresponsive, topic)
	d := p.out.digests[topic]
	switch {
	case d == nil:
	case d.response > 0:
		d.query = 0
		d.want = false
	default:
		delete(p.out.digests, topic)
		p.out.queue = slices.DeleteFunc(p.out.queue, func(t string) bool { return t == topic })
	}
}

// markHas records that the peer has a message.
func (p *peer) markHas(topic string, d vclock.Dot) {
	if v := p.view(topic); !v.has.Has(d) {
		v.has = v.has.Union(vclock.Dots(d))
		delete(p.emptyPull, topic)
	}
}

// outbox holds a stream's unsent data: up to maxPushed bytes of pushes, and at most one digest and
// one pull per topic.
type outbox struct {
	pushes       []record
	size         int                // bytes in pushes
	queue        []string           // topics with an entry in digests, in order
	digests      map[string]*digest // has and floor are filled in at send time
	pulls        []peerPull
	sendInitDone bool // send initDone after the digests
}

const maxPushed = 4 << 20

// peerPull is a pull that this member is serving.
type peerPull struct {
	topic string
	has   vclock.Context // dots that the peer does not need
	next  uint64         // log index
}

// queueDigest queues a digest and returns it, so that the caller can set its request fields.
func (p *peer) queueDigest(topic string) *digest {
	d := p.out.digests[topic]
	if d == nil {
		d = &digest{topic: topic}
		p.out.digests[topic] = d
		p.out.queue = append(p.out.queue, topic)
	}
	return d
}

// push queues a message. On overflow it replaces the queue with digests, which make the peer pull.
func (p *peer) push(m record) {
	n := maxEncodedSize(m.Message)
	if p.out.size+n <= maxPushed {
		p.out.pushes = append(p.out.pushes, m)
		p.out.size = p.out.size + n
		return
	}
	for _, r := range append(p.out.pushes, m) {
		p.queueDigest(r.Topic)
	}
	p.out.pushes = nil
	p.out.size = 0
}

func (p *peer) serve(topic string, has vclock.Context) {
	s := peerPull{topic: topic, has: has}
	if i := slices.IndexFunc(p.out.pulls, func(s peerPull) bool { return s.topic == topic }); i >= 0 {
		p.out.pulls[i] = s
		return
	}
	p.out.pulls = append(p.out.pulls, s)
}

// Next returns the next batch for a member, if any, of at most 256 KiB. To limit buffering, call it
// only when the stream has room.
func (r *Replica) Next(to string) (b []byte, ok bool) {
	p := r.peers[to]
	if p == nil || !p.connected {
		return nil, false
	}

	b = r.sendPushes(p, b)
	b = r.sendDigests(p, b)
	if len(p.out.queue) == 0 && p.out.sendInitDone && len(b) < maxBatch {
		p.out.sendInitDone = false
		b = initDone{intact: r.intact()}.append(b)
	}
	if len(p.out.pushes) == 0 && len(p.out.queue) == 0 {
		b = r.sendPulls(p, b)
	}
	return b, len(b) > 0
}

// sendPushes runs first, so that messages arrive before the digests that list them.
func (r *Replica) sendPushes(p *peer, b []byte) []byte {
	for len(p.out.pushes) > 0 {
		batch := &records{topic: p.out.pushes[0].Topic}
		room := maxBatch - len(b) - topics.MaxTopic - 8
		for _, m := range p.out.pushes {
			room -= maxEncodedSize(m.Message)
			if room < 0 || m.Topic != batch.topic {
				break
			}
			batch.messages = append(batch.messages, r.withAge(m))
			p.out.size -= maxEncodedSize(m.Message)
		}
		if len(batch.messages) == 0 {
			return b
		}
		clear(p.out.pushes[:len(batch.messages)])
		p.out.pushes = p.out.pushes[len(batch.messages):]
		b = batch.append(b)
	}
	return b
}

func (r *Replica) withAge(m record) agedMessage {
	return agedMessage{m.Message, max(r.now.Sub(m.since), 0)}
}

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

// fill sets d.has and d.floor from the current log.
func (r *Replica) fill(p *peer, d *digest) {
	l := r.logs[d.topic]
	if l == nil {
		return
	}

	p.sentVersion[d.topic] = l.version
	has := l.has
	if d.want && l.source == p && !l.backfill.requested.IsEmpty() {
		has = has.Minus(l.backfill.requested)
		delete(p.sentVersion, d.topic) // a full digest is still due
	}

	d.has, d.floor = truncateContext(has), truncateContext(l.floor)
	if !r.rules.On(rules.TopicFloors) {
		d.floor = vclock.Context{}
	}

	d.floor = d.floor.Minus(d.floor.Minus(d.has)) // keep floor within has after truncation
}

// sendPulls responds to each pull with the missing messages in log order, followed by a digest.
func (r *Replica) sendPulls(p *peer, b []byte) []byte {
	for len(p.out.pulls) > 0 {
		s := &p.out.pulls[0]
		batch, done := r.nextRecords(p, s, maxBatch-len(b)-topics.MaxTopic-8)
		if len(batch.messages) > 0 {
			b = batch.append(b)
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
		b = more
		p.out.pulls = p.out.pulls[1:]
	}
	return b
}

// nextRecords returns up to room bytes of records for a pull, and whether they complete it.
func (r *Replica) nextRecords(p *peer, s *peerPull, room int) (*records, bool) {
	batch := &records{topic: s.topic}
	l := r.logs[s.topic]
	if l == nil {
		return batch, true
	}

	all, index := l.from(s.next)
	if !r.rules.On(rules.TopicOrder) {
		all = slices.Clone(all)
		slices.Reverse(all)
	}

	for i, m := range all {
		s.next = index + uint64(i)
		if s.has.Has(m.Dot) {
			continue
		}
		room -= maxEncodedSize(m.Message)
		if room < 0 {
			return batch, false
		}
		batch.messages = append(batch.messages, r.withAge(m))
	}

	s.next = l.end()
	return batch, true
}
