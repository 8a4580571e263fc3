package checkpointsync

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// DefaultInterval is the default time between periodic exchanges with a peer.
const DefaultInterval = 5 * time.Second

// ReplicaConfig configures a Replica.
type ReplicaConfig struct {
	Self     peers.Member
	Actor    vclock.Actor // unique to this start of the process
	Limits   checkpoints.Limits
	Interval time.Duration // 0 means DefaultInterval
	// TokenIssued reports whether the local lease table has issued t or a later token. If it is
	// nil, tombstones are never removed.
	TokenIssued func(lease string, t tokens.Token) bool
	// Changed, if not nil, is called after each change to a key, except by compaction.
	Changed func(checkpoints.Key)
	// Dropped, if not nil, is called after compaction shrinks or removes a key. A caller that
	// persists the store must handle both callbacks.
	Dropped func(checkpoints.Key)
	// SyncChanged is required after Restore. It receives the encoded SyncState after each change. The
	// caller must persist it no earlier than the preceding changes to keys.
	SyncChanged func(string)

	rules rules.Set
	part  int // overrides maxPart in tests
}

// Replica replicates checkpoints for one member. It is not safe for concurrent use. Callbacks run
// synchronously and must not call the Replica. Each done callback runs exactly once.
//
// Each pair of members shares one ordered stream. A message returned by Next implies that all
// earlier changes are stored, so a caller that persists the store must flush before sending it.
type Replica struct {
	cfg   ReplicaConfig
	store *Store
	now   clock.Instant // time of the latest Tick

	member      bool                    // this node is in the configuration
	ids         []string                // sorted IDs of all members, including this one
	byID        map[string]peers.Member // the members in ids
	peers       map[string]*peer        // other members by ID
	sortedPeers []*peer                 // peers sorted by ID
	streams     map[string]vclock.Actor // open streams, including those to non-members

	tracker        *keyTracker
	dropped        map[vclock.Actor]bool // retired actors whose dots were compacted
	nextCompaction clock.Instant

	synced     bool
	newMembers map[string]bool // by ID; see isNew
	writes     []*pendingWrite
	lastPuts   lastPuts // replaced when the members change
	reads      []*pendingRead
	lastReadID uint64
	drain      *drainState

	durable        bool            // the store is on disk
	durablePeers   map[string]bool // by ID
	savedSyncState string          // as last given to SyncChanged
}

// NewReplica returns an empty replica. It is inactive until SetMembers includes it.
func NewReplica(cfg ReplicaConfig) *Replica {
	cfg.Interval = cmp.Or(cfg.Interval, DefaultInterval)
	cfg.part = cmp.Or(cfg.part, maxPart)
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
		cfg: cfg, peers: map[string]*peer{}, streams: map[string]vclock.Actor{}, newMembers: map[string]bool{},
		dropped: map[vclock.Actor]bool{}, durablePeers: map[string]bool{}, lastPuts: lastPuts{},
	}

	r.store = NewStore(cfg.Actor, cfg.Limits, r.changed)
	r.tracker = newKeyTracker(r.store)
	return r
}

// Store returns the store for reading. Before the first SetMembers, the caller may also join states
// loaded from disk into it.
func (r *Replica) Store() *Store { return r.store }

// SetMembers applies a cluster configuration. The caller should close streams to non-members.
//
// If no member has this node's name, the node was removed and its store is cleared. If only the ID
// differs (see SetID), it keeps the store but is inactive until its ID appears.
func (r *Replica) SetMembers(all []peers.Member) {
	prev := r.ids
	r.ids = nil
	named := map[string]peers.Member{}
	for _, m := range all {
		if _, duplicate := named[m.ID]; !duplicate {
			named[m.ID] = m
			r.ids = append(r.ids, m.ID)
		}
	}

	slices.Sort(r.ids)
	_, isMember := named[r.cfg.Self.ID]
	same := func(p *peer) bool { return named[p.ID] == p.Member }
	if slices.Equal(prev, r.ids) && isMember == r.member &&
		!slices.ContainsFunc(r.sortedPeers, func(p *peer) bool { return !same(p) }) {
		return
	}

	r.member = isMember
	r.lastPuts = lastPuts{} // a removed member has reached the watermarks, but gets no later writes
	if !isMember && !slices.ContainsFunc(all, func(m peers.Member) bool { return m.Name == r.cfg.Self.Name }) {
		r.leave()
	}

	delete(named, r.cfg.Self.ID)
	for id := range r.peers {
		if _, ok := named[id]; !ok || !isMember {
			delete(r.peers, id)
		}
	}

	for id, m := range named {
		if p := r.peers[id]; p != nil {
			p.Member = m // its site may have become known
		}
		if isMember && r.peers[id] == nil {
			r.peers[id] = newPeer(m)
			if actor, open := r.streams[id]; open {
				r.open(r.peers[id], actor)
			}
		}
	}

	r.sortedPeers = slices.SortedFunc(maps.Values(r.peers), func(a, b *peer) int { return strings.Compare(a.ID, b.ID) })
	byID := map[string]peers.Member{}
	for _, m := range all {
		byID[m.ID] = m
	}

	r.diffMembers(prev, byID)
	r.updateGeneration()
	r.compact()
	r.progress()
}

