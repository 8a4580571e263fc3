package runstore

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// summary is a job's entry in the list of jobs. It lets a listing show the job's health without
// reading the hundreds of registers that hold its records.
//
// It holds only copies. Any member adds one after it has written the original, so they arrive in
// any order, and some never do. A summary may therefore lag, and never decides whether a key has run.
//
// All times are in Unix milliseconds, and 0 means none.
type summary struct {
	jobState // with at most listedVersions of the schedule

	// Recent has the records of the keys that started last, with the latest start first.
	Recent []record `json:"runs,omitempty"`
	// Trimmed is the time up to which runs may be missing from Recent. A scheduled time up to then may
	// have run, so it is not shown as missed.
	Trimmed int64 `json:"trimmed,omitempty"`

	// LastSuccess is when a key was last completed.
	LastSuccess int64 `json:"success,omitempty"`
	// LastCompleted is the latest scheduled time that is completed. Other runs may have pushed it out
	// of Recent.
	LastCompleted int64 `json:"completed,omitempty"`

	// Incomplete has the latest times that schedulers have reported as missed or given up, in order.
	Incomplete []int64 `json:"incomplete,omitempty"`
	// ReportedAt is when a scheduler last reported such a time.
	ReportedAt int64 `json:"reported,omitempty"`
}

// progress orders the outcomes that one attempt can have in turn. runs.Started has the lowest, 0.
var progress = map[runs.Outcome]int{
	runs.Interrupted: 1,
	runs.Failed:      2,
	runs.Canceled:    3,
	runs.Completed:   4,
	runs.Cleared:     5,
}

// supersedes reports whether r is a later state of its key than old. Tokens increase with each grant
// of the job's lease, and one token numbers its attempts in order.
func (r record) supersedes(old record) bool {
	order := cmp.Or(
		cmp.Compare(r.Token, old.Token),
		cmp.Compare(r.Attempt, old.Attempt),
		cmp.Compare(progress[r.Outcome], progress[old.Outcome]),
		cmp.Compare(r.Finished, old.Finished),
	)
	return order > 0
}

// add merges a run into the summary. It ignores one that is older than the listed run of its key.
func (e *summary) add(run runs.Run) {
	added := recordOf(run)

	i := slices.IndexFunc(e.Recent, func(old record) bool { return old.Key == run.Key })
	switch {
	case i < 0:
		e.Recent = append(e.Recent, added)
	case added.supersedes(e.Recent[i]):
		e.Recent[i] = added
	default:
		// A start with a lower limit can mark an attempt as the last, and change nothing else.
		sameAttempt := added.Token == e.Recent[i].Token && added.Attempt == e.Recent[i].Attempt
		if sameAttempt && added.Last {
			e.Recent[i].Last = true
		}
		return
	}

	scheduledAt := scheduledMillis(run.Key)
	switch {
	case run.Outcome == runs.Completed:
		e.LastSuccess = max(e.LastSuccess, added.Finished)
		e.LastCompleted = max(e.LastCompleted, scheduledAt)
	case scheduledAt == e.LastCompleted: // it is no longer completed, as after a clear
		e.LastCompleted = 0
	}

	// Forget the reports of this time if it needs no more attention, and all reports once they are old.
	if isResolved(run) {
		e.Incomplete = slices.DeleteFunc(e.Incomplete, func(at int64) bool { return at == scheduledAt })
	}
	if e.incomplete(run.StartedAt).IsZero() {
		e.Incomplete = nil
		e.ReportedAt = 0
	}

	slices.SortFunc(e.Recent, func(a, b record) int { return latestStartFirst(a.run(), b.run()) })
	e.trim(runs.MaxRecent)
}

// isResolved reports whether a run is completed, or an operator has dealt with it.
func isResolved(run runs.Run) bool { return run.Outcome.Final() || run.Outcome == runs.Cleared }

// addIncomplete notes a scheduled time that was missed or given up.
func (e *summary) addIncomplete(at, now time.Time) {
	if isResolved(findRun(e.Recent, runs.ScheduledKey(at))) {
		return
	}

	e.Incomplete = append(e.Incomplete, toMillis(at))
	slices.Sort(e.Incomplete)

	excess := max(len(e.Incomplete)-runs.MaxRecent, 0)
	e.Incomplete = e.Incomplete[excess:]
	e.ReportedAt = toMillis(now)
}

// incomplete returns the latest reported time, or zero if there is none or the last report is old.
func (e *summary) incomplete(now time.Time) time.Time {
	if len(e.Incomplete) == 0 || now.Sub(toTime(e.ReportedAt)) >= runs.IncompleteFor {
		return time.Time{}
	}
	return toTime(slices.Max(e.Incomplete))
}

