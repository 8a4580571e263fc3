package fallback

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases/clock"
)

// This file paces a Shard's writes to the arbiter, and orders its queue when that is long (V18).
//
// Writing each op at once has two faults. The number of writes would grow with the number of leases,
// until the arbiter could not keep up with their renewals. And a node that writes back to back wins
// every compare-and-swap (CAS), because the others' cached versions are always stale. So renewals
// that are not urgent wait to share a write, and a node leaves gaps in which others can write.

const (
	// busyLeases is the number of leases from which all of a shard's writes are paced, and not only
	// those of routine renewals.
	busyLeases = 8

	// maxWriteInterval limits routine renewals to 2.5 writes per second in each shard.
	maxWriteInterval = 400 * time.Millisecond

	// maxBurst is how long a node may keep writing a shard before it pauses. The pause lets a node
	// that is further from the arbiter win a CAS.
	maxBurst = 1500 * time.Millisecond

	// contentionWindow is how long a shard counts as contended after another node wrote it. It
	// spans two polls.
	contentionWindow = 2 * pollWithLeases

	// maxMissingAhead is the number of a quota's ops at the front of a long queue from which its
	// reclaims of missing leases no longer join them.
	maxMissingAhead = maxBatch / 4
)

// extends reports whether op keeps a held lease alive. A renewal does, and so does a reclaim, with
// which a holder restores its lease after a takeover.
func extends(op table.Op) bool { return op.Kind == table.KindRenew || op.Kind == table.KindReclaim }

// writeInterval returns how long after a write the routine renewals of a TTL wait for the next one.
// A renewal is routine if its lease has plenty of time left (see Shard.routine). The interval is
// well below the client's request timeout: 200 ms for a TTL of 5 s, and 400 ms from 10 s.
func writeInterval(ttl time.Duration) time.Duration { return min(maxWriteInterval, ttl/25) }

// busy reports whether the shard has so many leases that all its writes are paced.
func (s *Shard) busy() bool { return len(s.view.Leases) >= busyLeases }

// recordWrite records the times of a successful write. One that follows a pause starts a new burst.
func (s *Shard) recordWrite(began, now clock.Instant) {
	if began.Sub(s.wroteAt) >= maxWriteInterval {
		s.burstFrom = now
	}

	s.wroteAt = now
	s.roundTrip = now.Sub(began)
}

// burstPause returns the length of the pause after a burst. In that time, another node's stale write
// can fail and its retry can start.
func (s *Shard) burstPause() time.Duration {
	return max(maxWriteInterval, s.roundTrip+maxWriteInterval/2)
}

// nextWrite returns the earliest time at which the queued ops may be written.
func (s *Shard) nextWrite(now clock.Instant) clock.Instant {
	burstLength := s.wroteAt.Sub(s.burstFrom) // how long this node has written without a pause
	if burstLength >= maxBurst {
		return s.wroteAt.Add(s.burstPause())
	}
	if len(s.queue) >= maxBatch { // a full write gains nothing by waiting
		return now
	}

	// The most urgent op decides how long after the last write the next one starts.
	wait := maxWriteInterval
	for _, req := range s.queue {
		switch {
		case s.routine(req, now):
			wait = min(wait, writeInterval(s.Find(req.op.Name).TTL))
		case s.busy():
			// A node that lost the last CAS needs one round trip to retry. Back-to-back writes would
			// starve it.
			wait = min(wait, s.roundTrip)
		default:
			return now
		}
	}

	// Do not wait beyond the time at which a lease expires.
	return min(s.wroteAt.Add(wait), s.nextExpiry)
}

// routine reports whether req extends a lease that has more than half of its TTL left. That is
// unknown for the first renewal or reclaim after a grant or takeover, which is therefore urgent.
func (s *Shard) routine(req *request, now clock.Instant) bool {
	seen := s.known[req.op.Name]
	if !extends(req.op) || !seen.renewed {
		return false
	}

	sinceRenewal := now.Sub(seen.first) // first is when this node saw the latest renewal
	return sinceRenewal < seen.lease.TTL/2
}

// readFirst reports whether to refresh the cache before writing, because it is probably stale. A
// read costs much less than the rejected write that it saves. The queue must not be empty.
func (s *Shard) readFirst(now clock.Instant) bool {
	contended := s.busy() && now.Before(s.contendedUntil) // another node has written recently
	readSinceArrival := s.queue[0].arrivedBefore(s.confirmedBy)
	if !contended || readSinceArrival {
		return false
	}

	// An urgent renewal has no time for the extra round trip.
	urgent := func(req *request) bool { return extends(req.op) && !s.routine(req, now) }
	return !slices.ContainsFunc(s.queue, urgent)
}

// mayQueueAhead reports whether op may go before the rest of a long queue. One renewal or reclaim of
// each lease may, so that a flood of ops delays only its own leases.
func (s *Shard) mayQueueAhead(op table.Op) bool {
	if !extends(op) || s.ahead[op.Name] {
		return false
	}
	if s.Find(op.Name) != nil {
		return true
	}

	// A client can make up any number of ops on leases that are not in the cache. Only reclaims
	// have a good reason for that, and they are limited.
	return op.Kind == table.KindReclaim && s.aheadOf[op.Quota] < maxMissingAhead
}

// queueAhead inserts req behind the other ops that went ahead. Until it completes, it counts in
// s.ahead by name and in s.aheadOf by quota, which mayQueueAhead limits.
func (s *Shard) queueAhead(req *request) {
	name := req.op.Name
	quota := req.op.Quota

	position := min(len(s.ahead), len(s.queue)) // s.ahead also counts ops in flight
	s.queue = slices.Insert(s.queue, position, req)
	s.ahead[name] = true
	s.aheadOf[quota]++

	done := req.done
	req.done = func(result table.Result, err error) {
		delete(s.ahead, name)
		s.aheadOf[quota]--
		if s.aheadOf[quota] == 0 {
			delete(s.aheadOf, quota)
		}

		done(result, err)
	}
}

// renewing reports whether a renewal or reclaim is queued or in flight.
func (s *Shard) renewing() bool {
	extendsLease := func(req *request) bool { return extends(req.op) }
	if slices.ContainsFunc(s.queue, extendsLease) {
		return true
	}
	return s.inflight != nil && slices.ContainsFunc(s.inflight.requests, extendsLease)
}

// shed rejects the queued ops for which check returns an error.
func (s *Shard) shed(check func(table.Op) error) {
	queue := s.queue
	s.queue = nil

	for _, req := range queue {
		if err := check(req.op); err != nil {
			req.reject(err)
			continue
		}
		s.queue = append(s.queue, req)
	}
}
