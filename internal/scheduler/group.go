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

	// maxRefreshes limits the schedulers of a group that record their schedules at once. Without a limit, the calls
	// for many jobs would time out, and their retries would keep the members overloaded.
	maxRefreshes = 16
)

// Group is what the schedulers of one client share. Its heartbeats tell the cluster what it knows about their jobs,
// and the responses wake those that may have a new trigger. It is safe for concurrent use.
type Group struct {
	client    Client
	owner     leases.Owner
	changed   chan struct{} // has an element if a change awaits its heartbeat
	refreshes chan struct{} // has an element for each call that records a schedule

	mu           sync.Mutex // guards the fields below, and the jobs
	jobs         map[string]*groupJob
	reloadFailed bool
	unsent       bool          // no heartbeat has begun since the last change
	sent         chan struct{} // closed when the first heartbeat after that change has ended; nil before any change
}

// groupJob is a job in a group's heartbeats.
type groupJob struct {
	definition uint32
	blocked    bool
	stoppedAt  time.Time     // zero until Drain or Remove
	removedAt  time.Time     // zero until Remove
	triggered  chan struct{} // nil after it is closed, until the next watch
}

func (j *groupJob) phase() runs.Phase {
	switch {
	case j.stoppedAt.IsZero() && j.blocked:
		return runs.PhaseBlocked
	case j.stoppedAt.IsZero():
		return runs.PhaseActive
	case time.Since(j.stoppedAt) < runs.SchedulerTimeout:
		return runs.PhaseStopping
	}
	return runs.PhaseDraining
}

// Definition returns a digest of what must be the same at every site: the schedule, the policy's limits, and the
// worker's description of the work. Schedulers of different releases compare it, so its input must not change.
func Definition(s *runs.Schedule, p Policy, atMost time.Duration, work ...string) uint32 {
	text := fmt.Appendf(
		nil,
		"%q %d %d %t %d %d %q",
		s.String(),
		p.CatchUp,
		p.Retries,
		p.NoRetry,
		p.RetryDelay,
		atMost,
		work,
	)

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

// Add lists a job with the Definition of its next run. It must precede Scheduler.Run, and undoes Drain and Remove.
func (g *Group) Add(name string, definition uint32) {
	g.mu.Lock()
	defer g.mu.Unlock()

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

// Remove drains a job, and drops it after about as long as an exit takes to be noticed. While another job drains, it
// is kept, because the process cannot be replaced until then.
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

// Flush waits briefly for a heartbeat with the changes so far. Call it before an exit, or the cluster would compare
// the next process's definitions with this one's.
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

// update changes a job, if it is listed.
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
	var last map[string]uint32
	for {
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
		versions, err := backend.Heartbeat(call, req)
		cancel()
		close(sent)
		if ctx.Err() != nil {
			return
		}

		outage.record(started, err)
		if err != nil {
			continue
		}

		g.wake(last, versions)
		last = versions
	}
}

// outageLog logs when heartbeats keep failing, and when they work again.
type outageLog struct {
	warnf  func(format string, args ...any)
	since  time.Time // the start of the first of the consecutive failures, or zero
	logged bool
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

// nextHeartbeat returns a heartbeat, and a channel to close after sending it.
func (g *Group) nextHeartbeat(id leases.ID) (_ runs.Heartbeat, sent chan struct{}) {
	g.mu.Lock()
	defer g.mu.Unlock()

	g.dropRemoved()
	h := runs.Heartbeat{
		ID:           id,
		Owner:        g.owner,
		Leases:       slices.Sorted(maps.Keys(g.jobs)),
		Reports:      map[string]runs.Report{},
		ReloadFailed: g.reloadFailed,
	}

	for name, j := range g.jobs {
		h.Reports[name] = runs.Report{Phase: j.phase(), Definition: j.definition}
	}

	if !g.unsent {
		return h, make(chan struct{})
	}

	g.unsent = false
	return h, g.sent
}

// dropRemoved applies the rule of Remove. The caller holds mu.
func (g *Group) dropRemoved() {
	for _, j := range g.jobs {
		if draining := !j.stoppedAt.IsZero() && j.removedAt.IsZero(); draining {
			return
		}
	}

	maps.DeleteFunc(g.jobs, func(_ string, j *groupJob) bool {
		return !j.removedAt.IsZero() && time.Since(j.removedAt) > runs.SchedulerTimeout-runs.HeartbeatInterval
	})
}

// watch returns a channel that is closed when the job may have got a trigger since this call.
func (g *Group) watch(name string) <-chan struct{} {
	triggered := make(chan struct{})
	g.update(name, func(j *groupJob) { j.triggered = triggered })
	return triggered
}

func (g *Group) unblock(name string) {
	g.update(name, func(j *groupJob) { j.blocked = false })
}

func (g *Group) wake(last, versions map[string]uint32) {
	g.mu.Lock()
	defer g.mu.Unlock()

	for name, j := range g.jobs {
		if j.triggered != nil && versions[name] != last[name] {
			close(j.triggered)
			j.triggered = nil
		}
	}
}
