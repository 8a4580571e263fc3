package runstore

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// This file has the three kinds of pause, each of which keeps keys from starting:
//
//   - A recovery of the arbiter pauses all jobs, because it may have lost the records that say which
//     keys are completed (O5).
//   - A fault pauses one job: a register of the job is damaged, or a result has asked for it (O5).
//   - An operator pauses one job manually. The scheduled times in that pause are skipped (O7).
//
// Resume ends each of them. Only a manual pause can also end by itself.
//
// A key names a piece of a job's work, such as a scheduled time. The arbiter is the external store
// that holds the keys' records, in values called registers. Labels such as (O5) name the rules in
// section 10 of docs/design/protocol.md.

const (
	resumptionKey = "runs/resumed"

	// maxManualPauses limits the past pauses whose times stay skipped.
	maxManualPauses = 16
)

// inEffect reports whether p is a pause, and not the zero value that lets keys start.
func inEffect(p runs.Pause) bool { return p.Reason != "" }

// Recovery is a recovery of the arbiter, which pauses all jobs (O5). The zero value means that there
// was none.
type Recovery struct {
	Epoch uint32 // identifies the recovery
	AtMs  int64  // Unix milliseconds
}

// resumption is the content of the register that ends the pause of all jobs. It names the recovery
// that an operator has acknowledged, so the next recovery pauses them again without writing it.
type resumption struct {
	register
	Epoch uint32 `json:"epoch"` // of that recovery, or 0 if there is none

	recovery Recovery // the last one, from Config.Recovery
}

// Paused reports whether the recovery in the given epoch still pauses all jobs.
func Paused(ctx context.Context, store arbiter.Store, epoch uint32) (bool, error) {
	s := New(ctx, Config{Arbiter: func() (arbiter.Store, error) { return store, nil }})

	var resumed resumption
	err := s.read(ctx, resumptionKey, &resumed.register, &resumed)
	return resumed.Epoch != epoch, err
}

// loadResumption finds the last recovery. It reads the register only if there has been one.
func (s *Store) loadResumption(ctx context.Context) (resumption, error) {
	if _, err := s.cfg.Arbiter(); err != nil {
		return resumption{}, err
	}

	recovery, err := s.cfg.Recovery(ctx)
	if err != nil {
		return resumption{}, unreachable(err)
	}

	resumed := resumption{recovery: recovery}
	if recovery.Epoch == 0 {
		return resumed, nil
	}

	err = s.read(ctx, resumptionKey, &resumed.register, &resumed)
	return resumed, err
}

// pause returns the pause of all jobs, or zero.
func (r resumption) pause() runs.Pause {
	acknowledged := r.Epoch == r.recovery.Epoch // both are 0 if there was no recovery
	if acknowledged {
		return runs.Pause{}
	}
	return runs.Pause{Reason: "a recovery of the arbiter may have lost run records", Since: toTime(r.recovery.AtMs)}
}

// pause returns the job's pause for a fault, or else its manual pause, or zero.
func (j *jobState) pause(lease string, now time.Time) runs.Pause {
	if j.PauseReason == "" {
		return j.manualPause(lease, now)
	}
	return runs.Pause{Lease: lease, Reason: j.PauseReason, Since: toTime(j.PausedAt)}
}

// pauseForFault pauses the job until an operator resumes it. It keeps the reason of an earlier fault.
func (j *jobState) pauseForFault(reason string, now time.Time) {
	if j.PauseReason != "" {
		return
	}

	j.PauseReason = truncate(reason, runs.MaxReason)
	j.PausedAt = toMillis(now)
}

// pauseForDamage pauses a job whose bucket of records is damaged. It returns the error for the
// request that found the damage, which is never nil.
func (s *Store) pauseForDamage(ctx context.Context, b bucket, index int) error {
	j, err := s.changeAndList(ctx, b.Lease, func(j *job) {
		j.pauseForFault(fmt.Sprintf("its run records in register %s are damaged", b.key), s.now())
		if !slices.Contains(j.Damaged, index) {
			j.Damaged = append(j.Damaged, index)
			j.LostAt = toMillis(s.now())
		}
	})
	if err != nil {
		return err
	}

	return j.pause(b.Lease, s.now()).Err()
}