// trim keeps the runs that started last. keep is runs.MaxRecent, or less if space is short.
func (e *summary) trim(keep int) {
	if len(e.Recent) <= keep {
		return
	}

	// A run may start a little before its scheduled time, which must not appear as missed afterwards. If
	// the run for 02:00:00 started at 01:59:58, Trimmed must reach 02:00:00. MaxSkew limits that, so that
	// a key far in the future cannot hide the missed times until then.
	for _, r := range e.Recent[keep:] {
		dueAt := min(toMillis(due(r.run())), r.Started+runs.MaxSkew.Milliseconds())
		e.Trimmed = max(e.Trimmed, r.Started, dueAt)
	}

	// Unless space is short, also keep the latest scheduled time if that is not completed. Otherwise a
	// backfill, which runs many old times, would hide its failure.
	if keep == runs.MaxRecent {
		latest := slices.MaxFunc(e.Recent, func(a, b record) int {
			return cmp.Compare(scheduledMillis(a.Key), scheduledMillis(b.Key))
		})

		unfinished := scheduledMillis(latest.Key) > e.LastCompleted
		if unfinished && slices.Index(e.Recent, latest) >= keep {
			e.Recent[keep] = latest
			keep++
		}
	}

	e.Recent = e.Recent[:keep]
}

func latestStartFirst(a, b runs.Run) int {
	return cmp.Or(b.StartedAt.Compare(a.StartedAt), strings.Compare(b.Key, a.Key))
}

// due returns a run's scheduled time if it has one, or else its start.
func due(run runs.Run) time.Time { return cmp.Or(runs.ScheduledTime(run.Key), run.StartedAt) }

// latestToken returns the highest token of the recent runs, or 0 if there are none.
func (e *summary) latestToken() uint64 {
	var token uint64
	for _, r := range e.Recent {
		token = max(token, r.Token)
	}
	return token
}

// overdue returns the latest time that should have started by now. It returns zero if that time or a
// later one is running or has a final outcome, and during a manual pause.
func (e *summary) overdue(now time.Time) time.Time {
	schedule := parse(e.expr())
	if schedule == nil || e.isManuallyPaused(now) {
		return time.Time{}
	}

	late := e.latestLate(schedule, now)
	lateKey := runs.ScheduledKey(late)
	lateRun := cmp.Or(findRun(e.Recent, lateKey), e.skipped(lateKey))
	if lateRun.Outcome == runs.Skipped {
		return time.Time{}
	}

	// A time beyond the next one ran while the clocks were wrong. It must not hide the times until then.
	next := schedule.Next(now)
	coversLate := func(at time.Time) bool { return !at.Before(late) && !at.After(next) }
	if coversLate(toTime(e.LastCompleted)) {
		return time.Time{}
	}

	for _, r := range e.Recent {
		runningOrFinal := r.Outcome == runs.Started || r.Outcome.Final()
		if runningOrFinal && coversLate(runs.ScheduledTime(r.Key)) {
			return time.Time{}
		}
	}
	return late
}

// view returns the job as it is at now, without its sites.
func (e *summary) view(lease string, now time.Time) runs.Job {
	view := runs.Job{
		Lease:       lease,
		Schedule:    e.expr(),
		Since:       toTime(e.Since),
		DueAtChange: toTime(e.DueAtChange),
		LastSuccess: toTime(e.LastSuccess),
		Overdue:     !e.overdue(now).IsZero(),
		Incomplete:  e.incomplete(now),
		Recent:      e.addMissed(runsOf(e.Recent), now, toTime(e.Trimmed), now, runs.MaxRecent),
		Pause:       e.pause(lease, now),
		Now:         now,
	}

	if schedule := parse(view.Schedule); schedule != nil {
		view.NextDue = schedule.Next(toTime(max(toMillis(now), e.Since)))
		if warning := schedule.Warning(); warning != "" {
			view.Warnings = []string{fmt.Sprintf("job %q: %s", lease, warning)}
		}
	}

	slices.SortStableFunc(view.Recent, func(a, b runs.Run) int { return due(b).Compare(due(a)) })

	// The missed times may have made the list too long. Drop the oldest runs, but keep the latest
	// attempts: they explain the missed times, and Job.Failing needs them.
	byTime, byToken := view.LastEnded() // the latest ended attempt, by each of the two orders
	needed := []string{byTime.Key, byToken.Key}
	if len(e.Recent) > 0 {
		needed = append(needed, e.Recent[0].Key)
	}

	for i := len(view.Recent) - 1; len(view.Recent) > runs.MaxRecent; i-- {
		if !slices.Contains(needed, view.Recent[i].Key) {
			view.Recent = slices.Delete(view.Recent, i, i+1)
		}
	}
	return view
}
