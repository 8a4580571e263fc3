package runstore

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const (
	schedulersKey = "jobs/schedulers"
	// heartbeatAge is the age at which a stored heartbeat is replaced. It leaves two thirds of the timeout for a
	// restart or a failover.
	heartbeatAge = runs.SchedulerTimeout / 3
	// shortID is the number of bytes of jobID that a heartbeat stores.
	shortID = 6
	// reportSize is the number of bytes of a stored runs.Report: the phase, and the low bytes of the definition.
	reportSize = 4
	// maxUnscheduled is the number of names in a runs.Unscheduled.
	maxUnscheduled = 3
	maxSites       = 8
	// callPrecision limits how often the calls of one site write a job's register.
	callPrecision = runs.MaxSkew / 2
)

// schedulerList is the content of the register that has the live schedulers of all jobs. It is in the arbiter, so
// that every member sees the same ones while the sites are partitioned.
type schedulerList struct {
	register
	ByID map[string]heartbeat `json:"schedulers"`
}

// heartbeat is the stored form of runs.Heartbeat.
type heartbeat struct {
	Owner leases.Owner `json:"by"`
	Jobs  []byte       `json:"jobs"` // shortID bytes for each
	At    int64        `json:"at"`   // Unix milliseconds

	Reports      []byte   `json:"reports,omitempty"` // reportSize bytes for each job; an older member drops them
	ReloadFailed bool     `json:"reload_failed,omitempty"`
	Client       string   `json:"client,omitempty"` // only with Denied or Blocked
	Denied       someJobs `json:"denied,omitzero"`
	Blocked      someJobs `json:"blocked,omitzero"`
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
		r := req.Reports[lease]
		h.Jobs = append(h.Jobs, jobID(lease)[:shortID]...)
		h.Reports = append(h.Reports, byte(r.Phase), byte(r.Definition>>16), byte(r.Definition>>8), byte(r.Definition))
		if r.Phase == runs.PhaseBlocked {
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

// report returns that of the job at an index.
func (h heartbeat) report(index int) runs.Report {
	if len(h.Reports) < (index+1)*reportSize {
		return runs.Report{}
	}

	b := h.Reports[index*reportSize:]
	return runs.Report{Phase: runs.Phase(b[0]), Definition: uint32(b[1])<<16 | uint32(b[2])<<8 | uint32(b[3])}
}

// size returns roughly the number of bytes that depend on the jobs.
func (h heartbeat) size() int {
	return len(h.Jobs) + len(h.Reports) + (len(h.Denied.Names)+len(h.Blocked.Names))*maxOwner
}

// sameReports reports whether two heartbeats of a scheduler say the same about its jobs.
func (h heartbeat) sameReports(o heartbeat) bool {
	return bytes.Equal(h.Jobs, o.Jobs) && bytes.Equal(h.Reports, o.Reports) &&
		h.ReloadFailed == o.ReloadFailed && h.Denied.Count == o.Denied.Count
}

// loadSchedulers returns the live schedulers. A damaged register has none until their next heartbeats.
func (s *Store) loadSchedulers(ctx context.Context) (l schedulerList, err error) {
	if err = s.read(ctx, schedulersKey, &l.register, &l); l.damaged || l.ByID == nil {
		l.ByID = map[string]heartbeat{}
	}
	now := s.now()
	maps.DeleteFunc(l.ByID, func(_ string, h heartbeat) bool {
		return now.Sub(toTime(h.At)).Abs() > runs.SchedulerTimeout
	})
	return l, err
}

// add merges heartbeats into the list. If it is full, it keeps the schedulers that it has.
func (l *schedulerList) add(batch map[string]heartbeat) {
	room := arbiter.MaxData - len(encode(l))
	for id, h := range batch {
		old, listed := l.ByID[id]
		size := len(id) + len(`"":,`) + len(encode(h))
		if listed {
			size = len(encode(h)) - len(encode(old))
		}
		if size <= room && h.At >= old.At {
			l.ByID[id], room = h, room-size
		}
	}
}

// scheduler is a process that sends heartbeats, with its report on one job.
type scheduler struct {
	runs.Report
	owner        leases.Owner
	reloadFailed bool
}

// index returns a function that finds the schedulers of a job, in any phase.
func (l schedulerList) index() func(lease string) []scheduler {
	byJob := map[string][]scheduler{}
	for _, id := range slices.Sorted(maps.Keys(l.ByID)) {
		h := l.ByID[id]
		for i := range len(h.Jobs) / shortID {
			job := string(h.Jobs[i*shortID:][:shortID])
			byJob[job] = append(byJob[job], scheduler{h.report(i), h.Owner, h.ReloadFailed})
		}
	}
	return func(lease string) []scheduler { return byJob[string(jobID(lease)[:shortID])] }
}

// unscheduled returns the jobs that the schedulers cannot schedule.
func (l schedulerList) unscheduled() (all []runs.Unscheduled) {
	for _, id := range slices.Sorted(maps.Keys(l.ByID)) {
		h := l.ByID[id]
		add := func(jobs someJobs, denied bool) {
			if jobs.Count > 0 {
				all = append(all, runs.Unscheduled{
					Client: h.Client, Scheduler: h.Owner, Denied: denied, Count: jobs.Count, Names: jobs.Names,
				})
			}
		}

		add(h.Denied, true)
		add(h.Blocked, false)
	}
	return all
}

// heartbeatQueue lets all heartbeats that a member gets share a write.
type heartbeatQueue struct {
	mu      sync.Mutex // guards the fields below
	stored  map[string]heartbeat
	pending map[string]heartbeat
	bytes   int  // roughly, of pending
	due     bool // a pending heartbeat must be written
	writing bool // a goroutine is emptying the queue
}

// add queues a heartbeat, and reports whether the caller must start the writer.
func (q *heartbeatQueue) add(id string, h heartbeat) (start bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.pending == nil {
		q.pending = map[string]heartbeat{}
	}

	old, listed := q.stored[id]
	const overhead = 128
	if size := h.size() - q.pending[id].size(); size > 0 {
		if q.bytes > arbiter.MaxData && (!listed || h.size() > old.size()) {
			return false
		}
		q.bytes += size + overhead
	}

	q.pending[id] = h
	q.due = q.due || !h.sameReports(old) || toTime(h.At).Sub(toTime(old.At)).Abs() >= heartbeatAge
	start = q.due && !q.writing
	q.writing = q.due || q.writing
	return start
}

// take returns the pending heartbeats if one is due. After nil, the writer must end.
func (q *heartbeatQueue) take() (batch map[string]heartbeat) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.writing = q.due
	if q.due {
		batch = q.pending
		q.pending = nil
		q.bytes = 0
		q.due = false
	}
	return batch
}

func (q *heartbeatQueue) setStored(stored map[string]heartbeat) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.stored = stored
}

