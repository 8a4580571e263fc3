package runstore

import (
	"cmp"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// scheduleState is a job's schedule, and what it needs to know of earlier ones. Times are in Unix milliseconds.
type scheduleState struct {
	Schedule      string `json:"schedule,omitempty"`
	Since         int64  `json:"since,omitempty"`
	Replaced      string `json:"replaced,omitempty"` // the last earlier schedule that had a time
	Other         string `json:"other,omitempty"`    // the schedule before
	ReplacedSince int64  `json:"replaced_since,omitempty"`
	ReplacedUntil int64  `json:"replaced_until,omitempty"`
	DueAtChange   int64  `json:"due_at_change,omitempty"`
}

// job is the stored summary of a lease's runs. A completed record never depends on it.
type job struct {
	scheduleState
	LastSuccess   int64    `json:"success,omitempty"`
	LastCompleted int64    `json:"completed,omitempty"`   // a scheduled time, which manual runs may push out of Recent
	Recent        []record `json:"runs,omitempty"`        // with the latest first
	Hidden        bool     `json:"hidden,omitempty"`      // it was removed, and has not run since
	Removed       string   `json:"removed,omitempty"`     // its schedule then
	Cleared       string   `json:"cleared,omitempty"`     // the attemptID of the run that was cleared last
	ClearedKey    string   `json:"cleared_key,omitempty"` // its keyID, unless an older member has dropped it
	Trimmed       int64    `json:"trimmed,omitempty"`     // the due time of the latest run that trim dropped
	Whole         bool     `json:"whole,omitempty"`       // a first schedule need not read the records (O8)
}

func (j *job) listed() bool { return !j.Hidden && (j.Schedule != "" || len(j.Recent) > 0) }

// remove takes the job off the list. It keeps what a later schedule needs to not repeat the last run,
// until that run's period has ended and the shard needs the room.
func (j *job) remove() { j.Hidden, j.Removed, j.Schedule = true, cmp.Or(j.Schedule, j.Removed), "" }

// get returns a key's run, which is zero if it is not recent.
func (j *job) get(key string) runs.Run { return findRun(j.Recent, key) }

// due returns the time that orders a run: its scheduled time if it has one, or else its start.
func due(r runs.Run) time.Time { return cmp.Or(runs.ScheduledTime(r.Key), r.StartedAt) }

func latestFirst(a, b runs.Run) int {
	return cmp.Or(due(b).Compare(due(a)), cmp.Compare(b.Token, a.Token))
}

// add merges a run into the summary. The order of calls does not matter, because they come from any member.
func (j *job) add(r runs.Run) {
	if attemptID(r) == j.Cleared && (j.ClearedKey == "" || j.ClearedKey == keyID(r.Key)) {
		return // a start read the record before it was cleared, and must not restore it
	}
	added := recordOf(r)
	j.Hidden = false
	if i := slices.IndexFunc(j.Recent, func(old record) bool { return old.Key == r.Key }); i < 0 {
		j.Recent = append(j.Recent, added)
	} else if old := j.Recent[i]; cmp.Or(cmp.Compare(added.Token, old.Token),
		cmp.Compare(added.Finished, old.Finished)) >= 0 {
		j.Recent[i] = added
	}
	if r.Outcome == runs.Completed {
		j.LastSuccess = max(j.LastSuccess, added.Finished)
		if s, at := parse(j.Schedule), runs.ScheduledTime(r.Key); s != nil && s.Has(at) {
			j.LastCompleted = max(j.LastCompleted, at.UnixMilli())
		}
	}
	slices.SortStableFunc(j.Recent, func(a, b record) int { return latestFirst(a.run(), b.run()) })
	j.trim(runs.MaxRecent)
	latest, unsaved := j.latestToken(), j.unsaved()
	for i := range j.Recent {
		if old := &j.Recent[i]; old.Token < latest && old.Key != unsaved.Key {
			old.Outcome = ended(old.run()).Outcome
			old.Owner.Label, old.Owner.Host, old.Owner.PID = "", "", 0
		}
	}
}

// runs returns the recent runs. The result is not nil.
func (j *job) runs() []runs.Run {
	all := make([]runs.Run, len(j.Recent))
	for i, r := range j.Recent {
		all[i] = r.run()
	}
	return all
}

// unsaved returns the latest success if it left its state unsaved, or else a zero run.
func (j *job) unsaved() runs.Run {
	if r := runs.LastCompleted(j.runs()); r.Unsaved() {
		return r
	}
	return runs.Run{}
}

// trim keeps the first n runs, and the one that completed the latest work. Manual runs and backfills would
// otherwise hide that one from a new schedule. It also keeps the unsaved one, which the next run must find, and
// the latest attempt unless space is short.
func (j *job) trim(n int) {
	if len(j.Recent) <= n {
		return
	}
	// The record of an unfinished run may have a result that the summary lacks.
	j.Whole = j.Whole && !slices.ContainsFunc(j.Recent[n:], func(r record) bool { return r.Finished == 0 })
	var latest time.Time
	var keep int
	for i, recent := range j.Recent {
		r := recent.run()
		at := due(r)
		if end := dateEnd(r.Key); !end.IsZero() && end.Before(at) {
			at = end
		}
		if r.Outcome == runs.Completed && !strings.HasPrefix(r.Key, runs.ManualPrefix) && at.After(latest) {
			latest, keep = at, i
		}
	}
	unsaved, attempt, kept := j.unsaved(), j.latestAttempt(), j.Recent[:n]
	for i := n; i < len(j.Recent); i++ {
		if r := j.Recent[i]; !latest.IsZero() && i == keep || r.Key == unsaved.Key ||
			r.Key == attempt.Key && n == runs.MaxRecent {
			kept = append(kept, r)
		} else {
			j.Trimmed = max(j.Trimmed, due(r.run()).UnixMilli())
		}
	}
	j.Recent = kept
}

// latestAttempt returns the run that started last, or a zero one. A holder may run several keys under one token.
func (j *job) latestAttempt() (last record) {
	for _, r := range j.Recent {
		if cmp.Or(cmp.Compare(r.Token, last.Token), cmp.Compare(r.Started, last.Started)) > 0 {
			last = r
		}
	}
	return last
}

func (j *job) latestToken() uint64 { return j.latestAttempt().Token }

// attemptID identifies an attempt, but one holder may start several keys at the same time.
func attemptID(r runs.Run) string { return fmt.Sprint(uint64(r.Token), "/", r.StartedAt.UnixMilli()) }

// forget removes a run that was cleared, but not a later one with its key.
func (j *job) forget(cleared runs.Run) {
	if runs.ScheduledTime(cleared.Key).UnixMilli() == j.LastCompleted {
		j.LastCompleted = 0
	}
	j.Cleared, j.ClearedKey = attemptID(cleared), keyID(cleared.Key)
	j.Recent = slices.DeleteFunc(j.Recent, func(r record) bool {
		return r.Key == cleared.Key && r.Token <= uint64(cleared.Token)
	})
}

// setSchedule keeps the schedule if the new one only spells it differently.
func (j *job) setSchedule(s *runs.Schedule, now time.Time) {
	j.Hidden = false
	switch old := parse(j.Schedule); {
	case old == nil && parse(j.Removed) != nil:
		j.restore(s, now)
	case old == nil:
		j.Schedule, j.Since = s.String(), now.UnixMilli()
	case j.Schedule != s.String() && !old.Equal(s, now):
		j.edit(old, s, now)
	}
}

// restore schedules a removed job again. It missed nothing while it was removed.
func (j *job) restore(s *runs.Schedule, now time.Time) {
	j.Schedule, j.Removed = j.Removed, ""
	j.setSchedule(s, now)
	due := j.due(s, now)
	if due.Equal(s.Due(now)) || j.get(runs.ScheduledKey(due)).Attempt == 0 {
		j.DueAtChange, j.Since = 0, 0 // no run of the old schedule stands for the time that is due
	}
	j.Since, j.Replaced, j.Other = max(j.Since, now.UnixMilli()), "", ""
}

func (j *job) due(s *runs.Schedule, now time.Time) time.Time {
	return runs.Job{Since: toTime(j.Since), DueAtChange: toTime(j.DueAtChange)}.Due(s, now)
}

// next returns the first time after now that is to run.
func (j *job) next(s *runs.Schedule, now time.Time) time.Time {
	if j.DueAtChange != 0 && j.Since > now.UnixMilli() {
		now = toTime(j.Since)
	}
	return s.Next(now)
}

// edit replaces the schedule, so that the work of each period runs once.
func (j *job) edit(old, s *runs.Schedule, now time.Time) {
	last, canceled := j.due(old, now), j.next(old, now)
	if j.Replaced == "" || last.UnixMilli() > j.Since { // otherwise the old schedule has no times to report
		j.Replaced, j.ReplacedSince, j.ReplacedUntil = j.Schedule, j.Since, now.UnixMilli()
	}
	j.Other, j.Schedule, j.DueAtChange = j.Schedule, s.String(), last.UnixMilli()

	due := s.Due(now)
	next := s.Next(due)
	period := min(old.Next(canceled).Sub(canceled), next.Sub(due), s.Next(next).Sub(next))
	replaces := canceled.Sub(due) < min(due.Sub(last), next.Sub(canceled))
	switch {
	case replaces || !last.After(s.Latest(due.Add(-time.Second))):
		// The due time stands for the old schedule's next time, or nothing was due for a whole period.
		j.Since = due.UnixMilli() - 1
	case next.Sub(last) < period/2:
		j.Since = next.UnixMilli() // the last time moved to later in its period, and has had its run
	default:
		j.Since = max(now.UnixMilli(), due.UnixMilli()) // the due time stands for the last one
	}
}

func toTime(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms).UTC()
}

