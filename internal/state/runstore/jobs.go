package runstore

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const (
	// jobShards is the number of registers that list the jobs, and is part of the stored format.
	jobShards = 32
	// maxShardJobs lets a shard hold scheduled jobs with typical names.
	maxShardJobs = 128
	// listPatience is how long a recorded result waits for the list, if the rest of the arbiter works.
	listPatience = 15 * time.Second
)

// jobShard is the content of one of those registers.
type jobShard struct {
	Format int             `json:"format"`
	Jobs   map[string]*job `json:"jobs"` // by lease name

	register `json:"-"`
	now      time.Time // of the read
}

func shardOf(lease string) int { return bucketOf(lease) % jobShards }

// loadShard returns a shard that is damaged or has lost a write as empty. Its jobs return with their next runs.
func (s *Store) loadShard(ctx context.Context, index int) (shard jobShard, err error) {
	shard.now = s.now()
	if shard.register, err = s.read(ctx, fmt.Sprintf("%s/jobs/%d", s.cfg.Cluster, index)); err != nil {
		return shard, err
	}
	if shard.rolledBack() {
		shard.Data = nil
	}
	if json.Unmarshal(shard.Data, &shard) != nil || shard.Jobs == nil {
		shard.Jobs = map[string]*job{}
	}
	if shard.Format > format {
		return shard, errs.Errorf(leases.ErrUnavailable,
			"the list of jobs in register %s is from a later release; upgrade coordd", shard.key)
	}
	shard.Format = format
	maps.DeleteFunc(shard.Jobs, func(_ string, j *job) bool { return j == nil })
	s.seen[index].Store(new(shard.scheduled()))
	return shard, nil
}

// encode returns the shard's data. To make it fit, it drops jobs, and then the oldest runs.
func (shard *jobShard) encode() []byte {
	maps.DeleteFunc(shard.Jobs, func(_ string, j *job) bool {
		return j.Schedule+j.Removed+j.Cleared == "" && len(j.Recent) == 0
	})
	shard.evict(slices.Collect(maps.Keys(shard.Jobs)), maxShardJobs)
	for keep := runs.MaxRecent; ; keep /= 2 {
		for _, j := range shard.Jobs {
			j.trim(keep)
		}
		if data := encode(shard); len(data) <= arbiter.MaxData || keep == 0 {
			return data
		}
	}
}

// evict reduces the named jobs to keep. It drops the unscheduled ones that ran longest ago, and then the
// removed ones.
func (shard *jobShard) evict(names []string, keep int) {
	slices.SortFunc(names, func(a, b string) int {
		x, y := shard.Jobs[a], shard.Jobs[b]
		return cmp.Or(cmp.Compare(min(len(x.Removed), 1), min(len(y.Removed), 1)),
			cmp.Compare(x.latestToken(), y.latestToken()))
	})
	excess := len(names) - keep
	for _, name := range names {
		if excess > 0 && shard.evictable(name) {
			delete(shard.Jobs, name)
			excess--
		}
	}
}

// evictable reports whether a job's records have all that a later start needs to know.
func (shard *jobShard) evictable(name string) bool {
	j := shard.Jobs[name]
	return j.Schedule == "" && !j.doneBeforeRemoval(shard.now)
}

// scheduled returns the jobs that count against the limit.
func (shard *jobShard) scheduled() []string {
	return slices.DeleteFunc(slices.Collect(maps.Keys(shard.Jobs)), shard.evictable)
}

// matching returns the names that count against q.
func matching(q *leases.Quota, names []string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !q.Match(name) })
}

