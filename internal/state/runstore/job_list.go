package runstore

import (
	"cmp"
	"context"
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

// This file stores the list of jobs. The arbiter cannot enumerate its registers, and reading all
// records of all jobs would be too slow. So after a member has changed a job or a record, it copies
// the change into the job's summary. A hash of the job's name selects the register, or shard, that
// holds the summary.
//
// The list is only a cache. It may lag or lose entries, and never decides whether a key has run.

const (
	// jobShards is the number of registers that list the jobs, and is part of the stored format.
	jobShards = 32

	// maxShardJobs is the number of scheduled jobs with typical names that fit in a shard.
	maxShardJobs = 128

	// maxPending limits the changes that wait for a shard.
	maxPending = 8 * maxShardJobs

	// listedVersions is the number of a job's schedules that the list keeps: the current one and the
	// one before it.
	listedVersions = 2

	// maxConflictDelay limits the backoff after another member has written a shard first.
	maxConflictDelay = 500 * time.Millisecond

	// backoffRange is the ratio between the longest backoff of a write and its first.
	backoffRange = 25
)

// jobShard is the content of one register of the list. If it is full, it drops jobs without a
// schedule, which return when they next run. It never drops a scheduled job, whose missed times
// must stay visible, so it limits their number.
type jobShard struct {
	register
	Jobs map[string]*summary `json:"jobs"` // by lease name; after a read, neither it nor an entry is nil

	readAt time.Time
}

// shardOf returns the index of a job's shard.
func shardOf(lease string) int { return bucketOf(lease) % jobShards }

func shardKey(index int) string { return fmt.Sprint("jobs/", index) }

// Initial returns the registers of an empty list of jobs, by key. They need not exist, but a read of
// a missing register takes two requests.
func Initial() map[string][]byte {
	empty := encode(register{Format: format})

	all := map[string][]byte{schedulersKey: empty, triggerCountsKey: empty}
	for i := range jobShards {
		all[shardKey(i)] = empty
	}
	return all
}

// loadShard reads a shard. It returns a damaged one as empty, and its jobs return with their next runs.
func (s *Store) loadShard(ctx context.Context, index int) (jobShard, error) {
	return s.assumeShard(ctx, index, arbiter.Register{})
}

// assumeShard is like loadShard, but saves the read by decoding assumed, unless that is zero.
func (s *Store) assumeShard(ctx context.Context, index int, assumed arbiter.Register) (jobShard, error) {
	var shard jobShard
	shard.stored = assumed
	if err := s.read(ctx, shardKey(index), &shard.register, &shard); err != nil {
		return shard, err
	}
	shard.readAt = s.now()

	if shard.damaged || shard.Jobs == nil {
		shard.Jobs = map[string]*summary{}
	}
	maps.DeleteFunc(shard.Jobs, func(_ string, entry *summary) bool { return entry == nil })

	s.scheduledJobs[index].Store(new(shard.scheduled()))
	return shard, nil
}

// summary returns the entry of the job j, or an empty one that is not in the shard.
func (shard *jobShard) summary(lease string, j job) *summary {
	if entry := shard.Jobs[lease]; entry != nil {
		return entry
	}

	// Unless the job is new, it may have runs that an empty entry lacks. Trimmed says that runs up to now
	// may be missing, so that listings do not show their times as missed.
	now := toMillis(shard.readAt)
	if now > j.NewUntil {
		return &summary{Trimmed: now}
	}
	return &summary{}
}

func (shard *jobShard) names() []string { return slices.Collect(maps.Keys(shard.Jobs)) }

func (shard *jobShard) isListed(name string) bool { return shard.Jobs[name] != nil }

func (shard *jobShard) isScheduled(name string) bool {
	return shard.isListed(name) && shard.Jobs[name].hasSchedule()
}

// scheduled returns the names of the jobs that count against the limit.
func (shard *jobShard) scheduled() []string { return matching(shard.isScheduled, shard.names()) }

// matching returns a copy of names with only those that match.
func matching(match func(string) bool, names []string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !match(name) })
}