// parse returns nil if there is no schedule, or this member lacks its time zone.
func parse(expr string) *runs.Schedule {
	s, _ := runs.ParseSchedule(expr)
	return s
}

// lateTimes returns the times that should have started by now under this schedule and the one before,
// from the latest that is not after the given time.
func (j *job) lateTimes(now, before time.Time) iter.Seq[time.Time] {
	return func(yield func(time.Time) bool) {
		for i, since := range []int64{j.Since, j.ReplacedSince} {
			s := parse([]string{j.Schedule, j.Replaced}[i])
			if s == nil {
				return
			}
			at := s.LatestLate(now)
			if at.After(before) {
				at = s.Latest(before)
			}
			for ; at.UnixMilli() > since; at = s.Latest(at.Add(-time.Second)) {
				if !yield(at) {
					return
				}
			}
			before = time.UnixMilli(min(before.UnixMilli(), since, cmp.Or(j.ReplacedUntil, since)))
		}
	}
}

// missed returns up to limit late times between oldest and before that have no run, with the latest first.
func (j *job) missed(found []runs.Run, now, before, oldest time.Time, limit int) (missed []runs.Run) {
	keys := map[string]bool{}
	for _, r := range found {
		keys[r.Key] = true
	}
	for at := range j.lateTimes(now, before) {
		if len(missed) == limit || !at.After(oldest) {
			break
		}
		if key := runs.ScheduledKey(at); !keys[key] {
			missed = append(missed, runs.Run{Key: key, Outcome: runs.Missed, StartedAt: at})
		}
	}
	return missed
}

