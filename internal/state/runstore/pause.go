package runstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// Recovery is a recovery of the arbiter, which pauses all jobs (O5). The zero value means that there was none.
type Recovery struct {
	Epoch uint32
	AtMs  int64 // Unix milliseconds
}

// resumption is the content of the register that ends such a pause.
type resumption struct {
	register
	Epoch uint32 `json:"epoch"`

	recovery Recovery // the last one
}

const resumptionKey = "runs/resumed"

// Paused reports whether the recovery in the given epoch still pauses all jobs.
func Paused(ctx context.Context, store arbiter.Store, epoch uint32) (bool, error) {
	s := New(ctx, Config{Arbiter: func() (arbiter.Store, error) { return store, nil }})
	var r resumption
	err := s.read(ctx, resumptionKey, &r.register, &r)
	return r.Epoch != epoch, err
}

func (s *Store) loadResumption(ctx context.Context) (r resumption, err error) {
	if _, err := s.cfg.Arbiter(); err != nil {
		return r, err
	}
	if r.recovery, err = s.cfg.Recovery(ctx); err != nil {
		return r, unreachable(err)
	} else if r.recovery.Epoch != 0 {
		err = s.read(ctx, resumptionKey, &r.register, &r)
	}
	return r, err
}

func (r resumption) pause() runs.Pause {
	if r.Epoch == r.recovery.Epoch {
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

// maxManualPauses limits the past pauses whose times stay skipped.
const maxManualPauses = 16

// manualPause skips the scheduled times after From, and up to Until. Both are in Unix milliseconds.
type manualPause struct {
	From   int64  `json:"from"`
	Until  int64  `json:"until,omitempty"`  // 0 until a resume
	Reason string `json:"reason,omitempty"` // empty after a resume, which thus does not depend on the members' clocks
}

func (p manualPause) covers(at time.Time) bool {
	return toMillis(at) > p.From && (p.Until == 0 || toMillis(at) <= p.Until)
}

func (j *jobState) manualPause(lease string, now time.Time) runs.Pause {
	for _, p := range head(j.Pauses, 1) {
		if p.Reason != "" && (p.Until == 0 || toMillis(now) < p.Until) {
			return runs.Pause{
				Lease: lease, Reason: p.Reason, Manual: true, Since: toTime(p.From), Until: toTime(p.Until),
			}
		}
	}
	return runs.Pause{}
}

// skipped returns the run for a key without a record if that is a time in a manual pause, and otherwise zero.
func (j *jobState) skipped(key string) runs.Run {
	at := runs.ScheduledTime(key)
	if j.expr() == "" || !slices.ContainsFunc(j.Pauses, func(p manualPause) bool { return p.covers(at) }) {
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
	j, err := s.changeAndList(ctx, lease, func(j *job) {
		p := manualPause{From: toMillis(now), Reason: cmp.Or(truncate(reason, runs.MaxReason), "no reason was given")}
		if d > 0 {
			p.Until = toMillis(now.Add(d))
		}
		if j.manualPause(lease, now).Manual {
			p.From = j.Pauses[0].From
			j.Pauses = j.Pauses[1:]
		} else if len(j.Pauses) > 0 {
			j.Pauses[0].Reason = ""
		}
		if len(j.Pauses) >= maxManualPauses { // a pause for each deploy must not evict one that skipped a time
			j.Pauses = slices.DeleteFunc(j.Pauses, func(p manualPause) bool {
				return len(j.between(toTime(p.From), toTime(p.Until), 1)) == 0
			})
		}
		j.Pauses = head(slices.Insert(j.Pauses, 0, p), maxManualPauses)
	})
	return j.manualPause(lease, now), err
}

// setPause keeps an earlier pause.
func (j *jobState) setPause(reason string, now time.Time) {
	if j.PauseReason == "" {
		j.PauseReason, j.PausedAt = truncate(reason, runs.MaxReason), toMillis(now)
	}
}

// conditions is what a start depends on, apart from its key's record.
type conditions struct {
	job    job
	pause  runs.Pause // of all jobs, or else of this one
	lostAt int64      // when records may last have been lost, in Unix milliseconds
}

func (s *Store) loadConditions(ctx context.Context, lease string) (c conditions, err error) {
	var read errgroup.Group // slow stores leave a start little time
	read.Go(func() (err error) {
		c.job, err = s.loadJob(ctx, lease)
		return err
	})
	r, err := s.loadResumption(ctx)
	err = cmp.Or(read.Wait(), err)
	c.pause, c.lostAt = cmp.Or(r.pause(), c.job.pause(lease, s.now())), max(r.recovery.AtMs, c.job.LostAt)
	return c, err
}

// needsClear reports whether key is a scheduled time that may have completed before a loss of records, so that a
// scheduler that catches up would repeat it. r is its record.
func (c conditions) needsClear(key string, r runs.Run) bool {
	at := toMillis(runs.ScheduledTime(key))
	allowed := r.StartedAt
	if r.Outcome == runs.Cleared {
		allowed = r.FinishedAt
	}
	return at != 0 && at <= c.lostAt && toMillis(allowed) < c.lostAt
}

func errNeedsClear(lease, key string) error {
	return errs.Errorf(leases.ErrInvalid, "run records were lost, so the time %s may already be completed; "+
		"if it is not, run coordd job clear %q %[1]s", key, lease)
}

// pauseForDamage pauses a job whose bucket is damaged, and returns the error for the request that found it.
func (s *Store) pauseForDamage(ctx context.Context, b bucket, index int) error {
	j, err := s.changeAndList(ctx, b.Lease, func(j *job) {
		j.setPause(fmt.Sprintf("its run records in register %s are damaged", b.key), s.now())
		if !slices.Contains(j.Damaged, index) {
			j.Damaged, j.LostAt = append(j.Damaged, index), toMillis(s.now())
		}
	})
	return cmp.Or(err, j.pause(b.Lease, s.now()).Err())
}

// Resume implements runs.Backend.
func (s *Store) Resume(ctx context.Context, lease string) (ended runs.Pause, _ error) {
	if err := leases.ValidateName(lease); err != nil && lease != "" {
		return ended, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()
	for {
		r, err := s.loadResumption(ctx)
		switch ended = r.pause(); {
		case err != nil:
		case ended.Reason != "" && lease != "":
			err = errs.Errorf(leases.ErrInvalid, "all jobs are paused; run coordd job resume without a name first")
		case ended.Reason != "":
			r.Epoch = r.recovery.Epoch
			err = r.write(ctx, encode(r))
		case lease != "":
			ended, err = s.resumeJob(ctx, lease)
		}
		if !errors.Is(err, arbiter.ErrConflict) {
			return ended, err
		}
	}
}

// resumeJob is one try of Resume for a job. It may return arbiter.ErrConflict.
func (s *Store) resumeJob(ctx context.Context, lease string) (runs.Pause, error) {
	j, err := s.loadJob(ctx, lease)
	now := s.now()
	ended := cmp.Or(j.manualPause(lease, now), j.pause(lease, now))
	if err != nil || !j.exists() {
		return ended, cmp.Or(err, errUnknownJob(lease))
	}
	if ended.Manual { // a script that pauses the job for a deploy must not dismiss a fault
		j.Pauses[0].Until = toMillis(now)
		j.Pauses[0].Reason = ""
	} else if err := s.resetDamaged(ctx, lease, j.Damaged); err != nil {
		return ended, err
	} else {
		j.PauseReason = ""
		j.PausedAt = 0
		j.Damaged = nil
	}
	if err = s.saveJob(ctx, &j); err == nil {
		_ = s.updateList(ctx, listChange{lease: lease, job: j, ifListed: true})
	}
	return ended, cmp.Or(err, j.pause(lease, now).Err())
}

// resetDamaged empties those of the given buckets that are damaged.
func (s *Store) resetDamaged(ctx context.Context, lease string, indexes []int) error {
	return forEach(ctx, len(indexes), func(ctx context.Context, i int) error {
		b, err := s.readBucket(ctx, lease, indexes[i])
		if err != nil || !b.damaged {
			return err
		}
		return b.write(ctx, encode(b))
	})
}
