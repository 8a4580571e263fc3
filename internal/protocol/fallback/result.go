package fallback

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// This file handles the results of a Shard's actions: the reads and compare-and-swap (CAS) writes of
// its register in the arbiter. A write can end in four ways:
//
//   - It succeeded, so its ops are complete.
//   - It conflicted with another node's write, so its ops are applied again to the new content.
//   - It failed without effect, so its ops are rejected.
//   - Its outcome is unknown, and so is that of the ops that changed something.
//
// In the last two cases, renewals and reclaims may stay queued, because they are safe to repeat. (A
// reclaim restores a lease after a takeover from Raft.)
//
// Actions are numbered in the order that they start. A result counts only for the requests that
// arrived before its action started, because it may lack a write that preceded a later request.

const (
	// maxRetryPeriod limits the retries of a renewal, because its client may be gone.
	maxRetryPeriod = 5 * time.Second

	// maxRenewalBackoff limits the wait after a conflict while renewals are queued. Two tries must
	// fit into the pause that the winning node makes after a burst of writes (see burstPause).
	maxRenewalBackoff = maxWriteInterval / 5
)

// Loaded reports the result of a Load. began must be a time between the call of Next and sending
// the request, and now a time after the response. It returns the changes to cached leases.
func (s *Shard) Loaded(began, now clock.Instant, reg arbiter.Register, err error) []Event {
	action := s.end(now)
	if err != nil {
		s.failed(now, action, err)
		return nil
	}
	if reg.Version < s.newest { // versions only grow, unless the store has lost writes
		s.failed(now, action, rolledBack(s.index, s.newest, reg))
		return nil
	}

	s.failures = 0
	return s.observe(began, now, action.number, reg)
}

// Swapped reports the result of a Swap. began, now and the events are as for Loaded.
func (s *Shard) Swapped(began, now clock.Instant, err error) []Event {
	action := s.end(now)
	err = action.resolve(err)
	if err == nil {
		return s.written(began, now, action)
	}

	// A conflict also returns the register, so it serves as a read. If it shows an older version
	// than this node has seen, the register was rolled back, and the write counts as failed.
	var conflict *arbiter.ConflictError
	if errors.As(err, &conflict) && conflict.Found.Version >= s.newest {
		s.conflicted(now, action)
		return s.observe(began, now, action.number, conflict.Found)
	}

	if hadNoEffect(err) {
		s.failed(now, action, err)
	} else {
		s.outcomeUnknown(now, action, err)
	}
	return nil
}

// resolve turns the unknown outcome of a write into a success (nil) or a conflict, if the store has
// seen the version that the write would create. It returns any other err unchanged.
func (a *pendingAction) resolve(err error) error {
	var unknown *arbiter.UnknownError
	if !errors.As(err, &unknown) || unknown.Found.Version != a.from+1 {
		return err
	}

	// Only one CAS from a version can succeed, and the nonce shows whether it was this one.
	if unknown.Found.Nonce == a.nonce {
		return nil
	}
	return &arbiter.ConflictError{Key: unknown.Key, From: a.from, Found: unknown.Found}
}

// hadNoEffect reports whether a write that returned err is certain not to take effect.
func hadNoEffect(err error) bool {
	return errors.Is(err, arbiter.ErrConflict) || errors.Is(err, arbiter.ErrUnreachable) ||
		errors.Is(err, arbiter.ErrTooLarge) || errors.Is(err, arbiter.ErrInvalid)
}

// written handles a successful write.
func (s *Shard) written(began, now clock.Instant, action *pendingAction) []Event {
	s.conflicts = 0
	s.failures = 0
	s.newest = action.from + 1
	s.recordWrite(began, now)

	// If the cluster has moved to another epoch meanwhile, Serve has cleared the cache. It must
	// stay empty, because the written table belongs to the old epoch.
	var events []Event
	if action.epoch == s.cfg.Epoch {
		s.version = s.newest
		s.decodeErr = nil
		s.confirm(began, now, action.number)
		events = s.setView(now, action.table.Shard(), action.table)
	}

	for _, req := range action.requests {
		if req.result.Outcome == table.Reclaimed {
			s.reclaimed[req.op.Name] = true // only a name's first reclaim bypasses the rate limits
		}
		req.respond()
	}

	s.completeReads(action.number, nil)
	return events
}

// confirm records that the action with the given number has shown the register's current version.
func (s *Shard) confirm(began, now clock.Instant, number uint64) {
	s.confirmedBy = number
	s.confirmedAt = began
	s.lastRead = now
}

// observe updates the cache with the register that a read or a conflicting write returned. number
// identifies that action.
func (s *Shard) observe(began, now clock.Instant, number uint64, reg arbiter.Register) []Event {
	s.newest = reg.Version
	if s.checkServing() != nil {
		return nil
	}

	s.confirm(began, now, number)
	if s.cacheValid && reg.Version == s.version {
		s.completeReads(number, s.decodeErr)
		return nil
	}

	if s.cacheValid { // so the new version is another node's
		s.contendedUntil = now.Add(contentionWindow)
	}
	s.cacheValid = true
	s.writeUnknown = false
	s.version = reg.Version

	found, err := table.DecodeShard(reg.Data)
	if err != nil {
		s.decodeErr = unavailable(s.index, unreadable(reg.Version, err))
		s.nextExpiry = never
		s.completeReads(number, s.decodeErr)
		return nil
	}
	s.decodeErr = nil

	// A later epoch means that this node's has ended, for example because a failback to Raft has
	// sealed the shard. A write would now change leases that are served elsewhere. (rules.On is
	// always true outside tests.)
	if s.rules.On(rules.OpEpoch) && found.Epoch > s.cfg.Epoch {
		s.supersededBy = found.Epoch
		s.rejectAll(s.supersededError())
		return nil
	}

	// A register from an earlier epoch is brought up to this one, which drops its leases if Raft
	// has served since. The next write stores that. This node wrote no table, hence the nil.
	view := table.MoveShard(s.rules, found, s.cfg.Epoch, s.cfg.RaftEpoch)
	events := s.setView(now, view, nil)
	s.completeReads(number, nil)
	return events
}

