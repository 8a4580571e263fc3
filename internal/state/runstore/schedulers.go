package runstore

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// This file tracks which schedulers are alive, so that an operator learns that a job has lost one
// before it misses a run. A scheduler is a client process, such as coordd cron, that starts jobs at
// their times. Every few seconds, it sends a member a heartbeat that lists its jobs.
//
// All heartbeats are stored in one register of the arbiter. To limit the writes, a member batches
// them, and writes only when one says something new or its stored copy is getting old. This register
// never decides whether a key has run.

const (
	schedulersKey = "jobs/schedulers"

	// heartbeatAge is the age at which a stored heartbeat is replaced. It leaves two thirds of the
	// timeout for a restart or a failover.
	heartbeatAge = runs.SchedulerTimeout / 3

	// heartbeatWriteGap is the pause after each write, so that schedulers that start together share
	// the next one.
	heartbeatWriteGap = time.Second / 4

	// heartbeatOverhead is roughly the size in bytes of a stored heartbeat without jobs.
	heartbeatOverhead = 128

	// shortIDSize is the number of bytes of jobID, the hash of a job's name, that a heartbeat stores.
	shortIDSize = 6

	// reportSize is the number of bytes of a stored runs.Report: one for the phase, and then the low
	// three of the definition, in big-endian order. The phase says whether the scheduler is active,
	// blocked or stopping. The definition is a digest of the job's settings.
	reportSize = 4

	// maxUnscheduled is the number of names in a runs.Unscheduled.
	maxUnscheduled = 3
)

// schedulerList is the content of the register that has the live schedulers of all jobs. It is in the
// arbiter, so that every member sees the same ones while the sites are partitioned.
type schedulerList struct {
	register
	ByID map[string]heartbeat `json:"schedulers"` // the latest stored heartbeat of each process
}

// heartbeat is the stored form of runs.Heartbeat. It packs the jobs into bytes, because a scheduler
// may have thousands.
type heartbeat struct {
	Owner leases.Owner `json:"by"`
	Jobs  []byte       `json:"jobs"` // shortIDSize bytes for each job
	At    int64        `json:"at"`   // when a member got it, in Unix milliseconds

	// A member of an older release may drop the fields below when it writes.
	Reports      []byte   `json:"reports,omitempty"` // reportSize bytes for each job, in the order of Jobs
	ReloadFailed bool     `json:"reload_failed,omitempty"`
	Client       string   `json:"client,omitempty"` // the sender's subject; only with Denied or Blocked
	Denied       someJobs `json:"denied,omitzero"`  // the jobs that the access policy denies to the sender
	Blocked      someJobs `json:"blocked,omitzero"` // the jobs that an error keeps it from scheduling
}

// someJobs counts jobs, and names the first ones.
type someJobs struct {
	Count int      `json:"count"`
	Names []string `json:"names"`
}

func (s *someJobs) add(lease string) {
	s.Count++
	if len(s.Names) < maxUnscheduled {
		s.Names = append(s.Names, truncate(lease, maxOwner))
	}
}

func newHeartbeat(req runs.Heartbeat, now time.Time) heartbeat {
	h := heartbeat{Owner: shorten(req.Owner), At: toMillis(now), ReloadFailed: req.ReloadFailed}

	for _, lease := range req.Leases {
		report := req.Reports[lease]
		h.Jobs = append(h.Jobs, jobID(lease)[:shortIDSize]...)
		h.Reports = appendReport(h.Reports, report)
		if report.Phase == runs.PhaseBlocked {
			h.Blocked.add(lease)
		}
	}

	for _, lease := range req.Denied {
		h.Denied.add(lease)
	}

	if h.Denied.Count+h.Blocked.Count > 0 {
		h.Client = truncate(req.Client, leases.MaxName)
	}
	return h
}

// appendReport appends the stored form of a report. See reportSize.
func appendReport(data []byte, r runs.Report) []byte {
	return append(data, byte(r.Phase), byte(r.Definition>>16), byte(r.Definition>>8), byte(r.Definition))
}

