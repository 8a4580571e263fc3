package scheduler

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const (
	// heartbeatDelay lets jobs that are added together share their first heartbeat.
	heartbeatDelay = 20 * time.Millisecond

	// outageAfter is how long heartbeats must fail to be logged. A failover is shorter.
	outageAfter = runs.SchedulerTimeout / 2

	// flushTimeout limits how long the last heartbeat delays an exit.
	flushTimeout = time.Second

	// maxRefreshes limits the schedulers of a group that record their schedules at once. Without a
	// limit, the calls for many jobs would time out, and their retries would keep the members overloaded.
	maxRefreshes = 16

	// keepRemoved is how long a removed job stays in the heartbeats. That is about as long as the cluster
	// takes to notice an exit.
	keepRemoved = runs.SchedulerTimeout - runs.HeartbeatInterval
)

// Group is what the schedulers of one client share. It is safe for concurrent use.
//
// The cluster needs to know which jobs have a live scheduler, and a scheduler needs to know when an
// operator has triggered a run. A call for each job would cost too much, so the group sends one
// heartbeat for all. That reports each job's phase, and its response says which jobs may have a new
// trigger. A change of phase is sent early, so that operators see it at once.
//
// A job is active from Add. It is stopping from Drain or Remove, and draining once that has taken
// longer than a restart should. Only Remove takes it out of the heartbeats. Before it stops, it is
// blocked while an error keeps it from being scheduled.
type Group struct {
	client    Client
	owner     leases.Owner
	changed   chan struct{} // has an element if a change awaits its heartbeat
	refreshes chan struct{} // has an element for each call that records a schedule

	mu           sync.Mutex           // guards the fields below, and the jobs
	jobs         map[string]*groupJob // by name
	reloadFailed bool                 // see SetReloadFailed
	unsent       bool                 // no heartbeat has begun since the last change

	// sent is closed when the first heartbeat after the last change has ended. It is nil before any change.
	sent chan struct{}
}

// groupJob is a job in a group's heartbeats.
type groupJob struct {
	definition uint32        // see Definition
	blocked    bool          // see Group.Block
	stoppedAt  time.Time     // zero until Drain or Remove
	removedAt  time.Time     // zero until Remove
	triggered  chan struct{} // from the last watch; nil before that, and once it is closed
}

func (j *groupJob) isStopped() bool { return !j.stoppedAt.IsZero() }

func (j *groupJob) isRemoved() bool { return !j.removedAt.IsZero() }

func (j *groupJob) phase() runs.Phase {
	if j.isStopped() {
		if time.Since(j.stoppedAt) < runs.SchedulerTimeout {
			return runs.PhaseStopping
		}
		return runs.PhaseDraining
	}

	if j.blocked {
		return runs.PhaseBlocked
	}
	return runs.PhaseActive
}

// Definition returns a digest of what must be the same at every site: the schedule, the policy's
// limits, the time limit of a run, and the worker's description of the work.
func Definition(s *runs.Schedule, p Policy, atMost time.Duration, work ...string) uint32 {
	// The digests of different releases are compared, so this text must not change.
	const format = "%q %d %d %t %d %d %q"
	text := fmt.Appendf(nil, format, s.String(), p.CatchUp, p.Retries, p.NoRetry, p.RetryDelay, atMost, work)

	sum := sha256.Sum256(text)
	return binary.BigEndian.Uint32(sum[:])
}

// NewGroup returns an empty group. The caller must run SendHeartbeats.
func NewGroup(c Client, owner leases.Owner) *Group {
	return &Group{
		client:    c,
		owner:     owner,
		changed:   make(chan struct{}, 1),
		refreshes: make(chan struct{}, maxRefreshes),
		jobs:      map[string]*groupJob{},
	}
}

// Add lists a job with the Definition of its next run. It must precede Scheduler.Run, and undoes
// Drain and Remove.
func (g *Group) Add(name string, definition uint32) {
	g.mu.Lock()
	defer g.mu.Unlock()

	// This may drop a channel from watch without closing it. Only a scheduler that is being
	// replaced can still wait for that, and the new one calls watch and reads the triggers itself.
	g.jobs[name] = &groupJob{definition: definition}
	g.markChanged()
}

// Block reports that an error keeps a job from being scheduled. That ends when its scheduler next succeeds.
func (g *Group) Block(name string) {
	g.update(name, func(j *groupJob) { j.blocked = true })
}

// Drain reports that a job's scheduler was asked to stop.
func (g *Group) Drain(name string) {
	g.update(name, func(j *groupJob) { j.stoppedAt = cmp.Or(j.stoppedAt, time.Now()) })
}

// Remove drains a job, and drops it after about as long as an exit takes to be noticed. While
// another job drains, it is kept, because the process cannot be replaced until then. The cluster
// thus sees that its scheduler is on the way out, instead of seeing none.
func (g *Group) Remove(name string) {
	g.update(name, func(j *groupJob) {
		j.removedAt = time.Now()
		j.stoppedAt = cmp.Or(j.stoppedAt, j.removedAt)
	})
}

// SetReloadFailed reports whether the last reload of the jobs' file failed.
func (g *Group) SetReloadFailed(failed bool) {
	g.mu.Lock()
	defer g.mu.Unlock()

	g.reloadFailed = failed
	g.markChanged()
}