// overdue reports whether neither the latest late time nor a later one is completed or running.
func (j *job) overdue(s *runs.Schedule, now time.Time) bool {
	for late := range j.lateTimes(now, now) {
		// A time is far in the future if the clocks were wrong.
		covers := func(at time.Time) bool {
			return at.Equal(late) || at.After(late) && s.Has(at) && !at.After(s.Next(now))
		}
		return !covers(toTime(j.LastCompleted)) && !slices.ContainsFunc(j.Recent, func(r record) bool {
			return (r.Outcome == runs.Started || r.Outcome == runs.Completed) && covers(runs.ScheduledTime(r.Key))
		})
	}
	return false
}

// view returns the job as it is at now.
func (j *job) view(lease string, now time.Time) runs.Job {
	v := runs.Job{
		Lease: lease, Schedule: j.Schedule, Since: toTime(j.Since), DueAtChange: toTime(j.DueAtChange),
		LastSuccess: toTime(j.LastSuccess), Recent: j.runs(), Now: now,
	}
	if s := parse(j.Schedule); s != nil {
		v.NextDue, v.Overdue = j.next(s, now), j.overdue(s, now)
		// A scheduler that still has the other schedule restores it at its next time.
		if other := parse(j.Other); other != nil && !other.LatestLate(now).After(other.Next(v.Since)) {
			v.OtherSchedule = j.Other
		}
		oldest := toTime(j.Trimmed)
		if oldest.After(now) { // the clocks were wrong
			oldest = time.Time{}
		}
		v.Recent = append(v.Recent, j.missed(v.Recent, now, now, oldest, runs.MaxRecent)...)
		slices.SortStableFunc(v.Recent, latestFirst)
	}
	// These explain the missed times, and Job.Failing needs them.
	byTime, byToken := v.LastEnded()
	needed := []string{j.unsaved().Key, j.latestAttempt().Key, byTime.Key, byToken.Key}
	for i := len(v.Recent) - 1; len(v.Recent) > runs.MaxRecent; i-- {
		if !slices.Contains(needed, v.Recent[i].Key) {
			v.Recent = slices.Delete(v.Recent, i, i+1)
		}
	}
	return v
}
