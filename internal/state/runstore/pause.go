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

func (j *jobState) pause(lease string) runs.Pause {
	if j.PauseReason == "" {
		return runs.Pause{}
	}
	return runs.Pause{Lease: lease, Reason: j.PauseReason, Since: toTime(j.PausedAt)}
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
	c.pause, c.lostAt = cmp.Or(r.pause(), c.job.pause(lease)), max(r.recovery.AtMs, c.job.LostAt)
	return c, err
}

// needsClear reports whether key is a scheduled time that may have completed before a loss of records, so that a
// scheduler that catches up would repeat it. r is its record.
func (c conditions) needsClear(key string, r runs.Run) bool {
	at, allowed := toMillis(runs.ScheduledTime(key)), r.StartedAt
	if r.Outcome == runs.Cleared {
		allowed = r.FinishedAt
	}
	return at != 0 && at <= c.lostAt && toMillis(allowed) < c.lostAt
}

// pauseForDamage pauses a job whose bucket is damaged, and returns the error for the request that found it.
func (s *Store) pauseForDamage(ctx context.Context, b bucket, index int) error {
	pause, err := s.pauseJob(ctx, b.Lease, func(j *job) {
		j.setPause(fmt.Sprintf("its run records in register %s are damaged", b.key), s.now())
		if !slices.Contains(j.Damaged, index) {
			j.Damaged, j.LostAt = append(j.Damaged, index), toMillis(s.now())
		}
	})
	return cmp.Or(err, pause.Err())
}

// pauseJob applies a change that pauses a job, and lists it.
func (s *Store) pauseJob(ctx context.Context, lease string, change func(*job)) (runs.Pause, error) {
	j, err := s.changeJob(ctx, lease, change)
	if err == nil {
		_ = s.updateList(ctx, listChange{lease: lease, job: j})
	}
	return j.pause(lease), err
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
			err = errs.Errorf(leases.ErrInvalid, "all jobs are paused; run coordd runs resume without a name first")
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
	ended := j.pause(lease)
	if err != nil || !j.exists() {
		return ended, err
	}
	if err := forEach(ctx, len(j.Damaged), func(ctx context.Context, i int) error {
		b, err := s.readBucket(ctx, lease, j.Damaged[i])
		if err != nil || !b.damaged {
			return err
		}
		return b.write(ctx, encode(b))
	}); err != nil {
		return ended, err
	}
	j.PauseReason, j.PausedAt, j.Damaged = "", 0, nil
	if err = s.saveJob(ctx, &j); err == nil {
		_ = s.updateList(ctx, listChange{lease: lease, job: j, ifListed: true})
	}
	return ended, err
}
