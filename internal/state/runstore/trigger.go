package runstore

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// This file handles triggers. A trigger is an operator's request to run a key now: either an extra
// run, or a past scheduled time. Members do not run jobs, so they queue the trigger in the job's
// register, where the job's schedulers find it. It stays first in that queue until its attempts have
// ended, so that another site can take it over (O9 in docs/design/protocol.md). A register is a small
// value in the arbiter, which members replace by compare-and-swap.

const (
	triggerCountsKey = "jobs/triggers"

	// maxCountsAge is how long a member reuses the trigger counts. It is below the interval between
	// heartbeats, so that each periodic heartbeat gets a new read.
	maxCountsAge = runs.HeartbeatInterval * 3 / 4
)

// triggerCounts is the content of the register that tells schedulers when to read their jobs' queues.
// Polling each job's register would cost too much. Instead, a trigger increments a count here, and
// the response to a scheduler's heartbeat has the counts of its jobs.
//
// To keep the register small, jobs share a count by the hash of their names. A trigger for another
// job then costs a scheduler one needless read.
type triggerCounts struct {
	register
	Counts [buckets]uint32 `json:"counts"`

	readAt time.Time // when the read began
}

// triggerCountCache lets all heartbeats of one interval share a read. It is safe for concurrent use.
type triggerCountCache struct {
	last  atomic.Pointer[triggerCounts] // nil before the first read; never modified
	reads singleflight.Group
}

// recentTriggerCounts returns the counts from the cache, or reads them. The caller must not modify them.
func (s *Store) recentTriggerCounts(ctx context.Context) (*[buckets]uint32, error) {
	cached := s.triggerCounts.last.Load()
	if cached != nil && time.Since(cached.readAt) < maxCountsAge {
		return &cached.Counts, nil
	}

	const onlyKey = "" // all callers share one read
	read := s.triggerCounts.reads.DoChan(onlyKey, func() (any, error) { return s.refreshTriggerCounts() })

	select {
	case result := <-read:
		return result.Val.(*[buckets]uint32), result.Err
	case <-ctx.Done():
		return nil, unreachable(context.Cause(ctx))
	}
}

// refreshTriggerCounts reads the counts into the cache. Several requests share the read, so it does
// not end with any of them.
func (s *Store) refreshTriggerCounts() (*[buckets]uint32, error) {
	ctx, cancel := context.WithTimeout(arbiterqueue.WithShared(s.ctx), callTimeout)
	defer cancel()

	counts := &triggerCounts{readAt: time.Now()}
	if err := s.read(ctx, triggerCountsKey, &counts.register, counts); err != nil {
		return nil, err
	}

	s.triggerCounts.last.Store(counts)
	return &counts.Counts, nil
}

// incrementTriggerCount tells a job's schedulers to read its queue.
func (s *Store) incrementTriggerCount(ctx context.Context, lease string) error {
	for {
		var counts triggerCounts
		if err := s.read(ctx, triggerCountsKey, &counts.register, &counts); err != nil {
			return err
		}

		counts.Counts[bucketOf(lease)]++
		if err := counts.write(ctx, encode(counts)); !isConflict(err) {
			return err
		}
	}
}