// manualPause skips the scheduled times after From, and up to Until. Both are in Unix milliseconds.
// A job keeps it after its end, so that a scheduler that catches up does not run those times.
type manualPause struct {
	From  int64 `json:"from"`
	Until int64 `json:"until,omitempty"` // 0 if it lasts until a resume
	// Reason is emptied by a resume. That ends the pause even at a member whose clock is before Until.
	Reason string `json:"reason,omitempty"`
}

// covers reports whether the pause skips the scheduled time at.
func (p manualPause) covers(at time.Time) bool {
	beforeEnd := p.Until == 0 || toMillis(at) <= p.Until
	return toMillis(at) > p.From && beforeEnd
}

func (p manualPause) hasEnded(now time.Time) bool {
	resumed := p.Reason == ""
	expired := p.Until != 0 && toMillis(now) >= p.Until
	return resumed || expired
}

// isManuallyPaused reports whether j.Pauses[0] is in effect. The earlier pauses have all ended.
func (j *jobState) isManuallyPaused(now time.Time) bool {
	return len(j.Pauses) > 0 && !j.Pauses[0].hasEnded(now)
}

// manualPause returns the manual pause that is in effect, or zero.
func (j *jobState) manualPause(lease string, now time.Time) runs.Pause {
	if !j.isManuallyPaused(now) {
		return runs.Pause{}
	}

	p := j.Pauses[0]
	return runs.Pause{Lease: lease, Reason: p.Reason, Manual: true, Since: toTime(p.From), Until: toTime(p.Until)}
}

// skipped returns the run for a key without a record. It is zero unless the key is a scheduled time
// in a manual pause.
func (j *jobState) skipped(key string) runs.Run {
	at := runs.ScheduledTime(key)
	covered := slices.ContainsFunc(j.Pauses, func(p manualPause) bool { return p.covers(at) })
	if !j.hasSchedule() || !covered {
		return runs.Run{}
	}

	return runs.Run{Key: key, Outcome: runs.Skipped, StartedAt: at}
}