// report returns the report on the job at an index. It is zero if an older member has dropped it.
func (h heartbeat) report(index int) runs.Report {
	if len(h.Reports) < (index+1)*reportSize {
		return runs.Report{}
	}

	data := h.Reports[index*reportSize:]
	return runs.Report{
		Phase:      runs.Phase(data[0]),
		Definition: uint32(data[1])<<16 | uint32(data[2])<<8 | uint32(data[3]),
	}
}

// size returns roughly the number of bytes that depend on the jobs.
func (h heartbeat) size() int {
	names := len(h.Denied.Names) + len(h.Blocked.Names)
	return len(h.Jobs) + len(h.Reports) + names*maxOwner
}

// sameReports reports whether two heartbeats of a scheduler say the same about its jobs.
func (h heartbeat) sameReports(other heartbeat) bool {
	return bytes.Equal(h.Jobs, other.Jobs) &&
		bytes.Equal(h.Reports, other.Reports) &&
		h.ReloadFailed == other.ReloadFailed &&
		h.Denied.Count == other.Denied.Count
}

// loadSchedulers returns the schedulers whose heartbeats have not timed out. A damaged register has
// none until their next heartbeats.
func (s *Store) loadSchedulers(ctx context.Context) (schedulerList, error) {
	var list schedulerList
	err := s.read(ctx, schedulersKey, &list.register, &list)
	if list.damaged || list.ByID == nil {
		list.ByID = map[string]heartbeat{}
	}

	// A heartbeat far in the future is from a member with a wrong clock, and must not last until then.
	now := s.now()
	maps.DeleteFunc(list.ByID, func(_ string, h heartbeat) bool {
		return now.Sub(toTime(h.At)).Abs() > runs.SchedulerTimeout
	})
	return list, err
}

// add merges heartbeats into the list. If it is full, it keeps the schedulers that it has.
func (l *schedulerList) add(batch map[string]heartbeat) {
	room := arbiter.MaxData - len(encode(l))

	for id, h := range batch {
		old, listed := l.ByID[id]

		growth := len(encode(h))
		if listed {
			growth -= len(encode(old))
		} else {
			growth += len(id) + len(`"":,`) // its key in the JSON object
		}

		// Another member may have stored a later heartbeat of the same scheduler.
		isLatest := h.At >= old.At
		if growth <= room && isLatest {
			l.ByID[id] = h
			room -= growth
		}
	}
}

// scheduler is a process that sends heartbeats, with its report on one job.
type scheduler struct {
	runs.Report
	owner        leases.Owner
	reloadFailed bool
}

// schedulerIndex has the schedulers of each job, by the job's short ID.
type schedulerIndex map[string][]scheduler

func (l schedulerList) index() schedulerIndex {
	index := schedulerIndex{}
	for _, id := range slices.Sorted(maps.Keys(l.ByID)) {
		h := l.ByID[id]
		for i := range len(h.Jobs) / shortIDSize {
			shortID := string(h.Jobs[i*shortIDSize : (i+1)*shortIDSize])
			process := scheduler{Report: h.report(i), owner: h.Owner, reloadFailed: h.ReloadFailed}
			index[shortID] = append(index[shortID], process)
		}
	}
	return index
}

// schedulersOf returns the schedulers of a job, in any phase.
func (index schedulerIndex) schedulersOf(lease string) []scheduler {
	return index[string(jobID(lease)[:shortIDSize])]
}

// unscheduled returns the jobs that the schedulers cannot schedule.
func (l schedulerList) unscheduled() []runs.Unscheduled {
	var all []runs.Unscheduled
	for _, id := range slices.Sorted(maps.Keys(l.ByID)) {
		h := l.ByID[id]
		if h.Denied.Count > 0 {
			denied := h.describe(h.Denied)
			denied.Denied = true
			all = append(all, denied)
		}
		if h.Blocked.Count > 0 {
			all = append(all, h.describe(h.Blocked))
		}
	}
	return all
}

// describe returns jobs that the sender of h cannot schedule, in their public form.
func (h heartbeat) describe(jobs someJobs) runs.Unscheduled {
	return runs.Unscheduled{Client: h.Client, Scheduler: h.Owner, Count: jobs.Count, Names: jobs.Names}
}

