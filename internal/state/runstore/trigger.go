package runstore

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const triggerCountsKey = "jobs/triggers"

// triggerCounts is the content of the register that tells schedulers when to read their jobs' queues. It is small,
// because members poll it. Jobs share a count by the hash of their names.
type triggerCounts struct {
	register
	Counts [buckets]uint32 `json:"counts"`

	readAt time.Time
}

// triggerCountCache lets all heartbeats of one interval share a read. It is safe for concurrent use.
type triggerCountCache struct {
	last  atomic.Pointer[triggerCounts]
	reads singleflight.Group
}

func (s *Store) recentTriggerCounts(ctx context.Context) (*[buckets]uint32, error) {
	if c := s.triggerCounts.last.Load(); c != nil && time.Since(c.readAt) < runs.HeartbeatInterval*3/4 {
		return &c.Counts, nil
	}

	select {
	case r := <-s.triggerCounts.reads.DoChan("", func() (any, error) {
		ctx, cancel := context.WithTimeout(arbiterqueue.WithShared(s.ctx), callTimeout)
		defer cancel()
		c := &triggerCounts{readAt: time.Now()}
		err := s.read(ctx, triggerCountsKey, &c.register, c)
		if err == nil {
			s.triggerCounts.last.Store(c)
		}
		return &c.Counts, err
	}):
		return r.Val.(*[buckets]uint32), r.Err
	case <-ctx.Done():
		return nil, unreachable(context.Cause(ctx))
	}
}

// Trigger implements runs.Backend.
func (s *Store) Trigger(ctx context.Context, req runs.TriggerRequest) ([]runs.Trigger, error) {
	if err := req.Validate(); err != nil {
		return nil, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()
	added, err := s.checkTrigger(ctx, req)
	if err != nil {
		return nil, err
	}

	var full error
	if _, err := s.changeJob(ctx, req.Lease, func(j *job) {
		switch full = nil; {
		case slices.ContainsFunc(j.Triggers, func(t runs.Trigger) bool { return t.ID == added[0].ID }): // a retry
		case len(j.Triggers)+len(added) > runs.MaxTriggers:
			full = errs.Advise(&leases.ExhaustedError{Resource: "queued runs of one job", Limit: runs.MaxTriggers},
				"trigger fewer times at once")
		default:
			j.Triggers = append(j.Triggers, added...)
		}
	}); err != nil || full != nil {
		return nil, cmp.Or(err, full)
	}

	for err = arbiter.ErrConflict; errors.Is(err, arbiter.ErrConflict); {
		var c triggerCounts
		if err = s.read(ctx, triggerCountsKey, &c.register, &c); err == nil {
			c.Counts[bucketOf(req.Lease)]++
			err = c.write(ctx, encode(c))
		}
	}
	if err != nil {
		return nil, errs.Errorf(leases.ErrUnknownOutcome,
			"the run is queued, but may wait for the job's next scheduled time: %v", err)
	}
	return added, nil
}

// checkTrigger returns the triggers for a request, of which there is at least one.
func (s *Store) checkTrigger(ctx context.Context, req runs.TriggerRequest) (all []runs.Trigger, _ error) {
	c, _, err := s.loadKnown(ctx, req.Lease)
	if err := cmp.Or(err, c.pause.Err()); err != nil {
		return nil, err
	}

	live, err := s.loadSchedulers(ctx)
	now := s.now()
	id := cmp.Or(req.ID, runs.NewTriggerID())
	schedule := parse(c.job.expr())
	sites := liveSites(live.index()(req.Lease))
	switch {
	case err != nil:
		return nil, err
	case schedule == nil || len(sites) == 0:
		key := runs.ManualPrefix + id
		if !req.From.IsZero() {
			key = runs.ScheduledKey(req.From)
		}
		return nil, errs.Errorf(leases.ErrInvalid, "no coordd cron is running job %q; start one, or run the job "+
			"yourself with coordd run %[1]q --once %s -- COMMAND", req.Lease, key)
	case req.Site != "" && !slices.Contains(sites, req.Site):
		return nil, errs.Errorf(leases.ErrInvalid,
			"no coordd cron is running job %q at site %.64q; coordd job show lists its sites", req.Lease, req.Site)
	case req.From.IsZero():
		return []runs.Trigger{{ID: id, Key: runs.ManualPrefix + id, At: now, Site: req.Site}}, nil
	case now.Sub(req.From) > s.cfg.Retention:
		return nil, errs.Errorf(leases.ErrInvalid, "records from before %s may have expired, so a completed time "+
			"could run again; to accept that, use coordd run --once", runs.ScheduledKey(now.Add(-s.cfg.Retention)))
	}

	for _, at := range c.job.between(req.From, req.To, runs.MaxTriggers+1) {
		t := runs.Trigger{ID: id, Key: runs.ScheduledKey(at), At: now, Site: req.Site}
		if at.After(now) {
			return nil, errs.Errorf(leases.ErrInvalid, "the time %s has not come; the latest one is %s",
				t.Key, runs.ScheduledKey(schedule.Latest(now)))
		}
		all = append(all, t)
	}
	if all == nil {
		return nil, errs.Errorf(leases.ErrInvalid,
			"job %q was not scheduled then; give a date, or a time that coordd job runs lists", req.Lease)
	}
	return all, s.checkStartable(ctx, req.Lease, c, all)
}

// liveSites returns the site of each live scheduler.
func liveSites(schedulers []scheduler) (sites []string) {
	for _, p := range schedulers {
		if p.Phase.Live() {
			sites = append(sites, p.owner.Site)
		}
	}
	return sites
}

// checkStartable fails if one of the triggers' times needs a clear. It names the latest, so that the operator knows
// where a range can begin.
func (s *Store) checkStartable(ctx context.Context, lease string, c conditions, triggers []runs.Trigger) error {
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
		switch r := loaded[bucketOf(t.Key)].get(t.Key); {
		case r.Outcome == runs.Evicted:
			return errEvicted(lease, t.Key)
		case r.Outcome != runs.Completed && c.needsClear(t.Key, r):
			return errNeedsClear(lease, t.Key)
		}
	}

	return nil
}