// Heartbeat implements runs.Backend.
func (s *Store) Heartbeat(ctx context.Context, req runs.Heartbeat) (map[string]uint32, error) {
	if n := len(req.Leases); n > jobShards*maxShardJobs {
		return nil, leases.Invalidf("leases", n, "at most %d", jobShards*maxShardJobs)
	}

	counts, err := s.recentTriggerCounts(ctx)
	if err != nil { // the scheduler tries a member that reaches the arbiter
		return nil, err
	}

	versions := map[string]uint32{}
	for _, lease := range req.Leases {
		if n := counts[bucketOf(lease)]; n != 0 {
			versions[lease] = n
		}
	}

	hasJobs := len(req.Leases)+len(req.Denied) > 0
	if hasJobs && s.heartbeats.add(req.ID.String(), newHeartbeat(req, s.now())) {
		go s.writeHeartbeats()
	}
	return versions, nil
}

// writeHeartbeats empties the queue. After a failure, the next heartbeats are due again.
func (s *Store) writeHeartbeats() {
	for batch := s.heartbeats.take(); batch != nil; batch = s.heartbeats.take() {
		ctx, cancel := context.WithTimeout(arbiterqueue.WithShared(s.ctx), requestTimeout)
		var l schedulerList
		err := arbiter.ErrConflict
		for errors.Is(err, arbiter.ErrConflict) {
			if l, err = s.loadSchedulers(ctx); err == nil {
				l.add(batch)
				err = l.write(ctx, encode(l))
			}
		}
		cancel()
		if err == nil {
			s.heartbeats.setStored(l.ByID)
		}
		select {
		case <-time.After(time.Second / 4): // schedulers that start together share the next write
		case <-s.ctx.Done():
			return
		}
	}
}