// encode returns the shard's data. To make it fit, it drops jobs, and then each job's oldest runs.
func (shard *jobShard) encode() []byte {
	shard.evict(shard.names(), maxShardJobs)

	for keep := runs.MaxRecent; ; keep /= 2 {
		for _, entry := range shard.Jobs {
			entry.trim(keep)
		}

		data := encode(shard)
		if len(data) <= arbiter.MaxData || keep == 0 {
			return data
		}
	}
}

// evict tries to reduce the named jobs to keep. It drops only those without a schedule, starting
// with the one that ran longest ago.
func (shard *jobShard) evict(names []string, keep int) {
	excess := max(len(names)-keep, 0)

	unscheduled := slices.DeleteFunc(names, shard.isScheduled)
	slices.SortFunc(unscheduled, func(a, b string) int {
		return cmp.Compare(shard.Jobs[a].latestToken(), shard.Jobs[b].latestToken())
	})

	for _, name := range head(unscheduled, excess) {
		delete(shard.Jobs, name)
	}
}

// checkRoom fails if a job is not yet listed with a schedule, and the shard or the caller's quota has
// no room for that. A quota gives one rule of the access policy a part of each shard. It may be nil,
// and limits the caller only if it is Partial.
func (shard *jobShard) checkRoom(lease string, quota *quotas.Quota) error {
	if shard.isScheduled(lease) {
		return nil
	}

	scheduled := shard.scheduled()
	if len(scheduled) >= maxShardJobs {
		full := &leases.ExhaustedError{Resource: "scheduled jobs", Limit: jobShards * maxShardJobs}
		return errs.Advise(full, "remove old ones with coordd job remove")
	}

	if !quota.Partial() {
		return nil
	}
	used := len(matching(quota.Match, scheduled))
	return quota.Check(quotas.Jobs, used+1, maxShardJobs)
}

// QuotaUse returns the quota's scheduled jobs in each shard, as this member last saw them.
func (s *Store) QuotaUse(quota *quotas.Quota) []quotas.Use {
	var all []quotas.Use
	for i := range s.scheduledJobs {
		names := s.scheduledJobs[i].Load()
		if names == nil {
			continue
		}

		used := len(matching(quota.Match, *names))
		all = append(all, quota.Use(quotas.Jobs, used, maxShardJobs))
	}
	return all
}

// listChange is a change to one job's entry in the list.
type listChange struct {
	lease string

	// What to copy into the entry. Each is ignored if it is zero.
	job        job
	run        runs.Run
	incomplete time.Time // a scheduled time that was missed or given up

	ifListed bool // do nothing if the job has no entry
	remove   bool // delete the entry

	// queueListChange sets these.
	quota  *quotas.Quota // of the caller, or nil
	result chan error    // gets one value, and has room for it
}

// apply makes a change, unless that adds a schedule for which there is no room.
func (shard *jobShard) apply(change listChange) error {
	if change.remove {
		delete(shard.Jobs, change.lease)
		return nil
	}

	listed := shard.isListed(change.lease)
	if change.ifListed && !listed {
		return nil
	}

	// Changes come from any member, and in any order. Only a newer state replaces the copy.
	entry := shard.summary(change.lease, change.job)
	if change.job.Revision > entry.Revision {
		err := shard.checkRoom(change.lease, change.quota)
		if err != nil && change.job.hasSchedule() {
			return err
		}

		entry.jobState = change.job.jobState
		entry.Versions = head(entry.Versions, listedVersions)
	}

	if change.run.Outcome != noRecord {
		entry.add(change.run)
	}
	if !change.incomplete.IsZero() {
		entry.addIncomplete(change.incomplete, shard.readAt)
	}

	// A caller at its quota makes room for a new job among its own, and not at the cost of others.
	if !listed && change.quota.Partial() {
		const anyUse = 0 // the limit does not depend on it
		limit := change.quota.Use(quotas.Jobs, anyUse, maxShardJobs).Limit
		shard.evict(matching(change.quota.Match, shard.names()), limit-1)
	}

	shard.Jobs[change.lease] = entry
	return nil
}

