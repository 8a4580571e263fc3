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

// Next returns the action to perform now, if any, and the latest time to call Next again.
func (s *Shard) Next(now clock.Instant) (Action, clock.Instant) {
	if s.inflight != nil || s.checkServing() != nil {
		return nil, never
	}

	s.prepare(now)
	if now.Before(s.retryAt) {
		return nil, s.retryAt
	}
	if !s.usable {
		if len(s.queue) > 0 || len(s.reads) > 0 || s.lost || !now.Before(s.nextPoll()) {
			return s.load(), never
		}
		return nil, s.nextPoll()
	}
	if len(s.queue) > 0 {
		if at := s.batchDeadline(now); now.Before(at) && len(s.queue) < maxBatch {
			return nil, at
		}
		switch at := s.nextWrite(now); {
		case now.Before(at) && (len(s.reads) == 0 || s.delayReads):
			return nil, at
		case now.Before(at), s.readFirst(now):
			return s.load(), never
		}
		if a := s.batch(now); a != nil {
			return a, never
		}
	}
	if len(s.queue) > 0 || len(s.reads) > 0 || !now.Before(s.nextPoll()) {
		return s.load(), never
	}
	return s.nextWhenIdle(now)
}

// nextWhenIdle is Next for a shard without requests, whose only work is to expire leases.
func (s *Shard) nextWhenIdle(now clock.Instant) (Action, clock.Instant) {
	if !now.Before(s.nextExpiry) {
		// Read first: that is cheaper than a CAS that conflicts with a renewal on another node.
		if s.confirmedAt.Before(s.nextExpiry) {
			return s.load(), never
		}
		if a := s.batch(now); a != nil {
			return a, never
		}
		s.nextExpiry = now.Add(pollWithLeases) // nothing expired
	}
	return nil, min(s.nextPoll(), s.nextExpiry)
}

// prepare updates the state that depends on when the driver asks for an action.
func (s *Shard) prepare(now clock.Instant) {
	s.batching = s.batching && len(s.queue) > 0
	if !s.started { // stagger the first poll across shards and nodes
		s.servedFrom = now
		s.started, s.lastRead = true, now.Add(-jitter(s.nonce(), pollWithLeases))
	}
}

// nextRefresh returns when the shard needs an action even without ops or reads.
func (s *Shard) nextRefresh(now clock.Instant) clock.Instant {
	if s.checkServing() != nil {
		return never
	}
	switch s.prepare(now); {
	case s.usable:
		return min(s.nextPoll(), s.nextExpiry)
	case s.lost:
		return now
	}
	return s.nextPoll()
}

// batchDeadline starts the batch delay if necessary and returns when it ends.
func (s *Shard) batchDeadline(now clock.Instant) clock.Instant {
	if !s.batching {
		s.batching, s.batchUntil = true, now.Add(batchDelay)
	}
	return s.batchUntil
}

// nextPoll returns the time of the next background read.
func (s *Shard) nextPoll() clock.Instant {
	switch {
	case len(s.awaited) > 0:
		return s.lastRead.Add(s.waiterPoll())
	case len(s.view.Leases) > 0 || !s.usable:
		return s.lastRead.Add(pollWithLeases)
	case s.mayMissInstall():
		return s.lastRead.Add(pollWithLeases)
	}
	return never
}

// waiterPoll returns the time between reads while clients wait. Only a read shows a release on another node, and
// many leases last just milliseconds. So the interval is the age of the newest lease with waiters: it doubles with
// each read, and a lease that is held for long soon costs no extra ones.
func (s *Shard) waiterPoll() time.Duration {
	if s.awaitedGrant == 0 {
		return pollWithWaiters
	}

	age := s.lastRead.Sub(s.awaitedGrant)
	return min(max(age, minPollWithWaiters), pollWithWaiters)
}

func (s *Shard) load() Action {
	s.begin(pendingAction{})
	return Load{}
}

