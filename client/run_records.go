package client

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// A lease keeps two processes from doing a job at the same time, but not from doing it twice in a
// row. For that, the cluster keeps a run record for each key of a job, such as a date. The record says
// how many attempts have started, and how the last one ended. The records are in the arbiter, the
// external storage that all sites share.
//
// This file has the requests for those records, with their retries. RunOnce, RunScheduled, Cron and
// the coordd command are built from them. clienthook.Client gives the contract of each.

// abandonTimeout limits AbandonRun, which makes five calls to the arbiter.
const abandonTimeout = 5 * time.Second

// Runs returns the low-level API of run records, which can also list and clear them. It fails if the
// backend passed to [New] does not support them.
func (c *Client) Runs() (runs.Backend, error) {
	b, ok := c.backend.(interface{ Runs() runs.Backend })
	if !ok {
		return nil, &leases.UnavailableError{Reason: "the client's backend does not support run records"}
	}
	return b.Runs(), nil
}

// Runs implements clienthook.Client.
func (h hiddenAPI) Runs() (runs.Backend, error) { return h.client.Runs() }

// StartRun records the start of an attempt, and reports whether the caller must do the work.
func (h hiddenAPI) StartRun(
	ctx context.Context, l clienthook.Lease, key string, o runs.StartOptions,
) (run runs.Run, started bool, err error) {
	backend, err := h.Runs()
	if err != nil {
		return runs.Run{}, false, err
	}

	op := fmt.Sprintf("start key %q", key)
	run, err = withSlowRetry(ctx, h.client, op, func(ctx context.Context) (record runs.Run, err error) {
		record, started, err = backend.Start(ctx, holderOf(l, key), o)
		return record, err
	})
	if err != nil {
		return run, false, err
	}

	if !started && run.Outcome != runs.Completed {
		return run, false, fmt.Errorf("%w: %v", runs.ErrNotRetried, run)
	}
	return run, started, nil
}

// AbandonRun tries once to record that the work of an attempt never began.
func (h hiddenAPI) AbandonRun(ctx context.Context, l clienthook.Lease, key string, cause error) {
	backend, err := h.Runs()
	if err != nil {
		return
	}

	// After a definite response, the caller knows that there is no start to take back.
	if cause == nil || isPermanent(cause, runs.ErrNotRetried, runs.ErrPaused) {
		return
	}

	ctx, cancel := withTimeout(context.WithoutCancel(ctx), abandonTimeout)
	defer cancel()

	// The response to the start may have been lost, so read the attempt's number from the record.
	page, err := backend.List(ctx, runs.ListRequest{Lease: l.Name(), Key: key, Limit: 1})
	for _, run := range page.Runs {
		// Each grant has its own token, so this finds the attempt that was started under l. A retry
		// of an interrupted attempt is left alone, because that earlier one may have done the work.
		ownOpenAttempt := run.Token == l.Token() && run.FinishedAt.IsZero()
		if ownOpenAttempt && run.Previous != runs.Interrupted {
			_, err = backend.Finish(ctx, holderOf(l, key), run.Attempt, runs.Result{Failed: true, Abandoned: true})
		}
	}

	h.client.log.Debug("abandoned a run", "lease", l.Name(), "key", key, "err", err)
}

// FinishRun records the result of an attempt. Unlike other calls, it continues while the client closes.
func (h hiddenAPI) FinishRun(
	ctx context.Context, l clienthook.Lease, run runs.Run, result runs.Result,
) (runs.Run, error) {
	backend, err := h.Runs()
	if err != nil {
		return run, err
	}

	r := &retrier{
		client:   h.client,
		op:       fmt.Sprintf("record the result of key %q", run.Key),
		slow:     true,
		lifetime: h.client.ctx,
	}
	return retryCall(ctx, r, func(ctx context.Context) (runs.Run, error) {
		finished, err := backend.Finish(ctx, holderOf(l, run.Key), run.Attempt, result)

		// The start was accepted, so unless an argument is wrong, a member is misconfigured. An operator
		// can repair that, so the error must not end the retries.
		_, wrongArgument := errors.AsType[*leases.InvalidError](err)
		if errors.Is(err, leases.ErrInvalid) && !wrongArgument {
			return finished, errs.Errorf(leases.ErrUnavailable, "%v", err)
		}
		return finished, err
	})
}

// GetRun returns the record of a key, and runs.ErrPaused if a pause holds the key up.
func (h hiddenAPI) GetRun(ctx context.Context, name, key string) (runs.Run, error) {
	backend, err := h.Runs()
	if err != nil {
		return runs.Run{}, err
	}
	if err := runs.ValidateKey(key); err != nil {
		return runs.Run{}, err
	}

	op := fmt.Sprintf("read key %q", key)
	page, err := withSlowRetry(ctx, h.client, op, func(ctx context.Context) (runs.Page, error) {
		return backend.List(ctx, runs.ListRequest{Lease: name, Key: key, Limit: 1})
	})

	var run runs.Run
	if len(page.Runs) > 0 {
		run = page.Runs[0]
	}
	if err != nil {
		return run, err
	}

	// A completed key has nothing left to hold up. Neither has a skipped or canceled one during an
	// operator's pause.
	finalDespitePause := run.Outcome.Final() && page.Pause.Manual
	if run.Outcome == runs.Completed || finalDespitePause {
		return run, nil
	}
	return run, page.Pause.Err()
}

// DueKey records the schedule, and returns the key that was due at started, or "" if there is none.
func (h hiddenAPI) DueKey(
	ctx context.Context, name string, s *runs.Schedule, started time.Time,
) (string, runs.Job, error) {
	var key string
	chooseKey := func(job runs.Job) (err error) {
		now := started.Add(time.Since(started)) // not time.Now, because the clock may have been set since
		key, err = job.Key(s, started, now)
		return err
	}

	job, err := h.recordSchedule(ctx, runs.ScheduleRequest{Lease: name, Schedule: s}, started, chooseKey)
	return key, job, err
}

// SetSchedule records the schedule of a scheduler that keeps running.
func (h hiddenAPI) SetSchedule(
	ctx context.Context, name string, s *runs.Schedule, started time.Time,
) (runs.Job, error) {
	req := runs.ScheduleRequest{Lease: name, Schedule: s, Continuous: true}
	return h.recordSchedule(ctx, req, started, func(runs.Job) error { return nil })
}

// recordSchedule sends req, and passes the job in the response to check. An error from check is
// retried like one from the cluster.
func (h hiddenAPI) recordSchedule(
	ctx context.Context, req runs.ScheduleRequest, started time.Time, check func(runs.Job) error,
) (runs.Job, error) {
	backend, err := h.Runs()
	if err != nil {
		return runs.Job{}, err
	}

	return withSlowRetry(ctx, h.client, "record the schedule", func(ctx context.Context) (runs.Job, error) {
		req.Waited = time.Since(started)
		req.Site = h.client.owner.Site

		job, err := backend.SetSchedule(ctx, req)
		if err != nil {
			return job, err
		}
		return job, check(job)
	})
}

// holderOf returns the credentials with which the holder of l may change the record of key.
func holderOf(l clienthook.Lease, key string) runs.Holder {
	return runs.Holder{Ref: leases.Ref{Name: l.Name(), Token: l.Token()}, Proof: l.Proof(), Key: key}
}
