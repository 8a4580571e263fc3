package topicsync

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// Config configures a Replica.
type Config struct {
	Self    peers.Member
	Actor   vclock.Actor  // unique to this start of the process
	Limits  topics.Limits // retention per topic
	Journal topics.Limits // retention per reserved topic
	Topics  int           // limit on topics with retained messages, checked on publish
	Total   uint64        // limit on bytes in unreserved topics, checked on publish
	Changed func(topic string)
	Unsaved func(topic string) // TakeUnsaved has new entries; may be nil
	// Compact removes exited actors from floors and positions, and limits the actors whose messages a
	// topic retains. Its state is not saved, so it requires that no member has a disk.
	Compact bool
}

const (
	digestInterval = 5 * time.Second // between digests of changed topics
	// peerTimeout is how long to wait before treating a connected peer as unreachable.
	peerTimeout = 5 * time.Second
)

// Replica stores and replicates topics for one member. It is not safe for concurrent use, and
// callbacks must not call it.
type Replica struct {
	cfg         Config
	now         clock.Instant
	member      bool // this node is in the configuration
	synced      bool // see Synced; reset only by Discard
	complete    bool // see isComplete; reset only by Discard
	restored    bool // the messages of earlier runs were loaded from disk
	ticked      bool
	started     clock.Instant // time of the first Tick
	logs        map[string]*log
	bytes       uint64           // total size of the unreserved logs
	peers       map[string]*peer // other members by ID
	sortedPeers []*peer          // peers sorted by ID
	waiters     []*waiter
	pending     []*pending
	lastQueryID uint64
	lastDigests clock.Instant
	dirty       map[string]bool // topics that advance must recheck
	drain       *drainState
	rules       rules.Set
}

// New returns an empty replica. It is not a member until SetMembers includes it.
func New(cfg Config) *Replica {
	if cfg.Changed == nil {
		cfg.Changed = func(string) {}
	}
	return &Replica{cfg: cfg, logs: map[string]*log{}, peers: map[string]*peer{}, dirty: map[string]bool{}}
}

// SetMembers applies a cluster configuration and disconnects removed peers. If this node is not a
// member, it keeps its messages and still serves reads.
func (r *Replica) SetMembers(all []peers.Member) {
	current := map[string]*peer{}
	r.member = false
	for _, m := range all {
		if m.ID == r.cfg.Self.ID {
			r.cfg.Self = m
			r.member = true
			continue
		}
		p := r.peers[m.ID]
		if p == nil {
			p = newPeer(m)
		}
		p.Member = m
		current[m.ID] = p
	}

	for id := range r.peers {
		if current[id] == nil {
			r.Disconnected(id)
		}
	}

	r.inheritSynced(current)
	r.peers = current
	r.sortedPeers = slices.SortedFunc(maps.Values(current), func(a, b *peer) int { return cmp.Compare(a.ID, b.ID) })
	r.touchAll()
	r.advance()
}

// inheritSynced carries the synced flag over to a peer that replaces one with the same name. The
// replacement starts empty, so there is nothing new to fetch from it.
func (r *Replica) inheritSynced(now map[string]*peer) {
	for _, old := range r.sortedPeers {
		for id, p := range now {
			if now[old.ID] == nil && r.peers[id] == nil && p.Name == old.Name {
				p.synced = old.synced
			}
		}
	}
}

// Connected reports a new stream to a member, which replaces any previous one.
func (r *Replica) Connected(id string, actor vclock.Actor) {
	p := r.peers[id]
	if p == nil {
		return
	}

	r.Disconnected(id)
	p.open(actor)
	for _, name := range r.names() {
		d := p.queueDigest(name)
		d.query = r.logs[name].lastQuery
		d.compaction = r.logs[name].compaction
	}

	r.touchAll()
	r.advance()
}

// Disconnected reports that a stream has closed. Messages in flight are lost.
func (r *Replica) Disconnected(id string) {
	p := r.peers[id]
	if p == nil || !p.connected {
		return
	}
	p.close()
	for _, l := range r.logs {
		if l.source == p {
			l.source = nil
		}
	}
	r.touchAll()
	r.advance()
}