// leave discards all state after this node is removed from the cluster.
func (r *Replica) leave() {
	for _, d := range slices.Clone(r.reads) {
		r.finishRead(d) // also rejects any Put that is waiting for this read
	}
	for _, c := range slices.Clone(r.writes) {
		r.cancelWrite(c)
	}
	for _, k := range slices.Collect(maps.Keys(r.store.keys)) {
		r.store.Replace(k, checkpoints.State{})
		r.cfg.Changed(k)
	}
	r.tracker.clear()
	clear(r.dropped)
}

// Connected reports a new stream to the given server. Messages in flight on the previous stream
// must be discarded in both directions.
func (r *Replica) Connected(id string, actor vclock.Actor) {
	r.streams[id] = actor
	if p := r.peers[id]; p != nil {
		r.open(p, actor)
		r.progress()
	}
}

// Disconnected reports that the stream to the given server has closed.
func (r *Replica) Disconnected(id string) {
	delete(r.streams, id)
	if p := r.peers[id]; p != nil {
		p.stream = stream{}
		r.resetQueries(p)
		r.progress()
	}
}

func (r *Replica) open(p *peer, actor vclock.Actor) {
	p.stream = stream{connected: true}
	r.resetQueries(p)
	if p.actor != actor { // the peer restarted and may have lost its state
		p.actor = actor
		p.exchanged = 0
		p.clean = [numBuckets]uint64{}
		for _, c := range r.writes {
			delete(c.acked, p.ID)
		}
		r.updateGeneration()
	}

	p.due = r.now
	if r.cfg.Self.ID > p.ID { // let the lower ID initiate first
		p.due = r.now.Add(r.cfg.Interval / 2)
	}
}

// Tick starts the exchanges that are due. Call it about every 100 ms and after Connected.
func (r *Replica) Tick(now clock.Instant) {
	r.now = max(r.now, now)
	for _, p := range r.sortedPeers {
		if p.connected && p.out == nil && r.due(p) {
			p.out = &outgoing{}
			p.urgent = false
			p.earliest = r.now.Add(r.cfg.Interval / 10)
		}
		for _, d := range r.reads {
			d.retry(r, p)
		}
	}

	for _, c := range slices.Clone(r.writes) {
		r.confirm(c) // the other site may have timed out
	}
	if !r.now.Before(r.nextCompaction) {
		r.nextCompaction = r.now.Add(r.cfg.Interval)
		r.compact() // the lease table may have caught up
	}

	r.checkDrained()
}

func (r *Replica) due(p *peer) bool {
	if r.drain != nil {
		return true
	}
	return !r.now.Before(p.due) || (p.urgent || r.missesNewMember(p)) && !r.now.Before(p.earliest)
}

var errNotMember = errors.New("sender is not a member of the current configuration")

// Receive handles the next message on a member's stream. An error indicates a protocol violation:
// nothing was changed, and the caller must close the stream.
func (r *Replica) Receive(from string, message []byte) error {
	p := r.peers[from]
	switch {
	case p == nil || !p.connected:
		return fmt.Errorf("%s: %w", from, errNotMember)
	case len(message) == 0 || len(message) > maxMessage:
		return fmt.Errorf("%s: %w: message has %d bytes, want 1 to %d",
			from, vclock.ErrMalformed, len(message), maxMessage)
	}

	k := kind(message[0])
	handlers := [...]func(*peer, []byte) error{
		kindPush: r.handlePush, kindAck: r.handleAck, kindBegin: r.handleBegin, kindReply: r.handleReply,
		kindKeys: r.handleKeys, kindWant: r.handleWant,
		kindGive: r.handleGive, kindReturn: r.handleReturn, kindEnd: r.handleEnd, kindDone: r.handleDone,
		kindQuery: r.handleQuery, kindResponse: r.handleResponse,
	}
	if int(k) >= len(handlers) || handlers[k] == nil {
		return fmt.Errorf("%s: %w: %v", from, vclock.ErrMalformed, k)
	}
	if err := handlers[k](p, message[1:]); err != nil {
		return fmt.Errorf("%s: %v: %w", from, k, err)
	}
	return nil
}

