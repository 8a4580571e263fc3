package runstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/quotas"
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
	// maxPending limits the changes that wait for a shard.
	maxPending = 8 * maxShardJobs
)

// jobShard is the content of one of those registers.
type jobShard struct {
	register
	Jobs map[string]*summary `json:"jobs"` // by lease name

	now time.Time // of the read
}

func shardOf(lease string) int { return bucketOf(lease) % jobShards }

func shardKey(index int) string { return fmt.Sprint("jobs/", index) }

// Initial returns the registers of an empty list of jobs, by key. They need not exist, but a read of a missing
// register takes two requests.
func Initial() map[string][]byte {
	empty := encode(register{Format: format})
	all := map[string][]byte{schedulersKey: empty, triggerCountsKey: empty}
	for i := range jobShards {
		all[shardKey(i)] = empty
	}
	return all
}

// loadShard returns a damaged shard as empty. Its jobs return with their next runs.
func (s *Store) loadShard(ctx context.Context, index int) (jobShard, error) {
	return s.assumeShard(ctx, index, arbiter.Register{})
}

// assumeShard is like loadShard, but decodes last unless that is zero.
func (s *Store) assumeShard(ctx context.Context, index int, last arbiter.Register) (shard jobShard, err error) {
	shard.stored = last
	if err := s.read(ctx, shardKey(index), &shard.register, &shard); err != nil {
		return shard, err
	}
	shard.now = s.now()
	if shard.damaged || shard.Jobs == nil {
		shard.Jobs = map[string]*summary{}
	}
	maps.DeleteFunc(shard.Jobs, func(_ string, e *summary) bool { return e == nil })
	s.seen[index].Store(new(shard.scheduled()))
	return shard, nil
}

// summary returns a job's entry, or an empty one that is not in the shard.
func (shard *jobShard) summary(lease string, j job) *summary {
	empty := &summary{}
	if now := toMillis(shard.now); now > j.NewUntil {
		empty.Trimmed = now
	}
	return cmp.Or(shard.Jobs[lease], empty)
}

// encode returns the shard's data. To make it fit, it drops jobs, and then the oldest runs.
func (shard *jobShard) encode() []byte {
	shard.evict(slices.Collect(maps.Keys(shard.Jobs)), maxShardJobs)
	for keep := runs.MaxRecent; ; keep /= 2 {
		for _, e := range shard.Jobs {
			e.trim(keep)
		}
		if data := encode(shard); len(data) <= arbiter.MaxData || keep == 0 {
			return data
		}
	}
}

// evict reduces the named jobs to keep. It drops the unscheduled ones that ran longest ago.
func (shard *jobShard) evict(names []string, keep int) {
	excess := max(len(names)-keep, 0)
	names = slices.DeleteFunc(names, shard.isScheduled)
	slices.SortFunc(names, func(a, b string) int {
		return cmp.Compare(shard.Jobs[a].latestToken(), shard.Jobs[b].latestToken())
	})
	for _, name := range head(names, excess) {
		delete(shard.Jobs, name)
	}
}

func (shard *jobShard) isScheduled(name string) bool {
	return shard.Jobs[name] != nil && shard.Jobs[name].expr() != ""
}

// scheduled returns the jobs that count against the limit.
func (shard *jobShard) scheduled() []string {
	return matching(shard.isScheduled, slices.Collect(maps.Keys(shard.Jobs)))
}

func matching(match func(string) bool, names []string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !match(name) })
}

// checkRoom fails if a job is not listed with a schedule, and the shard or the quota has no room for that.
func (shard *jobShard) checkRoom(lease string, q *quotas.Quota) error {
	switch scheduled := shard.scheduled(); {
	case shard.isScheduled(lease):
	case len(scheduled) >= maxShardJobs:
		full := &leases.ExhaustedError{Resource: "scheduled jobs", Limit: jobShards * maxShardJobs}
		return errs.Advise(full, "remove old ones with coordd job remove")
	case q.Partial():
		return q.Check(quotas.Jobs, len(matching(q.Match, scheduled))+1, maxShardJobs)
	}
	return nil
}

// QuotaUse returns q's scheduled jobs in each shard, as this member last saw them.
func (s *Store) QuotaUse(q *quotas.Quota) (all []quotas.Use) {
	for i := range s.seen {
		if names := s.seen[i].Load(); names != nil {
			all = append(all, q.Use(quotas.Jobs, len(matching(q.Match, *names)), maxShardJobs))
		}
	}
	return all
}

