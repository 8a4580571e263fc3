package checkpointsync

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// DefaultInterval is how often two members exchange when nothing else makes them.
const DefaultInterval = 5 * time.Second

// ReplicaConfig is what a Replica is made with.
type ReplicaConfig struct {
	Self     peers.Member
	Actor    vclock.Actor // drawn for this start of the process
	Limits   checkpoints.Limits
	Interval time.Duration // 0: DefaultInterval
	// TokenIssued reports whether the own lease table has handed out this token of a lease, or a
	// later one. nil: it never has.
	TokenIssued func(lease string, t tokens.Token) bool
	// Changed is called after each change of a key's state, but not when something is
	// dropped that nobody needs. May be nil.
	Changed func(checkpoints.Key)
	// Dropped is called after something of a key's state was dropped that nobody needs, or
	// all of it. May be nil. A driver that keeps the store on disk writes what either tells of.
	Dropped func(checkpoints.Key)

	without exempt
	part    int // bytes, see maxPart
}

// exempt has the rules that a test has switched off, to show that they are needed.
type exempt struct {
	lacking  bool // a tombstone is sent to who lacks the key, unless it is settled
	synced   bool // who is not synced does not count as heard by a complete read
	regained bool // after a removal a member has to become synced again
	fresh    bool // a member that has come counts only once all others know of it
	unheard  bool // a Put replaces only what is known where it is put
	steps    bool // what is settled here is dropped only when all have shown it settled
	eras     bool // and only if they count the same processes as members'
	behind   bool // what a reader shows, and all have dropped, does not make this member behind
}

// Replica is one member's part in the exchange of checkpoints with the others, as a pure
// state machine: its driver tells it what happens and sends what Next returns. It is not
// safe for concurrent use, and its callbacks must not call it. All of them are made
// within a call of a method; each done exactly once.
//
// There is one ordered stream for each pair of members. What Next returns says of all that
// was received and put before that it is stored: a driver that keeps the store on disk
// writes it through before it sends.
type Replica struct {
	cfg   ReplicaConfig
	store *Store
	now   clock.Instant // of the newest Tick

	member  bool                    // this node is one
	ids     []string                // of the configuration's members, this one included, sorted
	names   map[string]string       // the same members', by id
	peers   map[string]*peer        // the other members
	order   []*peer                 // the same, by id
	streams map[string]vclock.Actor // that are open, also to who is no member

	seq     uint64 // of events here: changes, beginnings of exchanges, settlements
	buckets [numBuckets]map[checkpoints.Key]*entry
	sums    [numBuckets]hash
	waiting map[checkpoints.Key]*entry // those of which something may be dropped
	dropped map[vclock.Actor]bool      // ended ones of which something was dropped
	era     era
	look    clock.Instant // when it is to be looked again what may be dropped

	synced bool
	fresh  map[string]bool // ids; see isFresh
	claims []*claim        // changes that wait for a confirmation
	reads  []*reading
	asked  uint64 // the ID of the newest reading
	depart *departure
}

// NewReplica returns the replica of a process that has just been started. It takes no part
// before Members names it.
func NewReplica(cfg ReplicaConfig) *Replica {
	if cfg.Interval == 0 {
		cfg.Interval = DefaultInterval
	}
	if cfg.part == 0 {
		cfg.part = maxPart
	}
	if cfg.TokenIssued == nil {
		cfg.TokenIssued = func(string, tokens.Token) bool { return false }
	}
	if cfg.Changed == nil {
		cfg.Changed = func(checkpoints.Key) {}
	}
	if cfg.Dropped == nil {
		cfg.Dropped = func(checkpoints.Key) {}
	}
	r := &Replica{
		cfg: cfg, peers: map[string]*peer{}, streams: map[string]vclock.Actor{}, fresh: map[string]bool{}, waiting: map[checkpoints.Key]*entry{}, dropped: map[vclock.Actor]bool{},
	}
	for i := range r.buckets {
		r.buckets[i] = map[checkpoints.Key]*entry{}
	}
	r.store = NewStore(cfg.Actor, cfg.Limits, r.changed)
	return r
}

// Store is what the replica keeps, to be read. Only what a data folder has kept may be
// joined into it by others, before the first Members.
func (r *Replica) Store() *Store { return r.store }

