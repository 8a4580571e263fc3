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

// pendingRead is a read awaiting responses from peers.
type pendingRead struct {
	id        uint64
	key       checkpoints.Key
	seen      vclock.Context
	complete  bool
	recheck   bool             // it waits for every connected peer; see PutSequence.Recheck
	watermark *LoadedWatermark // nil without an arbiter
	done      func(checkpoints.ReadResult)

	queries map[string]*peerQuery // by member ID
	remote  checkpoints.State     // merged responses
}

// peerQuery tracks one peer's response to a read.
type peerQuery struct {
	sent, responded bool
	actor           vclock.Actor // the process that responded
	synced          bool         // the peer was synced when it responded
	members         []memberInfo
	retryAt         clock.Instant // when to retry if the response does not count
}

// counts reports whether a response counts toward a complete read. The peer must be synced. It must
// also list no unknown member, because a write confirmed by that member could be missed.
func (r *Replica) counts(a *peerQuery) bool {
	synced := !r.cfg.rules.On(rules.ReadSynced) || a.synced && r.knows(a.members)
	return a.responded && synced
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
	return r.read(&pendingRead{key: k, seen: seen, complete: complete, done: done})
}

// ReadWithWatermark is a complete read in a cluster with an arbiter. The caller must have loaded w
// after it received the request.
func (r *Replica) ReadWithWatermark(
	k checkpoints.Key, seen vclock.Context, w LoadedWatermark, done func(checkpoints.ReadResult),
) (cancel func()) {
	return r.read(&pendingRead{key: k, seen: seen, complete: true, watermark: &w, done: done})
}

func (r *Replica) read(d *pendingRead) (cancel func()) {
	r.lastReadID++
	d.id, d.queries = r.lastReadID, map[string]*peerQuery{}
	r.reads = append(r.reads, d)
	r.tryFinishRead(d)
	return func() { r.finishRead(d) }
}

// state returns the local state merged with the responses.
func (r *Replica) state(d *pendingRead) checkpoints.State { return r.store.State(d.key).Join(d.remote) }

func (pr *pendingRead) queryFor(p *peer) *peerQuery {
	a := pr.queries[p.ID]
	if a == nil {
		a = &peerQuery{}
		pr.queries[p.ID] = a
	}
	return a
}

// tryFinishRead completes d if it has enough responses.
func (r *Replica) tryFinishRead(d *pendingRead) {
	if d.complete && r.outcome(d) == readWaiting {
		return
	}
	if !d.recheck && r.state(d).Context.Covers(d.seen) || r.connectedResponded(d) {
		r.finishRead(d)
	}
}

// connectedResponded reports whether every connected peer has responded to d.
func (r *Replica) connectedResponded(d *pendingRead) bool {
	return !slices.ContainsFunc(r.sortedPeers, func(p *peer) bool { return p.connected && !d.queryFor(p).responded })
}

// progressReads rechecks the pending reads of k.
func (r *Replica) progressReads(k checkpoints.Key) {
	for _, d := range slices.Clone(r.reads) {
		if d.key == k {
			r.tryFinishRead(d)
		}
	}
}

// isComplete reports whether the responses must include every confirmed write. Each such write is
// stored at two sites, or at two members of a single-site cluster.
func (r *Replica) isComplete(d *pendingRead) bool {
	if !r.member {
		return false
	}

	sites := r.sites()
	missing := map[string]bool{}
	unavailable := 0
	markMissing := func(site string) { missing[site] = true; unavailable++ }
	if !r.countsSelf() {
		markMissing(r.cfg.Self.Site)
	}

	for _, p := range r.sortedPeers {
		if !r.counts(d.queryFor(p)) {
			markMissing(p.Site)
		}
	}
	if len(sites) == 1 {
		return unavailable <= min(1, len(r.peers))
	}
	return len(missing) <= 1
}

// countsSelf reports whether the local store counts toward a complete read.
func (r *Replica) countsSelf() bool { return !r.cfg.rules.On(rules.ReadSynced) || r.synced }

