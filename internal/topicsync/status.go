package topicsync

import (
	"slices"

	"github.com/coordd/coordd/vclock/topics"
)

// Topics tells of each topic that this member knows, by name.
func (r *Replica) Topics() []topics.Topic {
	var all []topics.Topic
	for _, name := range r.names() {
		if l := r.logs[name]; !l.has.IsEmpty() {
			all = append(all, topics.Topic{Name: name, Messages: len(l.records), Bytes: l.bytes, Has: l.has, Floor: l.floor})
		}
	}
	return all
}

// Bytes is the size of all messages that are kept, but for the reserved topics.
func (r *Replica) Bytes() uint64 { return r.bytes }

// Synced reports whether this process has got, since its start, what each member of
// every other site had; where there is one site, each other member. If not, it names those
// that are missing. It stays so: a member that comes later, or starts anew, has begun with
// nothing. A node that was never a member is not synced.
func (r *Replica) Synced() (missing []string, ok bool) {
	if r.synced {
		return nil, true
	}
	for _, p := range r.far() {
		if !p.synced {
			missing = append(missing, p.Name)
		}
	}
	return missing, false
}

// far is the members of other sites; where there is one site, the other members.
func (r *Replica) far() (all []*peer) {
	for _, p := range r.order {
		if p.Site != r.cfg.Self.Site {
			all = append(all, p)
		}
	}
	if all == nil {
		return r.order
	}
	return all
}

// settleSynced notes with whom an exchange is complete, and when it is with all.
func (r *Replica) settleSynced() {
	for _, p := range r.order {
		if p.greeted && !p.synced {
			p.synced = r.hasAll(p)
		}
	}
	lacks := func(p *peer) bool { return !p.synced }
	r.synced = r.synced || r.member && !slices.ContainsFunc(r.far(), lacks)
}

func (r *Replica) hasAll(p *peer) bool {
	for name, v := range p.views {
		if l := r.logs[name]; !v.has.IsEmpty() && (l == nil || !l.has.Covers(v.has)) {
			return false
		}
	}
	return true
}

// Drain calls done once a member of each other site has all that this one has; where
// there is one site, another member. The driver gives it a bounded time: a site out of reach
// never has it.
func (r *Replica) Drain(done func()) {
	r.depart = done
	for _, l := range r.logs {
		r.ask(l)
	}
	r.settle()
}

func (r *Replica) settleDepart() {
	if r.depart == nil {
		return
	}
	safe := map[string]bool{}
	for _, p := range r.far() {
		safe[p.Site] = safe[p.Site] || r.passedOn(p)
	}
	for _, ok := range safe {
		if !ok {
			return
		}
	}
	done := r.depart
	r.depart = nil
	done()
}

// passedOn reports whether a member is known to have all that this one has.
func (r *Replica) passedOn(p *peer) bool {
	for name, l := range r.logs {
		if v := p.views[name]; !l.has.IsEmpty() && (!p.connected || v == nil || !v.has.Covers(l.has)) {
			return false
		}
	}
	return true
}