var errUnexpected = errors.New("unexpected message")

// check rejects versions that are attributed to this process but that it never wrote.
func (r *Replica) check(all ...keyState) error {
	for _, c := range all {
		for _, v := range c.State.Versions {
			if v.Dot.Actor == r.cfg.Actor && v.Dot.Counter > r.store.counter {
				return fmt.Errorf("%w: this member never wrote version %v", vclock.ErrMalformed, v.Dot)
			}
		}
	}
	return nil
}

// Next returns the next message for a member, if any. Call it only when the stream has room. The
// caller must send the message promptly or close the stream.
func (r *Replica) Next(to string) (message []byte, ok bool) {
	p := r.peers[to]
	if p == nil || !p.connected {
		return nil, false
	}
	for _, next := range [...]func(*peer) []byte{
		r.nextAck, r.nextResponse, r.nextQuery, r.nextPush, r.nextIn, r.nextOut,
	} {
		if m := next(p); m != nil {
			return m, true
		}
	}
	return nil, false
}

// progress rechecks all pending operations after a change to the members or their streams.
func (r *Replica) progress() {
	r.updateSynced()
	r.saveSyncState()
	for _, c := range slices.Clone(r.writes) {
		r.confirm(c)
	}
	for _, d := range slices.Clone(r.reads) {
		r.tryFinishRead(d)
	}
	r.checkDrained()
}

// sites groups the peers by site. The local site is always present.
func (r *Replica) sites() map[string][]*peer {
	all := map[string][]*peer{r.cfg.Self.Site: nil}
	for _, p := range r.sortedPeers {
		all[p.Site] = append(all[p.Site], p)
	}
	return all
}

// remotePeers returns the peers at other sites, or all peers in a single-site cluster.
func (r *Replica) remotePeers() (all []*peer) {
	one := len(r.sites()) == 1
	for _, p := range r.sortedPeers {
		if one || p.Site != r.cfg.Self.Site {
			all = append(all, p)
		}
	}
	return all
}

// updateSynced marks the replica synced once it has exchanged with all remote peers. A peer that
// still lists a removed member does not count, because the two could confirm further writes.
func (r *Replica) updateSynced() {
	if r.synced || !r.member {
		return
	}
	r.synced = len(r.Unsynced()) == 0
}

// Synced reports whether this process has every write that was confirmed before it started or
// before the last removal that concerns it (see mustResync). That requires an exchange with every
// member at the other sites, or with every peer in a single-site cluster. A member that restores its
// disk stays synced.
func (r *Replica) Synced() bool { return r.synced }

// Unsynced returns the names of the members that the replica must still sync with.
func (r *Replica) Unsynced() (names []string) {
	if r.synced {
		return nil
	}
	for _, p := range r.remotePeers() {
		listsUnknown := r.cfg.rules.On(rules.MembersResync) && !r.knows(p.members)
		if p.members == nil || listsUnknown {
			names = append(names, p.Name)
		}
	}
	return names
}

// Waiting returns the names of the members that compaction is waiting for. A member that is down
// blocks compaction until it returns or is removed.
func (r *Replica) Waiting() (names []string) {
	for _, p := range r.sortedPeers {
		for _, e := range r.tracker.compactable {
			if p.actor.IsZero() || e.stableAt == 0 && p.exchanged < e.since ||
				e.stableAt > 0 && p.clean[e.bucket] < e.stableAt {
				names = append(names, p.Name)
				break
			}
		}
	}
	return names
}

// allConnected reports whether every peer has an open stream.
func (r *Replica) allConnected() bool {
	return !slices.ContainsFunc(r.sortedPeers, func(p *peer) bool { return !p.connected })
}

// Status returns a summary for operators.
func (r *Replica) Status() checkpoints.Status {
	s := checkpoints.Status{
		Member: r.member, Synced: r.synced, Unsynced: r.Unsynced(), CompactionPendingMembers: r.Waiting(),
		Keys: r.store.Len(), Bytes: r.store.Bytes(),
		Compactable: len(r.tracker.compactable), Unconfirmed: len(r.writes), Reads: len(r.reads),
	}
	for _, p := range r.sortedPeers {
		if !p.connected {
			s.Disconnected = append(s.Disconnected, p.Name)
		}
	}
	return s
}

// SetID changes this member's server ID after a rebootstrap, keeping its state. Close all streams
// first, and call SetMembers afterward.
func (r *Replica) SetID(id string) { r.cfg.Self.ID = id }
