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

// This file answers queries about jobs and their runs. A job's records are spread over hundreds of
// registers, its buckets, so most answers come from the job's summary in the list of jobs.
//
// Stored data can mislead in three ways. A summary is a cache that may lag. A holder that crashes
// leaves a record that says "started". A time that nobody ran has no record at all. A listing
// therefore verifies unfinished runs against their records and the lease, and derives the missed
// times from the schedule.

const (
	// maxVerified limits the records that a listing reads to verify one job's runs. The recent runs then
	// take at most ten reads, including two for the pause of all jobs, one for the job and one for its
	// shard of the list.
	maxVerified = 6

	// verifyTimeout limits the reads that a listing can do without. Its unverified runs are still
	// useful, for example while no member serves leases.
	verifyTimeout = time.Second
)

// enterList waits for a place in queue. It leaves half of ctx's time for the reads, or under overload
// every listing would time out halfway. After nil, the caller must call queue.Leave.
func (s *Store) enterList(ctx context.Context, queue *arbiterqueue.Queue) error {
	ctx, cancel := firstHalf(ctx)
	defer cancel()

	entered := queue.Enter(ctx, s.cfg.Rule(ctx), arbiterqueue.Normal)
	if !entered {
		return errs.Errorf(leases.ErrUnavailable, "limit of %d reached: lists in progress; try again", maxLists)
	}
	return nil
}

// List implements runs.Backend.
func (s *Store) List(ctx context.Context, req runs.ListRequest) (runs.Page, error) {
	if err := req.Validate(); err != nil {
		return runs.Page{}, err
	}

	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()

	if req.Key != "" {
		return s.listKey(ctx, req.Lease, req.Key)
	}

	cond, err := s.loadConditions(ctx, req.Lease)
	if err != nil {
		return runs.Page{}, err
	}

	page, err := s.loadPage(ctx, req, cond.job)
	if err != nil {
		return runs.Page{}, err
	}

	s.verifyRuns(ctx, req.Lease, page.Runs)
	page.Pause = cond.pause
	return page, nil
}

// listKey returns a page with the run of one key, if it has one.
func (s *Store) listKey(ctx context.Context, lease, key string) (runs.Page, error) {
	var b bucket
	var read errgroup.Group
	read.Go(func() (err error) {
		b, err = s.load(ctx, lease, bucketOf(key))
		return err
	})

	cond, condErr := s.loadConditions(ctx, lease)
	bucketErr := read.Wait()
	if err := cmp.Or(condErr, bucketErr); err != nil {
		return runs.Page{}, err
	}

	page := runs.Page{Pause: cond.pause}
	stored := b.get(key)
	run := cmp.Or(stored, cond.job.skipped(key))
	if run.Outcome == noRecord {
		return page, nil
	}
	page.Runs = []runs.Run{run}

	// The bucket was just read, so an outcome from it is current. But a started attempt may have lost
	// its lease, and a time that seems skipped may have started between the two reads.
	if stored.Outcome == runs.Started || stored.Outcome == noRecord {
		s.verifyRuns(ctx, lease, page.Runs)
	}
	return page, nil
}

// loadPage uses the job's summary if that has the whole page, and otherwise reads all records.
func (s *Store) loadPage(ctx context.Context, req runs.ListRequest, j job) (runs.Page, error) {
	now := s.now()

	mayFitSummary := req.After == "" && req.Limit <= runs.MaxRecent
	if !mayFitSummary {
		return s.pageFromBuckets(ctx, req, j, now)
	}

	shard, err := s.loadShard(ctx, shardOf(req.Lease))
	if err != nil {
		return runs.Page{}, err
	}
	if !j.exists() {
		return runs.Page{}, nil
	}

	// A time up to oldest is not shown as missed. It may have run, although the summary has trimmed it or
	// its record has expired. With the zero job, a missing summary counts as trimmed up to now.
	entry := shard.summary(req.Lease, job{})
	oldest := toTime(max(entry.Trimmed, toMillis(now.Add(-s.cfg.Retention))))

	// One run more than the page holds shows that there is another page.
	all := j.addMissed(runsOf(entry.Recent), now, oldest, now, req.Limit+1)

	partial := entry.Trimmed != 0
	if partial && len(all) < req.Limit {
		return s.pageFromBuckets(ctx, req, j, now)
	}
	return pageOf(all, req, partial), nil
}

