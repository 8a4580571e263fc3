package runstore

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// summary is a job's entry in the list. It holds only copies, which may lag. All times are in Unix milliseconds.
type summary struct {
	jobState               // with at most two versions of the schedule
	Recent        []record `json:"runs,omitempty"`    // with the latest start first
	Trimmed       int64    `json:"trimmed,omitempty"` // runs that were due or started up to then may be missing
	LastSuccess   int64    `json:"success,omitempty"`
	LastCompleted int64    `json:"completed,omitempty"`  // a scheduled time, which other runs may push out of Recent
	Incomplete    []int64  `json:"incomplete,omitempty"` // the latest times that were reported, in order
	ReportedAt    int64    `json:"reported,omitempty"`   // when a scheduler last reported such a time
}

// progress orders the outcomes of one attempt.
var progress = map[runs.Outcome]int{
	runs.Interrupted: 1, runs.Failed: 2, runs.Canceled: 3, runs.Completed: 4, runs.Cleared: 5,
}

// add merges a run into the summary. The order of calls does not matter, because they come from any member.
func (e *summary) add(r runs.Run) {
	added := recordOf(r)
	if i := slices.IndexFunc(e.Recent, func(old record) bool { return old.Key == r.Key }); i < 0 {
		e.Recent = append(e.Recent, added)
	} else if old := e.Recent[i]; cmp.Or(cmp.Compare(added.Token, old.Token), cmp.Compare(added.Attempt, old.Attempt),
		progress[added.Outcome]-progress[old.Outcome], cmp.Compare(added.Finished, old.Finished)) > 0 {
		e.Recent[i] = added
	} else {
		e.Recent[i].Last = old.Last || added.Last && added.Token == old.Token && added.Attempt == old.Attempt
		return
	}
	if at := toMillis(runs.ScheduledTime(r.Key)); r.Outcome == runs.Completed {
		e.LastSuccess, e.LastCompleted = max(e.LastSuccess, added.Finished), max(e.LastCompleted, at)
	} else if at == e.LastCompleted {
		e.LastCompleted = 0
	}
	if isResolved(r) {
		resolved := toMillis(runs.ScheduledTime(r.Key))
		e.Incomplete = slices.DeleteFunc(e.Incomplete, func(at int64) bool { return at == resolved })
	}
	if e.incomplete(r.StartedAt).IsZero() {
		e.Incomplete = nil
		e.ReportedAt = 0
	}

	slices.SortFunc(e.Recent, func(a, b record) int { return latestStartFirst(a.run(), b.run()) })
	e.trim(runs.MaxRecent)
}

// isResolved reports whether r is completed, or an operator has dealt with it.
func isResolved(r runs.Run) bool { return r.Outcome.Final() || r.Outcome == runs.Cleared }

// addIncomplete notes a scheduled time that was missed or given up.
func (e *summary) addIncomplete(at, now time.Time) {
	if isResolved(findRun(e.Recent, runs.ScheduledKey(at))) {
		return
	}

	e.Incomplete = append(e.Incomplete, toMillis(at))
	slices.Sort(e.Incomplete)
	e.Incomplete = e.Incomplete[max(len(e.Incomplete)-runs.MaxRecent, 0):]
	e.ReportedAt = toMillis(now)
}

// incomplete returns runs.Job.Incomplete.
func (e *summary) incomplete(now time.Time) time.Time {
	if len(e.Incomplete) == 0 || now.Sub(toTime(e.ReportedAt)) >= runs.IncompleteFor {
		return time.Time{}
	}
	return toTime(slices.Max(e.Incomplete))
}

// trim keeps the n runs that started last. Unless space is short, it also keeps the latest scheduled time if that is
// not completed, so that a backfill does not hide it.
func (e *summary) trim(n int) {
	for _, r := range e.Recent[min(n, len(e.Recent)):] { // a run may start a little before its time
		e.Trimmed = max(e.Trimmed, r.Started, min(toMillis(due(r.run())), r.Started+runs.MaxSkew.Milliseconds()))
	}
	if len(e.Recent) > n && n == runs.MaxRecent {
		at := func(r record) int64 { return toMillis(runs.ScheduledTime(r.Key)) }
		latest := slices.MaxFunc(e.Recent, func(a, b record) int { return cmp.Compare(at(a), at(b)) })
		if at(latest) > e.LastCompleted && slices.Index(e.Recent, latest) >= n {
			e.Recent[n], n = latest, n+1
		}
	}
	e.Recent = head(e.Recent, n)
}

func latestStartFirst(a, b runs.Run) int {
	return cmp.Or(b.StartedAt.Compare(a.StartedAt), strings.Compare(b.Key, a.Key))
}

// due returns a run's scheduled time if it has one, or else its start.
func due(r runs.Run) time.Time { return cmp.Or(runs.ScheduledTime(r.Key), r.StartedAt) }

func (e *summary) latestToken() (token uint64) {
	for _, r := range e.Recent {
		token = max(token, r.Token)
	}
	return token
}

// overdue returns the latest late time, unless it or a later one is running or final. Otherwise it returns zero.
func (e *summary) overdue(now time.Time) time.Time {
	s := parse(e.expr())
	if s == nil || e.manualPause("", now).Manual {
		return time.Time{}
	}

	late := e.latestLate(s, now)
	next := s.Next(now)
	if key := runs.ScheduledKey(late); cmp.Or(findRun(e.Recent, key), e.skipped(key)).Outcome == runs.Skipped {
		return time.Time{}
	}

	// A time is far in the future if the clocks were wrong.
	counts := func(at time.Time) bool { return !at.Before(late) && !at.After(next) }
	if counts(toTime(e.LastCompleted)) || slices.ContainsFunc(e.Recent, func(r record) bool {
		return (r.Outcome == runs.Started || r.Outcome.Final()) && counts(runs.ScheduledTime(r.Key))
	}) {
		return time.Time{}
	}
	return late
}

// view returns the job as it is at now.
func (e *summary) view(lease string, now time.Time) runs.Job {
	v := runs.Job{
		Lease: lease, Schedule: e.expr(), Since: toTime(e.Since), DueAtChange: toTime(e.DueAtChange),
		LastSuccess: toTime(e.LastSuccess), Overdue: !e.overdue(now).IsZero(), Pause: e.pause(lease, now), Now: now,
		Incomplete: e.incomplete(now),
		Recent:     e.addMissed(runsOf(e.Recent), now, toTime(e.Trimmed), now, runs.MaxRecent),
	}
	if s := parse(v.Schedule); s != nil {
		v.NextDue = s.Next(toTime(max(toMillis(now), e.Since)))
		if warning := s.Warning(); warning != "" {
			v.Warnings = []string{fmt.Sprintf("job %q: %s", lease, warning)}
		}
	}

	slices.SortStableFunc(v.Recent, func(a, b runs.Run) int { return due(b).Compare(due(a)) })
	// These explain the missed times, and Job.Failing needs them.
	byTime, byToken := v.LastEnded()
	needed := []string{byTime.Key, byToken.Key}
	if len(e.Recent) > 0 {
		needed = append(needed, e.Recent[0].Key)
	}

	for i := len(v.Recent) - 1; len(v.Recent) > runs.MaxRecent; i-- {
		if !slices.Contains(needed, v.Recent[i].Key) {
			v.Recent = slices.Delete(v.Recent, i, i+1)
		}
	}
	return v
}