func (s *Shard) begin(f pendingAction) {
	s.actions++
	f.number = s.actions
	f.epoch = s.cfg.Epoch
	s.inflight = &f
}

// end clears and returns the in-flight action. Ops that queued behind it skip the batch delay.
func (s *Shard) end(now clock.Instant) *pendingAction {
	f := s.inflight
	s.inflight = nil
	s.batching = len(s.queue) > 0
	s.batchUntil = now
	return f
}

// Loaded reports the result of a Load. began must be a time between the call of Next and sending
// the request, and now a time after the response.
func (s *Shard) Loaded(began, now clock.Instant, reg arbiter.Register, err error) []Event {
	f := s.end(now)
	if err == nil && reg.Version < s.newest {
		err = rolledBack(s.index, s.newest, reg)
	}
	if err != nil {
		s.failed(now, f, err)
		return nil
	}
	s.failures = 0
	return s.observe(began, now, f.number, reg)
}

// Swapped reports the result of a Swap. began and now are as for Loaded.
func (s *Shard) Swapped(began, now clock.Instant, err error) []Event {
	f := s.end(now)
	var conflict *arbiter.ConflictError
	var unknown *arbiter.UnknownError
	if errors.As(err, &unknown) && unknown.Found.Version == f.from+1 {
		// Only one CAS from our base version can succeed, so the nonce decides the outcome.
		if err = nil; unknown.Found.Nonce != f.nonce {
			err = &arbiter.ConflictError{Key: unknown.Key, From: f.from, Found: unknown.Found}
		}
	}

	switch {
	case err == nil:
		return s.written(began, now, f)
	case errors.As(err, &conflict) && conflict.Found.Version >= s.newest:
		s.retry(now, f)
		return s.observe(began, now, f.number, conflict.Found)
	case errors.Is(err, arbiter.ErrConflict), errors.Is(err, arbiter.ErrUnreachable),
		errors.Is(err, arbiter.ErrTooLarge), errors.Is(err, arbiter.ErrInvalid):
		s.failed(now, f, err)
	default:
		s.outcomeUnknown(now, f, err)
	}
	return nil
}

// written handles a successful write.
func (s *Shard) written(began, now clock.Instant, f *pendingAction) (events []Event) {
	s.conflicts = 0
	s.failures = 0
	s.newest = f.from + 1
	if began.Sub(s.wroteAt) >= maxWriteInterval {
		s.burstFrom = now
	}

	s.wroteAt, s.roundTrip = now, now.Sub(began)
	if f.epoch == s.cfg.Epoch { // otherwise the cache was cleared
		s.version, s.found, s.decodeErr = s.newest, f.table.Shard(), nil
		s.confirmed = f.number
		s.confirmedAt = began
		s.lastRead = now
		events = s.setView(now, s.found, f.table)
	}

	for _, a := range f.requests {
		if a.result.Outcome == table.Reclaimed {
			s.reclaimed[a.op.Name] = true
		}
		a.respond()
	}

	s.completeReads(f.number, nil)
	return events
}

// observe processes the register returned by the action with the given number.
func (s *Shard) observe(began, now clock.Instant, number uint64, reg arbiter.Register) (events []Event) {
	s.newest = reg.Version
	if s.checkServing() != nil {
		return nil
	}

	s.confirmed = number
	s.confirmedAt = began
	s.lastRead = now
	if s.usable && reg.Version != s.version {
		s.contendedUntil = now.Add(contentionWindow)
	}
	if !s.usable || reg.Version != s.version {
		s.usable = true
		s.lost = false
		s.version = reg.Version
		s.found, s.decodeErr = table.DecodeShard(reg.Data)
		switch {
		case s.decodeErr != nil:
			s.decodeErr = unavailable(s.index, unreadable(reg.Version, s.decodeErr))
			s.nextExpiry = never
		case s.rules.On(rules.OpEpoch) && s.found.Epoch > s.cfg.Epoch:
			s.supersededBy = s.found.Epoch
			s.rejectAll(s.supersededError())
			return nil
		default:
			events = s.setView(now, table.MoveShard(s.rules, s.found, s.cfg.Epoch, s.cfg.RaftEpoch), nil)
		}
	}

	s.completeReads(number, s.decodeErr)
	return events
}