// Pause implements runs.Backend.
func (s *Store) Pause(ctx context.Context, lease string, d time.Duration, reason string) (runs.Pause, error) {
	if d < 0 {
		return runs.Pause{}, leases.Invalidf("duration", d, "more than 0s, or 0 for no limit")
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()

	if _, _, err := s.loadKnown(ctx, lease); err != nil {
		return runs.Pause{}, err
	}

	now := s.now()
	added := manualPause{From: toMillis(now), Reason: cmp.Or(truncate(reason, runs.MaxReason), "no reason was given")}
	if d > 0 {
		added.Until = toMillis(now.Add(d))
	}

	j, err := s.changeAndList(ctx, lease, func(j *job) { j.addManualPause(added, now) })
	return j.manualPause(lease, now), err
}

// addManualPause begins a pause, or replaces the end and the reason of the one that is in effect.
func (j *jobState) addManualPause(added manualPause, now time.Time) {
	switch {
	case j.isManuallyPaused(now):
		added.From = j.Pauses[0].From
		j.Pauses = j.Pauses[1:]
	case len(j.Pauses) > 0:
		j.Pauses[0].Reason = "" // it has ended, so only its interval is needed
	}

	// Make room by dropping the pauses that skipped nothing. Otherwise a short pause for each deploy
	// would push out one that did skip a time.
	if len(j.Pauses) >= maxManualPauses {
		j.Pauses = slices.DeleteFunc(j.Pauses, func(p manualPause) bool {
			const limit = 1
			skippedTimes := j.between(toTime(p.From), toTime(p.Until), limit)
			return len(skippedTimes) == 0
		})
	}

	j.Pauses = head(slices.Insert(j.Pauses, 0, added), maxManualPauses)
}

// conditions is what a start depends on, apart from its key's record.
type conditions struct {
	job    job
	pause  runs.Pause // of all jobs, or else of this one, or zero
	lostAt int64      // when records may last have been lost, in Unix milliseconds; 0 if never
}

// loadConditions makes its reads concurrently, because slow stores leave a start little time.
func (s *Store) loadConditions(ctx context.Context, lease string) (conditions, error) {
	var j job
	var read errgroup.Group
	read.Go(func() (err error) {
		j, err = s.loadJob(ctx, lease)
		return err
	})

	resumed, resumptionErr := s.loadResumption(ctx)
	jobErr := read.Wait()
	if err := cmp.Or(jobErr, resumptionErr); err != nil {
		return conditions{}, err
	}

	return conditions{
		job:    j,
		pause:  cmp.Or(resumed.pause(), j.pause(lease, s.now())),
		lostAt: max(resumed.recovery.AtMs, j.LostAt),
	}, nil
}

func (c conditions) isPaused() bool { return inEffect(c.pause) }

// needsClear reports whether key is a scheduled time that may have completed before a loss of
// records. A scheduler that catches up would repeat it, so it starts only after an operator has
// cleared it (O5). stored is the key's record, or zero.
func (c conditions) needsClear(key string, stored runs.Run) bool {
	at := scheduledMillis(key) // 0 if the key is not a time
	dueBeforeLoss := at != 0 && at <= c.lostAt

	// A clear since the loss allows the key. So does a start, which needed such a clear itself.
	allowedAt := stored.StartedAt
	if stored.Outcome == runs.Cleared {
		allowedAt = stored.FinishedAt
	}

	return dueBeforeLoss && toMillis(allowedAt) < c.lostAt
}

func errNeedsClear(lease, key string) error {
	return errs.Errorf(leases.ErrInvalid, "run records were lost, so the time %s may already be completed; "+
		"if it is not, run coordd job clear %q %[1]s", key, lease)
}

// Resume implements runs.Backend.
func (s *Store) Resume(ctx context.Context, lease string) (runs.Pause, error) {
	if lease != "" {
		if err := leases.ValidateName(lease); err != nil {
			return runs.Pause{}, err
		}
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()

	for {
		pause, err := s.tryResume(ctx, lease)
		if !isConflict(err) {
			return pause, err
		}
	}
}

// tryResume ends the pause of one job, or that of all jobs if lease is empty. It returns that pause.
// It may return arbiter.ErrConflict.
func (s *Store) tryResume(ctx context.Context, lease string) (runs.Pause, error) {
	resumed, err := s.loadResumption(ctx)
	if err != nil {
		return runs.Pause{}, err
	}
	pauseOfAll := resumed.pause()

	if lease != "" {
		if inEffect(pauseOfAll) {
			return pauseOfAll, errs.Errorf(leases.ErrInvalid,
				"all jobs are paused; run coordd job resume without a name first")
		}
		return s.resumeJob(ctx, lease)
	}

	if !inEffect(pauseOfAll) {
		return runs.Pause{}, nil
	}
	resumed.Epoch = resumed.recovery.Epoch
	return pauseOfAll, resumed.write(ctx, encode(resumed))
}

// resumeJob is tryResume for one job. If that has both kinds of pause, it ends only the manual one
// and returns the other as an error: a script that pauses for a deploy must not dismiss a fault.
func (s *Store) resumeJob(ctx context.Context, lease string) (runs.Pause, error) {
	j, err := s.loadJob(ctx, lease)
	if err != nil {
		return runs.Pause{}, err
	}
	if !j.exists() {
		return runs.Pause{}, errUnknownJob(lease)
	}

	now := s.now()
	pause := cmp.Or(j.manualPause(lease, now), j.pause(lease, now))

	if pause.Manual {
		j.Pauses[0].Until = toMillis(now)
		j.Pauses[0].Reason = ""
	} else {
		if err := s.resetDamaged(ctx, lease, j.Damaged); err != nil {
			return pause, err
		}

		j.PauseReason = ""
		j.PausedAt = 0
		j.Damaged = nil
	}

	if err := s.saveJob(ctx, &j); err != nil {
		return pause, err
	}
	_ = s.updateList(ctx, listChange{lease: lease, job: j, ifListed: true}) // it is only a cache

	remaining := j.pause(lease, now)
	return pause, remaining.Err()
}

// resetDamaged empties those of the given buckets that are still damaged.
func (s *Store) resetDamaged(ctx context.Context, lease string, indexes []int) error {
	return forEach(ctx, len(indexes), func(ctx context.Context, i int) error {
		b, err := s.readBucket(ctx, lease, indexes[i])
		if err != nil {
			return err
		}
		if !b.damaged {
			return nil
		}

		return b.write(ctx, encode(b)) // readBucket has dropped its content
	})
}