// Tick advances the clock. Call it at least once a second; it sets the resolution of all timeouts.
func (r *Replica) Tick(now clock.Instant) {
	r.now = now
	if !r.ticked {
		r.ticked = true
		r.started = now
	}

	for _, name := range r.names() {
		l := r.logs[name]
		r.trim(l)
		r.compact(l)
		if l.source != nil && now.Sub(l.pulledAt) >= peerTimeout {
			l.source.emptyPull[name] = l.version + 1
			l.source.unresponsive[name] = !l.source.hasResponded(name, l.pullQuery) // otherwise it is only busy
			l.source = nil
			r.dirty[name] = true
		}
		r.expireBackfill(l)
		if l.lostQuery > 0 {
			r.dirty[name] = true
		}
	}
	if now.Sub(r.lastDigests) >= digestInterval {
		r.lastDigests = now
		for _, p := range r.sortedPeers {
			r.queueChanged(p)
		}
	}

	r.queryUndrained()
	r.advance()
}

// queueChanged queues a digest for each topic that changed since p last received one.
func (r *Replica) queueChanged(p *peer) {
	for _, name := range r.names() {
		if p.connected && p.sentVersion[name] != r.logs[name].version {
			p.queueDigest(name)
		}
	}
}

// names returns the topic names, sorted to keep the replica deterministic.
func (r *Replica) names() []string { return slices.Sorted(maps.Keys(r.logs)) }

func (r *Replica) trim(l *log) {
	before := l.bytes
	if l.trim(r.now) {
		r.updateBytes(l, before)
		r.changed(l)
	}
}

func (r *Replica) updateBytes(l *log, before uint64) {
	if !isReserved(l.topic) {
		r.bytes += l.bytes - before
	}
}

func (r *Replica) changed(l *log) {
	r.dirty[l.topic] = true
	r.cfg.Changed(l.topic)
	if r.cfg.Unsaved != nil {
		r.cfg.Unsaved(l.topic)
	}
}

func (r *Replica) touchAll() {
	for name := range r.logs {
		r.dirty[name] = true
	}
}

// advance drives pulls and pending calls until none can make further progress.
func (r *Replica) advance() {
	for again := true; again; again = len(r.dirty) > 0 {
		touched := maps.Clone(r.dirty)
		names := slices.Sorted(maps.Keys(touched))
		clear(r.dirty)
		for _, name := range names {
			if l := r.logs[name]; l != nil {
				r.startPull(l)
			}
		}
		r.advanceWaiters(touched)
		r.advancePending(touched)
		for _, name := range names {
			r.removeIfUnused(name)
		}
	}

	r.updateSynced()
	r.checkDrained()
}

// removeIfUnused removes a topic that never had a message, so that merely naming a topic uses no
// memory. Other topics remain, because their floors and counters must be preserved.
func (r *Replica) removeIfUnused(topic string) {
	l := r.logs[topic]
	if l == nil || !l.has.IsEmpty() || l.end() > 0 || l.source != nil || l.lostQuery > 0 || l.waiters > 0 {
		return
	}
	if l.compaction.round > 0 { // its floor has yet to arrive
		return
	}
	delete(r.logs, topic)
	for _, p := range r.sortedPeers {
		p.forget(topic)
	}
}

// log returns the log of a topic, creating it if needed.
func (r *Replica) log(topic string) *log {
	l := r.logs[topic]
	if l == nil {
		b := r.cfg.Limits
		if isReserved(topic) {
			b = r.cfg.Journal
		}
		l = newLog(topic, b, r.cfg.Compact)
		r.logs[topic] = l
	}
	return l
}

// add appends m unless it is already known. It returns false if a dependency is missing.
func (r *Replica) add(m *topics.Message, age time.Duration) bool {
	l := r.log(m.Topic)
	if l.has.Has(m.Dot) {
		return true
	}

	m = l.withoutCompacted(m)
	if r.rules.On(rules.TopicOrder) && !l.has.Covers(m.After) {
		return false
	}

	before := l.bytes
	l.append(m, r.now.Add(-age))
	l.trim(r.now)
	r.updateBytes(l, before)
	r.changed(l)
	return true
}

