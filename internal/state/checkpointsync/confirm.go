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

// pendingWrite is a write awaiting confirmation.
type pendingWrite struct {
	key     checkpoints.Key
	seq     uint64 // keyTracker.seq of this write or a later change to the key
	receipt peers.Receipt
	want    peers.Confirmation
	acked   map[string]bool // IDs of peers that have stored it
	done    func(peers.Receipt, error)

	oneSiteAt clock.Instant // when peers.Auto stops waiting for the other site
}

// otherSiteTimeout is how long peers.Auto waits for a site that is connected but does not respond.
const otherSiteTimeout = time.Second

// Put stores a write whose token the caller has verified. at is in Unix milliseconds. If the
// context contains unknown dots, Put first queries the connected peers. Dots that remain unknown
// are not replaced; the writer sends them again with its next Put.
//
// done receives the receipt once the write is confirmed, or an error from Store.Put. It may run
// before Put returns. cancel stops the wait and is safe to call at any time. done then receives a
// *peers.UnconfirmedError, or peers.ErrBehind if nothing was stored yet.
//
// With peers.Auto, the receipt can show peers.OneSite. The caller must then store the write's
// Watermark before it acknowledges the write.
func (r *Replica) Put(
	p checkpoints.Put, quota *quotas.Quota, at int64, want peers.Confirmation, done func(peers.Receipt, error),
) (cancel func()) {
	unknown := r.unknownDots(p).Only(func(a vclock.Actor) bool { return !r.tracker.gen.retired(a) })
	if !r.member || unknown.IsEmpty() {
		return r.put(p, quota, at, want, done)
	}

	stopped, stop := false, func() {}
	cancelRead := r.Read(p.Key, unknown, false, func(f checkpoints.ReadResult) {
		if stopped {
			done(peers.Receipt{}, &peers.BehindError{Missing: f.Missing})
			return
		}
		stop = r.put(p, quota, at, want, done)
	})
	return func() {
		stopped = true
		cancelRead()
		stop()
	}
}

// unknownDots returns the dots in p's context that this member has not seen. They cannot be
// trusted: forged dots could replace future writes or versions that the writer never read. They may
// also belong to retired actors and have been compacted. The store checks local dots.
func (r *Replica) unknownDots(p checkpoints.Put) vclock.Context {
	if !r.cfg.rules.On(rules.PutKnownDots) {
		return vclock.Context{}
	}
	others := p.Context.Only(func(a vclock.Actor) bool { return a != r.cfg.Actor })
	return others.Minus(r.store.State(p.Key).Context)
}

