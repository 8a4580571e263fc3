package topicsync

import "github.com/coordd/coordd/vclock"

// drainState tracks a call to Drain.
type drainState struct {
	messages map[string]vclock.Context // by topic, as of the call
	required func(id string) bool
	done     func()
}

// Drain calls done once all current messages are at a member at each other site, or at any peer in a
// single-site cluster, and at every peer for which required returns true. It asks required again on
// each Tick. The caller needs a timeout, because a site may be unreachable.
func (r *Replica) Drain(required func(id string) bool, done func()) {
	r.drain = &drainState{messages: map[string]vclock.Context{}, required: required, done: done}
	for name, l := range r.logs {
		if !l.has.IsEmpty() {
			r.drain.messages[name] = l.has
		}
	}

	r.queryUndrained()
	r.advance()
}

// queryUndrained requests the digests that a drain waits for. A peer does not report on its own what
// it receives from a third member.
func (r *Replica) queryUndrained() {
	if r.drain == nil {
		return
	}

	for _, name := range r.names() {
		for _, p := range r.sortedPeers {
			if p.connected && !r.drainedTopic(p, name) {
				r.query(r.logs[name])
				break
			}
		}
	}
}

func (r *Replica) checkDrained() {
	if r.drain == nil {
		return
	}

	drainedSites := map[string]bool{}
	for _, p := range r.sortedPeers {
		drained := r.drainedTo(p)
		if !drained && r.drain.required(p.ID) {
			return
		}
		if drained && (p.connected || len(r.drain.messages) == 0) {
			drainedSites[p.Site] = true
		}
	}

	for _, p := range r.remotePeers() {
		if !drainedSites[p.Site] {
			return
		}
	}

	done := r.drain.done
	r.drain = nil
	done()
}

// drainedTo reports whether p has reported all messages that the drain waits for.
func (r *Replica) drainedTo(p *peer) bool {
	for name := range r.drain.messages {
		if !r.drainedTopic(p, name) {
			return false
		}
	}
	return true
}

func (r *Replica) drainedTopic(p *peer, topic string) bool {
	missing := r.drain.messages[topic]
	if v := p.views[topic]; v != nil {
		missing = missing.Minus(v.has)
	}
	if l := r.logs[topic]; l != nil {
		missing = missing.Minus(l.compacted)
	}
	return missing.IsEmpty()
}
