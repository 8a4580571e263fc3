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

// This file handles one attempt at a key that the plan has chosen. The worker acquires the job's
// lease, calls back to record the start in the cluster, and does the work. Its result then decides
// whether the plan moves on, retries the key or waits for an operator.
//
// A key names a piece of work that should complete once: a scheduled time, or a run that an operator
// has requested, which is called a trigger. The cluster keeps a record of each key's latest attempt.

// briefTimeout limits the calls that would delay a stop. They can be cut short, because a later start
// or check learns the same from the records.
const briefTimeout = 3 * time.Second

var (
	// errKeyRefused means that the cluster rejected a key, such as a time from before a loss of records.
	errKeyRefused = errors.New("key refused")

	// errSuspended means that a key was chosen so long ago that its record may have expired since.
	errSuspended = errors.New("this process was suspended for too long")
)

// attempt has the worker try t once. It returns an error if Run must end with it.
func (s *Scheduler) attempt(ctx context.Context, t task) error {
	s.plan.lastWasTrigger = t.triggered
	if t.triggered {
		s.cfg.Infof("cron %s: key %q was triggered", s.cfg.Name, t.key)
	}

	// Stop waiting for the lease at the next scheduled time, so that the plan can drop this one.
	untilNext := time.Until(s.cfg.Schedule.Next(time.Now()))
	wait := max(untilNext.Round(time.Second), s.cfg.Timeout)

	// If this host is suspended beyond staleAt, another site may have completed the key, and that
	// record may have expired. A start would then repeat the work. Every cluster keeps a record for at
	// least runs.MinRetention, and cfg.Clock keeps counting during a suspension.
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

	// Only the record says whether that was the last attempt, and when the retry is due.
	if result.Outcome == Failed || result.Outcome == Interrupted {
		result.Run = s.recordAfter(ctx, result.Run)
	}

	s.notify(t, result)
	return s.handleResult(ctx, t, result)
}

// start records the start of t within the policy's limits. The worker holds the lease, which keeps
// other schedulers from starting an attempt between the check and the start.
func (s *Scheduler) start(ctx context.Context, t task, record StartFunc) (runs.Run, bool, error) {
	// A later time may have completed during the wait for the lease. A trigger runs regardless.
	if !t.triggered {
		later, found, err := s.overtaken(ctx, runs.ScheduledTime(t.key))
		if err != nil {
			return runs.Run{}, false, err
		}
		if found {
			return later, false, nil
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

// recordAfter returns a key's record after an attempt that did not complete it. If that cannot be
// read, the attempt counts as interrupted, and the next start returns the record.
func (s *Scheduler) recordAfter(ctx context.Context, attempt runs.Run) runs.Run {
	ctx, cancel := context.WithTimeout(ctx, briefTimeout)
	defer cancel()

	attempt.Outcome = runs.Interrupted
	run, _ := reread(ctx, s.client, s.cfg.Name, attempt)
	return run
}

// notify passes on a result that may need a hook. A success goes straight to the hooks. Anything else
// goes to the monitor, which agrees with the other sites' monitors on which of them reports it.
func (s *Scheduler) notify(t task, result Result) {
	event := Event{Run: result.Run, TriggeredAt: t.trigger.At}

	if result.Outcome == Completed {
		event.Run.Outcome = runs.Completed
		s.hooks.add(event)
		return
	}

	// The monitor finds scheduled times by itself, but may miss a trigger that another site gave up.
	triggerGivenUp := t.triggered && result.Run.GaveUp()
	if result.Outcome.ran() || triggerGivenUp {
		s.monitor.attemptEnded(event)
	}
}

// handleResult updates the plan, and logs what follows. It returns an error if Run must end with it.
func (s *Scheduler) handleResult(ctx context.Context, t task, result Result) error {
	name := s.cfg.Name

	switch {
	case result.Outcome == Skipped:
		s.plan.finish(t)

	case result.Outcome == Completed && result.Err != nil:
		s.cfg.Warnf("cron %s: completed key %q with an error: %s", name, t.key, errs.OneLine(result.Err))
		s.plan.finish(t)

	case result.Outcome == Completed:
		s.cfg.Infof("cron %s: completed key %q", name, t.key)
		s.plan.finish(t)

	case result.Fatal:
		return result.Err

	case result.Outcome.ran() && s.worker.Stopping():
		return result.Err // the caller must learn that it leaves work unfinished

	case result.Outcome == Held && s.plan.expired(t, time.Now()):
		// Another client held the lease until a later time replaced this one. The plan will choose that
		// time. The monitor reports this one, unless the holder completes it.

	case result.Outcome == Held:
		// The plan is unchanged, so the worker queues for the lease again, in case the holder fails.
		s.cfg.Infof("cron %s: key %q is still waiting for the lease; see coordd lease get %[1]s", name, t.key)

	case errors.Is(result.Err, runs.ErrPaused):
		s.awaitOperator(ctx, result.Err)

	case result.Run.Outcome == runs.Canceled:
		s.cfg.Warnf("cron %s: stopped key %q, because it was canceled", name, t.key)
		s.plan.finish(t)

	case errors.Is(result.Err, errKeyRefused):
		s.cfg.Warnf("cron %s: cannot start key %q: %s", name, t.key, errs.OneLine(result.Err))
		s.plan.postpone(t, time.Now())

	case !s.worker.Stopping():
		s.retryOrGiveUp(t, result)
	}
	return nil
}

// retryOrGiveUp handles a try that did not complete t.
func (s *Scheduler) retryOrGiveUp(t task, result Result) {
	// The cluster refuses a start if the key has no attempts left, or after a failure that this
	// scheduler has not waited for. The earlier attempt is then the cause.
	refused := result.Outcome == NotStarted && errors.Is(result.Err, runs.ErrNotRetried)
	cause := fmt.Sprintf("key %q is not completed: %s", t.key, errs.OneLine(result.Err))
	if refused {
		cause = result.Run.String()
	}

	if result.Run.GaveUp() {
		s.cfg.Warnf("cron %s: %s; giving up after attempt %d", s.cfg.Name, cause, result.Run.Attempt)
		s.plan.finish(t)
		return
	}

	// After an attempt at any site, its record determines the delay. Otherwise the start itself failed.
	var wait time.Duration
	ranHere := result.Outcome.ran()
	if refused || ranHere {
		wait = s.plan.retry(t, result.Run, ranHere, time.Now())
	} else {
		wait = s.plan.backOff(t, time.Now())
	}

	s.cfg.Warnf("cron %s: %s; retrying in %v", s.cfg.Name, cause, wait.Round(time.Millisecond))
}
