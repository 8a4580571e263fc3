package topicsync

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// Config is what a Replica is made with.
type Config struct {
	Self    peers.Member
	Actor   vclock.Actor  // this start of this process
	Limits  topics.Limits // of each topic
	Journal topics.Limits // of each reserved topic
	Topics  int           // of which messages are kept, at the door
	Total   uint64        // bytes of all topics but the reserved ones, at the door
	Changed func(topic string)
}

// How long things take.
const (
	tellEvery = 5 * time.Second // between digests of what has changed
	// patience is how long a member is waited for that does not answer, before it counts
	// as out of reach.
	patience = 5 * time.Second
)

// Replica is one member's topics and its part in the exchange. Its driver tells it what
// happens and takes from Next what is to be sent. It is not safe for concurrent use; no
// callback may call it back.
type Replica struct {
	cfg     Config
	now     clock.Instant
	member  bool // this node is one
	synced  bool // see Synced; it stays
	logs    map[string]*log
	bytes   uint64           // of all logs but the reserved ones
	peers   map[string]*peer // the other members, by id
	order   []*peer          // the same, by id
	waits   []*wait
	pending []*pending
	asks    uint64 // the number of the newest
	told    clock.Instant
	dirty   map[string]bool // topics that may be able to go on
	depart  func()
	broken  breach
}

// New returns the replica of a process that has just been started: it has nothing, and
// is no member before Members names it.
func New(cfg Config) *Replica {
	if cfg.Changed == nil {
		cfg.Changed = func(string) {}
	}
	return &Replica{cfg: cfg, logs: map[string]*log{}, peers: map[string]*peer{}, dirty: map[string]bool{}}
}

// SetMembers takes the members of the newest configuration, this one among them if it is
// one. Others than those are not heard any more. Who is no member keeps what it has, and
// can be read.
func (r *Replica) SetMembers(all []peers.Member) {
	current := map[string]*peer{}
	r.member = false
	for _, m := range all {
		if m.ID == r.cfg.Self.ID {
			r.cfg.Self, r.member = m, true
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
	r.succeed(current)
	r.peers = current
	r.order = slices.SortedFunc(maps.Values(current), func(a, b *peer) int { return cmp.Compare(a.ID, b.ID) })
	r.touchAll()
	r.settle()
}

// succeed lets a member that takes the place of one of its name count for what that one
// had: it has begun with nothing of its own.
func (r *Replica) succeed(now map[string]*peer) {
	for _, was := range r.order {
		for id, p := range now {
			if now[was.ID] == nil && r.peers[id] == nil && p.Name == was.Name {
				p.synced = was.synced
			}
		}
	}
}

// Connected takes the opening of a stream with a member, in place of the one before.
func (r *Replica) Connected(id string, actor vclock.Actor) {
	p := r.peers[id]
	if p == nil {
		return
	}
	r.Disconnected(id)
	p.open(actor)
	for _, name := range r.names() {
		p.owe(name).ask = r.logs[name].asked
	}
	r.touchAll()
	r.settle()
}

// Disconnected takes the end of a stream: what was in it is lost.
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
	r.settle()
}

// Tick takes the time. It is to be called every second or more often: ages and waiting
// are counted no finer than that.
func (r *Replica) Tick(now clock.Instant) {
	r.now = now
	for _, name := range r.names() {
		l := r.logs[name]
		r.trim(l)
		if l.source != nil && now.Sub(l.pulledAt) >= patience {
			l.source.tried[name] = l.version + 1
			l.source.late[name] = !l.source.answers(name, l.pull) // one that has answered has much else to send
			l.source = nil
			r.dirty[name] = true
		}
		r.release(l)
		if l.gone > 0 {
			r.dirty[name] = true
		}
	}
	if now.Sub(r.told) >= tellEvery {
		r.told = now
		for _, p := range r.order {
			r.tell(p)
		}
	}
	r.settle()
}

// tell owes a member the digests of what has changed since it was told.
func (r *Replica) tell(p *peer) {
	for _, name := range r.names() {
		if p.connected && p.told[name] != r.logs[name].version {
			p.owe(name)
		}
	}
}

// names is those of all topics, in order: what a replica does follows from what it was
// told alone.
func (r *Replica) names() []string { return slices.Sorted(maps.Keys(r.logs)) }

func (r *Replica) trim(l *log) {
	before := l.bytes
	if l.trim(r.now) {
		r.count(l, before)
		r.changed(l)
	}
}

// count keeps the sum right.
func (r *Replica) count(l *log, before uint64) {
	if !isReserved(l.topic) {
		r.bytes += l.bytes - before
	}
}

func (r *Replica) changed(l *log) {
	r.dirty[l.topic] = true
	r.cfg.Changed(l.topic)
}

func (r *Replica) touchAll() {
	for name := range r.logs {
		r.dirty[name] = true
	}
}

// settle lets everything go on that can.
func (r *Replica) settle() {
	for again := true; again; again = len(r.dirty) > 0 {
		touched := maps.Clone(r.dirty)
		names := slices.Sorted(maps.Keys(touched))
		clear(r.dirty)
		for _, name := range names {
			if l := r.logs[name]; l != nil {
				r.seek(l)
			}
		}
		r.settleWaits(touched)
		r.settlePending(touched)
		for _, name := range names {
			r.end(name)
		}
	}
	r.settleSynced()
	r.settleDepart()
}

// end forgets a topic of which nothing has come: that a client has named it costs nothing
// that lasts. One of which something has come stays, for its floor has to be told, and its
// counter must not begin again.
func (r *Replica) end(topic string) {
	l := r.logs[topic]
	if l == nil || !l.has.IsEmpty() || l.source != nil || l.gone > 0 || l.waits > 0 {
		return
	}
	delete(r.logs, topic)
	for _, p := range r.order {
		p.forget(topic)
	}
}

// log returns the log of a topic, which begins where there was none.
func (r *Replica) log(topic string) *log {
	l := r.logs[topic]
	if l == nil {
		b := r.cfg.Limits
		if isReserved(topic) {
			b = r.cfg.Journal
		}
		l = newLog(topic, b)
		r.logs[topic] = l
	}
	return l
}

// join takes a message, of this member or of another, and reports whether all that it
// is after is here.
func (r *Replica) join(m *topics.Message, age time.Duration) bool {
	l := r.log(m.Topic)
	if l.has.Has(m.Dot) {
		return true
	}
	if !r.broken.anyOrder && !l.has.Covers(m.After) {
		return false
	}
	before := l.bytes
	l.append(m, r.now.Add(-age))
	l.trim(r.now)
	r.count(l, before)
	r.changed(l)
	return true
}

// Receive takes what a member has sent over the stream that is open. An error says that
// it is not what a member sends: nothing has changed, and the stream is to be closed.
func (r *Replica) Receive(from string, b []byte) error {
	p := r.peers[from]
	if p == nil || !p.connected {
		return fmt.Errorf("topics: no stream is open with member %q", from)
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
			r.heard(p, f)
		case *records:
			r.received(p, f)
		case greeted:
			p.greeted = true
			r.touchAll()
		}
	}
	r.settle()
	return nil
}

