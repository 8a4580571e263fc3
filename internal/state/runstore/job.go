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

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// recentChange is how long a job or its schedule counts as new. It covers the retries of a request,
// and the calls that other sites make at the same time.
const recentChange = time.Minute

// job is the content of a job's register. That has what applies to all of the job's keys: its
// schedule, pauses, sites and triggers. The records of the keys are in other registers, the buckets.
// A register is a small value in the arbiter, and a key names a piece of work, such as a scheduled time.
//
// The register exists from the job's first start or schedule. Any member may change it, by
// compare-and-swap. The member then copies jobState into the list of jobs, which is a cache for
// display. That copy may lag or be lost, so no start depends on it.
//
// Times that are integers are in Unix milliseconds, and 0 means none.
type job struct {
	register
	jobState

	// NewUntil is shortly after the register was created. If the job gets its entry in the list by
	// then, that entry lacks no earlier runs.
	NewUntil int64 `json:"new_until,omitempty"`

	Damaged []int `json:"damaged,omitempty"` // the indexes of the buckets to reset when the pause ends
	LostAt  int64 `json:"lost_at,omitempty"` // when a damaged bucket was last found

	Triggers []runs.Trigger `json:"triggers,omitempty"` // the runs that operators have requested, in order
	Claims   []claim        `json:"claims,omitempty"`   // who reports which failure, with the latest first
}

// jobState is the part of a job that the list copies.
type jobState struct {
	schedules

	// These describe a pause for a fault, which only an operator ends. They are zero without one.
	PauseReason string `json:"pause,omitempty"`
	PausedAt    int64  `json:"paused_at,omitempty"`

	Pauses  []manualPause `json:"pauses,omitempty"`   // those that operators have requested, latest first
	Sites   []site        `json:"sites,omitempty"`    // those that have scheduled the job
	OneSite bool          `json:"one_site,omitempty"` // an operator expects no second site

	// Revision increases with each write, so that an older copy cannot replace a newer one in the list.
	Revision int64 `json:"rev,omitempty"`
}

// loadJob reads a job's register. If that is damaged, it may have held a pause, so the job is
// returned as paused.
func (s *Store) loadJob(ctx context.Context, lease string) (job, error) {
	var j job
	err := s.read(ctx, fmt.Sprintf("job/%x", jobID(lease)), &j.register, &j)
	if j.damaged {
		j = job{register: j.register}
		j.pauseForFault(fmt.Sprintf("register %s, which had its schedule and any pause, is damaged", j.key), s.now())
	}
	return j, err
}

// saveJob writes a job's register. It may return arbiter.ErrConflict.
func (s *Store) saveJob(ctx context.Context, j *job) error {
	if !j.exists() {
		j.NewUntil = toMillis(s.now().Add(recentChange))
	}

	// A damaged register loses its revision. Using the time keeps the next one above the list's copy.
	j.Revision = max(j.Revision+1, toMillis(s.now()))

	return j.write(ctx, encode(j))
}

// changeJob reads a job, applies a change and writes it. After a conflict it starts over, so change
// may be called several times. It returns the changed job.
func (s *Store) changeJob(ctx context.Context, lease string, change func(*job)) (job, error) {
	j, err := s.loadJob(ctx, lease)
	if err != nil {
		return j, err
	}

	return s.changeLoadedJob(ctx, lease, j, change)
}

// changeLoadedJob is changeJob for a job that the same request has read.
func (s *Store) changeLoadedJob(ctx context.Context, lease string, j job, change func(*job)) (job, error) {
	for {
		// Most calls change nothing, and then need neither a new revision nor a write.
		before := encode(j)
		change(&j)
		if bytes.Equal(before, encode(j)) {
			return j, nil
		}

		err := s.saveJob(ctx, &j)
		if !isConflict(err) {
			return j, err
		}

		j, err = s.loadJob(ctx, lease)
		if err != nil {
			return j, err
		}
	}
}

// changeAndList is changeJob for a change that the list shows. It adds the job to the list only if
// it is paused, because an operator must be able to find it then.
func (s *Store) changeAndList(ctx context.Context, lease string, change func(*job)) (job, error) {
	j, err := s.changeJob(ctx, lease, change)
	if err != nil {
		return j, err
	}

	paused := inEffect(j.pause(lease, s.now()))
	_ = s.updateList(ctx, listChange{lease: lease, job: j, ifListed: !paused}) // it is only a cache
	return j, nil
}

func errUnknownJob(lease string) error {
	return errs.Errorf(leases.ErrInvalid, "there is no job %q; coordd job list shows the names", lease)
}

