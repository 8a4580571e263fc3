package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/scheduler"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// The scheduler decides which scheduled time to run, and names it with a key. This file makes one
// attempt at that key: it acquires the job's lease, records the start in the cluster, calls the
// application's function, records the result and releases the lease. The scheduler decides on retries
// from the outcome.

// Attempt calls the function at most once. If the lease is lost before that, it queues again for the
// rest of a.Wait.
func (w *cronWorker) Attempt(_ context.Context, a scheduler.Attempt) scheduler.Result {
	wait, cancel := context.WithTimeout(w.stop, a.Wait)
	defer cancel()

	for n := 1; ; n++ {
		r := w.try(wait, a)

		lostBeforeStart := r.Outcome == scheduler.NotStarted && errs.IsAny(r.Err, leases.ErrLost, leases.ErrNotHeld)
		if !lostBeforeStart || wait.Err() != nil {
			return r
		}
		w.client.pause(wait, backoff(n, maxRequestTimeout))
	}
}

// try is Attempt under one grant of the lease.
func (w *cronWorker) try(wait context.Context, a scheduler.Attempt) scheduler.Result {
	jobOptions := func(o *leaseOptions) { *o = w.options.lease }
	l, err := w.client.acquireForWork(wait, w.name, []LeaseOption{jobOptions})
	if errors.Is(err, leases.ErrHeld) && !w.Stopping() {
		return scheduler.Result{Outcome: scheduler.Held, Err: err}
	}
	if err != nil {
		return scheduler.Result{Outcome: scheduler.NotStarted, Err: err}
	}

	// The result already covers the work's error and a lost lease, so the release needs neither.
	defer func() { _ = w.client.releaseAfterWork(wait, l, nil) }()

	if w.Stopping() {
		return scheduler.Result{Outcome: scheduler.NotStarted, Err: context.Canceled}
	}

	// Later times may have replaced this one during the wait for the lease.
	if a.Expired() {
		return scheduler.Result{Outcome: scheduler.Held}
	}

	// From here on, the end of the caller's context only starts the drain, in which a run may finish.
	// w.abort ends when that has run out, or the client closes.
	ctx, cancel := mergeCancel(l.Context(), w.abort)
	defer cancel()

	run, started, err := w.start(ctx, l, a, timeLeft(wait))
	switch {
	case started:
		return w.execute(ctx, l, w.cronRun(run, a.Trigger.At))
	case run.Outcome.Final():
		return scheduler.Result{Outcome: scheduler.Skipped, Run: run}
	}
	return scheduler.Result{Outcome: scheduler.NotStarted, Run: run, Err: err}
}

// start records the start of an attempt. That request cannot be taken back, so it gets cronTimeout
// even if the wait is nearly over or the worker stops.
func (w *cronWorker) start(
	ctx context.Context, l *Lease, a scheduler.Attempt, wait time.Duration,
) (run runs.Run, started bool, err error) {
	// The call ends with ctx, cronTimeout after the worker stops, or at its own timeout.
	stopped, cancelStopped := outlast(w.stop, cronTimeout)
	defer cancelStopped()
	call, cancelCall := mergeCancel(ctx, stopped)
	defer cancelCall()
	call, cancelTimeout := withTimeout(call, max(wait, cronTimeout))
	defer cancelTimeout()

	run, started, err = a.Start(call, func(ctx context.Context, o runs.StartOptions) (runs.Run, bool, error) {
		return w.client.hidden().StartRun(ctx, l, a.Key, o)
	})
	if started {
		err = stopCause(ctx, l) // the start may have taken long
	}
	if err != nil {
		// The start may be on record, although the function will not be called.
		w.client.hidden().AbandonRun(ctx, l, a.Key, err)
		return run, false, err
	}
	return run, started, nil
}

// execute calls the function, and records its result.
func (w *cronWorker) execute(ctx context.Context, l *Lease, run CronRun) scheduler.Result {
	errTimeLimit := errs.Errorf(context.DeadlineExceeded, "ran longer than its limit of %v", w.options.atMost)
	if w.options.atMost != leases.Forever {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, w.options.atMost, errTimeLimit)
		defer cancel()
	}

	workErr := w.client.invoke(ctx, w.name, "a job's function", func() error { return w.work(ctx, run) })

	// A call that the deadline has ended may return just before the context's timer fires.
	if timeLeft(ctx) <= 0 {
		<-ctx.Done()
	}

	// Find out whether the function was told to stop. Close ends its calls before it ends ctx.
	leaseErr := l.Err()
	cause := cmp.Or(context.Cause(ctx), leaseErr, context.Cause(w.client.callsCtx))

	// Close ends the lease's context, but keeps the lease itself until the work returns.
	stillHeld := func() bool { return leaseErr == nil || l.inUse() }

	r := scheduler.Result{Run: run.Run}
	switch {
	case workErr == nil && stillHeld():
		r.Outcome = scheduler.Completed
		return w.record(l, r, runs.Result{})

	case cause == nil: // the function failed without being told to stop
		r.Outcome = scheduler.Failed
		r.Err = workErr
		return w.record(l, r, runs.Result{Failed: true, Reason: errs.OneLine(workErr)})

	case errors.Is(cause, errTimeLimit): // unlike other interruptions, this counts as a failure
		r.Outcome = scheduler.Interrupted
		r.Err = cause
		return w.record(l, r, runs.Result{Failed: true, Interrupted: true, Reason: cause.Error()})
	}

	// An attempt without a result counts as interrupted once its lease has ended.
	r.Outcome = scheduler.Interrupted
	r.Err = fmt.Errorf("the run was interrupted: %w", cause)
	return r
}

// record stores a result, and returns r with the effect of that. Without the record, the key would
// run again, so it retries until the drain ends or the client closes, and then for finishTimeout.
func (w *cronWorker) record(l *Lease, r scheduler.Result, result runs.Result) scheduler.Result {
	ctx, cancel := outlast(w.abort, finishTimeout)
	defer cancel()

	finished, err := w.client.hidden().FinishRun(ctx, l, r.Run, result)
	if err != nil {
		r.Outcome = scheduler.Interrupted
		r.Err = errors.Join(r.Err, err)
		return r
	}

	r.Run = finished
	return r
}
