package checkpointsync

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// This file handles a client's write at one member: it stores the write, pushes it to the peers, and
// waits until it is confirmed, which means that as many members have it as the client asked for (see
// peers.Confirmation).
//
// Each write is identified by a dot: the process (actor) that accepted it, and a counter. A put
// carries a context, the set of dots that its writer has seen, and replaces the versions with those
// dots. The receipt gives the writer the context for its next put.
//
// The levels of confirmation are Local (this member), TwoSites and All. A client that asks for Auto
// gets TwoSites, or else OneSite if the other site does not respond. An actor is retired once it is
// known to be no member's current process. Compaction then removes its dots (see compact.go).
// tracker.gen lists the current processes, and so tells which actors are retired.
//
// There are no locks, because the caller serializes all calls to a Replica.

// pendingWrite is a write that is stored locally and awaits confirmation.
type pendingWrite struct {
	key checkpoints.Key

	// seq is the value of keyTracker.seq, the counter of local changes, at this write or a later
	// change to the key. A peer that has the changes up to seq has the write. It is 0 if the key is
	// absent, as after a Drop of no versions, and then there is nothing that a peer could lack.
	seq uint64

	want    peers.Confirmation
	acked   map[string]bool // IDs of peers that have stored it
	receipt peers.Receipt   // updateReceipt derives Confirmed and Missing from acked
	done    func(peers.Receipt, error)

	oneSiteAt clock.Instant // when peers.Auto stops waiting for the other site
}

// otherSiteTimeout is how long peers.Auto waits for a site that is connected but does not respond.
const otherSiteTimeout = time.Second

// Put stores a write whose token the caller has verified. quota and at are as for Store.Put. If the
// context contains unknown dots, Put first queries the connected peers. Dots that remain unknown
// are not replaced; the writer sends them again with its next Put.
//
// done receives the receipt once the write is confirmed, or an error from Store.Put. It may run
// before Put returns. cancel stops the wait and is safe to call at any time. done then receives a
// *peers.UnconfirmedError, or peers.ErrBehind if nothing was stored yet.
//
// With peers.Auto, the receipt can show peers.OneSite. The caller must then store the write's
// Watermark in the arbiter before it acknowledges the write, so that a read at the other site can
// tell that it lacks the write.
func (r *Replica) Put(
	p checkpoints.Put, quota *quotas.Quota, at int64, want peers.Confirmation, done func(peers.Receipt, error),
) (cancel func()) {
	// The dots of retired actors may have been compacted everywhere, so they are not worth a query.
	notRetired := func(a vclock.Actor) bool { return !r.tracker.gen.retired(a) }
	unknown := r.unknownDots(p).Only(notRetired)
	if !r.member || unknown.IsEmpty() {
		return r.put(p, quota, at, want, done)
	}

	// Fetch the unknown versions with a plain read, then store the write. Canceling the read runs its
	// callback too, which must then not store anything.
	const complete = false // a complete read would wait for all sites but one
	canceled := false
	cancelPut := func() {}
	cancelRead := r.Read(p.Key, unknown, complete, func(result checkpoints.ReadResult) {
		if canceled {
			done(peers.Receipt{}, &peers.BehindError{Missing: result.Missing})
			return
		}
		cancelPut = r.put(p, quota, at, want, done)
	})

	return func() {
		canceled = true
		cancelRead()
		cancelPut()
	}
}

// put stores p, replacing only the versions in its context that are known locally.
func (r *Replica) put(
	p checkpoints.Put, quota *quotas.Quota, at int64, want peers.Confirmation, done func(peers.Receipt, error),
) (cancel func()) {
	if !r.member {
		done(peers.Receipt{}, peers.ErrNotMember)
		return func() {}
	}

	// If p is a retry, the store returns the version that it already has, and adds none.
	trusted := p
	trusted.Context = p.Context.Minus(r.unknownDots(p)).Union(r.writerDots(p))
	v, err := r.store.Put(trusted, quota, r.cfg.Self.Name, r.cfg.Self.Site, at)
	if err != nil {
		done(peers.Receipt{}, err)
		return func() {}
	}

	receipt := peers.Receipt{Dot: v.Dot, Context: r.nextContext(p, v.Dot)}
	return r.replicate(p.Key, receipt, want, done)
}