// apply makes a change, unless that adds a schedule without room. A rule at its quota makes room for a
// new job among its own. A job that the list lost was admitted before, so it returns even if others have
// taken its place. Only the register's size limits that.
func (shard *jobShard) apply(c *jobChange) {
	old, scheduled := shard.Jobs[c.lease], shard.scheduled()
	j := *cmp.Or(old, &job{})
	c.apply(&j)
	if c.err = nil; j.Schedule != "" && !slices.Contains(scheduled, c.lease) {
		if len(scheduled) >= 2*maxShardJobs || len(scheduled) >= maxShardJobs && !c.admitted {
			full := &leases.ExhaustedError{Resource: "scheduled jobs", Limit: jobShards * maxShardJobs}
			c.err = errs.Advise(full, "remove old ones with coordd runs remove")
		} else if c.quota.Partial() && !c.admitted {
			c.err = c.quota.Check(leases.QuotaJobs, len(matching(c.quota, scheduled))+1, maxShardJobs)
		}
	}
	if c.err != nil {
		return
	}
	if old == nil && j.listed() && c.quota.Partial() {
		limit := c.quota.Use(leases.QuotaJobs, 0, maxShardJobs).Limit
		shard.evict(matching(c.quota, slices.Collect(maps.Keys(shard.Jobs))), limit-1)
	}
	shard.Jobs[c.lease], c.job = &j, j
}

// QuotaUse returns q's scheduled jobs in each shard, as this member last saw them.
func (s *Store) QuotaUse(q *leases.Quota) (all []leases.QuotaUse) {
	for i := range s.seen {
		if names := s.seen[i].Load(); names != nil {
			all = append(all, q.Use(leases.QuotaJobs, len(matching(q, *names)), maxShardJobs))
		}
	}
	return all
}

// shardWriter lets concurrent changes of a shard share a write, because many jobs are due at once.
type shardWriter struct {
	mu      sync.Mutex // guards the fields below
	pending []*jobChange
	written chan struct{} // closed when the write in progress ends; nil if there is none
}

// jobChange is one caller's change. The writer sets its results before it closes done.
type jobChange struct {
	lease    string
	quota    *leases.Quota
	apply    func(*job) // idempotent
	admitted bool       // the job's mark shows that it is scheduled
	done     chan struct{}

	job    job
	err    error
	failed bool // the write failed, and not this change
}

// changeJob applies a change to a job's summary, and returns the new summary.
func (s *Store) changeJob(ctx context.Context, lease string, apply func(*job)) (job, error) {
	return s.submit(ctx, &jobChange{lease: lease, apply: apply})
}

// submit queues a change, and waits until it is written.
func (s *Store) submit(ctx context.Context, change *jobChange) (job, error) {
	w := &s.shards[shardOf(change.lease)]
	if s.cfg.Quota != nil {
		change.quota = s.cfg.Quota(ctx, change.lease)
	}
	for w.add(change); ; {
		batch, written := w.take()
		if batch != nil {
			err := s.writeShard(arbiterqueue.WithShared(ctx), shardOf(change.lease), batch)
			w.finish(batch, err)
		}
		select {
		case <-change.done:
		case <-written:
		case <-ctx.Done():
		}
		select {
		case <-change.done:
			if !change.failed || batch != nil || ctx.Err() != nil {
				return change.job, change.err
			}
			w.add(change) // another caller's deadline may have been the cause
		default:
		}
		if ctx.Err() != nil {
			w.drop(change)
			return job{}, unreachable(context.Cause(ctx))
		}
	}
}

func (w *shardWriter) add(change *jobChange) {
	w.mu.Lock()
	defer w.mu.Unlock()
	change.done = make(chan struct{})
	w.pending = append(w.pending, change)
}

// take starts a write of the pending changes unless one is in progress. It returns when that ends.
func (w *shardWriter) take() (batch []*jobChange, written <-chan struct{}) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.written == nil && len(w.pending) > 0 {
		batch, w.pending, w.written = w.pending, nil, make(chan struct{})
	}
	return batch, w.written
}

func (w *shardWriter) finish(batch []*jobChange, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, c := range batch {
		c.err, c.failed = cmp.Or(err, c.err), err != nil
		close(c.done)
	}
	close(w.written)
	w.written = nil
}

func (w *shardWriter) drop(change *jobChange) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.pending = slices.DeleteFunc(w.pending, func(c *jobChange) bool { return c == change })
}

