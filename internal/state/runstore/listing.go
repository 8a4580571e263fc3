package runstore

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// maxVerified limits the records that a listing reads to verify one job's runs. With the root, the resumption, the
// job and its shard, the recent runs then take at most ten reads.
const maxVerified = 6

// enterList waits for a place in q. It leaves half of ctx's time for the reads, or under overload every list would
// time out halfway. After nil, the caller must call q.Leave.
func (s *Store) enterList(ctx context.Context, q *arbiterqueue.Queue) error {
	ctx, cancel := firstHalf(ctx)
	defer cancel()
	if !q.Enter(ctx, s.cfg.Rule(ctx), arbiterqueue.Normal) {
		return errs.Errorf(leases.ErrUnavailable, "limit of %d reached: lists in progress; try again", maxLists)
	}
	return nil
}

// List implements runs.Backend.
func (s *Store) List(ctx context.Context, req runs.ListRequest) (page runs.Page, err error) {
	if err := req.Validate(); err != nil {
		return page, err
	}

	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()

	var b bucket
	var read errgroup.Group
	if req.Key != "" {
		read.Go(func() (err error) {
			b, err = s.load(ctx, req.Lease, bucketOf(req.Key))
			return err
		})
	}

	c, err := s.loadConditions(ctx, req.Lease)
	if err := cmp.Or(err, read.Wait()); err != nil {
		return page, err
	}

	if req.Key != "" {
		if r := cmp.Or(b.get(req.Key), c.job.skipped(req.Key)); r.Outcome != "" {
			page.Runs = []runs.Run{r}
		}
	} else {
		page, err = s.loadPage(ctx, req, c.job)
	}
	if err != nil {
		return runs.Page{}, err
	}

	s.verifyRuns(ctx, req.Lease, page.Runs)
	page.Pause = c.pause
	return page, nil
}

// loadPage uses the job's summary if that has the whole page, and otherwise reads all records.
func (s *Store) loadPage(ctx context.Context, req runs.ListRequest, j job) (runs.Page, error) {
	now := s.now()
	oldest := now.Add(-s.cfg.Retention)
	newest := now
	if req.After == "" && req.Limit <= runs.MaxRecent {
		shard, err := s.loadShard(ctx, shardOf(req.Lease))
		if err != nil || !j.exists() {
			return runs.Page{}, err
		}
		e := shard.summary(req.Lease, job{})
		all := j.addMissed(runsOf(e.Recent), now, toTime(max(e.Trimmed, toMillis(oldest))), now, req.Limit+1)
		if e.Trimmed == 0 || len(all) >= req.Limit {
			return pageOf(all, req, e.Trimmed != 0), nil
		}
	}
	if err := s.enterList(ctx, s.runLists); err != nil {
		return runs.Page{}, err
	}
	defer s.runLists.Leave()
	var found [buckets][]record
	var evicted [buckets]int64
	if err := forEach(ctx, buckets, func(ctx context.Context, i int) error {
		b, err := s.load(ctx, req.Lease, i)
		found[i] = b.Records
		evicted[i] = b.Evicted.Latest
		return err
	}); err != nil {
		return runs.Page{}, err
	}
	if latest := toTime(slices.Max(evicted[:])); latest.After(oldest) {
		oldest = latest // an earlier time without a record may have run
	}
	if start, _, ok := strings.Cut(req.After, "/"); ok {
		ms, _ := strconv.ParseInt(start, 10, 64)
		newest = time.UnixMilli(max(ms, 1))
	}
	// One more than the page shows that there is another, and one may be the previous page's last.
	return pageOf(j.addMissed(runsOf(slices.Concat(found[:]...)), now, oldest, newest, req.Limit+2), req, false), nil
}

// pageOf selects a page. If partial is set, all fills the page but lacks earlier runs.
func pageOf(all []runs.Run, req runs.ListRequest, partial bool) runs.Page {
	all = slices.DeleteFunc(all, func(r runs.Run) bool { return req.After != "" && cursor(r) >= req.After })
	slices.SortFunc(all, latestStartFirst)
	if partial || len(all) > req.Limit {
		return runs.Page{Runs: slices.Clone(all[:req.Limit]), Next: cursor(all[req.Limit-1])}
	}
	return runs.Page{Runs: all}
}

// cursor returns a string that sorts as r does.
func cursor(r runs.Run) string { return fmt.Sprintf("%015d/%s", r.StartedAt.UnixMilli(), r.Key) }

// verifyRuns replaces the first runs that are not completed with their records, and shows those that have lost their
// lease as interrupted. It reads the lease first, because a run may end normally meanwhile. It ignores errors.
func (s *Store) verifyRuns(ctx context.Context, lease string, all []runs.Run) {
	var holder *leases.State // nil if unknown
	if slices.ContainsFunc(all, func(r runs.Run) bool { return r.Outcome == runs.Started }) {
		short, cancel := context.WithTimeout(ctx, time.Second) // the records are useful without a serving node
		defer cancel()
		if state, err := s.state(short, lease); err == nil {
			holder = &state
		}
	}

	var open []*runs.Run
	for i, r := range all {
		if r.Outcome != runs.Completed && (holder == nil || !holder.HeldWith(r.Token)) {
			open = append(open, &all[i])
		}
	}

	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	_ = forEach(ctx, len(open), func(ctx context.Context, i int) error {
		r := open[i]
		listed := *open[i]
		if i < maxVerified {
			b, err := s.readBucket(ctx, lease, bucketOf(r.Key))
			if err != nil {
				return nil
			}
			*r = cmp.Or(b.get(r.Key), *r)
		}
		if r.Token == listed.Token && (holder != nil || listed.Outcome == runs.Interrupted) {
			*r = ended(*r)
		}
		return nil
	})
}

