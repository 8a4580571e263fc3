package fallback

import (
	"time"

	"github.com/coordd/coordd/leases/clock"
)

// This file decides what a Shard does next: read its register in the arbiter, write it, or wait. A
// Shard writes in order to store queued ops and to expire leases. It reads in order to fill its
// cache, to confirm responses that need no write, and to notice what other nodes have written.
// result.go handles the results of those actions.

const (
	// batchDelay is how long an op on an idle shard waits for others to share its write.
	batchDelay = 2 * time.Millisecond

	// Other nodes write the shard too, so it is polled while it has leases, and more often while
	// clients wait for one of them.
	pollWithLeases  = 5 * time.Second
	pollWithWaiters = 2 * time.Second
	// minPollWithWaiters is the first interval while clients wait for a new lease. See waiterPoll.
	minPollWithWaiters = 20 * time.Millisecond
)

// Next returns the action to perform now, if any, and the latest time to call Next again.
func (s *Shard) Next(now clock.Instant) (Action, clock.Instant) {
	if s.inflight != nil || s.checkServing() != nil {
		return nil, never
	}

	s.prepare(now)
	if now.Before(s.retryAt) {
		return nil, s.retryAt
	}

	// A write needs a version to start from, so an invalid cache is read first. After a write with
	// an unknown outcome, that read is due even if nothing waits for it.
	if !s.cacheValid {
		if s.needsRead(now) || s.writeUnknown {
			return s.load(), never
		}
		return nil, s.nextPoll()
	}

	if len(s.queue) > 0 {
		// Let more ops join the batch.
		batchEnd := s.batchDeadline(now)
		if now.Before(batchEnd) && len(s.queue) < maxBatch {
			return nil, batchEnd
		}

		// Writes are spaced out (see pace.go), but a client's read need not wait for the next one,
		// unless the driver has set delayReads because reads are over their rate limit.
		if writeAt := s.nextWrite(now); now.Before(writeAt) {
			if len(s.reads) > 0 && !s.delayReads {
				return s.load(), never
			}
			return nil, writeAt
		}

		if s.readFirst(now) {
			return s.load(), never
		}
		if swap := s.batch(now); swap != nil {
			return swap, never
		}
	}

	// There was nothing to write. A read confirms the results of any ops that are still queued.
	if s.needsRead(now) {
		return s.load(), never
	}
	return s.nextWhenIdle(now)
}

// needsRead reports whether a request is waiting or a poll is due.
func (s *Shard) needsRead(now clock.Instant) bool {
	return len(s.queue) > 0 || len(s.reads) > 0 || !now.Before(s.nextPoll())
}

// nextWhenIdle is Next for a shard without requests, whose only work is to expire leases.
func (s *Shard) nextWhenIdle(now clock.Instant) (Action, clock.Instant) {
	if now.Before(s.nextExpiry) {
		return nil, min(s.nextPoll(), s.nextExpiry)
	}

	// A lease looks expired, but another node may have renewed it. Read first, because that is
	// cheaper than a compare-and-swap that conflicts.
	readSinceExpiry := !s.confirmedAt.Before(s.nextExpiry)
	if !readSinceExpiry {
		return s.load(), never
	}
	if swap := s.batch(now); swap != nil {
		return swap, never
	}

	// Nothing expired. A wake time in the past would make the driver spin.
	s.nextExpiry = now.Add(pollWithLeases)
	return nil, min(s.nextPoll(), s.nextExpiry)
}

// prepare updates the state that depends on when the driver asks for an action.
func (s *Shard) prepare(now clock.Instant) {
	if len(s.queue) == 0 {
		s.batching = false
	}

	// This is the first call in the epoch. The TTLs of leases that are copied from Raft count from
	// now (see observeLease).
	if !s.started {
		s.started = true
		s.servedFrom = now

		// Pretend that there was a read at a random earlier time, so that the first polls of all
		// shards and nodes do not coincide. lastRead only schedules requests, and confirms nothing.
		s.lastRead = now.Add(-jitter(s.nonce(), pollWithLeases))
	}
}

// nextRefresh returns when the shard needs an action even without ops or reads.
func (s *Shard) nextRefresh(now clock.Instant) clock.Instant {
	if s.checkServing() != nil {
		return never
	}

	s.prepare(now)
	switch {
	case s.cacheValid:
		return min(s.nextPoll(), s.nextExpiry)
	case s.writeUnknown:
		return now
	}
	return s.nextPoll()
}

// batchDeadline starts the batch delay if necessary and returns when it ends.
func (s *Shard) batchDeadline(now clock.Instant) clock.Instant {
	if !s.batching {
		s.batching = true
		s.batchUntil = now.Add(batchDelay)
	}
	return s.batchUntil
}

// nextPoll returns the time of the next background read. A shard that is known to be empty and has
// no waiters is not polled. An empty cache does not show that while leases may have been copied in
// from Raft since the last read (see mayMissInstall).
func (s *Shard) nextPoll() clock.Instant {
	if len(s.awaited) > 0 {
		return s.lastRead.Add(s.waiterPoll())
	}

	mayHaveLeases := len(s.view.Leases) > 0 || !s.cacheValid || s.mayMissInstall()
	if mayHaveLeases {
		return s.lastRead.Add(pollWithLeases)
	}
	return never
}

// waiterPoll returns the time between reads while clients wait for a lease to end.
//
// Only a read shows a release on another node, and many leases last just milliseconds. So the
// interval is the age that the newest awaited lease had at the last read. It thus doubles with each
// read, and a lease that is held for long soon causes no extra ones. For example, a lease that is
// first seen at 0 ms is read again at about 20, 40, 80 and 160 ms.
func (s *Shard) waiterPoll() time.Duration {
	if s.awaitedGrant == 0 { // no awaited lease was seen to be granted by another node
		return pollWithWaiters
	}

	age := s.lastRead.Sub(s.awaitedGrant)
	return min(max(age, minPollWithWaiters), pollWithWaiters)
}

// load starts a read and returns its action.
func (s *Shard) load() Action {
	s.begin(pendingAction{})
	return Load{}
}

// begin numbers an action and records that it is in flight.
func (s *Shard) begin(action pendingAction) {
	s.actions++
	action.number = s.actions
	action.epoch = s.cfg.Epoch
	s.inflight = &action
}

// end clears and returns the action in flight.
func (s *Shard) end(now clock.Instant) *pendingAction {
	action := s.inflight
	s.inflight = nil

	// Ops that queued behind the action have waited already, so their batch delay is over.
	s.batching = len(s.queue) > 0
	s.batchUntil = now
	return action
}

// postpone takes back the action that Next returned. The driver must not have started it.
func (s *Shard) postpone(now clock.Instant) {
	action := s.end(now)
	s.requeue(action, action.requests)
	s.batching = true // the ops have waited already, so they get no new batch delay
}
