package checkpointsync

import (
	"fmt"
	"slices"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// reading is a read that waits for answers.
type reading struct {
	id       uint64
	key      checkpoints.Key
	seen     vclock.Context
	complete bool
	done     func(checkpoints.ReadResult)

	asks  map[string]*asking // by the ids of members
	extra checkpoints.State  // what was answered
}

// asking is how far one member has come with its answer.
type asking struct {
	sent, answered bool
	by             vclock.Actor // the process that answered
	synced         bool         // the member was, when it answered
	members        []known
	again          clock.Instant // when one that does not count is asked for again
}

// counts reports whether a member has answered and had every confirmed version that it was
// told of. Where its configuration has somebody whom the own one lacks, what was confirmed
// with that one may be neither here nor there.
func (r *Replica) counts(a *asking) bool {
	return a.answered && (a.synced && r.knows(a.members) || r.cfg.without.synced)
}

// Read reads a key. A complete read asks all members, and is answered when so many have
// answered that every confirmed version is among what they have: every member of all sites but
// one (where there is one site, all members but one), each synced; for dots of seen that are
// not known here it waits for those in reach too. Any other read is
// answered at once, unless seen has dots that are not known here: then the others are
// asked, and Missing names those that were not heard if the dots are not there either.
// Dots that were certainly dropped, by all, do not count for that. Of some nobody is left
// who can tell: those of an actor that ended before this process began, while a member is
// not heard.
//
// done is called with the answer, maybe at once. cancel ends the waiting: then done gets
// what there is.
func (r *Replica) Read(k checkpoints.Key, seen vclock.Context, complete bool, done func(checkpoints.ReadResult)) (cancel func()) {
	r.asked++
	d := &reading{id: r.asked, key: k, seen: seen, complete: complete, done: done, asks: map[string]*asking{}}
	r.reads = append(r.reads, d)
	r.finish(d)
	return func() { r.answerRead(d) }
}

// state is what is known here, and what was answered.
func (r *Replica) state(d *reading) checkpoints.State { return r.store.State(d.key).Join(d.extra) }

// of returns how far a member has come.
func (d *reading) of(p *peer) *asking {
	a := d.asks[p.ID]
	if a == nil {
		a = &asking{}
		d.asks[p.ID] = a
	}
	return a
}

// finish answers a read that has all it needs.
func (r *Replica) finish(d *reading) {
	if d.complete && !r.isComplete(d) {
		return
	}
	if r.state(d).Context.Covers(d.seen) || !slices.ContainsFunc(r.order, func(p *peer) bool { return p.connected && !d.of(p).answered }) {
		r.answerRead(d)
	}
}

// progressReads looks at reads of a key that may have changed.
func (r *Replica) progressReads(k checkpoints.Key) {
	for _, d := range slices.Clone(r.reads) {
		if d.key == k {
			r.finish(d)
		}
	}
}

// isComplete reports whether all confirmed versions are among what was answered: each is at
// two sites, or at two members of the only one.
func (r *Replica) isComplete(d *reading) bool {
	if !r.member {
		return false
	}
	sites := r.sites()
	missing := map[string]bool{}
	without := 0
	lack := func(site string) { missing[site] = true; without++ }
	if !r.full() {
		lack(r.cfg.Self.Site)
	}
	for _, p := range r.order {
		if !r.counts(d.of(p)) {
			lack(p.Site)
		}
	}
	if len(sites) == 1 {
		return without <= min(1, len(r.peers))
	}
	return len(missing) <= 1
}

// full reports whether this member has every confirmed version that it was told of.
func (r *Replica) full() bool { return r.synced || r.cfg.without.synced }

// answerRead answers a read with what there is.
func (r *Replica) answerRead(d *reading) {
	i := slices.Index(r.reads, d)
	if i < 0 {
		return
	}
	r.reads = slices.Delete(r.reads, i, i+1)
	s := r.state(d)
	f := checkpoints.ReadResult{View: checkpoints.NewView(d.key, s), Complete: r.isComplete(d)}
	behind := !s.Context.Covers(d.seen.Only(func(a vclock.Actor) bool { return !r.toldAll(d, a) }))
	if d.complete && !f.Complete && !r.full() {
		f.Missing = append(f.Missing, r.cfg.Self.Name)
	}
	for _, p := range r.order {
		a := d.of(p)
		if d.complete && !f.Complete && !r.counts(a) || !d.complete && behind && !a.answered {
			f.Missing = append(f.Missing, p.Name)
		}
	}
	f.Complete = f.Complete && d.complete
	d.done(f)
}

// toldAll reports whether nothing of an actor's is unknown here that anybody keeps: it is
// this one or has answered itself, and a process knows its own dots, unless it was removed
// and has come back, and is not synced; or it had ended before what it had was dropped here. An actor that is merely not known may be a member's
// that has started anew out of reach.
func (r *Replica) toldAll(d *reading, a vclock.Actor) bool {
	if r.cfg.without.behind {
		return false
	}
	answered := func(p *peer) bool { return d.of(p).answered && d.of(p).synced && d.of(p).by == a }
	return a == r.cfg.Actor && r.full() || r.dropped[a] || slices.ContainsFunc(r.order, answered)
}

// unask lets a member be asked again over another stream.
func (r *Replica) unask(p *peer) {
	for _, d := range r.reads {
		if a := d.of(p); a.sent && !a.answered {
			a.sent = false
		}
	}
}

// repeat asks a member again whose answer does not count.
func (d *reading) repeat(r *Replica, p *peer) {
	if a := d.of(p); d.complete && a.answered && !r.counts(a) && !r.now.Before(a.again) {
		*a = asking{}
	}
}

func (r *Replica) nextAsk(p *peer) []byte {
	if p.open == maxAsks {
		return nil
	}
	for _, d := range r.reads {
		if a := d.of(p); !a.sent {
			a.sent = true
			p.open++
			return ask{d.id, d.key}.encode()
		}
	}
	return nil
}

func (r *Replica) askedFor(p *peer, b []byte) error {
	m, err := readAsk(b)
	switch {
	case err != nil:
		return err
	case len(p.asks) == maxAsks:
		return errOrder
	}
	p.asks = append(p.asks, m)
	return nil
}

func (r *Replica) nextAnswer(p *peer) []byte {
	if len(p.asks) == 0 {
		return nil
	}
	q := p.asks[0]
	m := answer{ID: q.ID, Synced: r.synced, Members: r.known(), Carried: r.carry(q.Key, p.told)}
	if m.Carried.Extent == part {
		p.told = p.told.Union(m.Carried.State.Context)
	} else {
		p.asks, p.told = p.asks[1:], vclock.Context{}
	}
	return m.encode()
}

func (r *Replica) answered(p *peer, b []byte) error {
	m, err := readAnswer(b)
	if err == nil {
		err = r.check(m.Carried)
	}
	if err != nil {
		return err
	}
	if p.open == 0 || m.ID == 0 || m.ID > r.asked {
		return errOrder
	}
	i := slices.IndexFunc(r.reads, func(d *reading) bool { return d.id == m.ID })
	has := !m.Carried.State.IsZero()
	if i >= 0 && has && m.Carried.Key != r.reads[i].key {
		return fmt.Errorf("%w: another key", vclock.ErrMalformed)
	}
	all := m.Carried.Extent != part
	if all {
		p.open--
	}
	if has {
		r.take(p, m.Carried)
	}
	if i < 0 {
		return nil // it was cancelled
	}
	d := r.reads[i]
	d.extra = d.extra.Join(m.Carried.State)
	if all {
		a := d.of(p)
		a.answered, a.by, a.synced, a.members, a.again = true, p.actor, m.Synced, m.Members, r.now.Add(r.cfg.Interval/10)
		r.finish(d)
	}
	return nil
}
