package checkpointsync

import (
	"fmt"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// This file handles reads. The local copy of a key may be out of date, so there are two kinds. A
// plain read only has to include what its client has seen before. A complete read has to include
// every confirmed write. Such a write is at two sites, so it is enough to query all sites but one
// and merge the responses.
//
// A response counts only if its sender is synced, that is, has fetched the writes from before its
// start (see syncstate.go). In a cluster with an arbiter, a complete read must also find the write
// that the arbiter has on record (see watermark.go).
//
// A write's ID is a dot: the process (actor) that accepted it, and a counter. A context is a set of
// dots. Once an actor is retired, that is, no member's current process, compaction may remove its
// dots from the keys. A client may still present them, and that must not look like a missed write.

// pendingRead is a read awaiting responses from peers.
type pendingRead struct {
	id        uint64 // matches responses to the read; the first is 1
	key       checkpoints.Key
	seen      vclock.Context   // the writes that the client has seen, which the result should include
	complete  bool             // a complete read, not a plain one
	recheck   bool             // it waits for every connected peer; see PutSequence.Recheck
	watermark *LoadedWatermark // nil for a plain read, and without an arbiter
	done      func(checkpoints.ReadResult)

	queries map[string]*peerQuery // by member ID; see queryFor
	remote  checkpoints.State     // merged responses
}

// peerQuery tracks one peer's response to a read. The zero value is a query that is yet to be sent.
type peerQuery struct {
	sent      bool
	responded bool // the last part of the response has arrived, and the fields below are set

	actor   vclock.Actor  // the process that responded
	synced  bool          // the peer was synced when it responded
	members []memberInfo  // the peer's member list when it responded
	retryAt clock.Instant // when to ask again if the response does not count
}

// queryFor returns the read's query to p, which it creates on first use.
func (read *pendingRead) queryFor(p *peer) *peerQuery {
	q := read.queries[p.ID]
	if q == nil {
		q = &peerQuery{}
		read.queries[p.ID] = q
	}
	return q
}

// Read reads a key and calls done, possibly before it returns. cancel stops the wait and passes the
// result so far to done.
//
// A complete read waits for synced responses from every member of all sites but one, or from all
// members but one in a single-site cluster. Other reads are served locally.
//
// If seen contains unknown dots, either kind also waits for the connected peers. If the dots are
// still unknown, a plain read lists the peers that did not respond in Missing. Dots known to be
// compacted are ignored. That cannot be determined if a member is unreachable and the actor retired
// before this process started.
func (r *Replica) Read(
	k checkpoints.Key, seen vclock.Context, complete bool, done func(checkpoints.ReadResult),
) (cancel func()) {
	return r.startRead(&pendingRead{key: k, seen: seen, complete: complete, done: done})
}

// ReadWithWatermark is a complete read in a cluster with an arbiter. The caller must have loaded w
// after it received the request.
func (r *Replica) ReadWithWatermark(
	k checkpoints.Key, seen vclock.Context, w LoadedWatermark, done func(checkpoints.ReadResult),
) (cancel func()) {
	return r.startRead(&pendingRead{key: k, seen: seen, complete: true, watermark: &w, done: done})
}

// startRead registers a read. Unless it can finish at once, nextQuery then sends its queries.
func (r *Replica) startRead(read *pendingRead) (cancel func()) {
	r.lastReadID++
	read.id = r.lastReadID
	read.queries = map[string]*peerQuery{}
	r.reads = append(r.reads, read)

	r.tryFinishRead(read)
	return func() { r.finishRead(read) }
}

// mergedState returns the local state of the read's key, merged with the responses.
func (r *Replica) mergedState(read *pendingRead) checkpoints.State {
	return r.store.State(read.key).Join(read.remote)
}

// progressReads rechecks the pending reads of k.
func (r *Replica) progressReads(k checkpoints.Key) {
	for _, read := range slices.Clone(r.reads) {
		if read.key == k {
			r.tryFinishRead(read)
		}
	}
}

// tryFinishRead completes a read if it has enough responses.
func (r *Replica) tryFinishRead(read *pendingRead) {
	// outcome checks a complete read's quorum and watermark.
	if read.complete && r.outcome(read) == readWaiting {
		return
	}

	// Wait for what the client has seen, but only while some peer could still supply it.
	satisfied := !read.recheck && r.mergedState(read).Context.Covers(read.seen)
	if satisfied || r.connectedResponded(read) {
		r.finishRead(read)
	}
}

// connectedResponded reports whether every connected peer has responded to a read.
func (r *Replica) connectedResponded(read *pendingRead) bool {
	awaited := func(p *peer) bool { return p.connected && !read.queryFor(p).responded }
	return !slices.ContainsFunc(r.sortedPeers, awaited)
}

// counts reports whether a response counts toward a complete read. The peer must be synced. It must
// also list no unknown member, because a write confirmed by that member could be missed.
func (r *Replica) counts(q *peerQuery) bool {
	if !q.responded {
		return false
	}
	if !r.cfg.rules.On(rules.ReadSynced) { // On is always true outside tests
		return true
	}
	return q.synced && r.knows(q.members)
}

// countsSelf reports whether the local store counts toward a complete read.
func (r *Replica) countsSelf() bool { return !r.cfg.rules.On(rules.ReadSynced) || r.synced }

// hasQuorum reports whether the responses must include every write that is stored at two sites, or
// at two members of a single-site cluster.
func (r *Replica) hasQuorum(read *pendingRead) bool {
	if !r.member {
		return false
	}

	missingMembers := 0
	missingSites := map[string]bool{}
	if !r.countsSelf() {
		missingMembers++
		missingSites[r.cfg.Self.Site] = true
	}
	for _, p := range r.sortedPeers {
		if !r.counts(read.queryFor(p)) {
			missingMembers++
			missingSites[p.Site] = true
		}
	}

	if len(r.sites()) == 1 {
		return missingMembers <= min(1, len(r.peers)) // the only member of a cluster must count
	}
	return len(missingSites) <= 1
}

// finishRead completes a read with the responses received so far, unless it has finished already.
func (r *Replica) finishRead(read *pendingRead) {
	i := slices.Index(r.reads, read)
	if i < 0 {
		return
	}
	r.reads = slices.Delete(r.reads, i, i+1)

	state := r.mergedState(read)
	outcome := r.outcome(read)
	result := checkpoints.ReadResult{
		View:     checkpoints.NewView(read.key, state),
		Complete: read.complete && outcome == readComplete,
		Lost:     outcome == readLost,
	}

	incomplete := read.complete && !result.Complete
	if incomplete {
		result.Missing = r.uncountedMembers(read)
	} else if !read.complete && r.isBehind(read, state) {
		result.Missing = r.silentPeers(read)
	}

	if watermark := read.watermark; watermark != nil {
		if watermark.Paused {
			result.Missing = append(result.Missing, peers.PausedArbiter)
		} else if watermark.Unavailable {
			result.Missing = append(result.Missing, peers.Arbiter)
		}

		// The client numbers its next write from View.N. That write must rank above the watermark, even
		// if the view does not show the write that set it.
		if result.View.Winner == nil || incomplete {
			result.View.N = max(result.View.N, watermark.N)
		}
	}

	// A writer may still take its next N from an incomplete read, if its token is high enough.
	if incomplete {
		result.MinToken = r.minToken(read, result.View)
	}
	read.done(result)
}

// uncountedMembers returns the names of the members that do not count toward a complete read.
func (r *Replica) uncountedMembers(read *pendingRead) []string {
	var names []string
	if !r.countsSelf() {
		names = append(names, r.cfg.Self.Name)
	}
	for _, p := range r.sortedPeers {
		if !r.counts(read.queryFor(p)) {
			names = append(names, p.Name)
		}
	}
	return names
}

// silentPeers returns the names of the peers that have not responded to a read.
func (r *Replica) silentPeers(read *pendingRead) []string {
	var names []string
	for _, p := range r.sortedPeers {
		if !read.queryFor(p).responded {
			names = append(names, p.Name)
		}
	}
	return names
}

// isBehind reports whether state lacks a write that the client has seen and that may still exist.
func (r *Replica) isBehind(read *pendingRead, state checkpoints.State) bool {
	mayBeElsewhere := read.seen.Only(func(a vclock.Actor) bool { return !r.hasAllFrom(read, a) })
	return !state.Context.Covers(mayBeElsewhere)
}

// hasAllFrom reports whether a read has every surviving write that the process a accepted. An
// unknown actor does not qualify: it may be an unreachable member that has restarted.
func (r *Replica) hasAllFrom(read *pendingRead, a vclock.Actor) bool {
	if !r.cfg.rules.On(rules.ReadCompacted) {
		return false
	}
	if r.dropped[a] {
		return true // it is retired, and its dots were compacted here
	}

	// A process has its own writes, but only if it is synced: one that was removed and added again has
	// discarded them.
	if a == r.cfg.Actor && r.countsSelf() {
		return true
	}
	return slices.ContainsFunc(r.sortedPeers, func(p *peer) bool {
		q := read.queryFor(p)
		return q.responded && q.synced && q.actor == a
	})
}

// resetQueries marks outstanding queries to p for resending on the next stream.
func (r *Replica) resetQueries(p *peer) {
	for _, read := range r.reads {
		q := read.queryFor(p)
		if q.sent && !q.responded {
			q.sent = false
		}
	}
}

// retryQuery makes a complete read query p again if its response did not count. The peer may have
// synced since, or the two members may now agree on the configuration.
func (r *Replica) retryQuery(read *pendingRead, p *peer) {
	q := read.queryFor(p)
	unusable := read.complete && q.responded && !r.counts(q)
	if unusable && !r.now.Before(q.retryAt) {
		*q = peerQuery{}
	}
}

// nextQuery returns the next query for p, or nil.
func (r *Replica) nextQuery(p *peer) []byte {
	if p.outstanding == maxQueries {
		return nil
	}

	for _, read := range r.reads {
		q := read.queryFor(p)
		if !q.sent {
			q.sent = true
			p.outstanding++
			return query{ID: read.id, Key: read.key}.encode()
		}
	}
	return nil
}

func (r *Replica) handleQuery(p *peer, b []byte) error {
	m, err := readQuery(b)
	if err != nil {
		return err
	}
	if len(p.queries) == maxQueries {
		return errUnexpected
	}

	p.queries = append(p.queries, m)
	return nil
}

// nextResponse returns the response to p's oldest query, or nil. A large state takes several
// responses (see part.go), and the query stays in the queue until the last.
func (r *Replica) nextResponse(p *peer) []byte {
	if len(p.queries) == 0 {
		return nil
	}

	q := p.queries[0]
	m := response{ID: q.ID, Synced: r.synced, Members: r.memberList(), Result: r.nextPart(q.Key, p.partsSent)}
	if m.Result.Extent == extentPart {
		p.partsSent = p.partsSent.Union(m.Result.State.Context)
	} else {
		p.queries = p.queries[1:]
		p.partsSent = vclock.Context{}
	}
	return m.encode()
}

func (r *Replica) handleResponse(p *peer, b []byte) error {
	m, err := readResponse(b)
	if err != nil {
		return err
	}
	if err := r.checkOwnVersions(m.Result); err != nil {
		return err
	}

	validID := m.ID >= 1 && m.ID <= r.lastReadID
	if p.outstanding == 0 || !validID {
		return errUnexpected
	}

	read := r.findRead(m.ID)
	peerHasKey := !m.Result.State.IsZero()
	if read != nil && peerHasKey && m.Result.Key != read.key {
		return fmt.Errorf("%w: response is for a different key", vclock.ErrMalformed)
	}

	// The response repairs the local copy, even if nobody waits for it any longer.
	final := m.Result.Extent != extentPart
	if final {
		p.outstanding--
	}
	if peerHasKey {
		r.merge(p, m.Result)
	}
	if read == nil {
		return nil
	}

	read.remote = read.remote.Join(m.Result.State)
	if !final {
		return nil
	}

	q := read.queryFor(p)
	q.responded = true
	q.actor = p.actor
	q.synced = m.Synced
	q.members = m.Members
	q.retryAt = r.now.Add(r.retryInterval())

	r.tryFinishRead(read)
	return nil
}

// findRead returns the pending read with the given ID, or nil if it has finished or was canceled.
func (r *Replica) findRead(id uint64) *pendingRead {
	for _, read := range r.reads {
		if read.id == id {
			return read
		}
	}
	return nil
}
