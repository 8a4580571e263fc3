package fallback

// This file limits how many requests for shards a node has in flight at the arbiter (V19). Without a
// limit, the arbiter's queue could grow longer than the request timeout. Every request would then
// fail, including those for the root register, which records who may grant leases.
//
// A shard needs a slot in one of two semaphores to send a request. The larger one is for shards with
// pending renewals or reclaims (which restore leases after a takeover), so that other work cannot
// keep held leases from being extended.

const (
	// renewalSlots and otherSlots are the sizes of the two semaphores.
	renewalSlots = 32
	otherSlots   = 8

	// actionsPerSlot lets a shard read, write and retry without waiting for a slot in between.
	actionsPerSlot = 3
)

// slot is a place in one of the Replicator's semaphores. The zero value holds none. It belongs to a
// shardDriver's run goroutine.
type slot struct {
	semaphore chan struct{} // has one element for each slot that is taken
	actions   int           // requests sent since the slot was acquired
}

// release frees the slot, if s holds one.
func (s *slot) release() {
	if s.semaphore != nil {
		<-s.semaphore
	}
	*s = slot{}
}

// acquire makes s hold a slot for the shard's pending action. If it has to wait, it first gives that
// action back to the Shard, so that ops that arrive meanwhile can share the write. The caller must
// then ask for a new action.
func (d *shardDriver) acquire(s *slot) (waited bool) {
	// Keep the slot from the previous action, unless it is a renewal slot and the shard has lost
	// its right to one (see restricted).
	if s.semaphore == d.r.renewalSlots && d.restricted() {
		s.release()
	}
	if s.semaphore != nil {
		return false
	}

	semaphore := d.semaphore()
	select {
	case semaphore <- struct{}{}:
		s.semaphore = semaphore
		return false
	default:
	}

	d.mu.Lock()
	d.shard.postpone(d.r.cfg.Clock.Now())
	d.mu.Unlock()

	s.semaphore = d.awaitSlot(semaphore)
	return true
}

// awaitSlot waits for a slot, and returns the semaphore that it belongs to. That may differ from the
// given one if a renewal arrives meanwhile. The wait needs no context, because Close cancels the
// requests that hold the slots.
func (d *shardDriver) awaitSlot(semaphore chan struct{}) chan struct{} {
	for {
		// If the shard already waits for a renewal slot, waking up would only cost its position.
		renewalQueued := d.renewalQueued
		if semaphore == d.r.renewalSlots {
			renewalQueued = nil
		}

		select {
		case semaphore <- struct{}{}:
			return semaphore
		case <-renewalQueued:
			semaphore = d.semaphore()
		}
	}
}

// semaphore returns the semaphore that the shard's pending work is entitled to.
func (d *shardDriver) semaphore() chan struct{} {
	var renewing bool
	d.inspect(func() { renewing = d.shard.renewing() })

	if renewing && !d.restricted() {
		return d.r.renewalSlots
	}
	return d.r.otherSlots
}

// restricted reports whether the shard has renewals, but only of policy rules that congest the
// arbiter. Those must use the smaller semaphore. Their rate is limited too, but that does not slow
// the retries that are already under way.
func (d *shardDriver) restricted() bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	// A reservation groups the shard's pending work of one kind and one policy rule (its flow).
	hasRenewals := false
	for _, r := range d.reservations {
		if r.pending == 0 || !r.flow.kind.extends() {
			continue
		}
		if !d.r.flows.restricted(r.flow, d.r.cfg.Clock.Now()) {
			return false
		}
		hasRenewals = true
	}
	return hasRenewals
}
