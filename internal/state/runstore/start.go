package runstore

import (
	"cmp"
	"context"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// This file decides whether the holder of a job's lease may work on a key. The lease only keeps two
// holders from working at once. To keep a later holder from repeating the work, each one must first
// write a new attempt into the key's record, which is in a register called a bucket. The record, a
// pause, an operator's controls or the caller's limits may each rule that out.
//
// A key names a piece of work, such as a scheduled time. A trigger is an operator's request to run a
// key now, and waits in the job's queue. Labels such as (O2) name the rules in section 10 of
// docs/design/protocol.md. Rules.On is always true, except in tests that show why a rule is needed.

// shortInterval is the time between runs up to which a start cannot afford to wait for the list of
// jobs. That write takes four round trips if another member wrote the list last.
const shortInterval = 2 * time.Second

// Start implements runs.Backend.
func (s *Store) Start(ctx context.Context, h runs.Holder, opts runs.StartOptions) (runs.Run, bool, error) {
	if err := s.verifyProof(h); err != nil {
		return runs.Run{}, false, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()

	owner, b, err := s.loadForHolder(ctx, h)
	if err != nil {
		return runs.Run{}, false, err
	}

	run, j, err := s.tryStart(ctx, h, b, owner, opts)
	for isConflict(err) {
		b, err = s.load(ctx, h.Name, bucketOf(h.Key))
		if err != nil {
			return runs.Run{}, false, err
		}

		run, j, err = s.tryStart(ctx, h, b, owner, opts)
	}
	if err != nil {
		return runs.Run{}, false, err
	}

	// The caller holds the lease, so an attempt with another token is no longer running.
	started := isStartedBy(run, h)
	if !started {
		run = ended(run)
	}

	// If a trigger's last attempt left no result, only the next holder knows that it has ended.
	if opts.Trigger != "" && run.GaveUp() {
		if _, err := s.removeTrigger(ctx, h.Name, opts.Trigger, h.Key); err != nil {
			return runs.Run{}, false, err
		}
	}

	hasAttempt := run.Attempt > 0 // a key that was ruled out may have none
	if hasAttempt {
		s.listStart(ctx, listChange{lease: h.Name, job: j, run: run})
	}
	return run, started, nil
}

// isStartedBy reports whether run is an attempt of h that has no result yet.
func isStartedBy(run runs.Run, h runs.Holder) bool {
	return run.Outcome == runs.Started && run.Token == h.Token
}

// loadForHolder returns h's owner and the bucket of its key, if a linearizable read shows that h
// holds the lease (O1). The two reads may overlap, because a token that holds the lease has held it
// since the request began.
func (s *Store) loadForHolder(ctx context.Context, h runs.Holder) (leases.Owner, bucket, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var b bucket
	var read errgroup.Group
	read.Go(func() (err error) {
		b, err = s.load(ctx, h.Name, bucketOf(h.Key))
		return err
	})

	owner, holderErr := s.checkHolder(ctx, h)
	if holderErr != nil {
		cancel()
	}

	readErr := read.Wait()
	return owner, b, cmp.Or(holderErr, readErr)
}

// checkHolder returns the lease's owner. It fails unless h holds the lease and may still renew it.
func (s *Store) checkHolder(ctx context.Context, h runs.Holder) (leases.Owner, error) {
	lease, err := s.leaseState(ctx, h.Name)
	if err != nil {
		return leases.Owner{}, err
	}

	if !lease.HeldWith(h.Token) {
		return leases.Owner{}, &leases.NotHeldError{Name: h.Name, Token: h.Token, Next: lease.Token}
	}
	if lease.Broken {
		return leases.Owner{}, &leases.NotHeldError{Name: h.Name, Token: h.Token, Reason: leases.ReasonBroken}
	}
	return lease.Owner, nil
}

// tryStart writes a new attempt into b, if the key may start. Either way, it returns the key's run,
// and the job if it had to read that. After arbiter.ErrConflict, the caller must read b again.
func (s *Store) tryStart(
	ctx context.Context, h runs.Holder, b bucket, owner leases.Owner, opts runs.StartOptions,
) (runs.Run, job, error) {
	old := b.get(h.Key)

	// A completed key never starts again (O2). An evicted one, whose record a frequent job has removed
	// early, may be completed (O10).
	if old.Outcome == runs.Completed && s.cfg.Rules.On(rules.SkipCompleted) {
		return old, job{}, nil
	}
	if old.Outcome == runs.Evicted {
		return runs.Run{}, job{}, errEvicted(h.Name, h.Key)
	}

	// The lease may have passed on since it was read, and the successor may have started (O2).
	if old.Token > h.Token && s.cfg.Rules.On(rules.StartFence) {
		return runs.Run{}, job{}, &leases.NotHeldError{Name: h.Name, Token: h.Token, Next: old.Token}
	}

	// A result's pause is written before the result. Reading in the opposite order ensures that a
	// start that has seen the result also sees the pause (O5).
	cond, err := s.loadConditions(ctx, h.Name)
	if err != nil {
		return runs.Run{}, job{}, err
	}

	// The client may be repeating a request whose response was lost.
	if isStartedBy(old, h) {
		return old, cond.job, nil
	}

	if run, excluded := s.excludedByOperator(cond.job, h.Key, old, opts.Trigger); excluded {
		return run, cond.job, nil
	}
	if err := s.checkConditions(cond, h, old); err != nil {
		return runs.Run{}, job{}, err
	}

	next, changed := s.applyLimits(old, s.nextAttempt(old, h, owner, opts), opts)
	if !changed {
		return old, cond.job, nil
	}

	if err := s.saveStart(ctx, &cond.job, b, next); err != nil {
		return runs.Run{}, job{}, err
	}
	return next, cond.job, nil
}

// excludedByOperator reports whether a cancel or a manual pause has ruled out the start of a key with
// the record old. If so, it also returns the run to report. trigger is the ID of the trigger that
// the start is for, or "" if there is none.
func (s *Store) excludedByOperator(j job, key string, old runs.Run, trigger string) (runs.Run, bool) {
	if trigger != "" {
		// A start may name only the first trigger in the queue (O9). If this one has left the queue
		// without using up its attempts, it counts as canceled.
		if !j.nextTriggerIs(trigger, key) && s.cfg.Rules.On(rules.TriggerQueued) {
			if old.Trigger == trigger && ended(old).GaveUp() {
				return old, true
			}
			return runs.Run{Key: key, Outcome: runs.Canceled}, true
		}

		// A trigger's first attempt overrides an earlier cancel or pause (O9).
		if trigger != old.Trigger {
			return runs.Run{}, false
		}
	}

	// A canceled key does not start (O8).
	if old.Outcome == runs.Canceled && s.cfg.Rules.On(rules.CancelBlocks) {
		return old, true
	}

	// A time that was due during a manual pause does not start after the pause either (O7).
	if old.Outcome == noRecord && s.cfg.Rules.On(rules.PauseSkips) {
		run := j.skipped(key)
		return run, run.Outcome == runs.Skipped
	}

	return runs.Run{}, false
}

// checkConditions returns why a key with the record old may not start, or nil.
func (s *Store) checkConditions(cond conditions, h runs.Holder, old runs.Run) error {
	if cond.isPaused() && s.cfg.Rules.On(rules.PauseBlocks) {
		return cond.pause.Err()
	}

	// A time from before a loss of records may be completed, so an operator must allow it first.
	if cond.needsClear(h.Key, old) {
		return errNeedsClear(h.Name, h.Key)
	}

	// Only a new key must fit the schedule, and an extra run need not.
	if old.Outcome != noRecord || strings.HasPrefix(h.Key, runs.ManualPrefix) {
		return nil
	}
	return cond.job.checkKey(h.Name, h.Key, s.now())
}

// applyLimits returns the record that replaces old, which is next if the caller's limits allow that
// attempt. It returns false if old stays as it is.
func (s *Store) applyLimits(old, next runs.Run, opts runs.StartOptions) (runs.Run, bool) {
	if exhausted(old, opts) {
		if old.Last {
			return old, false
		}

		// The attempt was started with a higher limit. Record that the key is now given up.
		old.Last = true
		return old, true
	}

	// The caller must first learn of a failure, so that it can wait before the retry.
	if unseenFailure(old, opts) && s.cfg.Rules.On(rules.RetryWaits) {
		return old, false
	}

	return next, true
}

// saveStart writes the record of a start into its bucket. It may return arbiter.ErrConflict.
func (s *Store) saveStart(ctx context.Context, j *job, b bucket, run runs.Run) error {
	// Create the job's register first. If the job later gets a schedule, SetSchedule learns from the
	// register's existence that the job has run before.
	if !j.exists() {
		if err := s.saveJob(ctx, j); err != nil {
			return err
		}
	}

	at := runs.ScheduledTime(run.Key)
	if !at.IsZero() && j.isFrequent(at) {
		b.evictTimes(at, run.Token, s.cfg.Rules)
	}

	return s.save(ctx, b, run)
}

// listStart copies the result of a start into the list of jobs. It usually waits for that write,
// because Cancel looks for the running attempt in the list.
func (s *Store) listStart(ctx context.Context, change listChange) {
	schedule := parse(change.job.expr())
	at := runs.ScheduledTime(change.run.Key)
	dueAgainSoon := schedule != nil && !at.IsZero() && schedule.Next(at).Sub(at) <= shortInterval

	if dueAgainSoon || change.run.Outcome == runs.Completed {
		s.queueListChange(ctx, change)
		return
	}

	_ = s.updateList(ctx, change) // no start depends on the list
}
