package checkpointsync

import (
	"slices"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// claim is a change that waits for its confirmation.
type claim struct {
	key     checkpoints.Key
	seq     uint64 // the key's last change here, the claimed one or one after it
	receipt peers.Receipt
	want    peers.Confirmation
	joined  map[string]bool // ids of members that have it
	done    func(peers.Receipt, error)
}

// Put takes a Put whose token the door has let in; at is the time in Unix milliseconds, for
// people. Where its context shows dots that are not known here, those who are in reach are
// asked first. What nobody of them knows either it does not replace: its writer shows
// the dots again with its next Put.
//
// done gets the receipt as soon as what was wanted is confirmed, maybe at once, or the error
// of Store.Put. cancel, which may be called at any time, ends the waiting: then done gets an
// *UnconfirmedError that tells how far it has come, or, while others are asked, ErrBehind of
// package peers, and nothing was changed.
func (r *Replica) Put(p checkpoints.Put, at int64, want peers.Confirmation, done func(peers.Receipt, error)) (cancel func()) {
	asked := r.unheard(p).Only(func(a vclock.Actor) bool { return !r.era.ended(a) })
	if !r.member || asked.IsEmpty() {
		return r.put(p, at, want, done)
	}
	stopped, stop := false, func() {}
	unask := r.Read(p.Key, asked, false, func(f checkpoints.ReadResult) {
		if stopped {
			done(peers.Receipt{}, &peers.BehindError{Missing: f.Missing})
			return
		}
		stop = r.put(p, at, want, done)
	})
	return func() {
		stopped = true
		unask()
		stop()
	}
}

// unheard is the part of a Put's context that is not known here. It may be made up: of
// dots yet to come, which would then pass for replaced, or of what the writer has never read.
// Dots of ended actors may have been dropped, by all. Own ones the store checks.
func (r *Replica) unheard(p checkpoints.Put) vclock.Context {
	if r.cfg.without.unheard {
		return vclock.Context{}
	}
	others := p.Context.Only(func(a vclock.Actor) bool { return a != r.cfg.Actor })
	return others.Minus(r.store.State(p.Key).Context)
}

// own is the versions of a Put's writer, where the winner is one of them. Its context lacks
// those whose answers were lost. They are in no conflict, so nobody would resolve them, and in
// the end they would leave no room for another.
func (r *Replica) own(p checkpoints.Put) vclock.Context {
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

// put takes a Put, in place of what is known here of its context.
func (r *Replica) put(p checkpoints.Put, at int64, want peers.Confirmation, done func(peers.Receipt, error)) (cancel func()) {
	if !r.member {
		done(peers.Receipt{}, peers.ErrNotMember)
		return func() {}
	}
	known := p
	known.Context = p.Context.Minus(r.unheard(p)).Union(r.own(p))
	v, err := r.store.Put(known, r.cfg.Self.Name, r.cfg.Self.Site, at)
	if err != nil {
		done(peers.Receipt{}, err)
		return func() {}
	}
	return r.claim(p.Key, peers.Receipt{Dot: v.Dot, Context: r.next(p, v.Dot)}, want, done)
}

// next is what the writer's next Put replaces: what it has read, and this one. Of this
// process's own dots it is all but those of versions that it has not read, which is a few
// intervals: one by one they would grow with every Put.
func (r *Replica) next(p checkpoints.Put, taken vclock.Dot) vclock.Context {
	next := p.Next(taken)
	if taken.Actor != r.cfg.Actor {
		return next
	}
	own := vclock.UpTo(taken.Actor, taken.Counter)
	for _, v := range r.store.State(p.Key).Versions {
		if !next.Has(v.Dot) {
			own = own.Minus(vclock.Dots(v.Dot))
		}
	}
	return next.Union(own)
}

// Drop removes versions in conflict, as Store.Drop does, and is confirmed as a Put is.
func (r *Replica) Drop(k checkpoints.Key, dots []vclock.Dot, want peers.Confirmation, done func(peers.Receipt, error)) (cancel func()) {
	if !r.member {
		done(peers.Receipt{}, peers.ErrNotMember)
		return func() {}
	}
	if err := r.store.Drop(k, dots...); err != nil {
		done(peers.Receipt{}, err)
		return func() {}
	}
	return r.claim(k, peers.Receipt{Context: checkpoints.NewView(k, r.store.State(k)).Context}, want, done)
}

// claim lets the key travel and waits.
func (r *Replica) claim(k checkpoints.Key, receipt peers.Receipt, want peers.Confirmation, done func(peers.Receipt, error)) (cancel func()) {
	c := &claim{key: k, receipt: receipt, want: want, joined: map[string]bool{}, done: done}
	if e := r.entry(k); e != nil {
		c.seq = e.changed
	}
	for _, p := range r.order {
		if p.exchanged >= c.seq && p.exchanged > 0 {
			c.joined[p.ID] = true // it was repeated
		}
	}
	r.push(k)
	r.claims = append(r.claims, c)
	r.confirm(c)
	if len(r.peers) == 0 {
		r.cancelClaim(c) // there is nobody to wait for
	}
	return func() { r.cancelClaim(c) }
}

// joined notes that a member has what some claims are about.
func (r *Replica) joined(p *peer, is func(*claim) bool) {
	for _, c := range slices.Clone(r.claims) {
		if is(c) && !c.joined[p.ID] {
			c.joined[p.ID] = true
			r.confirm(c)
		}
	}
}

// confirm ends a claim that has what it wants.
func (r *Replica) confirm(c *claim) {
	if r.reached(c); c.want == peers.Local || c.receipt.Confirmed == peers.All || c.want == peers.TwoSites && c.receipt.Confirmed == peers.TwoSites {
		r.unclaim(c, nil)
	}
}

// reached tells the receipt how far its change has come.
func (r *Replica) reached(c *claim) {
	c.receipt.Confirmed, c.receipt.Missing = peers.Local, nil
	for _, p := range r.order {
		if !c.joined[p.ID] {
			c.receipt.Missing = append(c.receipt.Missing, p.Name)
		}
	}
	switch {
	case !r.member: // while it goes over to another id it has no peers, and others know of more
	case len(r.peers) == 0 && c.want == peers.TwoSites: // the memory of one process
	case len(c.receipt.Missing) == 0:
		c.receipt.Confirmed = peers.All
	case r.safe(c):
		c.receipt.Confirmed = peers.TwoSites
	}
}

// safe reports whether a change is at two sites, or at two members of the only one.
func (r *Replica) safe(c *claim) bool {
	have, sites := 0, map[string]bool{}
	count := func(m peers.Member) {
		if !r.isFresh(m) {
			have++
			sites[m.Site] = true
		}
	}
	count(r.cfg.Self)
	for _, p := range r.order {
		if c.joined[p.ID] && p.heard != nil {
			count(p.Member)
		}
	}
	if len(r.sites()) == 1 {
		return have >= 2
	}
	return len(sites) >= 2
}

// cancelClaim ends a claim as it is.
func (r *Replica) cancelClaim(c *claim) {
	r.reached(c)
	r.unclaim(c, &peers.UnconfirmedError{Receipt: c.receipt})
}

func (r *Replica) unclaim(c *claim, err error) {
	if i := slices.Index(r.claims, c); i >= 0 {
		r.claims = slices.Delete(r.claims, i, i+1)
		c.done(c.receipt, err)
	}
}

// departure is what a process that will end waits for.
type departure struct {
	seq   uint64
	sites map[string]bool // that have it
	done  func()
}

// Drain hands on what this process has, for it will end: done is called when a member of
// every site has exchanged with it since. What is put after that is not handed on.
func (r *Replica) Drain(done func()) {
	r.depart = &departure{seq: r.seq, sites: map[string]bool{}, done: done}
	r.departed()
}

// left notes an exchange for the departure.
func (r *Replica) left(p *peer, began uint64) {
	if r.depart != nil && began >= r.depart.seq {
		r.depart.sites[p.Site] = true
	}
}

func (r *Replica) departed() {
	if r.depart == nil {
		return
	}
	for site, members := range r.sites() {
		if len(members) > 0 && !r.depart.sites[site] {
			return
		}
	}
	done := r.depart.done
	r.depart = nil
	done()
}