// loadKnown returns a job's conditions (its register and any pause) and its entry in the list, or an
// error if there is no such job. While a recovery of the arbiter pauses all jobs, any name counts as
// a job, because its registers may be lost.
func (s *Store) loadKnown(ctx context.Context, lease string) (conditions, *summary, error) {
	if err := leases.ValidateName(lease); err != nil {
		return conditions{}, nil, err
	}

	cond, err := s.loadConditions(ctx, lease)
	if err != nil {
		return conditions{}, nil, err
	}
	if !cond.job.exists() && !cond.isPaused() {
		return conditions{}, nil, errUnknownJob(lease)
	}

	shard, err := s.loadShard(ctx, shardOf(lease))
	if err != nil {
		return conditions{}, nil, err
	}

	// The register outlives RemoveJob, so its existence is not enough.
	known := shard.isListed(lease) || cond.job.hasSchedule() || cond.isPaused()
	if !known {
		return conditions{}, nil, errUnknownJob(lease)
	}

	entry := shard.summary(lease, cond.job)
	entry.jobState = cond.job.jobState // the list's copy may lag
	return cond, entry, nil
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

	j, shard, err := s.loadJobAndShard(ctx, req.Lease)
	if err != nil {
		return runs.Job{}, err
	}
	if err := shard.checkRoom(req.Lease, s.cfg.Quota(ctx, req.Lease)); err != nil {
		return runs.Job{}, err
	}

	j, err = s.changeLoadedJob(ctx, req.Lease, j, func(j *job) {
		// maxAge is how late a caller may be, and still run a time of a schedule that is new to the job.
		// It is short for a job that has run before, which may have done that work under another key.
		maxAge := maxFirstAge
		if j.exists() {
			maxAge = runs.MaxLate
		}

		j.set(req, now, maxAge, s.cfg.Rules)
		j.addSite(req, now)
	})
	if err != nil {
		return runs.Job{}, err
	}

	// Only a scheduler that keeps running, such as coordd cron, runs triggers. It calls between its runs
	// to get the next one.
	if req.Continuous {
		j, err = s.advanceTriggers(ctx, req.Lease, j)
		if err != nil {
			return runs.Job{}, err
		}
	}

	// Update the list's copy. The only error that matters is that other jobs took the room meanwhile.
	entry := shard.summary(req.Lease, j)
	if entry.Revision < j.Revision {
		err := s.updateList(ctx, listChange{lease: req.Lease, job: j})
		if errors.Is(err, leases.ErrExhausted) {
			return runs.Job{}, err
		}
	}

	entry.jobState = j.jobState
	return scheduleResponse(req, j, entry, now), nil
}

// loadJobAndShard reads a job's register and its shard of the list. It reads them concurrently,
// because every scheduled start waits for SetSchedule.
func (s *Store) loadJobAndShard(ctx context.Context, lease string) (job, jobShard, error) {
	var j job
	var read errgroup.Group
	read.Go(func() (err error) {
		j, err = s.loadJob(ctx, lease)
		return err
	})

	shard, shardErr := s.loadShard(ctx, shardOf(lease))
	jobErr := read.Wait()
	return j, shard, cmp.Or(shardErr, jobErr)
}

// scheduleResponse returns the result of SetSchedule. A scheduler chooses its next key from that,
// and uses the recent runs to notice retries and missed times.
func scheduleResponse(req runs.ScheduleRequest, j job, entry *summary, now time.Time) runs.Job {
	view := entry.view(req.Lease, now)
	if len(j.Triggers) > 0 {
		view.Trigger = j.Triggers[0]
	}

	justChanged := now.Sub(toTime(j.ChangedAt)) < recentChange
	switch {
	case justChanged:
		disagreement := j.disagreement(req.Lease, now)
		dropped := j.dropWarning(req.Lease, req.Schedule)
		view.Warnings = slices.Concat(view.Warnings, disagreement, dropped)
	case !req.Continuous:
		// A crontab would mail the warnings at every call. The list of jobs still shows them.
		view.Warnings = nil
	}
	return view
}

// RemoveJob implements runs.Backend.
func (s *Store) RemoveJob(ctx context.Context, lease, siteName string) (bool, error) {
	if err := leases.ValidateName(lease); err != nil {
		return false, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()

	if siteName != "" {
		var removed bool
		_, err := s.changeAndList(ctx, lease, func(j *job) { removed = j.removeSite(siteName, s.memberSites()) })
		return removed, err
	}

	// The records and any pause for a fault stay, because they keep the job from repeating work.
	_, jobErr := s.changeJob(ctx, lease, func(j *job) {
		j.schedules = schedules{}
		j.NewUntil = 0
		j.Sites = nil
		j.Pauses = nil
		j.Triggers = nil
		j.OneSite = false
	})
	failureErr := s.eraseFailure(ctx, lease)
	if err := cmp.Or(jobErr, failureErr); err != nil {
		return false, err
	}

	shard, err := s.loadShard(ctx, shardOf(lease))
	if err != nil {
		return false, err
	}
	if !shard.isListed(lease) {
		return false, nil
	}

	return true, s.updateList(ctx, listChange{lease: lease, remove: true})
}
