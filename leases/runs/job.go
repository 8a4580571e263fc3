package runs

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

const (
	// MaxRecent is the maximum number of runs in Job.Recent.
	MaxRecent = 14
	// MaxSkew is how far a scheduler's clock may be ahead of the cluster's.
	MaxSkew = time.Minute
	// MinRetention is the lowest retention that a member accepts.
	MinRetention = time.Hour
	// IncompleteFor is how long a job needs attention after a time was missed or given up.
	IncompleteFor = 24 * time.Hour
)

// Job summarizes the runs of one lease. A job exists from its first run or schedule until it is removed.
type Job struct {
	Lease    string `json:"lease"`
	Schedule string `json:"schedule,omitempty"` // empty if its keys are not scheduled times
	// Since is when that schedule takes effect. Only its later times are due.
	Since time.Time `json:"since,omitzero"`
	// DueAtChange is the time that was due when the schedule last changed, or zero if there was none.
	DueAtChange time.Time `json:"due_at_change,omitzero"`
	NextDue     time.Time `json:"next_due,omitzero"`
	LastSuccess time.Time `json:"last_success,omitzero"` // when a key was last completed
	// Overdue is set if a scheduled time is late (see Schedule.LatestLate), and neither it nor a later one
	// is running or has a final outcome. It is not set during a manual pause.
	Overdue bool `json:"overdue"`
	// Incomplete is the latest time that a scheduler has reported as missed or given up, and that has not been
	// completed, canceled or cleared since. It is zero from IncompleteFor after the last report.
	Incomplete time.Time `json:"incomplete,omitzero"`
	// Recent has the latest runs and missed times, with the latest first. It comes from a cache, so
	// use Backend.List with a key to find out whether that has run.
	Recent []Run  `json:"recent"`
	Pause  Pause  `json:"pause,omitzero"`
	Sites  []Site `json:"sites,omitempty"` // sorted by name
	// SchedulersDiffer is set while its live schedulers have different definitions. See Report.
	SchedulersDiffer bool `json:"schedulers_differ,omitempty"`
	// MissingSites has the members' other sites if the members are at several, and the job is scheduled at only one.
	// It is empty if RemoveJob has declared that the job has one site.
	MissingSites []string `json:"missing_sites,omitempty"`
	// Warnings are about the schedule. A scheduler should show them to its operator.
	Warnings []string `json:"warnings,omitempty"`
	// Now is the cluster's time when SetSchedule began.
	Now time.Time `json:"-"`
	// Trigger is the first one in the queue, or zero. Only SetSchedule sets it.
	Trigger Trigger `json:"-"`
}

// Location returns the time zone of the job's schedule, or UTC if it has none. It fails if this host lacks that zone.
func (j Job) Location() (*time.Location, error) {
	if j.Schedule == "" {
		return time.UTC, nil
	}

	s, err := ParseSchedule(j.Schedule)
	if err != nil {
		return nil, err
	}
	return s.Location(), nil
}

// Due returns the scheduled time that a start at now counts for, where s is the job's schedule. Until s reaches its
// first time, that is the last time of the old schedule, so an edit does not repeat a run. It is zero if there is
// no such time.
func (j Job) Due(s *Schedule, now time.Time) time.Time {
	if due := s.Due(now); due.After(j.Since) {
		return due
	}
	return j.DueAtChange
}

// Key returns the key that is due for a scheduler that was started at started, and whose clock shows now. It is
// empty if the job has not reached its first time. Key fails like CheckDue, or with leases.ErrInvalid if that clock
// is so far behind that the key's record may have expired.
func (j Job) Key(s *Schedule, started, now time.Time) (string, error) {
	due := j.Due(s, started)
	if behind := j.Now.Sub(now); behind > MinRetention && !j.Due(s, started.Add(behind)).Equal(due) {
		return "", errs.Errorf(leases.ErrInvalid,
			"the scheduler's clock is %s the cluster's, so it would run the old key %q; correct the clock",
			DescribeOffset(-behind), ScheduledKey(s.Due(started)))
	}
	due = cmp.Or(due, j.Due(s, j.Now))
	if due.IsZero() { // the first time may have come since
		return "", nil
	}
	return ScheduledKey(due), CheckDue(due, j.Now)
}

// MissedRun returns the run of a scheduled time that has no attempt.
func MissedRun(at time.Time) Run { return Run{Key: ScheduledKey(at), Outcome: Missed, StartedAt: at} }

// CheckDue returns an error if a scheduled time is more than MaxSkew after the cluster's time, because the job would
// be skipped when that time comes. The error matches leases.ErrUnavailable.
func CheckDue(at, now time.Time) error {
	if at.Sub(now) <= MaxSkew {
		return nil
	}
	return errs.Errorf(
		leases.ErrUnavailable,
		"the key is not due, because the cluster's time is %s; wait until it is, or check the clocks",
		ScheduledKey(now),
	)
}

// DescribeOffset returns a phrase such as "2m0s ahead of" or "1h0m0s behind".
func DescribeOffset(ahead time.Duration) string {
	if ahead < 0 {
		return fmt.Sprint(ahead.Abs().Round(time.Second), " behind")
	}
	return fmt.Sprint(ahead.Round(time.Second), " ahead of")
}

// Failing reports whether the latest attempt that has ended failed or was interrupted. A backfill that succeeds
// does not hide the failure of a later scheduled time.
func (j Job) Failing() bool { return j.Failure().Attempt > 0 }

// Failure returns the run that makes j failing, or a zero Run.
func (j Job) Failure() Run {
	byTime, byToken := j.LastEnded()
	switch {
	case byToken.Attempt > 0 && !byToken.Outcome.Final():
		return byToken
	case byTime.Attempt > 0 && !byTime.Outcome.Final() && j.Schedule != "":
		return byTime
	}
	return Run{}
}

// LastEnded returns the latest runs with an attempt that has ended: the first in Recent that is completed or
// scheduled, and the one with the highest token. They differ after a backfill. Each is zero if there is none.
func (j Job) LastEnded() (byTime, byToken Run) {
	for _, r := range slices.Backward(j.Recent) {
		if r.Attempt == 0 || r.Outcome == Cleared || r.Outcome == Started && r.Previous == "" {
			continue
		}
		if r.Outcome == Completed || !ScheduledTime(r.Key).IsZero() {
			byTime = r
		}
		if r.Token >= byToken.Token {
			byToken = r
		}
	}
	return byTime, byToken
}
