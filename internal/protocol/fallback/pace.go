package fallback

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// busyLeases is the number of leases from which all of a shard's writes are paced, not only routine renewals.
	busyLeases = 8
	// maxWriteInterval limits routine renewals to 2.5 writes per second in each shard.
	maxWriteInterval = 400 * time.Millisecond
	// maxBurst is how long a node may keep writing a shard before it pauses.
	// The pause lets a node that is further from the arbiter win a CAS.
	maxBurst = 1500 * time.Millisecond
	// contentionWindow is how long a shard counts as contended after another node wrote it. It
	// spans two polls.
	contentionWindow = 2 * pollWithLeases
)

// writeInterval returns how long after a write the routine renewals of a TTL wait for the next one.
// It is well below the client's request timeout.
func writeInterval(ttl time.Duration) time.Duration { return min(maxWriteInterval, ttl/25) }

func (s *Shard) busy() bool { return len(s.view.Leases) >= busyLeases }

// burstPause lasts until another node's stale write has failed and its retry is on the way.
func (s *Shard) burstPause() time.Duration {
	return max(maxWriteInterval, s.roundTrip+maxWriteInterval/2)
}

// nextWrite returns the earliest time at which the queued ops may be written. Writes are paced so that
// renewals share them and other nodes can write too (V18).
func (s *Shard) nextWrite(now clock.Instant) clock.Instant {
	if s.wroteAt.Sub(s.burstFrom) >= maxBurst {
		return s.wroteAt.Add(s.burstPause())
	}
	if len(s.queue) >= maxBatch { // a full write gains nothing by waiting
		return now
	}

	wait := maxWriteInterval
	for _, req := range s.queue {
		if s.routine(req, now) {
			wait = min(wait, writeInterval(s.Find(req.op.Name).TTL))
		} else if !s.busy() {
			return now
		} else {
			// A node that lost the last CAS needs one round trip to retry. Back-to-back writes would
			// starve it.
			wait = min(wait, s.roundTrip)
		}
	}
	return min(s.wroteAt.Add(wait), s.nextExpiry)
}

// routine reports whether req extends a lease that has plenty of time left. That is unknown for the
// first renewal or reclaim after a grant or takeover.
func (s *Shard) routine(req *request, now clock.Instant) bool {
	seen := s.known[req.op.Name]
	return extends(req.op) && seen.renewed && now.Sub(seen.first) < seen.lease.TTL/2
}

// readFirst reports whether the cache is probably stale. A read costs much less than the rejected
// write that it saves. The queue must not be empty.
func (s *Shard) readFirst(now clock.Instant) bool {
	urgent := func(req *request) bool { return extends(req.op) && !s.routine(req, now) }
	return s.busy() && now.Before(s.contendedUntil) && s.confirmed <= s.queue[0].after &&
		!slices.ContainsFunc(s.queue, urgent)
}

// extends reports whether op keeps a held lease alive.
func extends(op table.Op) bool { return op.Kind == table.KindRenew || op.Kind == table.KindReclaim }

// queueAhead puts one renewal or reclaim of each lease before the rest of a long queue, so that a flood
// delays only its own leases (V18). It reports whether it queued req.
func (s *Shard) queueAhead(req *request) bool {
	name := req.op.Name
	quota := req.op.Quota
	done := req.done
	switch {
	case !extends(req.op) || s.ahead[name]:
		return false
	case s.Find(name) == nil && (req.op.Kind == table.KindRenew || s.aheadOf[quota] >= maxBatch/4):
		return false // a client can make up any number of these
	}

	s.queue = slices.Insert(s.queue, min(len(s.ahead), len(s.queue)), req)
	s.ahead[name] = true
	s.aheadOf[quota]++
	req.done = func(res table.Result, err error) {
		delete(s.ahead, name)
		s.aheadOf[quota]--
		if s.aheadOf[quota] == 0 {
			delete(s.aheadOf, quota)
		}
		done(res, err)
	}
	return true
}

// renewing reports whether a renewal or reclaim is queued or in flight.
func (s *Shard) renewing() bool {
	match := func(req *request) bool { return extends(req.op) }
	return slices.ContainsFunc(s.queue, match) || s.inflight != nil && slices.ContainsFunc(s.inflight.requests, match)
}

// shed rejects the queued ops for which check returns an error.
func (s *Shard) shed(check func(table.Op) error) {
	queue := s.queue
	s.queue = nil
	for _, req := range queue {
		if err := check(req.op); err != nil {
			req.reject(err)
		} else {
			s.queue = append(s.queue, req)
		}
	}
}

// postpone takes back the action that Next returned. The driver must not have started it.
func (s *Shard) postpone(now clock.Instant) {
	f := s.end(now)
	s.requeue(f, f.requests)
	s.batching = true // the ops have waited already
}