// pageFromBuckets reads all of a job's records, and selects a page.
func (s *Store) pageFromBuckets(ctx context.Context, req runs.ListRequest, j job, now time.Time) (runs.Page, error) {
	if err := s.enterList(ctx, s.runLists); err != nil {
		return runs.Page{}, err
	}
	defer s.runLists.Leave()

	var records [buckets][]record
	var evicted [buckets]int64
	err := forEach(ctx, buckets, func(ctx context.Context, i int) error {
		b, err := s.load(ctx, req.Lease, i)
		records[i] = b.Records
		evicted[i] = b.Evicted.Latest
		return err
	})
	if err != nil {
		return runs.Page{}, err
	}

	// A time without a record is not known to be missed if that may have expired or been evicted.
	oldest := now.Add(-s.cfg.Retention)
	if lastEvicted := toTime(slices.Max(evicted[:])); lastEvicted.After(oldest) {
		oldest = lastEvicted
	}

	newest := now
	if at, ok := cursorTime(req.After); ok {
		newest = at
	}

	// Ask for two times more than the page holds. One may be the previous page's last, and the other
	// shows that there is another page.
	all := runsOf(slices.Concat(records[:]...))
	all = j.addMissed(all, now, oldest, newest, req.Limit+2)

	const partial = false // every record was read
	return pageOf(all, req, partial), nil
}

// pageOf selects a page. If partial is set, all fills the page but lacks earlier runs.
func pageOf(all []runs.Run, req runs.ListRequest, partial bool) runs.Page {
	if req.After != "" {
		all = slices.DeleteFunc(all, func(run runs.Run) bool { return cursor(run) >= req.After })
	}
	slices.SortFunc(all, latestStartFirst)

	hasMore := partial || len(all) > req.Limit
	if !hasMore {
		return runs.Page{Runs: all}
	}
	return runs.Page{Runs: slices.Clone(all[:req.Limit]), Next: cursor(all[req.Limit-1])}
}

// cursor returns the position of a run for paging. Cursors sort by start time, and then by key.
func cursor(run runs.Run) string { return fmt.Sprintf("%015d/%s", run.StartedAt.UnixMilli(), run.Key) }

// cursorTime returns the start time in a cursor, or false if there is no cursor.
func cursorTime(position string) (time.Time, bool) {
	start, _, ok := strings.Cut(position, "/")
	if !ok {
		return time.Time{}, false
	}

	// A malformed time counts as the earliest. That is 1, because a stored time of 0 means none.
	ms, _ := strconv.ParseInt(start, 10, 64)
	return time.UnixMilli(max(ms, 1)), true
}