// check refuses what tells of own messages that this process never took.
func (r *Replica) check(p *peer, f frame) error {
	var topic string
	var said []vclock.Context
	switch f := f.(type) {
	case *digest:
		topic, said = f.topic, []vclock.Context{f.has}
	case *records:
		topic = f.topic
		for _, a := range f.aged {
			said = append(said, a.After, vclock.Dots(a.Dot))
		}
	default:
		return nil
	}
	news := slices.ContainsFunc(said, func(c vclock.Context) bool { return !c.IsEmpty() })
	if news && p.views[topic] == nil && len(p.views) >= maxTopics {
		return fmt.Errorf("%w: it tells of more than %d topics", ErrMalformed, maxTopics)
	}
	for _, c := range said {
		if n := newest(c, r.cfg.Actor); n > r.counter(topic) {
			return fmt.Errorf("%w: it tells of message %d of this member in topic %q, which took %d", ErrMalformed, n, topic, r.counter(topic))
		}
	}
	return nil
}

// counter is how many messages of a topic this process took.
func (r *Replica) counter(topic string) uint64 {
	if l := r.logs[topic]; l != nil {
		return l.counter
	}
	return 0
}

// newest is the greatest counter of an actor in c.
func newest(c vclock.Context, a vclock.Actor) (n uint64) {
	for i := range c.All() {
		if i.Actor == a {
			n = i.To
		}
	}
	return n
}

// heard takes a digest.
func (r *Replica) heard(p *peer, d *digest) {
	p.hear(d)
	l := r.logs[d.topic]
	if l != nil && d.answer > 0 {
		p.answered[d.topic] = max(p.answered[d.topic], d.answer)
	}
	if d.ask > 0 {
		p.owe(d.topic).answer = d.ask
	}
	if d.want {
		p.serve(d.topic, d.has)
	}
	if d.end && l != nil && l.source == p {
		l.pulled()
	}
	if l == nil && !d.has.IsEmpty() {
		r.log(d.topic)
	}
	r.dirty[d.topic] = true
}

// received takes messages, in the order in which they may be joined. What is early counts
// as not received: it is asked for again, in its place. Who took a message is told that it
// has come, whoever it came from.
func (r *Replica) received(p *peer, s *records) {
	taken := map[vclock.Actor]bool{p.actor: true}
	for _, a := range s.aged {
		p.knows(s.topic, a.Dot)
		if l := r.logs[s.topic]; l != nil && l.source == p && l.lent.wanted.Has(a.Dot) && !l.lent.has.Has(a.Dot) {
			l.lent.add(a.Message)
			l.lent.until = r.now.Add(patience)
		}
		taken[a.Dot.Actor] = r.join(a.Message, a.age) || taken[a.Dot.Actor]
	}
	for _, o := range r.order {
		if o.connected && taken[o.actor] {
			o.owe(s.topic)
		}
	}
	if l := r.logs[s.topic]; l != nil && l.source == p {
		l.pulledAt = r.now
	}
	r.dirty[s.topic] = true
}

// SetID says under which server id this process goes on. All streams have ended. Members
// is to be called then.
func (r *Replica) SetID(id string) { r.cfg.Self.ID = id }