// advanceTriggers removes the job's first trigger if that is done. Each scheduler calls it between its runs.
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

// dropIfSiteLost removes the triggers for a site that cannot run them, because they would hold up all later ones.
func (s *Store) dropIfSiteLost(ctx context.Context, lease string, j job, site string) (job, error) {
	live, err := s.loadSchedulers(ctx)
	if err != nil {
		return j, err
	}

	mayRun := func(p scheduler) bool { return p.owner.Site == site && p.Phase.Live() }
	if slices.ContainsFunc(live.index()(lease), mayRun) {
		return j, nil
	}

	return s.changeJob(ctx, lease, func(j *job) {
		j.Triggers = slices.DeleteFunc(j.Triggers, func(t runs.Trigger) bool { return t.Site == site })
	})
}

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

// Cancel implements runs.Backend.
func (s *Store) Cancel(ctx context.Context, lease string) (c runs.Cancellation, _ error) {
	if err := leases.ValidateName(lease); err != nil {
		return c, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()
	holder, err := s.state(ctx, lease) // without a serving node, the attempt could not be stopped
	if err != nil {
		return c, err
	}
	// The queue goes first, or a trigger could restart the key (O8).
	if _, err := s.changeJob(ctx, lease, func(j *job) { c.Triggers, j.Triggers = len(j.Triggers), nil }); err != nil {
		return c, err
	}

	_, e, err := s.loadKnown(ctx, lease)
	if err != nil {
		return c, err
	}

	key := e.keyToCancel(holder)
	if key == "" {
		return c, nil
	}

	var old runs.Run
	for err = arbiter.ErrConflict; errors.Is(err, arbiter.ErrConflict); {
		old, c.Run, err = s.tryCancel(ctx, lease, key, holder)
	}
	if err != nil || c.Run.Outcome == "" {
		return c, err
	}

	hasResult := old.Outcome == runs.Failed || old.Outcome == runs.Interrupted
	c.Stopping = !hasResult && (holder.HeldWith(old.Token) || old.Token > holder.Token)
	if c.Stopping {
		err = s.cfg.Break(ctx, leases.Ref{Name: lease, Token: old.Token})
	}

	_ = s.updateList(ctx, listChange{lease: lease, run: c.Run})
	if errors.Is(err, leases.ErrNotHeld) {
		c.Stopping = false
	} else if err != nil {
		return c, errs.Errorf(leases.ErrUnknownOutcome, "key %q is canceled, but may still be running: %v", key, err)
	}
	return c, nil
}

// keyToCancel returns the latest key that is running or may be retried. Otherwise it returns the key of the latest
// attempt, which may have been given up, or "".
func (e *summary) keyToCancel(holder leases.State) string {
	all := runsOf(e.Recent)
	slices.SortStableFunc(all, func(a, b runs.Run) int { return cmp.Compare(b.Token, a.Token) })
	for i, r := range all {
		open := !r.Outcome.Final() && r.Outcome != runs.Cleared && !ended(r).GaveUp()
		if r.Outcome != runs.Completed && holder.HeldWith(r.Token) ||
			open && (i == 0 || toMillis(runs.ScheduledTime(r.Key)) > e.LastCompleted) {
			return r.Key
		}
	}
	return cmp.Or(all...).Key
}

// tryCancel returns a key's record, and the canceled run if there is one. It may return arbiter.ErrConflict.
func (s *Store) tryCancel(ctx context.Context, lease, key string, holder leases.State) (old, r runs.Run, _ error) {
	b, err := s.load(ctx, lease, bucketOf(key))
	switch old = b.get(key); {
	case old.Outcome == runs.Canceled && holder.HeldWith(old.Token): // an earlier call may not have stopped it
		return old, old, err
	case err != nil || old.Outcome != runs.Started && old.Outcome != runs.Failed && old.Outcome != runs.Interrupted:
		return old, r, err
	}
	r = old
	r.Outcome, r.FinishedAt, r.ExitCode = runs.Canceled, cmp.Or(old.FinishedAt, s.now()), 0
	return old, r, s.save(ctx, b, r)
}