// listChange copies a job's state, a run or both into the list.
type listChange struct {
	lease    string
	job      job
	run      runs.Run
	ifListed bool // do not add the job
	remove   bool

	incomplete time.Time // a scheduled time that was missed or given up

	quota  *quotas.Quota
	result chan error
}

// apply makes a change, unless that adds a schedule without room. A rule at its quota makes room for a
// new job among its own.
func (shard *jobShard) apply(c listChange) error {
	e := shard.summary(c.lease, c.job)
	listed := shard.Jobs[c.lease] != nil
	if c.remove || c.ifListed && !listed {
		delete(shard.Jobs, c.lease)
		return nil
	}
	if c.job.Revision > e.Revision {
		if err := shard.checkRoom(c.lease, c.quota); err != nil && c.job.expr() != "" {
			return err
		}
		e.jobState = c.job.jobState
		e.Versions = head(e.Versions, 2)
	}
	if c.run.Outcome != "" {
		e.add(c.run)
	}
	if !c.incomplete.IsZero() {
		e.addIncomplete(c.incomplete, shard.now)
	}
	if !listed && c.quota.Partial() {
		limit := c.quota.Use(quotas.Jobs, 0, maxShardJobs).Limit
		shard.evict(matching(c.quota.Match, slices.Collect(maps.Keys(shard.Jobs))), limit-1)
	}

	shard.Jobs[c.lease] = e
	return nil
}

// shardQueue lets concurrent changes of a shard share a write, because many jobs are due at once.
type shardQueue struct {
	last arbiter.Register // from the last write, which saves the next one a read; owned by the writer

	mu      sync.Mutex // guards the fields below
	pending []listChange
	writing bool // a goroutine is emptying the queue
}

// add queues a change, and calls write in a new goroutine unless that is running.
func (q *shardQueue) add(c listChange, write func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.pending) == maxPending {
		c.result <- errs.Errorf(leases.ErrUnavailable, "limit of %d reached: changes of jobs; try again", maxPending)
	} else if q.pending = append(q.pending, c); !q.writing {
		q.writing = true
		go write()
	}
}

// take returns the pending changes. After nil, the writer must end.
func (q *shardQueue) take() (batch []listChange) {
	q.mu.Lock()
	defer q.mu.Unlock()
	batch, q.pending, q.writing = q.pending, nil, q.pending != nil
	return batch
}

// queueListChange queues a change, and returns a channel for its result. The write continues after ctx ends.
func (s *Store) queueListChange(ctx context.Context, c listChange) <-chan error {
	index := shardOf(c.lease)
	c.quota, c.result = s.cfg.Quota(ctx, c.lease), make(chan error, 1)
	s.queues[index].add(c, func() {
		for batch := s.queues[index].take(); batch != nil; batch = s.queues[index].take() {
			refused, err := s.writeShard(index, batch)
			for i, c := range batch {
				c.result <- cmp.Or(err, refused[i])
			}
		}
	})
	return c.result
}

// updateList queues a change. It waits for the write, so that the caller's next listing shows it, but leaves half of
// ctx's time for the response.
func (s *Store) updateList(ctx context.Context, c listChange) error {
	result := s.queueListChange(ctx, c)

	ctx, cancel := firstHalf(ctx)
	defer cancel()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return unreachable(context.Cause(ctx))
	}
}

// writeShard applies changes in one conditional write, which it retries. It returns the result of each change.
func (s *Store) writeShard(index int, changes []listChange) (refused []error, _ error) {
	ctx, cancel := context.WithTimeout(arbiterqueue.WithShared(s.ctx), listTimeout)
	defer cancel()
	refused = make([]error, len(changes))
	for try := 0; ; try++ {
		request := arbiterqueue.WithRequest(ctx)
		last, guessed := &s.queues[index].last, try == 0 && s.queues[index].last.Version > 0
		shard, err := s.assumeShard(request, index, *last)
		if err == nil {
			for i, c := range changes {
				refused[i] = shard.apply(c)
			}
			err = shard.write(request, shard.encode())
		}
		*last = shard.next
		if guessed && (err != nil || last.Version == 0) {
			continue // only a write confirms the assumed state
		}
		maxDelay := callTimeout
		if err == nil {
			s.seen[index].Store(new(shard.scheduled()))
			return refused, nil
		} else if errors.Is(err, arbiter.ErrConflict) {
			maxDelay = 500 * time.Millisecond
		}
		*last = arbiter.Register{} // it is outdated after the pause
		select {
		case <-time.After(retry.FullJitter(try, maxDelay/25, maxDelay)):
		case <-ctx.Done():
			return refused, unreachable(context.Cause(ctx))
		}
	}
}