// Trigger implements runs.Backend.
func (s *Store) Trigger(ctx context.Context, req runs.TriggerRequest) ([]runs.Trigger, error) {
	if err := req.Validate(); err != nil {
		return nil, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()

	added, err := s.triggersFor(ctx, req)
	if err != nil {
		return nil, err
	}

	var queued bool
	_, err = s.changeJob(ctx, req.Lease, func(j *job) { queued = j.addTriggers(added) })
	if err != nil {
		return nil, err
	}
	if !queued {
		full := &leases.ExhaustedError{Resource: "queued runs of one job", Limit: runs.MaxTriggers}
		return nil, errs.Advise(full, "trigger fewer times at once")
	}

	if err := s.incrementTriggerCount(ctx, req.Lease); err != nil {
		return nil, errs.Errorf(leases.ErrUnknownOutcome,
			"the run is queued, but may wait for the job's next scheduled time: %v", err)
	}
	return added, nil
}

// addTriggers queues the triggers of one request, which share an ID. It returns false if they do
// not fit.
func (j *job) addTriggers(added []runs.Trigger) bool {
	isRepeat := slices.ContainsFunc(j.Triggers, func(t runs.Trigger) bool { return t.ID == added[0].ID })
	if isRepeat {
		return true
	}
	if len(j.Triggers)+len(added) > runs.MaxTriggers {
		return false
	}

	j.Triggers = append(j.Triggers, added...)
	return true
}

// triggersFor returns the triggers for a request, of which there is at least one. It fails if they
// could not run, because they would then hold up the queue.
func (s *Store) triggersFor(ctx context.Context, req runs.TriggerRequest) ([]runs.Trigger, error) {
	cond, _, err := s.loadKnown(ctx, req.Lease)
	if err != nil {
		return nil, err
	}
	if cond.isPaused() {
		return nil, cond.pause.Err()
	}

	live, err := s.loadSchedulers(ctx)
	if err != nil {
		return nil, err
	}

	now := s.now()
	id := cmp.Or(req.ID, runs.NewTriggerID())
	isExtraRun := req.From.IsZero()

	// A scheduler must be there to take the triggers.
	schedule := parse(cond.job.expr())
	sites := liveSites(live.index().schedulersOf(req.Lease))
	if schedule == nil || len(sites) == 0 {
		key := runs.ScheduledKey(req.From)
		if isExtraRun {
			key = runs.ManualPrefix + id
		}
		return nil, errs.Errorf(leases.ErrInvalid, "no coordd cron is running job %q; start one, or run the job "+
			"yourself with coordd run %[1]q --once %s -- COMMAND", req.Lease, key)
	}
	if req.Site != "" && !slices.Contains(sites, req.Site) {
		return nil, errs.Errorf(leases.ErrInvalid,
			"no coordd cron is running job %q at site %.64q; coordd job show lists its sites", req.Lease, req.Site)
	}

	if isExtraRun {
		return []runs.Trigger{{ID: id, Key: runs.ManualPrefix + id, At: now, Site: req.Site}}, nil
	}

	if now.Sub(req.From) > s.cfg.Retention {
		return nil, errs.Errorf(leases.ErrInvalid, "records from before %s may have expired, so a completed time "+
			"could run again; to accept that, use coordd run --once", runs.ScheduledKey(now.Add(-s.cfg.Retention)))
	}

	// Ask for one time more than the queue holds, so that a longer range is refused and not cut short.
	var triggers []runs.Trigger
	for _, at := range cond.job.between(req.From, req.To, runs.MaxTriggers+1) {
		key := runs.ScheduledKey(at)
		if at.After(now) {
			return nil, errs.Errorf(leases.ErrInvalid, "the time %s has not come; the latest one is %s",
				key, runs.ScheduledKey(schedule.Latest(now)))
		}

		triggers = append(triggers, runs.Trigger{ID: id, Key: key, At: now, Site: req.Site})
	}
	if len(triggers) == 0 {
		return nil, errs.Errorf(leases.ErrInvalid,
			"job %q was not scheduled then; give a date, or a time that coordd job runs lists", req.Lease)
	}

	return triggers, s.checkStartable(ctx, req.Lease, cond, triggers)
}

// liveSites returns the site of each live scheduler.
func liveSites(schedulers []scheduler) []string {
	var sites []string
	for _, process := range schedulers {
		if process.Phase.Live() {
			sites = append(sites, process.owner.Site)
		}
	}
	return sites
}

// checkStartable fails if one of the triggers' times starts only after an operator clears it. Such a
// time may be completed although it has no record, because that was evicted to save space, or lost.
// The error names the latest, so that the operator knows where a range can begin.
func (s *Store) checkStartable(ctx context.Context, lease string, cond conditions, triggers []runs.Trigger) error {
	var needed [buckets]bool
	for _, t := range triggers {
		needed[bucketOf(t.Key)] = true
	}

	var loaded [buckets]bucket
	err := forEach(ctx, buckets, func(ctx context.Context, i int) (err error) {
		if needed[i] {
			loaded[i], err = s.load(ctx, lease, i)
		}
		return err
	})
	if err != nil {
		return err
	}

	for _, t := range slices.Backward(triggers) {
		run := loaded[bucketOf(t.Key)].get(t.Key)
		if run.Outcome == runs.Evicted {
			return errEvicted(lease, t.Key)
		}
		if run.Outcome != runs.Completed && cond.needsClear(t.Key, run) {
			return errNeedsClear(lease, t.Key)
		}
	}
	return nil
}

// advanceTriggers removes the job's first trigger if that is done or can no longer run. It returns
// the job after that. Each scheduler causes a call between its runs, through SetSchedule.
func (s *Store) advanceTriggers(ctx context.Context, lease string, j job) (job, error) {
	if len(j.Triggers) == 0 {
		return j, nil
	}

	first := j.Triggers[0]
	b, err := s.load(ctx, lease, bucketOf(first.Key))
	if err != nil {
		return j, err
	}

	if first.Done(b.get(first.Key)) {
		return s.removeTrigger(ctx, lease, first.ID, first.Key)
	}
	if first.Site != "" {
		return s.dropIfSiteLost(ctx, lease, j, first.Site)
	}
	return j, nil
}

// dropIfSiteLost removes the triggers for a site that has no live scheduler, because they would hold
// up all later ones.
func (s *Store) dropIfSiteLost(ctx context.Context, lease string, j job, site string) (job, error) {
	live, err := s.loadSchedulers(ctx)
	if err != nil {
		return j, err
	}

	sites := liveSites(live.index().schedulersOf(lease))
	if slices.Contains(sites, site) {
		return j, nil
	}

	return s.changeJob(ctx, lease, func(j *job) {
		j.Triggers = slices.DeleteFunc(j.Triggers, func(t runs.Trigger) bool { return t.Site == site })
	})
}

// removeTrigger removes a trigger if it is still the first. Another site may have removed it already.
func (s *Store) removeTrigger(ctx context.Context, lease, id, key string) (job, error) {
	return s.changeJob(ctx, lease, func(j *job) {
		if j.nextTriggerIs(id, key) {
			j.Triggers = j.Triggers[1:]
		}
	})
}

func (j *job) nextTriggerIs(id, key string) bool {
	return len(j.Triggers) > 0 && j.Triggers[0].ID == id && j.Triggers[0].Key == key
}
