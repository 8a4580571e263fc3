package runs

import (
	"fmt"
	"time"
)

// MaxRecent is the maximum number of runs in Job.Recent.
const MaxRecent = 14

// Job summarizes the runs of one lease. A job exists from its first run or schedule until it is removed.
type Job struct {
	Lease    string `json:"lease"`
	Schedule string `json:"schedule,omitempty"` // empty if its keys are not scheduled times
	// Since is when that schedule takes effect. No earlier time is missed.
	Since time.Time `json:"since,omitzero"`
	// OtherSchedule is a different schedule that was in use lately.
	OtherSchedule string `json:"other_schedule,omitempty"`
	// DueAtChange is the time that was due when the schedule last changed. It is zero if it never did.
	DueAtChange time.Time `json:"due_at_change,omitzero"`
	NextDue     time.Time `json:"next_due,omitzero"`
	LastSuccess time.Time `json:"last_success,omitzero"` // when a key was last completed
	// Overdue is set if a scheduled time is late (see Schedule.LatestLate), and neither it nor a later one
	// is running or completed.
	Overdue bool `json:"overdue"`
	// Recent has the latest runs and missed times, with the latest first. Only the latest attempt has
	// a label and host in its owner.
	Recent []Run `json:"recent"`
}

// Due returns the scheduled time that a start at now counts for, where s is the job's schedule. Until
// a changed schedule reaches its first time, that is the last time of the old one. An edit therefore
// does not repeat a run.
func (j Job) Due(s *Schedule, now time.Time) time.Time {
	if due := s.Due(now); j.DueAtChange.IsZero() || due.After(j.DueAtChange) && due.After(j.Since) {
		return due
	}
	return j.DueAtChange
}

// Failing reports whether the latest attempt that has ended failed or was interrupted.
func (j Job) Failing() bool {
	for _, r := range j.Recent {
		if r.Outcome != Missed && (r.Outcome != Started || r.Attempt > 1) {
			return r.Outcome != Completed
		}
	}
	return false
}

// Warning returns what a scheduler should tell its operator, or "".
func (j Job) Warning() string {
	if j.OtherSchedule == "" {
		return ""
	}
	return fmt.Sprintf("job %q has the schedule %q, but had %q until recently; "+
		"give all of its schedulers the same one, or it may run at the times of both",
		j.Lease, j.Schedule, j.OtherSchedule)
}