// unknownDots returns the dots in p's context that this member has not seen. They cannot be
// trusted: forged dots could replace future writes or versions that the writer never read. They may
// also belong to retired actors and have been compacted. This process's own dots are left out,
// because the store checks them.
func (r *Replica) unknownDots(p checkpoints.Put) vclock.Context {
	if !r.cfg.rules.On(rules.PutKnownDots) { // On is always true outside tests
		return vclock.Context{}
	}

	others := p.Context.Only(func(a vclock.Actor) bool { return a != r.cfg.Actor })
	return others.Minus(r.store.State(p.Key).Context)
}

// writerDots returns the dots of p's writer, if that writer has the winning version, the greatest
// by token and then N (see checkpoints.Compare). p should replace them, but its context omits the
// writes whose responses were lost. Reads list only the other writers' versions as conflicts, so
// the winner's would accumulate unseen up to the sibling limit. A losing writer's are listed, and
// can be dropped.
func (r *Replica) writerDots(p checkpoints.Put) vclock.Context {
	versions := r.store.State(p.Key).Versions
	if len(versions) == 0 {
		return vclock.Context{}
	}

	winner := slices.MaxFunc(versions, checkpoints.Compare)
	if winner.Value.Writer != p.Writer {
		return vclock.Context{}
	}

	var dots []vclock.Dot
	for _, v := range versions {
		if v.Value.Writer == p.Writer {
			dots = append(dots, v.Dot)
		}
	}
	return vclock.Dots(dots...)
}

// nextContext returns the context for the writer's next Put, given the dot of p. That is p's context
// plus the dot, adjusted so that it stays small.
func (r *Replica) nextContext(p checkpoints.Put, dot vclock.Dot) vclock.Context {
	next := p.Next(dot)

	// A writer that never reads again gains an actor with each member that it outlives, so trim a
	// context that has more than smallContext intervals. Forgetting a dot loses no data: the next
	// Put only fails to replace that version, which is kept as a conflict. It is also unlikely to
	// exist. A synced member has fetched the writes that were confirmed before it started (see
	// syncstate.go), so a retired actor's dots that it does not know were compacted or lost.
	if next.Len() > smallContext && r.synced {
		next = next.Minus(r.unknownDots(p).Only(r.tracker.gen.retired))
	}

	if dot.Actor != r.cfg.Actor {
		return next // p is a retry of a write that another process accepted
	}

	// All keys share this process's counter, so each Put could add an interval. Fill the gaps with
	// every earlier local dot, except those of versions that the writer has not read. For example, the
	// counters 3, 7 and 12 become the interval 1-12. That replaces nothing more, because each added dot
	// belongs to another key or to a version that is gone.
	own := vclock.UpTo(dot.Actor, dot.Counter)
	for _, v := range r.store.State(p.Key).Versions {
		if !next.Has(v.Dot) {
			own = own.Minus(vclock.Dots(v.Dot))
		}
	}
	return next.Union(own)
}

// Drop is like Store.Drop, but waits for confirmation as Put does.
func (r *Replica) Drop(
	k checkpoints.Key, dots []vclock.Dot, want peers.Confirmation, done func(peers.Receipt, error),
) (cancel func()) {
	if !r.member {
		done(peers.Receipt{}, peers.ErrNotMember)
		return func() {}
	}
	if err := r.store.Drop(k, dots...); err != nil {
		done(peers.Receipt{}, err)
		return func() {}
	}

	view := checkpoints.NewView(k, r.store.State(k))
	return r.replicate(k, peers.Receipt{Context: view.Context}, want, done)
}

// replicate pushes a key to the peers and calls done when it is confirmed.
func (r *Replica) replicate(
	k checkpoints.Key, receipt peers.Receipt, want peers.Confirmation, done func(peers.Receipt, error),
) (cancel func()) {
	w := &pendingWrite{
		key:       k,
		want:      want,
		acked:     map[string]bool{},
		receipt:   receipt,
		done:      done,
		oneSiteAt: r.now.Add(otherSiteTimeout),
	}
	if e := r.tracker.entry(k); e != nil {
		w.seq = e.changed
	}

	// A retry changes nothing, so an earlier exchange, in which two members compare all their keys, may
	// have given a peer the write already. The peer has the changes up to p.exchanged, where 0 means none.
	for _, p := range r.sortedPeers {
		if p.exchanged > 0 && p.exchanged >= w.seq {
			w.acked[p.ID] = true
		}
	}

	r.push(k)
	r.writes = append(r.writes, w)
	r.confirm(w)
	return func() { r.cancelWrite(w) }
}

