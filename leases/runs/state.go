package runs

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases"
)

const (
	// HeartbeatInterval is how often a scheduler calls Backend.Heartbeat.
	HeartbeatInterval = 2 * time.Second
	// SchedulerTimeout is the longest time for which a scheduler counts as live after its last heartbeat.
	SchedulerTimeout = 30 * time.Second
)

// Heartbeat says that a process schedules the given jobs.
type Heartbeat struct {
	ID     leases.ID // random, and constant for the process
	Owner  leases.Owner
	Leases []string
}

// Site is a place that schedules a job, or did so earlier.
type Site struct {
	Name string `json:"name"` // empty for schedulers without a site
	// Live is set if it has a scheduler, or has called for the latest time that should have started.
	Live       bool           `json:"live"`
	Schedulers []leases.Owner `json:"schedulers,omitempty"` // the processes that send heartbeats
	// LastCall is when it last ran the job as coordd run --schedule does, to within 30 s, or zero.
	LastCall time.Time `json:"last_call,omitzero"`
}

// NoScheduler reports whether j has a schedule, but no live site.
func (j Job) NoScheduler() bool {
	return j.Schedule != "" && !slices.ContainsFunc(j.Sites, func(s Site) bool { return s.Live })
}

// LostSites returns the names of the sites that have stopped scheduling j while another continues.
func (j Job) LostSites() (names []string) {
	for _, s := range j.Sites {
		if !s.Live && s.Name != "" && !j.NoScheduler() {
			names = append(names, s.Name)
		}
	}
	return names
}

// State summarizes a job's health.
type State string

// States. A job has the first one that applies.
const (
	StatePaused      State = "paused"
	StateNoScheduler State = "no scheduler"
	StateGaveUp      State = "gave up"
	StateOverdue     State = "overdue"
	StateFailing     State = "failing"
	StateIncomplete  State = "incomplete"
	StateSiteLost    State = "site lost"
	StateOK          State = "ok"
)

// State returns the state of j. It does not reflect JobList.Pause.
func (j Job) State() State {
	switch {
	case j.Pause.Reason != "":
		return StatePaused
	case j.NoScheduler():
		return StateNoScheduler
	case j.Failure().GaveUp():
		return StateGaveUp
	case j.Overdue:
		return StateOverdue
	case j.Failing():
		return StateFailing
	case !j.Incomplete.IsZero():
		return StateIncomplete
	case len(j.LostSites()) > 0:
		return StateSiteLost
	}
	return StateOK
}

// Problems returns why j needs attention, as phrases that follow its name, such as "has no scheduler". A manual
// pause is not a problem.
func (j Job) Problems() (all []string) {
	if j.Pause.Reason != "" && !j.Pause.Manual {
		all = append(all, "is paused: "+j.Pause.Reason)
	}
	if j.NoScheduler() {
		all = append(all, "has no scheduler")
	}
	switch r := j.Failure(); {
	case r.GaveUp():
		all = append(all, fmt.Sprintf("gave up on %s after attempt %d", r.Key, r.Attempt))
	case j.Overdue:
		all = append(all, "is overdue")
	case j.Failing():
		all = append(all, "has not completed "+r.Key)
	case !j.Incomplete.IsZero():
		all = append(all, "has not completed "+ScheduledKey(j.Incomplete))
	}
	if lost := j.LostSites(); len(lost) > 0 {
		all = append(all, "has lost its scheduler at "+strings.Join(lost, " and "))
	}
	return all
}