// SetMembers takes the members of the newest configuration that this node has applied, itself
// included if it is one, each with its site: what two of one site have counts as lost with
// it. Streams to others are of no use: they are to be closed. A node
// whose name is none of theirs was removed, and drops its store. One that goes on under
// another id, see Rename, keeps it, and is no member until it is one under that.
func (r *Replica) SetMembers(all []peers.Member) {
	was := r.ids
	r.ids = nil
	named := map[string]peers.Member{}
	for _, m := range all {
		if _, twice := named[m.ID]; !twice {
			named[m.ID] = m
			r.ids = append(r.ids, m.ID)
		}
	}
	slices.Sort(r.ids)
	_, is := named[r.cfg.Self.ID]
	same := func(p *peer) bool { return named[p.ID] == p.Member }
	if slices.Equal(was, r.ids) && is == r.member && !slices.ContainsFunc(r.order, func(p *peer) bool { return !same(p) }) {
		return
	}
	r.member = is
	if !is && !slices.ContainsFunc(all, func(m peers.Member) bool { return m.Name == r.cfg.Self.Name }) {
		r.leave()
	}
	delete(named, r.cfg.Self.ID)
	for id := range r.peers {
		if _, stays := named[id]; !stays || !is {
			delete(r.peers, id)
		}
	}
	for id, m := range named {
		if p := r.peers[id]; p != nil {
			p.Member = m // its site may have become known
		}
		if is && r.peers[id] == nil {
			r.peers[id] = newPeer(m)
			if actor, open := r.streams[id]; open {
				r.open(r.peers[id], actor)
			}
		}
	}
	r.order = slices.SortedFunc(maps.Values(r.peers), func(a, b *peer) int { return strings.Compare(a.ID, b.ID) })
	names := map[string]string{}
	for _, m := range all {
		names[m.ID] = m.Name
	}
	r.succeed(was, names)
	r.renew()
	r.settle()
	r.progress()
}

// leave drops everything: this node is no member any more.
func (r *Replica) leave() {
	for _, d := range slices.Clone(r.reads) {
		r.answerRead(d) // some are of a Put, which is refused
	}
	for _, c := range slices.Clone(r.claims) {
		r.cancelClaim(c)
	}
	for _, k := range slices.Collect(maps.Keys(r.store.keys)) {
		r.store.Replace(k, checkpoints.State{})
		r.cfg.Changed(k)
	}
	for i := range r.buckets {
		r.buckets[i], r.sums[i] = map[checkpoints.Key]*entry{}, hash{}
	}
	clear(r.waiting)
	clear(r.dropped)
}

// Connected says that a stream to a process of that server id is open, and that whatever was
// on its way in the one before is dropped, both ways.
func (r *Replica) Connected(id string, actor vclock.Actor) {
	r.streams[id] = actor
	if p := r.peers[id]; p != nil {
		r.open(p, actor)
		r.progress()
	}
}

// Disconnected says that there is no stream to that server id any more.
func (r *Replica) Disconnected(id string) {
	delete(r.streams, id)
	if p := r.peers[id]; p != nil {
		p.stream = stream{}
		r.unask(p)
		r.progress()
	}
}

// open begins a stream.
func (r *Replica) open(p *peer, actor vclock.Actor) {
	p.stream = stream{connected: true}
	r.unask(p)
	if p.actor != actor { // another process, which has nothing of what the other one had
		p.actor, p.exchanged, p.clean = actor, 0, [numBuckets]uint64{}
		for _, c := range r.claims {
			delete(c.joined, p.ID)
		}
		r.renew()
	}
	p.due = r.now
	if r.cfg.Self.ID > p.ID { // one of the two begins
		p.due = r.now.Add(r.cfg.Interval / 2)
	}
}

// Hint says that a member has other checkpoints than this one.
func (r *Replica) Hint(id string) {
	if p := r.peers[id]; p != nil {
		p.hurry = true
	}
}

// Hash is the same at two members only if they have the same checkpoints, apart from what
// nobody needs.
func (r *Replica) Hash() (h [16]byte) {
	for _, s := range r.sums {
		(*hash)(&h).xor(s)
	}
	return h
}

// Tick lets exchanges begin that are due. It is to be called about every 100 ms, and after
// Connected.
func (r *Replica) Tick(now clock.Instant) {
	r.now = max(r.now, now)
	for _, p := range r.order {
		if p.connected && p.out == nil && r.due(p) {
			p.out, p.hurry = &outgoing{}, false
			p.earliest = r.now.Add(r.cfg.Interval / 10)
		}
		for _, d := range r.reads {
			d.repeat(r, p)
		}
	}
	if !r.now.Before(r.look) {
		r.look = r.now.Add(r.cfg.Interval)
		r.settle() // the lease table may have passed a token
	}
}

func (r *Replica) due(p *peer) bool {
	if r.depart != nil {
		return true
	}
	return !r.now.Before(p.due) || p.hurry && !r.now.Before(p.earliest)
}

// errStranger refuses what comes from who is no member.
var errStranger = errors.New("not a member by the newest configuration that was applied here")