// markAcked records that p has stored the pending writes that match.
func (r *Replica) markAcked(p *peer, match func(*pendingWrite) bool) {
	for _, w := range slices.Clone(r.writes) {
		if match(w) && !w.acked[p.ID] {
			w.acked[p.ID] = true
			r.confirm(w)
		}
	}
}

// confirm completes w if it has reached the requested confirmation. Tick also calls it for every
// pending write, because oneSiteAt can pass without any message.
func (r *Replica) confirm(w *pendingWrite) {
	r.updateReceipt(w)
	if w.satisfied() {
		r.finishWrite(w, nil)
	}
}

// satisfied reports whether the level in the receipt is enough for the client.
func (w *pendingWrite) satisfied() bool {
	switch w.want {
	case peers.Local:
		return true
	case peers.All:
		return w.receipt.Confirmed == peers.All
	default: // only a write that wants peers.Auto can reach peers.OneSite
		return w.receipt.Confirmed != peers.Local
	}
}

// updateReceipt records in w's receipt which peers lack the write, and which level it has reached.
func (r *Replica) updateReceipt(w *pendingWrite) {
	w.receipt.Missing = nil
	for _, p := range r.sortedPeers {
		if !w.acked[p.ID] {
			w.receipt.Missing = append(w.receipt.Missing, p.Name)
		}
	}

	switch {
	case !r.member: // it has no peers, but that does not make it the only member
		w.receipt.Confirmed = peers.Local
	case len(w.receipt.Missing) == 0:
		w.receipt.Confirmed = peers.All
	case r.atTwoSites(w):
		w.receipt.Confirmed = peers.TwoSites
	case r.atOneSite(w):
		w.receipt.Confirmed = peers.OneSite
	default:
		w.receipt.Confirmed = peers.Local
	}
}

// atTwoSites reports whether two sites have w, or two members in a single-site cluster. A member does
// not count while it is new, that is, while some peer may not have it in its configuration. A read at
// that peer would not ask it (see member.go).
//
// The other levels need no such exception. With All, the old members have the write too. With
// OneSite, a read relies on the watermark in the arbiter, whichever members it asks.
func (r *Replica) atTwoSites(w *pendingWrite) bool {
	copies := 0
	sites := map[string]bool{}
	count := func(m peers.Member) {
		if !r.isNew(m.ID) {
			copies++
			sites[m.Site] = true
		}
	}

	count(r.cfg.Self)
	for _, p := range r.sortedPeers {
		// Before the first exchange with a peer, this member may not have learned that it is new.
		if w.acked[p.ID] && p.hasExchanged() {
			count(p.Member)
		}
	}

	if len(r.sites()) == 1 {
		return copies >= 2
	}
	return len(sites) >= 2
}

// atOneSite reports whether w may be confirmed by this site alone, and has waited for the other.
func (r *Replica) atOneSite(w *pendingWrite) bool {
	otherSiteConnected := slices.ContainsFunc(r.remotePeers(), func(p *peer) bool { return p.connected })
	if otherSiteConnected && r.now.Before(w.oneSiteAt) {
		return false
	}
	return r.siteSuffices(w.want, func(p *peer) bool { return w.acked[p.ID] })
}

// siteSuffices reports whether this site has enough copies of a write to confirm it alone. That needs
// a cluster of exactly two sites, because with more the loss of one does not prevent TwoSites. Two
// members of the site must have the write, or its only member.
func (r *Replica) siteSuffices(want peers.Confirmation, hasWrite func(*peer) bool) bool {
	if want != peers.Auto || len(r.sites()) != 2 {
		return false
	}

	// sites always has a key for this site, but lists only peers. This member is the first copy.
	localPeers := r.sites()[r.cfg.Self.Site]
	return len(localPeers) == 0 || slices.ContainsFunc(localPeers, hasWrite)
}

// cancelWrite stops waiting for w. The write stays in the store, and continues to replicate.
func (r *Replica) cancelWrite(w *pendingWrite) {
	r.updateReceipt(w)
	r.finishWrite(w, &peers.UnconfirmedError{Receipt: w.receipt})
}

// finishWrite reports the result of w, unless it has finished already.
func (r *Replica) finishWrite(w *pendingWrite, err error) {
	i := slices.Index(r.writes, w)
	if i < 0 {
		return
	}

	r.writes = slices.Delete(r.writes, i, i+1)
	w.done(w.receipt, err)
}