// writeShard applies changes in one conditional write, and repeats that after a conflict.
func (s *Store) writeShard(ctx context.Context, index int, changes []*jobChange) error {
	for try := 0; ; try++ {
		shard, err := s.loadShard(ctx, index)
		if err != nil {
			return err
		}
		for _, c := range changes {
			shard.apply(c)
		}
		data := shard.encode()
		if bytes.Equal(data, shard.Data) {
			return nil
		}
		switch err := shard.write(ctx, data); {
		case err == nil:
			s.seen[index].Store(new(shard.scheduled()))
			return nil
		case !errors.Is(err, arbiter.ErrConflict):
			return unreachable(err)
		}
		select {
		case <-time.After(retry.FullJitter(try, 20*time.Millisecond, 500*time.Millisecond)):
		case <-ctx.Done():
		}
	}
}

// summarize calls add to put r into its job's summary. It also puts r into the mark if it left its state unsaved.
func (s *Store) summarize(ctx context.Context, lease string, r runs.Run, add func(*job, runs.Run)) error {
	var mark errgroup.Group // slow stores leave a result little time
	mark.Go(func() error { return s.markUnsaved(ctx, lease, r) })
	_, err := s.changeJob(ctx, lease, func(j *job) { add(j, r) })
	return cmp.Or(err, mark.Wait())
}

// SetSchedule implements runs.Backend.
func (s *Store) SetSchedule(ctx context.Context, lease string, schedule *runs.Schedule) (runs.Job, error) {
	if err := leases.ValidateAcquirable(lease); err != nil {
		return runs.Job{}, err
	}
	listing, cancel := beginRequest(ctx)
	defer cancel()
	now := s.now()
	j, err := s.changeJob(listing, lease, func(j *job) {
		if j.Whole || j.Schedule != "" || j.Removed != "" {
			j.setSchedule(schedule, now)
		}
	})
	if err == nil && j.Schedule == "" {
		var mark storedMark
		if mark, err = s.loadMark(listing, lease); err == nil {
			j, err = s.rebuildJob(listing, lease, mark, schedule)
		}
	}
	if err == nil {
		err = s.changeMark(ctx, lease, func(m *jobMark) { m.scheduleState, m.Removed = j.scheduleState, false })
	}
	return j.view(lease, now), err
}

// rebuildJob restores what a job may have lost by leaving the list: its schedule from the mark, and its runs from
// the records (O8). It then sets the schedule, unless that is nil.
func (s *Store) rebuildJob(ctx context.Context, lease string, mark storedMark, to *runs.Schedule) (_ job, err error) {
	now := s.now()
	var all []runs.Run
	if mark.exists() {
		// With slow stores this outlasts the request. The caller's retry then finds the schedule.
		// The wait for a turn must not, or a queue of retries would leave each too little time to finish.
		if err := s.enterList(ctx, s.runLists, arbiterqueue.Urgent); err != nil {
			return job{}, err
		}
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), listTimeout)
		defer cancel()
		var damage error
		all, damage, err = s.loadAll(ctx, lease)
		err = cmp.Or(damage, err)
		if s.runLists.Leave(); err != nil {
			return job{}, err
		}
	}
	var recorded job
	slices.SortFunc(all, latestFirst)
	for _, r := range all {
		recorded.Recent = append(recorded.Recent, recordOf(r))
	}
	recorded.trim(runs.MaxRecent)
	addRuns := func(j *job) { // after a schedule, which tells the scheduled times
		for _, r := range recorded.Recent {
			j.add(r.run())
		}
	}
	rebuild := func(j *job) {
		if mark.Schedule != "" && j.Schedule+j.Removed == "" {
			j.scheduleState = mark.scheduleState
			if addRuns(j); mark.Removed {
				j.remove()
			}
		}
		if to != nil {
			j.setSchedule(to, now)
			addRuns(j)
		}
	}
	admitted := mark.Schedule != "" && !mark.Removed
	j, err := s.submit(ctx, &jobChange{lease: lease, apply: rebuild, admitted: admitted})
	if err != nil || !admitted || to != nil {
		return j, err
	}
	// A removal changes the mark before the list. If it found no entry to remove, the mark shows it now.
	if mark, err = s.loadMark(ctx, lease); err == nil && mark.Removed {
		j.remove()
		_, err = s.changeJob(ctx, lease, (*job).remove)
	}
	return j, err
}