// shardQueue lets concurrent changes of a shard share a write, because many jobs are due at once.
// While it has changes, one goroutine, the writer, takes them in batches.
type shardQueue struct {
	// last is the shard as the last write left or found it, which saves the next write a read. It is
	// zero if that is unknown. Only the writer uses it.
	last arbiter.Register

	mu      sync.Mutex   // guards the fields below
	pending []listChange // nil if there are none
	writing bool         // the writer is running
}

// add queues a change, and calls write in a new goroutine unless the writer is running.
func (q *shardQueue) add(change listChange, write func()) {
	q.mu.Lock()
	defer q.mu.Unlock()

	if len(q.pending) == maxPending {
		change.result <- errs.Errorf(leases.ErrUnavailable,
			"limit of %d reached: changes of jobs; try again", maxPending)
		return
	}

	q.pending = append(q.pending, change)
	if !q.writing {
		q.writing = true
		go write()
	}
}

// take returns the pending changes. After nil, the writer must end.
func (q *shardQueue) take() []listChange {
	q.mu.Lock()
	defer q.mu.Unlock()

	batch := q.pending
	q.pending = nil
	q.writing = batch != nil
	return batch
}

// updateList queues a change. It waits for the write, so that the caller's next listing shows it,
// but leaves half of ctx's time for the response.
func (s *Store) updateList(ctx context.Context, change listChange) error {
	result := s.queueListChange(ctx, change)

	ctx, cancel := firstHalf(ctx)
	defer cancel()

	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return unreachable(context.Cause(ctx))
	}
}

// queueListChange queues a change, and returns a channel for its result. The write continues after
// ctx ends.
func (s *Store) queueListChange(ctx context.Context, change listChange) <-chan error {
	change.quota = s.cfg.Quota(ctx, change.lease)
	change.result = make(chan error, 1)

	index := shardOf(change.lease)
	s.queues[index].add(change, func() { s.writeQueuedChanges(index) })
	return change.result
}

// writeQueuedChanges is the writer of a shard's queue.
func (s *Store) writeQueuedChanges(index int) {
	for {
		batch := s.queues[index].take()
		if batch == nil {
			return
		}

		refused, err := s.writeShard(index, batch)
		for i, change := range batch {
			change.result <- cmp.Or(err, refused[i])
		}
	}
}

// writeShard applies changes in one conditional write, which it retries until listTimeout. For each
// change, refused has the reason why it was left out, or nil.
func (s *Store) writeShard(index int, changes []listChange) (refused []error, _ error) {
	ctx, cancel := context.WithTimeout(arbiterqueue.WithShared(s.ctx), listTimeout)
	defer cancel()

	queue := &s.queues[index]
	refused = make([]error, len(changes))

	for try := 0; ; try++ {
		// The first try skips the read if the previous batch has left the shard's state. That is safe,
		// because the write fails if another member has changed the shard since.
		request := arbiterqueue.WithRequest(ctx)
		assumed := try == 0 && queue.last.Version > 0

		shard, err := s.assumeShard(request, index, queue.last)
		if err == nil {
			for i, change := range changes {
				refused[i] = shard.apply(change)
			}
			err = shard.write(request, shard.encode())
		}
		queue.last = shard.afterWrite // zero, with version 0, if nothing was written or found

		// The state from the previous batch may be outdated, and only a write confirms it. If that
		// failed, or the changes seemed to need none, try again at once with the real state.
		wrote := err == nil && queue.last.Version > 0
		if assumed && !wrote {
			continue
		}

		if err == nil {
			s.scheduledJobs[index].Store(new(shard.scheduled()))
			return refused, nil
		}

		// Back off. What is known of the shard will be outdated after that.
		queue.last = arbiter.Register{}
		maxDelay := callTimeout
		if isConflict(err) {
			maxDelay = maxConflictDelay
		}

		select {
		case <-time.After(retry.FullJitter(try, maxDelay/backoffRange, maxDelay)):
		case <-ctx.Done():
			return refused, unreachable(context.Cause(ctx))
		}
	}
}