// Flush waits briefly for a heartbeat with the changes so far. Call it before an exit, so that the
// cluster learns that the jobs are stopping. It compares the definitions of active schedulers only,
// and would otherwise compare the next process's with this one's.
func (g *Group) Flush(ctx context.Context) {
	g.mu.Lock()
	sent := g.sent
	g.mu.Unlock()

	if sent == nil {
		return
	}

	select {
	case <-sent:
	case <-time.After(flushTimeout):
	case <-ctx.Done():
	}
}

// update changes a job, if it is listed. A new phase causes an early heartbeat.
func (g *Group) update(name string, change func(*groupJob)) {
	g.mu.Lock()
	defer g.mu.Unlock()

	j := g.jobs[name]
	if j == nil {
		return
	}

	before := j.phase()
	change(j)
	if j.phase() != before {
		g.markChanged()
	}
}

// markChanged asks for an early heartbeat. The caller holds mu.
func (g *Group) markChanged() {
	if g.unsent {
		return
	}

	g.unsent = true
	g.sent = make(chan struct{})
	signal(g.changed)
}

// SendHeartbeats sends heartbeats until ctx ends. It calls warnf once for each outage.
func (g *Group) SendHeartbeats(ctx context.Context, warnf func(format string, args ...any)) {
	backend, err := g.client.Runs()
	if err != nil {
		return // each scheduler's first call fails too
	}

	id := leases.NewID()
	next := time.After(runs.HeartbeatInterval)
	outage := outageLog{warnf: warnf}
	var lastCounts map[string]uint32

	for {
		// Wait for the interval. A change shortens the wait.
		select {
		case <-ctx.Done():
			return
		case <-g.changed:
			next = time.After(heartbeatDelay)
			continue
		case <-next:
			next = time.After(runs.HeartbeatInterval)
		}

		req, sent := g.nextHeartbeat(id)
		if len(req.Leases) == 0 {
			close(sent)
			continue
		}

		call, cancel := context.WithTimeout(ctx, runs.SchedulerTimeout/2)
		started := time.Now()
		counts, err := backend.Heartbeat(call, req)
		cancel()
		close(sent)
		if ctx.Err() != nil {
			return
		}

		outage.record(started, err)
		if err != nil {
			continue
		}

		g.wake(lastCounts, counts)
		lastCounts = counts
	}
}

// outageLog logs when heartbeats keep failing, and when they work again.
type outageLog struct {
	warnf  func(format string, args ...any)
	since  time.Time // the start of the first of the consecutive failures, or zero
	logged bool      // this outage has been logged
}

// record takes the start and the result of a heartbeat.
func (o *outageLog) record(started time.Time, err error) {
	if err == nil {
		if o.logged {
			o.warnf("cron: heartbeats reach the cluster again")
		}
		o.since = time.Time{}
		o.logged = false
		return
	}

	o.since = cmp.Or(o.since, started)
	if !o.logged && time.Since(o.since) >= outageAfter {
		o.warnf("cron: heartbeats keep failing, so this scheduler may be unable to run jobs: %s", errs.OneLine(err))
		o.logged = true
	}
}

// nextHeartbeat returns a heartbeat, and a channel to close after sending it. Flush waits for that
// channel if the heartbeat is the first after a change.
func (g *Group) nextHeartbeat(id leases.ID) (_ runs.Heartbeat, sent chan struct{}) {
	g.mu.Lock()
	defer g.mu.Unlock()

	g.dropRemoved()
	h := runs.Heartbeat{
		ID:           id,
		Owner:        g.owner,
		Leases:       slices.Sorted(maps.Keys(g.jobs)), // a job has the name of its lease
		Reports:      map[string]runs.Report{},
		ReloadFailed: g.reloadFailed,
	}

	for name, j := range g.jobs {
		h.Reports[name] = runs.Report{Phase: j.phase(), Definition: j.definition}
	}

	if !g.unsent {
		return h, make(chan struct{}) // nothing has changed, so nobody waits for this one
	}

	g.unsent = false
	return h, g.sent
}

// dropRemoved forgets the jobs that were removed long enough ago, unless another job still drains.
// The caller holds mu.
func (g *Group) dropRemoved() {
	for _, j := range g.jobs {
		if j.isStopped() && !j.isRemoved() {
			return
		}
	}

	maps.DeleteFunc(g.jobs, func(_ string, j *groupJob) bool {
		return j.isRemoved() && time.Since(j.removedAt) > keepRemoved
	})
}

// unblock undoes Block.
func (g *Group) unblock(name string) {
	g.update(name, func(j *groupJob) { j.blocked = false })
}

// watch returns a channel that is closed when the job may have got a trigger since this call.
func (g *Group) watch(name string) <-chan struct{} {
	triggered := make(chan struct{})
	g.update(name, func(j *groupJob) { j.triggered = triggered })
	return triggered
}

// wake closes the channels from watch. The response to a heartbeat has a count for each job, which
// changes when the job may have got a trigger.
func (g *Group) wake(lastCounts, counts map[string]uint32) {
	g.mu.Lock()
	defer g.mu.Unlock()

	for name, j := range g.jobs {
		if j.triggered != nil && counts[name] != lastCounts[name] {
			close(j.triggered)
			j.triggered = nil
		}
	}
}

// beginRefresh waits until a scheduler may record its schedule. It returns false if ctx ends first.
// After true, the caller must call endRefresh.
func (g *Group) beginRefresh(ctx context.Context) bool {
	select {
	case g.refreshes <- struct{}{}:
		return true
	case <-ctx.Done():
		return false
	}
}

func (g *Group) endRefresh() { <-g.refreshes }
