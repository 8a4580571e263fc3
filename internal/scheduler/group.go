package scheduler

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const (
	// heartbeatDelay lets jobs that are added together share their first heartbeat.
	heartbeatDelay = 20 * time.Millisecond

	// maxRefreshes limits the schedulers of a group that record their schedules at once. Without a limit, the calls
	// for many jobs would time out, and their retries would keep the members overloaded.
	maxRefreshes = 16
)

// Group is what the schedulers of one client share. Its heartbeats tell the cluster which jobs they schedule, and the
// responses wake those that may have a new trigger. It is safe for concurrent use.
type Group struct {
	client    Client
	owner     leases.Owner
	added     chan struct{} // has an element if a job awaits its first heartbeat
	refreshes chan struct{} // has an element for each call that records a schedule

	mu      sync.Mutex               // guards the maps
	jobs    map[string]chan struct{} // nil after it is closed, until the next watch
	removed map[string]time.Time
}

// NewGroup returns an empty group. The caller must run SendHeartbeats.
func NewGroup(c Client, owner leases.Owner) *Group {
	return &Group{
		client:    c,
		owner:     owner,
		added:     make(chan struct{}, 1),
		refreshes: make(chan struct{}, maxRefreshes),
		jobs:      map[string]chan struct{}{},
		removed:   map[string]time.Time{},
	}
}

// SendHeartbeats sends heartbeats until ctx ends.
func (g *Group) SendHeartbeats(ctx context.Context) {
	backend, err := g.client.Runs()
	if err != nil {
		return // each scheduler's first call fails too
	}

	req := runs.Heartbeat{ID: leases.NewID(), Owner: g.owner}
	next := time.After(runs.HeartbeatInterval)
	var last map[string]uint32
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.added:
			next = time.After(heartbeatDelay)
			continue
		case <-next:
			next = time.After(runs.HeartbeatInterval)
		}

		req.Leases = g.names()
		if len(req.Leases) == 0 {
			continue
		}

		call, cancel := context.WithTimeout(ctx, runs.SchedulerTimeout/2)
		versions, err := backend.Heartbeat(call, req)
		cancel()
		if err != nil {
			continue // the cluster reports a scheduler whose heartbeats fail
		}

		g.wake(last, versions)
		last = versions
	}
}

// watch adds a job if it is new. The channel is closed when the job may have got a trigger since this call.
func (g *Group) watch(name string) <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()

	if _, known := g.jobs[name]; !known {
		signal(g.added)
	}

	delete(g.removed, name)
	g.jobs[name] = make(chan struct{})
	return g.jobs[name]
}

// remove takes effect after about as long as an exit does, so that a reload or a short drain raises no alert.
func (g *Group) remove(name string) {
	g.mu.Lock()
	defer g.mu.Unlock()

	g.removed[name] = time.Now()
}

func (g *Group) names() []string {
	g.mu.Lock()
	defer g.mu.Unlock()

	for name, at := range g.removed {
		if time.Since(at) > runs.SchedulerTimeout-runs.HeartbeatInterval {
			delete(g.removed, name)
			delete(g.jobs, name)
		}
	}
	return slices.Sorted(maps.Keys(g.jobs))
}

func (g *Group) wake(last, versions map[string]uint32) {
	g.mu.Lock()
	defer g.mu.Unlock()

	for name, changed := range g.jobs {
		if changed != nil && versions[name] != last[name] {
			close(changed)
			g.jobs[name] = nil
		}
	}
}
