package checkpointsync

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// Replica replicates checkpoints for one member. It does no I/O. The caller reports the
// configuration, the streams, the time and incoming messages, and takes outgoing messages from Next.
// Each pair of members shares one ordered stream.
//
// The basic design is simple. A member stores a write and pushes the key's state to all other
// members, its peers, which merge it and acknowledge it (peer.go). Merges can repeat and happen in
// any order. Four needs add the rest:
//
//   - Pushes get lost, so each pair of members regularly compares all keys in an exchange
//     (exchange.go).
//   - A successor must find its predecessor's last save although members fail. So a write is
//     confirmed once two sites have it (confirm.go), and a complete read asks all sites but one
//     (read.go).
//   - Those two sets must intersect even if members lose their data (syncstate.go, watermark.go),
//     join or leave (member.go).
//   - Deleted keys must not use memory forever, and must not come back (compact.go).
//
// An actor identifies one run of a member's process, and is retired once that is known to be no
// current member. A write's ID is a dot: the actor that accepted it, and a counter.
//
// A message returned by Next implies that all earlier changes are stored, so a caller that persists
// the store must flush before sending it. Each done callback runs exactly once.
//
// A Replica is not safe for concurrent use. Callbacks run synchronously and must not call it.
type Replica struct {
	cfg   ReplicaConfig
	store *Store
	now   clock.Instant // time of the latest Tick

	// The configuration. A node that is not a member has no peers.
	member      bool                    // this node's ID is in the configuration
	ids         []string                // sorted IDs of all members, including this one
	byID        map[string]peers.Member // the members in ids
	peers       map[string]*peer        // other members by ID
	sortedPeers []*peer                 // peers sorted by ID
	newMembers  map[string]bool         // IDs of the members that may still be new; see isNew

	// streams has the remote actor of each open stream, by ID. It includes streams to nodes that are
	// not peers, because the configuration that lists them may arrive later.
	streams map[string]vclock.Actor

	// Compaction.
	tracker        *keyTracker
	dropped        map[vclock.Actor]bool // retired actors whose dots were compacted; see hasAllFrom
	nextCompaction clock.Instant         // when Tick next compacts

	// Requests.
	writes     []*pendingWrite // writes that await confirmation, oldest first
	reads      []*pendingRead  // reads that await responses, oldest first
	lastReadID uint64          // ID of the newest read
	lastPuts   lastPuts        // the latest acknowledged put to each key; replaced when the members change
	drain      *drainState     // nil unless a Drain is waiting

	// What survives a restart; see syncstate.go.
	synced         bool            // see Synced
	durable        bool            // the store is on disk
	durablePeers   map[string]bool // whether each peer has said that it has a disk, by ID
	savedSyncState string          // as last given to SyncChanged
}

// DefaultInterval is the default time between periodic exchanges with a peer.
const DefaultInterval = 5 * time.Second

// ReplicaConfig configures a Replica.
type ReplicaConfig struct {
	Self     peers.Member
	Actor    vclock.Actor // unique to this start of the process
	Limits   checkpoints.Limits
	Interval time.Duration // between periodic exchanges; 0 means DefaultInterval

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

	rules rules.Set // all are on, except in tests
	part  int       // overrides maxPart in tests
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
		cfg:          cfg,
		peers:        map[string]*peer{},
		newMembers:   map[string]bool{},
		streams:      map[string]vclock.Actor{},
		dropped:      map[vclock.Actor]bool{},
		lastPuts:     lastPuts{},
		durablePeers: map[string]bool{},
	}
	r.store = NewStore(cfg.Actor, cfg.Limits, r.changed)
	r.tracker = newKeyTracker(r.store)
	return r
}

// changed is the store's change callback.
func (r *Replica) changed(k checkpoints.Key) {
	r.tracker.changed(k)
	r.cfg.Changed(k)
}

// Store returns the store for reading. Before the first SetMembers, the caller may also join states
// loaded from disk into it.
func (r *Replica) Store() *Store { return r.store }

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

// open starts using a new stream to p, whose process is actor.
func (r *Replica) open(p *peer, actor vclock.Actor) {
	p.stream = stream{connected: true}
	r.resetQueries(p)

	// A peer that has restarted may have lost what its previous process acknowledged.
	if p.actor != actor {
		p.actor = actor
		p.resetProgress()
		for _, w := range r.writes {
			delete(w.acked, p.ID)
		}
		r.updateGeneration()
	}

	p.due = r.now.Add(r.exchangeDelay(p))
}

// exchangeDelay returns how much longer this member waits before it starts an exchange with p. One
// exchange serves both members, so the one with the higher ID lets the other go first.
func (r *Replica) exchangeDelay(p *peer) time.Duration {
	if r.cfg.Self.ID > p.ID {
		return r.cfg.Interval / 2
	}
	return 0
}

// retryInterval returns the shortest time between urgent exchanges, and between repeated queries.
func (r *Replica) retryInterval() time.Duration { return r.cfg.Interval / 10 }