// RemoveJob implements runs.Backend.
func (s *Store) RemoveJob(ctx context.Context, lease string) (bool, error) {
	if err := leases.ValidateName(lease); err != nil {
		return false, err
	}
	ctx, cancel := beginRequest(ctx)
	defer cancel()
	if err := s.changeMark(ctx, lease, func(m *jobMark) { m.Removed = m.Schedule != "" }); err != nil {
		return false, err
	}
	var listed atomic.Bool
	_, err := s.changeJob(ctx, lease, func(j *job) {
		listed.Store(listed.Load() || j.listed())
		j.remove()
	})
	return listed.Load(), err
}

// Jobs implements runs.Backend. It reads each shard once.
func (s *Store) Jobs(ctx context.Context, prefix string) ([]runs.Job, error) {
	all, err := s.loadJobs(ctx, prefix)
	return viewJobs(all, s.now()), err
}

func viewJobs(all map[string]*job, now time.Time) (views []runs.Job) {
	for _, name := range slices.Sorted(maps.Keys(all)) {
		views = append(views, all[name].view(name, now))
	}
	return views
}

// loadJobs returns the summaries by name. Runs that have lost their lease are interrupted.
func (s *Store) loadJobs(ctx context.Context, prefix string) (map[string]*job, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if _, err := s.cfg.Arbiter(); err != nil { // LostIn needs one
		return nil, err
	}
	if err := s.enterList(ctx, s.jobLists, arbiterqueue.Normal); err != nil {
		return nil, err
	}
	var shards [jobShards]jobShard
	err := forEach(ctx, jobShards+1, func(ctx context.Context, i int) (err error) {
		if i < jobShards {
			shards[i], err = s.loadShard(ctx, i)
		} else if _, lost := s.cfg.LostIn(ctx); errors.Is(lost, arbiter.ErrDamaged) { // a wiped table has no jobs
			err = unreachable(lost)
		}
		return err
	})
	if s.jobLists.Leave(); err != nil {
		return nil, err
	}
	all := map[string]*job{}
	for _, shard := range shards {
		maps.Copy(all, shard.Jobs)
	}
	maps.DeleteFunc(all, func(name string, j *job) bool { return !j.listed() || !strings.HasPrefix(name, prefix) })

	ctx, cancel = context.WithTimeout(ctx, time.Second) // the summaries are useful without a serving node
	defer cancel()
	names := slices.Collect(maps.Keys(all))
	return all, forEach(ctx, len(names), func(ctx context.Context, i int) error {
		s.checkRunning(ctx, names[i], all[names[i]])
		return nil
	})
}

// checkRunning corrects a summary whose run has lost its lease. The record may have a result that the
// summary lacks. It stores the correction, so that later lists need not read the record again.
func (s *Store) checkRunning(ctx context.Context, lease string, j *job) {
	i := slices.IndexFunc(j.Recent, func(r record) bool { return r.Outcome == runs.Started })
	if i < 0 {
		return
	}
	r := j.Recent[i].run()
	if state, err := s.state(ctx, lease); err != nil || state.HeldWith(r.Token) {
		return
	}
	r, err := s.reload(ctx, lease, r)
	if err != nil {
		return
	}
	j.add(ended(r))
	_ = s.summarize(ctx, lease, ended(r), func(j *job, r runs.Run) {
		if j.listed() { // otherwise the job was just removed
			j.add(r)
		}
	})
}

// addMissed adds the missed times that may belong on a page to all of a job's runs.
func (s *Store) addMissed(ctx context.Context, req runs.ListRequest, all []runs.Run) ([]runs.Run, error) {
	shard, err := s.loadShard(ctx, shardOf(req.Lease))
	j, now := shard.Jobs[req.Lease], s.now()
	if j == nil {
		return all, err
	}
	before := now
	if start, _, ok := strings.Cut(req.After, "/"); ok {
		ms, _ := strconv.ParseInt(start, 10, 64)
		before = time.UnixMilli(ms)
	}
	found := append(j.runs(), all...) // a run may have started since its record was read
	// One more than the page shows that there is another, and one may be the previous page's last.
	return append(all, j.missed(found, now, before, now.Add(-s.cfg.Retention), req.Limit+2)...), nil
}
