package runstore

import (
	"bytes"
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

// recentChange covers the retries of a request, and the calls of other sites at the same time.
const recentChange = time.Minute

// jobState is the part of a job that the list copies. All times are in Unix milliseconds.
type jobState struct {
	schedules
	PauseReason string        `json:"pause,omitempty"`
	PausedAt    int64         `json:"paused_at,omitempty"`
	Pauses      []manualPause `json:"pauses,omitempty"` // with the latest first
	Sites       []site        `json:"sites,omitempty"`
	OneSite     bool          `json:"one_site,omitempty"` // an operator expects no second site
	Revision    int64         `json:"rev,omitempty"`      // orders the copies in the list
}

// job is the content of a job's register, which exists from its first start or schedule.
type job struct {
	register
	jobState
	// NewUntil tells the list that the job has no earlier runs, if it gets its entry by then.
	NewUntil int64 `json:"new_until,omitempty"`
	Damaged  []int `json:"damaged,omitempty"` // the buckets to reset when the pause ends
	LostAt   int64 `json:"lost_at,omitempty"` // when one was last found

	Triggers []runs.Trigger `json:"triggers,omitempty"` // in the order in which they run
	Claims   []claim        `json:"claims,omitempty"`   // with the latest first
}

// loadJob returns a job with a damaged register as paused, because it may have been.
func (s *Store) loadJob(ctx context.Context, lease string) (j job, err error) {
	err = s.read(ctx, fmt.Sprintf("job/%x", jobID(lease)), &j.register, &j)
	if j.damaged {
		j = job{register: j.register}
		j.setPause(fmt.Sprintf("register %s, which had its schedule and any pause, is damaged", j.key), s.now())
	}
	return j, err
}

// saveJob is register.write for a job.
func (s *Store) saveJob(ctx context.Context, j *job) error {
	if !j.exists() {
		j.NewUntil = toMillis(s.now().Add(recentChange))
	}
	j.Revision = max(j.Revision+1, toMillis(s.now())) // the time also orders it after a damaged register
	return j.write(ctx, encode(j))
}

// changeJob applies a change to a job, and again after a conflict. It returns the changed job.
func (s *Store) changeJob(ctx context.Context, lease string, change func(*job)) (job, error) {
	j, err := s.loadJob(ctx, lease)
	if err != nil {
		return j, err
	}

	return s.changeLoadedJob(ctx, lease, j, change)
}

// changeLoadedJob is changeJob for a job that the same request has read.
func (s *Store) changeLoadedJob(ctx context.Context, lease string, j job, change func(*job)) (_ job, err error) {
	for {
		before := encode(j)
		change(&j)
		if bytes.Equal(before, encode(j)) {
			return j, nil
		}
		if err := s.saveJob(ctx, &j); !errors.Is(err, arbiter.ErrConflict) {
			return j, err
		}
		if j, err = s.loadJob(ctx, lease); err != nil {
			return j, err
		}
	}
}

// changeAndList is changeJob for a change that the list shows.
func (s *Store) changeAndList(ctx context.Context, lease string, change func(*job)) (job, error) {
	j, err := s.changeJob(ctx, lease, change)
	if err == nil {
		_ = s.updateList(ctx, listChange{lease: lease, job: j, ifListed: j.pause(lease, s.now()).Reason == ""})
	}
	return j, err
}

func errUnknownJob(lease string) error {
	return errs.Errorf(leases.ErrInvalid, "there is no job %q; coordd job list shows the names", lease)
}

// loadKnown returns a job's conditions and its summary, or an error if there is no such job. While all jobs are
// paused, any name counts, because its records may be lost.
func (s *Store) loadKnown(ctx context.Context, lease string) (c conditions, _ *summary, err error) {
	if err := leases.ValidateName(lease); err != nil {
		return c, nil, err
	}
	if c, err = s.loadConditions(ctx, lease); err != nil || !c.job.exists() && c.pause.Reason == "" {
		return c, nil, cmp.Or(err, errUnknownJob(lease))
	}

	shard, err := s.loadShard(ctx, shardOf(lease))
	if err != nil || shard.Jobs[lease] == nil && c.job.expr() == "" && c.pause.Reason == "" {
		return c, nil, cmp.Or(err, errUnknownJob(lease))
	}

	e := shard.summary(lease, c.job)
	e.jobState = c.job.jobState
	return c, e, nil
}

// SetSchedule implements runs.Backend.
func (s *Store) SetSchedule(ctx context.Context, req runs.ScheduleRequest) (runs.Job, error) {
	if err := leases.ValidateAcquirable(req.Lease); err != nil {
		return runs.Job{}, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()
	now := s.now()
	req.Waited = min(max(req.Waited, 0), runs.DefaultRetention)

	var j job
	var read errgroup.Group // every scheduled start waits for this call
	read.Go(func() (err error) {
		j, err = s.loadJob(ctx, req.Lease)
		return err
	})

	shard, err := s.loadShard(ctx, shardOf(req.Lease))
	err = cmp.Or(err, read.Wait())
	if err != nil {
		return runs.Job{}, err
	}

	if err := shard.checkRoom(req.Lease, s.cfg.Quota(ctx, req.Lease)); err != nil {
		return runs.Job{}, err
	}

	j, err = s.changeLoadedJob(ctx, req.Lease, j, func(j *job) {
		maxAge := maxFirstAge
		if j.exists() { // the work of that time may have been done under another key
			maxAge = runs.MaxLate
		}
		j.set(req, now, maxAge, s.cfg.Rules)
		j.addSite(req, now)
	})
	if err == nil && req.Continuous {
		j, err = s.advanceTriggers(ctx, req.Lease, j)
	}
	if err != nil {
		return runs.Job{}, err
	}

	e := shard.summary(req.Lease, j)
	if e.Revision < j.Revision {
		if err := s.updateList(ctx, listChange{lease: req.Lease, job: j}); errors.Is(err, leases.ErrExhausted) {
			return runs.Job{}, err // other jobs took the room meanwhile
		}
	}

	e.jobState = j.jobState
	view := e.view(req.Lease, now)
	if len(j.Triggers) > 0 {
		view.Trigger = j.Triggers[0]
	}
	if now.Sub(toTime(j.ChangedAt)) < recentChange {
		view.Warnings = slices.Concat(view.Warnings, j.disagreement(req.Lease, now),
			j.dropWarning(req.Lease, req.Schedule))
	} else if !req.Continuous { // a crontab would mail them at every call, and the list still has them
		view.Warnings = nil
	}
	return view, nil
}

// RemoveJob implements runs.Backend.
func (s *Store) RemoveJob(ctx context.Context, lease, siteName string) (removed bool, err error) {
	if err := leases.ValidateName(lease); err != nil {
		return false, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()
	if siteName != "" {
		_, err = s.changeAndList(ctx, lease, func(j *job) { removed = j.removeSite(siteName, s.memberSites()) })
		return removed, err
	}

	_, err = s.changeJob(ctx, lease, func(j *job) {
		j.schedules = schedules{}
		j.NewUntil = 0
		j.Sites = nil
		j.Pauses = nil
		j.Triggers = nil
		j.OneSite = false
	})
	if err := cmp.Or(err, s.saveFailure(ctx, lease, runs.Failure{})); err != nil {
		return false, err
	}

	shard, err := s.loadShard(ctx, shardOf(lease))
	if err != nil || shard.Jobs[lease] == nil {
		return false, err
	}
	return true, s.updateList(ctx, listChange{lease: lease, remove: true})
}