// finishRead completes d with the responses received so far.
func (r *Replica) finishRead(d *pendingRead) {
	i := slices.Index(r.reads, d)
	if i < 0 {
		return
	}

	r.reads = slices.Delete(r.reads, i, i+1)
	s := r.state(d)
	outcome := r.outcome(d)
	f := checkpoints.ReadResult{
		View: checkpoints.NewView(d.key, s), Complete: outcome == readComplete, Lost: outcome == readLost,
	}

	behind := !s.Context.Covers(d.seen.Only(func(a vclock.Actor) bool { return !r.hasAllFrom(d, a) }))
	if d.complete && !f.Complete && !r.countsSelf() {
		f.Missing = append(f.Missing, r.cfg.Self.Name)
	}

	for _, p := range r.sortedPeers {
		a := d.queryFor(p)
		if d.complete && !f.Complete && !r.counts(a) || !d.complete && behind && !a.responded {
			f.Missing = append(f.Missing, p.Name)
		}
	}
	if d.watermark != nil {
		if d.watermark.Paused {
			f.Missing = append(f.Missing, peers.PausedArbiter)
		} else if d.watermark.Unavailable {
			f.Missing = append(f.Missing, peers.Arbiter)
		}
		if f.View.Winner == nil || !f.Complete { // the next write must pass the watermark
			f.View.N = max(f.View.N, d.watermark.N)
		}
	}
	if d.complete && !f.Complete {
		f.MinToken = r.minToken(d, f.View)
	}

	f.Complete = f.Complete && d.complete
	d.done(f)
}

// hasAllFrom reports whether d has every surviving write of actor a. That holds if a is this
// process or has responded, and is synced (a removed and re-added process has lost its writes). It
// also holds if a is retired and was compacted here. An unknown actor does not qualify: it may be
// an unreachable member that has restarted.
func (r *Replica) hasAllFrom(d *pendingRead, a vclock.Actor) bool {
	if !r.cfg.rules.On(rules.ReadCompacted) {
		return false
	}
	responded := func(p *peer) bool {
		return d.queryFor(p).responded && d.queryFor(p).synced && d.queryFor(p).actor == a
	}
	return a == r.cfg.Actor && r.countsSelf() || r.dropped[a] || slices.ContainsFunc(r.sortedPeers, responded)
}

// resetQueries marks outstanding queries to p for resending on the next stream.
func (r *Replica) resetQueries(p *peer) {
	for _, d := range r.reads {
		if a := d.queryFor(p); a.sent && !a.responded {
			a.sent = false
		}
	}
}

// retry queries p again if its response did not count.
func (pr *pendingRead) retry(r *Replica, p *peer) {
	if a := pr.queryFor(p); pr.complete && a.responded && !r.counts(a) && !r.now.Before(a.retryAt) {
		*a = peerQuery{}
	}
}

func (r *Replica) nextQuery(p *peer) []byte {
	if p.outstanding == maxQueries {
		return nil
	}
	for _, d := range r.reads {
		if a := d.queryFor(p); !a.sent {
			a.sent = true
			p.outstanding++
			return query{d.id, d.key}.encode()
		}
	}
	return nil
}

func (r *Replica) handleQuery(p *peer, b []byte) error {
	m, err := readQuery(b)
	switch {
	case err != nil:
		return err
	case len(p.queries) == maxQueries:
		return errUnexpected
	}
	p.queries = append(p.queries, m)
	return nil
}

func (r *Replica) nextResponse(p *peer) []byte {
	if len(p.queries) == 0 {
		return nil
	}
	q := p.queries[0]
	m := response{ID: q.ID, Synced: r.synced, Members: r.memberList(), Result: r.nextPart(q.Key, p.partsSent)}
	if m.Result.Extent == part {
		p.partsSent = p.partsSent.Union(m.Result.State.Context)
	} else {
		p.queries = p.queries[1:]
		p.partsSent = vclock.Context{}
	}
	return m.encode()
}

func (r *Replica) handleResponse(p *peer, b []byte) error {
	m, err := readResponse(b)
	if err == nil {
		err = r.check(m.Result)
	}
	if err != nil {
		return err
	}
	if p.outstanding == 0 || m.ID == 0 || m.ID > r.lastReadID {
		return errUnexpected
	}

	i := slices.IndexFunc(r.reads, func(d *pendingRead) bool { return d.id == m.ID })
	has := !m.Result.State.IsZero()
	if i >= 0 && has && m.Result.Key != r.reads[i].key {
		return fmt.Errorf("%w: response is for a different key", vclock.ErrMalformed)
	}

	all := m.Result.Extent != part
	if all {
		p.outstanding--
	}
	if has {
		r.merge(p, m.Result)
	}
	if i < 0 {
		return nil // the read already finished or was canceled
	}

	d := r.reads[i]
	d.remote = d.remote.Join(m.Result.State)
	if all {
		a := d.queryFor(p)
		a.responded, a.actor, a.synced, a.members, a.retryAt = true, p.actor, m.Synced, m.Members,
			r.now.Add(r.cfg.Interval/10)
		r.tryFinishRead(d)
	}
	return nil
}