// conflicted returns a batch to the front of the queue after another node's write has won.
func (s *Shard) conflicted(now clock.Instant, action *pendingAction) {
	s.requeue(action, action.requests)

	// A stale cache explains the first conflict. More in a row mean that nodes are competing.
	s.conflicts++
	if s.conflicts > 1 {
		backoff := conflictBackoff(s.conflicts - 1)
		if s.renewing() {
			backoff = min(backoff, maxRenewalBackoff)
		}
		s.retryAt = now.Add(jitter(s.nonce(), backoff))
	}

	// In a shard with many leases, the winner pauses for one round trip (see nextWrite). Skip the
	// batch delay, so that the retry falls into that pause.
	if s.busy() {
		s.batching = true
	}
}

// requeue puts requests at the front of the queue, or rejects them if action's epoch has ended.
func (s *Shard) requeue(action *pendingAction, requests []*request) {
	if action.epoch == s.cfg.Epoch {
		s.queue = append(requests, s.queue...)
		return
	}

	for _, req := range requests {
		req.reject(s.epochEndedError(action.epoch))
	}
}

// outcomeUnknown handles a write that may have taken effect, or may still do so. It retries the ops
// that changed nothing or are safe to repeat, and tells the others that their outcome is unknown.
func (s *Shard) outcomeUnknown(now clock.Instant, action *pendingAction, err error) {
	// The register's version is now unknown. Read it even if no op is left, unless the epoch has
	// ended.
	s.cacheValid = false
	s.writeUnknown = action.epoch == s.cfg.Epoch

	var retried, abandoned []*request
	for _, req := range action.requests {
		if !req.changes {
			retried = append(retried, req)
			continue
		}

		req.noteFailure(now)
		if s.mayRetry(req, now, err) {
			req.unknown = true // a later rejection must not claim that nothing has changed
			retried = append(retried, req)
		} else {
			abandoned = append(abandoned, req)
		}
	}

	s.requeue(action, retried)
	s.backOff(now)

	for _, req := range abandoned {
		req.done(table.Result{}, fmt.Errorf("%w: shard %d: %w", leases.ErrUnknownOutcome, s.index, err))
	}
}

// failed handles an action that failed without effect. It rejects or retries the action's own ops,
// and the requests that were already waiting when it started.
func (s *Shard) failed(now clock.Instant, action *pendingAction, err error) {
	err = unavailable(s.index, err)
	waiting := s.dequeueBefore(action.number)

	var retried []*request
	for _, req := range slices.Concat(action.requests, waiting) {
		req.noteFailure(now)
		if s.mayRetry(req, now, err) {
			retried = append(retried, req)
		} else {
			req.reject(err)
		}
	}

	s.requeue(action, retried)
	s.backOff(now)
	s.completeReads(action.number, err)
}

// noteFailure starts req's retry period, unless an earlier failure has done so.
func (req *request) noteFailure(now clock.Instant) {
	if req.failedAt == 0 {
		req.failedAt = now
	}
}

// mayRetry reports whether req stays queued after err. Only a renewal or reclaim does. An error
// would make its client back off and change nodes, which is worth the delay only if the arbiter
// does not respond to this node at all.
func (s *Shard) mayRetry(req *request, now clock.Instant, err error) bool {
	if !extends(req.op) || !s.responsive {
		return false
	}

	inRetryPeriod := now.Sub(req.failedAt) < maxRetryPeriod
	return inRetryPeriod && errs.IsAny(err, arbiter.ErrUnreachable, arbiter.ErrUnknown)
}

// backOff delays the next action after a failure.
func (s *Shard) backOff(now clock.Instant) {
	s.failures++
	backoff := failureBackoff(s.failures)
	if s.responsive && s.renewing() { // a few failures in a row must not outlast a lease
		backoff = min(backoff, maxWriteInterval)
	}

	s.retryAt = now.Add(halfJitter(s.nonce(), backoff))
}

// dequeueBefore removes and returns the ops that arrived before the given action started.
func (s *Shard) dequeueBefore(number uint64) []*request {
	var earlier, later []*request
	for _, req := range s.queue {
		if req.arrivedBefore(number) {
			earlier = append(earlier, req)
		} else {
			later = append(later, req)
		}
	}

	s.queue = later
	return earlier
}

// completeReads completes the reads that arrived before the given action started.
func (s *Shard) completeReads(number uint64, err error) {
	var earlier, later []read
	for _, r := range s.reads {
		if r.arrivedAfter < number { // the latest action at its arrival was an earlier one
			earlier = append(earlier, r)
		} else {
			later = append(later, r)
		}
	}

	s.reads = later
	for _, r := range earlier {
		r.done(err)
	}
}