// Receive handles the next batch on a member's stream. An error indicates a protocol violation:
// nothing was changed, and the caller must close the stream.
func (r *Replica) Receive(from string, b []byte) error {
	p := r.peers[from]
	if p == nil || !p.connected {
		return fmt.Errorf("topics: no open stream to member %q", from)
	}

	frames, err := decode(b)
	if err != nil {
		return fmt.Errorf("topics: from %s: %w", p.Name, err)
	}

	for _, f := range frames {
		if err := r.check(p, f); err != nil {
			return fmt.Errorf("topics: from %s: %w", p.Name, err)
		}
	}

	for _, f := range frames {
		switch f := f.(type) {
		case *digest:
			r.handleDigest(p, f)
		case *records:
			r.handleRecords(p, f)
		case initDone:
			p.initDone = true
			p.intact = f.intact
			r.touchAll()
		}
	}

	r.advance()
	return nil
}

// check rejects a frame that exceeds maxTopics or refers to local dots that were never issued.
func (r *Replica) check(p *peer, f frame) error {
	var topic string
	var contexts []vclock.Context
	switch f := f.(type) {
	case *digest:
		topic = f.topic
		contexts = []vclock.Context{f.has, f.compaction.seen}
	case *records:
		topic = f.topic
		for _, a := range f.messages {
			contexts = append(contexts, a.After, vclock.Dots(a.Dot))
		}
	default:
		return nil
	}

	nonEmpty := slices.ContainsFunc(contexts, func(c vclock.Context) bool { return !c.IsEmpty() })
	if nonEmpty && p.views[topic] == nil && len(p.views) >= maxTopics {
		return fmt.Errorf("%w: peer reports more than %d topics", ErrMalformed, maxTopics)
	}

	for _, c := range contexts {
		if n := maxCounter(c, r.cfg.Actor); n > r.counter(topic) {
			return fmt.Errorf("%w: peer reports message %d from this member in topic %q, but the latest is %d",
				ErrMalformed, n, topic, r.counter(topic))
		}
	}
	return nil
}

// counter returns the number of messages that this process has accepted in a topic.
func (r *Replica) counter(topic string) uint64 {
	if l := r.logs[topic]; l != nil {
		return l.counter
	}
	return 0
}

// maxCounter returns the highest counter of a in c.
func maxCounter(c vclock.Context, a vclock.Actor) (n uint64) {
	for i := range c.All() {
		if i.Actor == a {
			n = i.To
		}
	}
	return n
}

func (r *Replica) handleDigest(p *peer, d *digest) {
	if d.compaction.round > 0 {
		r.handleCompaction(p, r.log(d.topic), &d.compaction)
	}

	l := r.logs[d.topic]
	if l != nil {
		d.has = d.has.Minus(l.compacted)
		d.floor = d.floor.Minus(l.compacted)
	}

	p.applyDigest(d)
	if l != nil && d.response > 0 {
		p.responded[d.topic] = max(p.responded[d.topic], d.response)
	}
	if d.query > 0 {
		p.queueDigest(d.topic).response = d.query
	}
	if d.want {
		p.serve(d.topic, d.has)
	}
	if d.end && l != nil && l.source == p {
		l.finishPull()
	}
	if l == nil && !d.has.IsEmpty() {
		r.log(d.topic)
	}

	r.dirty[d.topic] = true
}

// handleRecords appends messages in order. A message with missing dependencies is ignored and
// pulled later. Both the sender and each message's original member get a digest as an
// acknowledgment.
func (r *Replica) handleRecords(p *peer, s *records) {
	ack := map[vclock.Actor]bool{p.actor: true}
	for _, a := range s.messages {
		if l := r.logs[s.topic]; l != nil && l.compacted.Has(a.Dot) {
			continue
		}
		p.markHas(s.topic, a.Dot)
		if l := r.logs[s.topic]; l != nil && l.source == p && l.backfill.requested.Has(a.Dot) &&
			!l.backfill.has.Has(a.Dot) {
			l.backfill.add(a.Message)
			l.backfill.deadline = r.now.Add(peerTimeout)
		}
		ack[a.Dot.Actor] = r.add(a.Message, a.age) || ack[a.Dot.Actor]
	}

	for _, o := range r.sortedPeers {
		if o.connected && ack[o.actor] {
			o.queueDigest(s.topic)
		}
	}
	if l := r.logs[s.topic]; l != nil && l.source == p {
		l.pulledAt = r.now
	}

	r.dirty[s.topic] = true
}

// SetID changes this member's server ID after a rebootstrap, keeping its state. Close all streams
// first, and call SetMembers afterward.
func (r *Replica) SetID(id string) { r.cfg.Self.ID = id }