// heartbeatQueue lets all heartbeats that a member gets share a write. They wait until one of them
// is due. One goroutine, the writer, then stores them all. Both maps are by scheduler ID.
type heartbeatQueue struct {
	mu      sync.Mutex           // guards the fields below
	stored  map[string]heartbeat // the list as of this member's last successful write
	pending map[string]heartbeat // the latest heartbeats that the writer has not taken
	bytes   int                  // the rough size of pending
	due     bool                 // a pending heartbeat must be written
	writing bool                 // the writer is running
}

// add queues a heartbeat, and reports whether the caller must start the writer.
func (q *heartbeatQueue) add(id string, h heartbeat) (startWriter bool) {
	q.mu.Lock()
	defer q.mu.Unlock()

	if q.pending == nil {
		q.pending = map[string]heartbeat{}
	}

	// Once the queue exceeds the register, it takes only heartbeats that need no more room there.
	old, listed := q.stored[id]
	if growth := h.size() - q.pending[id].size(); growth > 0 {
		needsRoom := !listed || h.size() > old.size()
		if q.bytes > arbiter.MaxData && needsRoom {
			return false
		}
		q.bytes += growth + heartbeatOverhead
	}
	q.pending[id] = h

	// For a scheduler that is not listed, old is zero, so its heartbeat is due at once.
	storedAge := toTime(h.At).Sub(toTime(old.At)).Abs()
	if !h.sameReports(old) || storedAge >= heartbeatAge {
		q.due = true
	}

	if !q.due || q.writing {
		return false
	}
	q.writing = true
	return true
}

// take returns the pending heartbeats if one is due. After nil, the writer must end.
func (q *heartbeatQueue) take() map[string]heartbeat {
	q.mu.Lock()
	defer q.mu.Unlock()

	q.writing = q.due
	if !q.due {
		return nil
	}

	batch := q.pending
	q.pending = nil
	q.bytes = 0
	q.due = false
	return batch
}

func (q *heartbeatQueue) setStored(stored map[string]heartbeat) {
	q.mu.Lock()
	defer q.mu.Unlock()

	q.stored = stored
}

// Heartbeat implements runs.Backend. It does not wait for the heartbeat to be stored.
func (s *Store) Heartbeat(ctx context.Context, req runs.Heartbeat) (map[string]uint32, error) {
	const maxJobs = jobShards * maxShardJobs
	if len(req.Leases) > maxJobs {
		return nil, leases.Invalidf("leases", len(req.Leases), "at most %d", maxJobs)
	}

	// If this member cannot reach the arbiter, the error makes the scheduler try another.
	counts, err := s.recentTriggerCounts(ctx)
	if err != nil {
		return nil, err
	}

	// A trigger, which is an operator's request for a run, increments its job's count. When the count
	// changes, the scheduler reads the job's queue of triggers.
	countsByJob := map[string]uint32{}
	for _, lease := range req.Leases {
		if count := counts[bucketOf(lease)]; count != 0 {
			countsByJob[lease] = count
		}
	}

	hasJobs := len(req.Leases)+len(req.Denied) > 0
	if hasJobs {
		startWriter := s.heartbeats.add(req.ID.String(), newHeartbeat(req, s.now()))
		if startWriter {
			go s.writeHeartbeats()
		}
	}
	return countsByJob, nil
}

// writeHeartbeats is the queue's writer. It drops a batch that it cannot store. The schedulers' next
// heartbeats are then due again, because the stored ones have not changed.
func (s *Store) writeHeartbeats() {
	for {
		batch := s.heartbeats.take()
		if batch == nil {
			return
		}

		stored, err := s.saveHeartbeats(batch)
		if err == nil {
			s.heartbeats.setStored(stored)
		}

		select {
		case <-time.After(heartbeatWriteGap):
		case <-s.ctx.Done():
			return
		}
	}
}

// saveHeartbeats merges a batch into the register, and returns all heartbeats that it then has.
func (s *Store) saveHeartbeats(batch map[string]heartbeat) (map[string]heartbeat, error) {
	ctx, cancel := context.WithTimeout(arbiterqueue.WithShared(s.ctx), requestTimeout)
	defer cancel()

	for {
		list, err := s.loadSchedulers(ctx)
		if err != nil {
			return nil, err
		}

		list.add(batch)
		if err := list.write(ctx, encode(list)); !isConflict(err) {
			return list.ByID, err
		}
	}
}