// writerDots returns the dots of p's writer, if that writer has the winning version. The context
// omits writes whose responses were lost. They are not listed as conflicts, so they would otherwise
// accumulate up to the sibling limit.
func (r *Replica) writerDots(p checkpoints.Put) vclock.Context {
	versions := r.store.State(p.Key).Versions
	if len(versions) == 0 || slices.MaxFunc(versions, checkpoints.Compare).Value.Writer != p.Writer {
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

// put stores p, replacing only the versions in its context that are known locally.
func (r *Replica) put(
	p checkpoints.Put, quota *quotas.Quota, at int64, want peers.Confirmation, done func(peers.Receipt, error),
) (cancel func()) {
	if !r.member {
		done(peers.Receipt{}, peers.ErrNotMember)
		return func() {}
	}

	known := p
	known.Context = p.Context.Minus(r.unknownDots(p)).Union(r.writerDots(p))
	v, err := r.store.Put(known, quota, r.cfg.Self.Name, r.cfg.Self.Site, at)
	if err != nil {
		done(peers.Receipt{}, err)
		return func() {}
	}
	return r.replicate(p.Key, peers.Receipt{Dot: v.Dot, Context: r.nextContext(p, v.Dot)}, want, done)
}

// nextContext returns the context for the writer's next Put. It includes every local dot except
// those of unread versions. Listing dots individually could add an interval with each Put.
func (r *Replica) nextContext(p checkpoints.Put, dot vclock.Dot) vclock.Context {
	next := p.Next(dot)
	if next.Len() > smallContext && r.synced {
		// A writer that never reads again gains an actor with each member that it outlives. These dots were
		// compacted or lost. If one arrives after all, its version is kept as a conflict.
		next = next.Minus(r.unknownDots(p).Only(r.tracker.gen.retired))
	}
	if dot.Actor != r.cfg.Actor {
		return next
	}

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
	return r.replicate(k, peers.Receipt{Context: checkpoints.NewView(k, r.store.State(k)).Context}, want, done)
}

// replicate pushes a key to the peers and calls done when it is confirmed.
func (r *Replica) replicate(
	k checkpoints.Key, receipt peers.Receipt, want peers.Confirmation, done func(peers.Receipt, error),
) (cancel func()) {
	c := &pendingWrite{
		key: k, receipt: receipt, want: want, acked: map[string]bool{}, done: done,
		oneSiteAt: r.now.Add(otherSiteTimeout),
	}
	if e := r.tracker.entry(k); e != nil {
		c.seq = e.changed
	}

	for _, p := range r.sortedPeers {
		if p.exchanged >= c.seq && p.exchanged > 0 {
			c.acked[p.ID] = true // a retry of a write that the peer already has
		}
	}

	r.push(k)
	r.writes = append(r.writes, c)
	r.confirm(c)
	return func() { r.cancelWrite(c) }
}

// markAcked records that p has stored the pending writes that match.
func (r *Replica) markAcked(p *peer, match func(*pendingWrite) bool) {
	for _, c := range slices.Clone(r.writes) {
		if match(c) && !c.acked[p.ID] {
			c.acked[p.ID] = true
			r.confirm(c)
		}
	}
}

// confirm completes c if it has reached the requested confirmation.
func (r *Replica) confirm(c *pendingWrite) {
	r.updateReceipt(c)
	if c.want == peers.Local || c.receipt.Confirmed == peers.All ||
		c.want != peers.All && c.receipt.Confirmed != peers.Local {
		r.finishWrite(c, nil)
	}
}

func (r *Replica) updateReceipt(c *pendingWrite) {
	c.receipt.Confirmed = peers.Local
	c.receipt.Missing = nil
	for _, p := range r.sortedPeers {
		if !c.acked[p.ID] {
			c.receipt.Missing = append(c.receipt.Missing, p.Name)
		}
	}

	switch {
	case !r.member: // during an ID change, an empty peer list does not mean a single member
	case len(c.receipt.Missing) == 0:
		c.receipt.Confirmed = peers.All
	case r.atTwoSites(c):
		c.receipt.Confirmed = peers.TwoSites
	case r.atOneSite(c):
		c.receipt.Confirmed = peers.OneSite
	}
}

// atTwoSites reports whether two sites have c, or two members in a single-site cluster.
func (r *Replica) atTwoSites(c *pendingWrite) bool {
	have := 0
	sites := map[string]bool{}
	count := func(m peers.Member) {
		if !r.isNew(m) {
			have++
			sites[m.Site] = true
		}
	}

	count(r.cfg.Self)
	for _, p := range r.sortedPeers {
		if c.acked[p.ID] && p.members != nil {
			count(p.Member)
		}
	}
	if len(r.sites()) == 1 {
		return have >= 2
	}
	return len(sites) >= 2
}

func (r *Replica) cancelWrite(c *pendingWrite) {
	r.updateReceipt(c)
	r.finishWrite(c, &peers.UnconfirmedError{Receipt: c.receipt})
}

func (r *Replica) finishWrite(c *pendingWrite, err error) {
	if i := slices.Index(r.writes, c); i >= 0 {
		r.writes = slices.Delete(r.writes, i, i+1)
		c.done(c.receipt, err)
	}
}

// drainState tracks a call to Drain.
type drainState struct {
	seq      uint64
	sites    map[string]bool // sites that have caught up to seq
	peers    map[string]bool // likewise, by ID
	required func(id string) bool
	done     func()
}

// Drain prepares for shutdown. It calls done once all current state is at a peer at every site, and
// at every peer for which required returns true. It asks required again on each Tick. It does not
// wait for later writes.
func (r *Replica) Drain(required func(id string) bool, done func()) {
	r.drain = &drainState{
		seq: r.tracker.seq, sites: map[string]bool{}, peers: map[string]bool{}, required: required, done: done,
	}
	r.checkDrained()
}

// recordDrain counts a completed exchange toward a drain in progress.
func (r *Replica) recordDrain(p *peer, began uint64) {
	if r.drain != nil && began >= r.drain.seq {
		r.drain.sites[p.Site] = true
		r.drain.peers[p.ID] = true
	}
}

func (r *Replica) checkDrained() {
	if r.drain == nil {
		return
	}
	for _, p := range r.sortedPeers {
		awaited := !r.drain.peers[p.ID] && r.drain.required(p.ID)
		if awaited || !r.drain.sites[p.Site] {
			return
		}
	}
	done := r.drain.done
	r.drain = nil
	done()
}