// verifyRuns corrects unfinished runs in place. It replaces the first maxVerified with their records,
// and shows those that have lost their lease as interrupted. It leaves what it cannot verify.
func (s *Store) verifyRuns(ctx context.Context, lease string, all []runs.Run) {
	// Read the lease before the records. In the other order, an attempt that completed and released
	// its lease between the two reads would seem interrupted.
	var holder leases.State
	holderKnown := false
	if slices.ContainsFunc(all, func(run runs.Run) bool { return run.Outcome == runs.Started }) {
		short, cancel := context.WithTimeout(ctx, verifyTimeout)
		defer cancel()

		var err error
		holder, err = s.leaseState(short, lease)
		holderKnown = err == nil
	}

	var doubtful []*runs.Run
	for i, run := range all {
		holdsLease := holderKnown && holder.HeldWith(run.Token)
		if run.Outcome != runs.Completed && !holdsLease {
			doubtful = append(doubtful, &all[i])
		}
	}

	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	_ = forEach(ctx, len(doubtful), func(ctx context.Context, i int) error {
		run := doubtful[i]
		listed := *run

		if i < maxVerified {
			b, err := s.readBucket(ctx, lease, bucketOf(run.Key))
			if err != nil {
				return nil // an error would cancel the other reads
			}
			*run = cmp.Or(b.get(run.Key), listed)
		}

		// If the holder is known, the listed run is here because it does not hold the lease. That says
		// nothing about a record with another token, which may be that of a new holder.
		leaseEnded := holderKnown || listed.Outcome == runs.Interrupted
		if leaseEnded && run.Token == listed.Token {
			*run = ended(*run)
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

	entries, pause, jobsErr := s.loadJobs(ctx, prefix)
	schedulersErr := read.Wait()
	if err := cmp.Or(jobsErr, schedulersErr); err != nil {
		return runs.JobList{}, err
	}

	return runs.JobList{
		Jobs:        s.viewJobs(entries, live, s.now()),
		Pause:       pause,
		Unscheduled: live.unscheduled(),
	}, nil
}

// GetJob implements runs.Backend.
func (s *Store) GetJob(ctx context.Context, lease string) (runs.JobDetails, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	cond, entry, err := s.loadKnown(ctx, lease)
	if err != nil {
		return runs.JobDetails{}, err
	}

	var verify sync.WaitGroup
	verify.Go(func() { s.verifySummary(ctx, lease, entry) })
	live, schedulersErr := s.loadSchedulers(ctx)
	last, failureErr := s.loadFailure(ctx, lease)
	verify.Wait()
	if err := cmp.Or(schedulersErr, failureErr); err != nil {
		return runs.JobDetails{}, err
	}

	details := runs.JobDetails{
		Job:         s.viewJobs(map[string]*summary{lease: entry}, live, s.now())[0],
		Triggers:    cond.job.Triggers,
		LastFailure: last.Failure,
	}
	details.Pause = cond.pause // this includes a pause of all jobs

	// A holder that crashes stores no explanation, so a recent run may be the later failure.
	for _, run := range details.Recent {
		unsuccessful := run.Outcome == runs.Failed || run.Outcome == runs.Interrupted
		if unsuccessful && run.Token > details.LastFailure.Run.Token {
			details.LastFailure = runs.Failure{Run: run}
		}
	}

	if schedule := parse(details.Schedule); schedule != nil {
		second := schedule.Next(details.NextDue)
		details.Next = []time.Time{details.NextDue, second, schedule.Next(second)}
	}
	return details, nil
}

// viewJobs combines the jobs' summaries with their live schedulers. The result is sorted by name.
func (s *Store) viewJobs(entries map[string]*summary, live schedulerList, now time.Time) []runs.Job {
	index := live.index()
	memberSites := s.memberSites()

	var views []runs.Job
	for _, name := range slices.Sorted(maps.Keys(entries)) {
		entry := entries[name]
		schedulers := index.schedulersOf(name)

		view := entry.view(name, now)
		view.Sites = entry.sites(schedulers, now)
		view.SchedulersDiffer = definitionsDiffer(schedulers)
		view.MissingSites = entry.missingSites(view.Sites, memberSites)
		view.Warnings = append(view.Warnings, entry.disagreement(name, now)...)
		views = append(views, view)
	}
	return views
}

// loadJobs returns the verified summaries by name, and the pause of all jobs. ctx must have a deadline.
func (s *Store) loadJobs(ctx context.Context, prefix string) (map[string]*summary, runs.Pause, error) {
	if err := s.enterList(ctx, s.jobLists); err != nil {
		return nil, runs.Pause{}, err
	}

	// Find out whether a recovery of the arbiter pauses all jobs. This read also fails if the arbiter was
	// wiped, which would otherwise look like an empty list.
	var resumed resumption
	var read errgroup.Group
	read.Go(func() (err error) {
		resumed, err = s.loadResumption(ctx)
		return err
	})

	var shards [jobShards]jobShard
	shardsErr := forEach(ctx, jobShards, func(ctx context.Context, i int) (err error) {
		shards[i], err = s.loadShard(ctx, i)
		return err
	})
	resumptionErr := read.Wait()
	s.jobLists.Leave()
	if err := cmp.Or(shardsErr, resumptionErr); err != nil {
		return nil, runs.Pause{}, err
	}

	entries := map[string]*summary{}
	for _, shard := range shards {
		maps.Copy(entries, shard.Jobs)
	}
	maps.DeleteFunc(entries, func(name string, _ *summary) bool { return !strings.HasPrefix(name, prefix) })

	ctx, cancel := context.WithTimeout(ctx, verifyTimeout)
	defer cancel()

	names := slices.Collect(maps.Keys(entries))
	err := forEach(ctx, len(names), func(ctx context.Context, i int) error {
		s.verifySummary(ctx, names[i], entries[names[i]])
		return nil
	})
	return entries, resumed.pause(), err
}

// verifySummary checks a job's running and overdue keys against their records. It stores any
// correction, so that later listings need not read them again.
func (s *Store) verifySummary(ctx context.Context, lease string, entry *summary) {
	listed := slices.DeleteFunc(runsOf(entry.Recent), func(run runs.Run) bool { return run.Outcome != runs.Started })
	if at := entry.overdue(s.now()); !at.IsZero() {
		missed := runs.MissedRun(at)
		listed = append(listed, cmp.Or(findRun(entry.Recent, missed.Key), missed))
	}

	verified := slices.Clone(head(listed, maxVerified))
	s.verifyRuns(ctx, lease, verified)

	for i, run := range verified {
		if run != listed[i] {
			entry.add(run)
			_ = s.updateList(ctx, listChange{lease: lease, run: run, ifListed: true})
		}
	}
}