// Tick advances the clock and does the work that is due. Call it about every 100 ms and after
// Connected.
func (r *Replica) Tick(now clock.Instant) {
	r.now = max(r.now, now)

	for _, p := range r.sortedPeers {
		canStart := p.connected && p.out == nil
		if canStart && r.exchangeDue(p) {
			p.out = &outgoing{}
			p.urgent = false
			p.earliest = r.now.Add(r.retryInterval())
		}
		for _, read := range r.reads {
			r.retryQuery(read, p)
		}
	}

	// A write may have waited long enough for the other site.
	for _, w := range slices.Clone(r.writes) {
		r.confirm(w)
	}

	// A deleted key is removed only once the lease table has caught up with its token. Nothing tells the
	// replica when that happens, so it tries at intervals.
	if !r.now.Before(r.nextCompaction) {
		r.nextCompaction = r.now.Add(r.cfg.Interval)
		r.compact()
	}

	r.checkDrained()
}

// exchangeDue reports whether it is time to start an exchange with p. That is at once during a Drain,
// and otherwise at the periodic time. It is sooner, but at a limited rate, if pushes to p were dropped
// or p has yet to list a new member.
func (r *Replica) exchangeDue(p *peer) bool {
	if r.drain != nil || !r.now.Before(p.due) {
		return true
	}

	urgent := p.urgent || r.missesNewMember(p)
	return urgent && !r.now.Before(p.earliest)
}

var (
	errNotMember  = errors.New("sender is not a member of the current configuration")
	errUnexpected = errors.New("unexpected message")
)

// Receive handles the next message on a member's stream. An error indicates a protocol violation:
// nothing was changed, and the caller must close the stream.
func (r *Replica) Receive(from string, message []byte) error {
	p := r.peers[from]
	if p == nil || !p.connected {
		return fmt.Errorf("%s: %w", from, errNotMember)
	}
	if len(message) == 0 || len(message) > maxMessage {
		return fmt.Errorf("%s: %w: message has %d bytes, want 1 to %d",
			from, vclock.ErrMalformed, len(message), maxMessage)
	}

	handlers := [...]func(*peer, []byte) error{
		kindPush:     r.handlePush,
		kindAck:      r.handleAck,
		kindBegin:    r.handleBegin,
		kindReply:    r.handleReply,
		kindKeys:     r.handleKeys,
		kindWant:     r.handleWant,
		kindGive:     r.handleGive,
		kindReturn:   r.handleReturn,
		kindEnd:      r.handleEnd,
		kindDone:     r.handleDone,
		kindQuery:    r.handleQuery,
		kindResponse: r.handleResponse,
	}
	k := kind(message[0])
	if int(k) >= len(handlers) || handlers[k] == nil {
		return fmt.Errorf("%s: %w: %v", from, vclock.ErrMalformed, k)
	}

	if err := handlers[k](p, message[1:]); err != nil {
		return fmt.Errorf("%s: %v: %w", from, k, err)
	}
	return nil
}

// checkOwnVersions rejects versions that are attributed to this process but that it never wrote. A
// later write would get the same dot.
func (r *Replica) checkOwnVersions(received ...keyState) error {
	for _, ks := range received {
		for _, v := range ks.State.Versions {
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

	// The messages that clients usually wait for go before those of exchanges, which can be long.
	byPriority := [...]func(*peer) []byte{r.nextAck, r.nextResponse, r.nextQuery, r.nextPush, r.nextIn, r.nextOut}
	for _, next := range byPriority {
		if m := next(p); m != nil {
			return m, true
		}
	}
	return nil, false
}

// progress rechecks all pending operations after an exchange, or a change to the members or their
// streams.
func (r *Replica) progress() {
	r.updateSynced()
	r.saveSyncState()

	// An operation that finishes removes itself from its list, so these loops use copies.
	for _, w := range slices.Clone(r.writes) {
		r.confirm(w)
	}
	for _, read := range slices.Clone(r.reads) {
		r.tryFinishRead(read)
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
func (r *Replica) remotePeers() []*peer {
	singleSite := len(r.sites()) == 1

	var remote []*peer
	for _, p := range r.sortedPeers {
		if singleSite || p.Site != r.cfg.Self.Site {
			remote = append(remote, p)
		}
	}
	return remote
}

// allConnected reports whether every peer has an open stream.
func (r *Replica) allConnected() bool {
	return !slices.ContainsFunc(r.sortedPeers, func(p *peer) bool { return !p.connected })
}

// Status returns a summary for operators.
func (r *Replica) Status() checkpoints.Status {
	s := checkpoints.Status{
		Member:                   r.member,
		Synced:                   r.synced,
		Unsynced:                 r.Unsynced(),
		CompactionPendingMembers: r.Waiting(),
		Keys:                     r.store.Len(),
		Bytes:                    r.store.Bytes(),
		Compactable:              len(r.tracker.compactable),
		Unconfirmed:              len(r.writes),
		Reads:                    len(r.reads),
	}
	for _, p := range r.sortedPeers {
		if !p.connected {
			s.Disconnected = append(s.Disconnected, p.Name)
		}
	}
	return s
}
