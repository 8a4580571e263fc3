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

// cancelCheckTimeout is short, because the next start of a key also finds out that it is canceled.
const cancelCheckTimeout = 3 * time.Second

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
		Start: func(ctx context.Context, record StartFunc) (runs.Run, bool, error) {
			if staleAt.Before(s.cfg.Clock.Now()) {
				return runs.Run{}, false, errSuspended
			}
			return s.start(ctx, t, record)
		},
	})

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

	run, started, err := record(ctx, runs.StartOptions{MaxAttempts: s.plan.MaxAttempts, Trigger: t.trigger.ID})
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

// notify queues the hooks that follow from a result.
func (s *Scheduler) notify(t task, r Result) {
	if !t.triggered && r.Outcome.ran() {
		s.notifier.movedOn(s.plan.job.Recent, t.key)
	}

	event := Event{Run: r.Run, TriggeredAt: t.trigger.At}
	switch {
	case r.Outcome == Completed:
		s.notifier.completed(event)
	case r.Run.Last && r.Outcome != Skipped:
		s.notifier.gaveUp(event)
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

	case r.Outcome == Held: // it queues again at once, in case the holder fails
		s.cfg.Infof("cron %s: key %q is still waiting for the lease; see coordd lease get %[1]s", name, t.key)

	case errors.Is(r.Err, runs.ErrPaused):
		s.awaitOperator(ctx, r.Err)

	case s.wasCanceled(ctx, t, r.Err):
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
	if r.Outcome == NotStarted && errors.Is(r.Err, runs.ErrNotRetried) {
		cause = r.Run.String()
	}

	delay, again := s.plan.fail(t, r.Run.Attempt, time.Now())
	if !again {
		s.cfg.Warnf("cron %s: %s; giving up after %d attempts", s.cfg.Name, cause, r.Run.Attempt)
		return
	}
	s.cfg.Warnf("cron %s: %s; retrying in %v", s.cfg.Name, cause, delay.Round(time.Millisecond))
}

// wasCanceled reports whether an attempt is known to have ended with err because an operator canceled it.
func (s *Scheduler) wasCanceled(ctx context.Context, t task, err error) bool {
	notHeld, ok := errors.AsType[*leases.NotHeldError](err)
	if !ok || notHeld.Reason != leases.ReasonBroken {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, cancelCheckTimeout)
	defer cancel()

	r, _ := s.client.GetRun(ctx, s.cfg.Name, t.key)
	return r.Outcome == runs.Canceled
}