// Jobs implements runs.Backend. It reads each shard once.
func (s *Store) Jobs(ctx context.Context, prefix string) (runs.JobList, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	var live schedulerList
	var read errgroup.Group
	read.Go(func() (err error) {
		live, err = s.loadSchedulers(ctx)
		return err
	})

	all, pause, err := s.loadJobs(ctx, prefix)
	if err := cmp.Or(err, read.Wait()); err != nil {
		return runs.JobList{}, err
	}
	return runs.JobList{Jobs: s.viewJobs(all, live, s.now()), Pause: pause, Unscheduled: live.unscheduled()}, nil
}

// GetJob implements runs.Backend.
func (s *Store) GetJob(ctx context.Context, lease string) (d runs.JobDetails, _ error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	c, e, err := s.loadKnown(ctx, lease)
	if err != nil {
		return d, err
	}

	var verify sync.WaitGroup
	verify.Go(func() { s.verifySummary(ctx, lease, e) })
	live, err := s.loadSchedulers(ctx)
	last, lastErr := s.loadFailure(ctx, lease)
	verify.Wait()
	d.Job = s.viewJobs(map[string]*summary{lease: e}, live, s.now())[0]
	d.LastFailure = last.Failure
	d.Pause = c.pause
	d.Triggers = c.job.Triggers
	for _, r := range d.Recent { // a crash leaves no explanation
		if (r.Outcome == runs.Failed || r.Outcome == runs.Interrupted) && r.Token > d.LastFailure.Run.Token {
			d.LastFailure = runs.Failure{Run: r}
		}
	}
	if schedule := parse(d.Schedule); schedule != nil {
		second := schedule.Next(d.NextDue)
		d.Next = []time.Time{d.NextDue, second, schedule.Next(second)}
	}
	return d, cmp.Or(err, lastErr)
}

func (s *Store) viewJobs(all map[string]*summary, live schedulerList, now time.Time) (views []runs.Job) {
	schedulersOf := live.index()
	memberSites := s.memberSites()
	for _, name := range slices.Sorted(maps.Keys(all)) {
		v := all[name].view(name, now)
		schedulers := schedulersOf(name)
		v.Sites = all[name].sites(schedulers, now)
		v.SchedulersDiffer = differ(schedulers)
		v.MissingSites = all[name].missingSites(v.Sites, memberSites)
		v.Warnings = append(v.Warnings, all[name].disagreement(name, now)...)
		views = append(views, v)
	}
	return views
}

// loadJobs returns the verified summaries by name, and the pause of all jobs. ctx must have a deadline.
func (s *Store) loadJobs(ctx context.Context, prefix string) (map[string]*summary, runs.Pause, error) {
	if err := s.enterList(ctx, s.jobLists); err != nil {
		return nil, runs.Pause{}, err
	}

	var shards [jobShards]jobShard
	var resumed resumption
	var root errgroup.Group // it also tells a wiped table from one without jobs
	root.Go(func() (err error) {
		resumed, err = s.loadResumption(ctx)
		return err
	})

	err := cmp.Or(forEach(ctx, jobShards, func(ctx context.Context, i int) (err error) {
		shards[i], err = s.loadShard(ctx, i)
		return err
	}), root.Wait())

	s.jobLists.Leave()
	if err != nil {
		return nil, runs.Pause{}, err
	}

	all := map[string]*summary{}
	for _, shard := range shards {
		maps.Copy(all, shard.Jobs)
	}

	maps.DeleteFunc(all, func(name string, _ *summary) bool { return !strings.HasPrefix(name, prefix) })

	ctx, cancel := context.WithTimeout(ctx, time.Second) // the summaries are useful as they are
	defer cancel()
	names := slices.Collect(maps.Keys(all))
	return all, resumed.pause(), forEach(ctx, len(names), func(ctx context.Context, i int) error {
		s.verifySummary(ctx, names[i], all[names[i]])
		return nil
	})
}

// verifySummary checks a job's running and overdue keys against their records. It stores any correction, so that
// later listings need not read them again.
func (s *Store) verifySummary(ctx context.Context, lease string, e *summary) {
	listed := slices.DeleteFunc(runsOf(e.Recent), func(r runs.Run) bool { return r.Outcome != runs.Started })
	if late := runs.MissedRun(e.overdue(s.now())); !late.StartedAt.IsZero() {
		listed = append(listed, cmp.Or(findRun(e.Recent, late.Key), late))
	}
	verified := slices.Clone(head(listed, maxVerified))
	s.verifyRuns(ctx, lease, verified)
	for i, r := range verified {
		if r != listed[i] {
			e.add(r)
			_ = s.updateList(ctx, listChange{lease: lease, run: r, ifListed: true})
		}
	}
}