// retry returns a batch to the front of the queue after a conflict.
func (s *Shard) retry(now clock.Instant, f *pendingAction) {
	s.requeue(f, f.requests)
	s.conflicts++
	if s.conflicts > 1 {
		backoff := conflictBackoff(s.conflicts - 1)
		if s.renewing() { // two tries must fit into the pause after the winner's burst
			backoff = min(backoff, maxWriteInterval/5)
		}
		s.retryAt = now.Add(jitter(s.nonce(), backoff))
	}
	s.batching = s.batching || s.busy() // skip the batch delay, to retry while the winner pauses
}

func (s *Shard) requeue(f *pendingAction, requests []*request) {
	if f.epoch == s.cfg.Epoch {
		s.queue = append(requests, s.queue...)
		return
	}
	for _, a := range requests {
		a.reject(s.epochEndedError(f.epoch))
	}
}

// outcomeUnknown fails the ops that may take effect, unless they are safe to repeat, and retries the others.
func (s *Shard) outcomeUnknown(now clock.Instant, f *pendingAction, err error) {
	s.usable = false
	s.lost = f.epoch == s.cfg.Epoch
	var retried, changed []*request
	for _, a := range f.requests {
		if a.changes && !s.mayRetry(a, now, err) {
			changed = append(changed, a)
		} else {
			a.unknown = a.unknown || a.changes
			retried = append(retried, a)
		}
	}

	s.requeue(f, retried)
	s.backOff(now)
	for _, a := range changed {
		a.done(table.Result{}, fmt.Errorf("%w: shard %d: %w", leases.ErrUnknownOutcome, s.index, err))
	}
}

// failed rejects or retries the requests that depended on an action that failed without effect.
func (s *Shard) failed(now clock.Instant, f *pendingAction, err error) {
	err = unavailable(s.index, err)
	var retried []*request
	for _, a := range slices.Concat(f.requests, s.dequeueBefore(f.number)) {
		if s.mayRetry(a, now, err) {
			retried = append(retried, a)
		} else {
			a.reject(err)
		}
	}
	s.requeue(f, retried)
	s.backOff(now)
	s.completeReads(f.number, err)
}

// mayRetry reports whether a renewal or reclaim stays queued after err. An error makes its client back off and
// change nodes, which is worth the delay only if the arbiter does not respond to this node.
func (s *Shard) mayRetry(req *request, now clock.Instant, err error) bool {
	if req.failedAt == 0 {
		req.failedAt = now
	}
	return extends(req.op) && s.responsive && now.Sub(req.failedAt) < maxRetryPeriod &&
		errs.IsAny(err, arbiter.ErrUnreachable, arbiter.ErrUnknown)
}

func (s *Shard) backOff(now clock.Instant) {
	s.failures++
	d := failureBackoff(s.failures)
	if s.responsive && s.renewing() { // a few failures in a row must not outlast a lease
		d = min(d, maxWriteInterval)
	}
	s.retryAt = now.Add(d/2 + jitter(s.nonce(), d/2))
}

// dequeueBefore removes and returns the requests that arrived before the given action started.
func (s *Shard) dequeueBefore(number uint64) (served []*request) {
	var left []*request
	for _, a := range s.queue {
		if a.after < number {
			served = append(served, a)
		} else {
			left = append(left, a)
		}
	}
	s.queue = left
	return served
}

// completeReads completes the reads that arrived before the given action started.
func (s *Shard) completeReads(number uint64, err error) {
	var served, left []read
	for _, r := range s.reads {
		if r.after < number {
			served = append(served, r)
		} else {
			left = append(left, r)
		}
	}
	s.reads = left
	for _, r := range served {
		r.done(err)
	}
}
