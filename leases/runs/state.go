package runs

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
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
	ID           leases.ID // random, and constant for the process
	Owner        leases.Owner
	Leases       []string
	Reports      map[string]Report // by lease; a missing one is zero
	ReloadFailed bool              // the last reload of its file failed, so the previous jobs are in effect

	// The member that gets the heartbeat sets these.
	Client string   // the sender's subject
	Denied []string // the jobs that the policy denies, which it has removed from Leases
}

// Report is what a scheduler knows about one of its jobs.
type Report struct {
	Phase      Phase
	Definition uint32 // a digest of the settings that must be the same at every site, or 0 if that is unknown
}

// Phase says whether a scheduler will run a job's next time. The values are part of the stored format.
type Phase uint8

// Phases.
const (
	PhaseActive   Phase = iota
	PhaseStopping       // it was asked to stop within SchedulerTimeout, and counts as live to allow for a restart
	PhaseDraining       // it was asked to stop before that, and its process waits for a run
	PhaseBlocked        // an error keeps it from scheduling the job
)

// Live reports whether a scheduler in this phase keeps its site live.
func (p Phase) Live() bool { return p == PhaseActive || p == PhaseStopping }

// Ending reports whether a scheduler in this phase was asked to stop.
func (p Phase) Ending() bool { return p == PhaseStopping || p == PhaseDraining }

// Unscheduled describes the jobs that one scheduler cannot schedule. It needs attention. It is not part of a Job,
// because there may be none with such a name, or that may belong to another client.
type Unscheduled struct {
	Client    string       `json:"client,omitempty"` // the scheduler's subject; empty without TLS
	Scheduler leases.Owner `json:"scheduler"`
	Denied    bool         `json:"denied"` // by the policy; otherwise the scheduler's log has the cause
	Count     int          `json:"count"`
	Names     []string     `json:"names"` // of the first three
}

// String describes u and the next step in one line.
func (u Unscheduled) String() string {
	var quoted []string
	for _, name := range u.Names {
		quoted = append(quoted, strconv.Quote(name))
	}

	names := strings.Join(quoted, ", ")
	if more := u.Count - len(u.Names); more > 0 {
		names += fmt.Sprintf(" and %d more", more)
	}

	if u.Denied {
		return fmt.Sprintf("scheduler %v cannot schedule %s: allow the names for %s in the cluster file or the policy",
			u.Scheduler, names, u.Client)
	}
	return fmt.Sprintf("scheduler %v cannot schedule %s: read its log", u.Scheduler, names)
}

// Site is a place that schedules a job, or did so earlier.
type Site struct {
	Name string `json:"name"` // empty for schedulers without a site
	// Live is set if it has a scheduler, or has called for the latest time that should have started.
	Live       bool           `json:"live"`
	Schedulers []leases.Owner `json:"schedulers,omitempty"` // the processes that send heartbeats
	// LastCall is when it last ran the job as coordd run --schedule does, to within 30 s, or zero.
	LastCall time.Time `json:"last_call,omitzero"`
	// Draining is set if its schedulers were asked to stop, and nothing has replaced them yet.
	Draining bool `json:"draining,omitempty"`
	// ReloadFailed is set if one of its schedulers could not reload its file.
	ReloadFailed bool `json:"reload_failed,omitempty"`
}

// NoScheduler reports whether j has a schedule, but no live site.
func (j Job) NoScheduler() bool {
	return j.Schedule != "" && !slices.ContainsFunc(j.Sites, func(s Site) bool { return s.Live })
}

// LostSites returns the names of the sites that have stopped scheduling j while another continues. A site
// that is draining is not lost.
func (j Job) LostSites() (names []string) {
	for _, s := range j.Sites {
		if !s.Live && !s.Draining && s.Name != "" && !j.NoScheduler() {
			names = append(names, s.Name)
		}
	}
	return names
}

func (j Job) reloadFailed() bool {
	return slices.ContainsFunc(j.Sites, func(s Site) bool { return s.ReloadFailed })
}

// State summarizes a job's health.
type State string

// States. A job has the first one that applies. It is ok only if its next time would run, with the same definition,
// after the loss of a site, unless the cluster or the job is meant to have only one.
const (
	StatePaused       State = "paused"
	StateNoScheduler  State = "no scheduler"
	StateGaveUp       State = "gave up"
	StateOverdue      State = "overdue"
	StateFailing      State = "failing"
	StateIncomplete   State = "incomplete"
	StateSiteLost     State = "site lost"
	StateReloadFailed State = "reload failed"
	StateDiffer       State = "schedulers differ"
	StateOneSite      State = "one site"
	StateDraining     State = "draining"
	StateOK           State = "ok"
)

// State returns the state of j. It does not reflect JobList.Pause; see JobList.ApplyPause.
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
	case j.reloadFailed():
		return StateReloadFailed
	case j.SchedulersDiffer:
		return StateDiffer
	case len(j.MissingSites) > 0:
		return StateOneSite
	case slices.ContainsFunc(j.Sites, func(s Site) bool { return s.Draining }):
		return StateDraining
	}
	return StateOK
}

// Problems returns why j needs attention, as phrases that follow its name, such as "has no scheduler". A manual
// pause or a drain is not a problem.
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

	for _, s := range j.Sites {
		if s.ReloadFailed {
			all = append(all, "is in a file that failed to reload at "+cmp.Or(s.Name, "an unnamed site"))
		}
	}
	if j.SchedulersDiffer {
		all = append(all, "has schedulers that differ (give it the same schedule, command and flags at every site)")
	}
	if len(j.MissingSites) > 0 {
		all = append(all, fmt.Sprintf("is scheduled at only one site (add it at %s, or declare that with "+
			"coordd job remove %q --site %s)", strings.Join(j.MissingSites, " or "), j.Lease, j.MissingSites[0]))
	}
	return all
}