// Receive takes a message from a member, in the order of the stream. After an error, which
// says that the other has broken the protocol, nothing was changed and the stream is to be
// closed.
func (r *Replica) Receive(from string, message []byte) error {
	p := r.peers[from]
	switch {
	case p == nil || !p.connected:
		return fmt.Errorf("%s: %w", from, errStranger)
	case len(message) == 0 || len(message) > maxMessage:
		return fmt.Errorf("%s: %w: %d bytes, 1 to %d are allowed", from, vclock.ErrMalformed, len(message), maxMessage)
	}
	k := kind(message[0])
	handlers := [...]func(*peer, []byte) error{
		kindPush: r.pushed, kindAck: r.acked, kindBegin: r.begun, kindReply: r.replied, kindKeys: r.listed, kindWant: r.wanted,
		kindGive: r.given, kindReturn: r.returned, kindEnd: r.ended, kindDone: r.done, kindAsk: r.askedFor, kindAnswer: r.answered,
	}
	if int(k) >= len(handlers) || handlers[k] == nil {
		return fmt.Errorf("%s: %w: %v", from, vclock.ErrMalformed, k)
	}
	if err := handlers[k](p, message[1:]); err != nil {
		return fmt.Errorf("%s: %v: %w", from, k, err)
	}
	return nil
}

// errOrder refuses a message that its sender could not send now.
var errOrder = errors.New("not its turn")

// check refuses versions of this process that it has not made.
func (r *Replica) check(all ...carried) error {
	for _, c := range all {
		for _, v := range c.State.Versions {
			if v.Dot.Actor == r.cfg.Actor && v.Dot.Counter > r.store.counter {
				return fmt.Errorf("%w: version %v, which was never made here", vclock.ErrMalformed, v.Dot)
			}
		}
	}
	return nil
}

// Next returns what is to be sent next to a member, if there is something. It is to be called
// when the stream has room, and to be sent at once or not at all: then the stream ends.
func (r *Replica) Next(to string) (message []byte, ok bool) {
	p := r.peers[to]
	if p == nil || !p.connected {
		return nil, false
	}
	for _, next := range [...]func(*peer) []byte{r.nextAck, r.nextAnswer, r.nextAsk, r.nextPush, r.nextIn, r.nextOut} {
		if m := next(p); m != nil {
			return m, true
		}
	}
	return nil, false
}

// progress looks at everything that may be done after members, streams or what was heard of
// them has changed.
func (r *Replica) progress() {
	r.sync()
	for _, c := range slices.Clone(r.claims) {
		r.confirm(c)
	}
	for _, d := range slices.Clone(r.reads) {
		r.finish(d)
	}
	r.departed()
}

// sites is the others by site; the own one is there too.
func (r *Replica) sites() map[string][]*peer {
	all := map[string][]*peer{r.cfg.Self.Site: nil}
	for _, p := range r.order {
		all[p.Site] = append(all[p.Site], p)
	}
	return all
}

// across is the members with whom what one takes has to be shared: those of other sites, or
// all others, where there is one site.
func (r *Replica) across() (all []*peer) {
	one := len(r.sites()) == 1
	for _, p := range r.order {
		if one || p.Site != r.cfg.Self.Site {
			all = append(all, p)
		}
	}
	return all
}

// sync notes when this process has exchanged with every member of every other site. The
// other's configuration at that exchange must have nobody whom the own one has not: with
// a removed one it might have confirmed something yet that came after.
func (r *Replica) sync() {
	if r.synced || !r.member {
		return
	}
	r.synced = len(r.Unsynced()) == 0
}

// Synced reports whether this process has, beside what it has taken itself, every version
// that was confirmed before its start, or before a member was removed: it has exchanged
// since with every member of every other site (with every other member, where there is one site).
func (r *Replica) Synced() bool { return r.synced }

// Unsynced is the names of the members with whom it has to exchange to become synced.
func (r *Replica) Unsynced() (names []string) {
	if r.synced {
		return nil
	}
	for _, p := range r.across() {
		if p.heard == nil || !r.knows(p.heard) && !r.cfg.without.regained {
			names = append(names, p.Name)
		}
	}
	return names
}

// Waiting is the names of the members that compaction waits for. It is empty where nothing
// waits. One that stays down stops compaction until it is removed.
func (r *Replica) Waiting() (names []string) {
	for _, p := range r.order {
		for _, e := range r.waiting {
			if p.actor.IsZero() || e.settled == 0 && p.exchanged < e.since || e.settled > 0 && p.clean[e.bucket] < e.settled {
				names = append(names, p.Name)
				break
			}
		}
	}
	return names
}

// Status tells how the replica is.
func (r *Replica) Status() checkpoints.Status {
	s := checkpoints.Status{
		Member: r.member, Synced: r.synced, Unsynced: r.Unsynced(), Waiting: r.Waiting(), Keys: r.store.Len(), Bytes: r.store.Bytes(),
		Droppable: len(r.waiting), Unconfirmed: len(r.claims), Reads: len(r.reads),
	}
	for _, p := range r.order {
		if !p.connected {
			s.Disconnected = append(s.Disconnected, p.Name)
		}
	}
	return s
}

// SetID says under which server id this process goes on: it takes part in another Raft
// group, and has lost nothing. All streams have ended. Members is to be called then.
func (r *Replica) SetID(id string) { r.cfg.Self.ID = id }
