package scheduler

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// briefTimeout limits the calls that delay a stop. A later start or check finds out what they would have.
const briefTimeout = 3 * time.Second

var (
	// errKeyRefused means that the cluster rejected a key, such as a time from before a loss of records.
	errKeyRefused = errors.New("key refused")

	errSuspended = errors.New("this process was suspended for too long")
)

// attempt has the worker try t once. It returns an error if Run must end with it.
func (s *Scheduler) attempt(ctx context.Context, t task) error {
	s.plan.lastWasTrigger = t.triggered
	if t.triggered {
		s.cfg.Infof("cron %s: key %q was triggered", s.cfg.Name, t.key)
	}

	// The wait ends at the next time, so that the plan can drop this one.
	untilNext := time.Until(s.cfg.Schedule.Next(time.Now()))
	wait := max(untilNext.Round(time.Second), s.cfg.Timeout)

	// After this, another site may have completed the key, and its record may have expired.
	staleAt := s.cfg.Clock.Now().Add(wait + runs.MinRetention)

	result := s.worker.Attempt(ctx, Attempt{
		Key:     t.key,
		Trigger: t.trigger,
		Wait:    wait,
		Expired: func() bool { return s.plan.expired(t, time.Now()) },
		Start: func(ctx context.Context, record StartFunc) (runs.Run, bool, error) {
			if staleAt.Before(s.cfg.Clock.Now()) {
				return runs.Run{}, false, errSuspended
			}
			return s.start(ctx, t, record)
		},
	})

	if result.Outcome == Failed || result.Outcome == Interrupted {
		result.Run = s.recordAfter(ctx, result.Run)
	}

	s.notify(t, result)
	return s.handleResult(ctx, t, result)
}

// start records the start of t within the policy's limits. The lease keeps other schedulers from starting an attempt
// between its calls.
func (s *Scheduler) start(ctx context.Context, t task, record StartFunc) (runs.Run, bool, error) {
	// A later time may have completed during the wait for the lease.
	if !t.triggered {
		later, found, err := s.overtaken(ctx, runs.ScheduledTime(t.key))
		if err != nil || found {
			return later, false, err
		}
	}

	run, started, err := record(ctx, s.plan.optionsFor(t))
	if isInvalid(err) {
		err = errs.Errorf(errKeyRefused, "%v", err)
	}
	return run, started, err
}

// isInvalid reports whether the cluster rejected a request itself, rather than its sender.
func isInvalid(err error) bool {
	return errors.Is(err, leases.ErrInvalid) &&
		!errs.IsAny(err, leases.ErrLost, leases.ErrUnauthenticated, leases.ErrDenied)
}

// recordAfter returns a key's record after an attempt that did not complete it. If that cannot be read, the attempt
// counts as interrupted, and the next start returns the record.
func (s *Scheduler) recordAfter(ctx context.Context, attempt runs.Run) runs.Run {
	ctx, cancel := context.WithTimeout(ctx, briefTimeout)
	defer cancel()

	attempt.Outcome = runs.Interrupted
	r, _ := reread(ctx, s.client, s.cfg.Name, attempt)
	return r
}

// notify passes on a result that may need a hook.
func (s *Scheduler) notify(t task, r Result) {
	event := Event{Run: r.Run, TriggeredAt: t.trigger.At}
	switch {
	case r.Outcome == Completed:
		event.Run.Outcome = runs.Completed
		s.hooks.add(event)
	case r.Outcome.ran(), t.triggered && r.Run.GaveUp(): // the monitor finds scheduled times itself
		s.monitor.attemptEnded(event)
	}
}

// handleResult updates the plan, and logs what follows. It returns an error if Run must end with it.
func (s *Scheduler) handleResult(ctx context.Context, t task, r Result) error {
	name := s.cfg.Name

	switch {
	case r.Outcome == Skipped:
		s.plan.finish(t)

	case r.Outcome == Completed && r.Err != nil:
		s.cfg.Warnf("cron %s: completed key %q with an error: %s", name, t.key, errs.OneLine(r.Err))
		s.plan.finish(t)

	case r.Outcome == Completed:
		s.cfg.Infof("cron %s: completed key %q", name, t.key)
		s.plan.finish(t)

	case r.Fatal, r.Outcome.ran() && s.worker.Stopping():
		return r.Err

	case r.Outcome == Held && s.plan.expired(t, time.Now()): // the monitor reports it unless the holder completes it

	case r.Outcome == Held: // it queues again at once, in case the holder fails
		s.cfg.Infof("cron %s: key %q is still waiting for the lease; see coordd lease get %[1]s", name, t.key)

	case errors.Is(r.Err, runs.ErrPaused):
		s.awaitOperator(ctx, r.Err)

	case r.Run.Outcome == runs.Canceled:
		s.cfg.Warnf("cron %s: stopped key %q, because it was canceled", name, t.key)
		s.plan.finish(t)

	case errors.Is(r.Err, errKeyRefused):
		s.cfg.Warnf("cron %s: cannot start key %q: %s", name, t.key, errs.OneLine(r.Err))
		s.plan.postpone(t, time.Now())

	case !s.worker.Stopping():
		s.retryOrGiveUp(t, r)
	}
	return nil
}

// retryOrGiveUp handles a try that did not complete t.
func (s *Scheduler) retryOrGiveUp(t task, r Result) {
	cause := fmt.Sprintf("key %q is not completed: %s", t.key, errs.OneLine(r.Err))
	refused := r.Outcome == NotStarted && errors.Is(r.Err, runs.ErrNotRetried)
	if refused {
		cause = r.Run.String()
	}

	if r.Run.GaveUp() {
		s.cfg.Warnf("cron %s: %s; giving up after attempt %d", s.cfg.Name, cause, r.Run.Attempt)
		s.plan.finish(t)
		return
	}

	var wait time.Duration
	if refused || r.Outcome.ran() {
		wait = s.plan.retry(t, r.Run, r.Outcome.ran(), time.Now())
	} else {
		wait = s.plan.backOff(t, time.Now())
	}

	s.cfg.Warnf("cron %s: %s; retrying in %v", s.cfg.Name, cause, wait.Round(time.Millisecond))
}
