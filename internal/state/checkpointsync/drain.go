package checkpointsync

// A member that is about to stop may have the only copy of some writes. Draining hands them to its
// peers first. It needs no messages of its own: while a drain is waiting, Tick starts one exchange
// after another (see exchange.go), and a peer that completes one has everything that this member had
// when that exchange began.
//
// keyTracker.seq counts local changes. So an exchange hands over everything that a drain must if it
// began at the drain's value of that counter, or a later one.

// drainState tracks a call to Drain.
type drainState struct {
	seq      uint64               // keyTracker.seq at the call; the changes up to it must be handed over
	peers    map[string]bool      // IDs of the peers that have those changes
	sites    map[string]bool      // the sites of those peers
	required func(id string) bool // whether to wait for a peer even if another at its site has them
	done     func()
}

// Drain prepares for shutdown. It calls done once all current state is at a peer at every site that
// has one, and at every peer for which required returns true. It asks required again on each Tick.
// It does not wait for later writes.
func (r *Replica) Drain(required func(id string) bool, done func()) {
	r.drain = &drainState{
		seq:      r.tracker.seq,
		peers:    map[string]bool{},
		sites:    map[string]bool{},
		required: required,
		done:     done,
	}
	r.checkDrained()
}

// recordDrain counts a completed exchange with p toward a drain in progress. began is keyTracker.seq
// at the start of the exchange.
func (r *Replica) recordDrain(p *peer, began uint64) {
	if r.drain == nil || began < r.drain.seq {
		return
	}

	r.drain.sites[p.Site] = true
	r.drain.peers[p.ID] = true
}

// checkDrained completes a drain in progress if it has no peer or site left to wait for.
func (r *Replica) checkDrained() {
	if r.drain == nil {
		return
	}

	for _, p := range r.sortedPeers {
		awaitsPeer := !r.drain.peers[p.ID] && r.drain.required(p.ID)
		awaitsSite := !r.drain.sites[p.Site]
		if awaitsPeer || awaitsSite {
			return
		}
	}

	done := r.drain.done
	r.drain = nil
	done()
}
