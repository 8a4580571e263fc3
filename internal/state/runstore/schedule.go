package runstore

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const (
	// maxVersions limits a job's past schedules. The times that an earlier one missed are not listed.
	maxVersions = 16

	// maxFirstAge is the age up to which the first call of a new job runs the time that is due.
	maxFirstAge = 24 * time.Hour
)

// schedules is the history of a job's schedule. It says at which times the job is due, and was due.
//
// The current cron expression would be enough if nobody edited it. But each scheduled time is a key
// that runs once, so an edit creates new keys for the same work. If a daily job moves from 02:00 to
// 04:00 at 03:00, it must not run again that day. A change therefore drops such times, and earlier
// schedules are kept to tell which past times were missed. docs/reference/schedules.md has the rules.
//
// The job is due at DueAtChange, and at each time of the current schedule after Since. All times are
// in Unix milliseconds, and 0 means none. After the edit above, DueAtChange is that day's 02:00, and
// Since is its 04:00, which is also in Dropped. The next new key is 04:00 on the following day.
type schedules struct {
	// Versions has the current schedule first. It is empty if the job has no schedule.
	Versions []scheduleVersion `json:"schedules,omitempty"`
	// Since is when the current schedule takes effect. It may be in the future.
	Since int64 `json:"since,omitempty"`
	// DueAtChange is the time that was due when the schedule last changed. It may still run.
	DueAtChange int64 `json:"due_at_change,omitempty"`
	// ChangedAt is when that change was made.
	ChangedAt int64 `json:"changed,omitempty"`
	// ChangedFrom is the expression that it replaced. It is empty after the first schedule.
	ChangedFrom string `json:"changed_from,omitempty"`
	// Dropped has the latest times that changes have left out, with the latest first.
	Dropped []int64 `json:"dropped,omitempty"`
}

// scheduleVersion is a schedule that the job has had. Listings show its times after From, and up to
// Until. Versions overlap while schedulers disagree, because each call sets its caller's schedule.
type scheduleVersion struct {
	Expr  string `json:"expr"`
	From  int64  `json:"from"`
	Until int64  `json:"until,omitempty"` // 0 for the current one
}

// parse returns nil if there is no schedule, or this member lacks its time zone.
func parse(expr string) *runs.Schedule {
	schedule, _ := runs.ParseSchedule(expr)
	return schedule
}

// expr returns the expression of the current schedule, or "" if there is none.
func (h schedules) expr() string {
	if len(h.Versions) == 0 {
		return ""
	}
	return h.Versions[0].Expr
}

func (h schedules) hasSchedule() bool { return h.expr() != "" }

// set makes the requested schedule the current one. There are two kinds of caller. A continuous one,
// such as coordd cron, waits for the next time. The other kind runs a single time, as from a crontab,
// and may be late for that time by up to maxAge. enabled.On is always true outside tests.
func (h *schedules) set(req runs.ScheduleRequest, now time.Time, maxAge time.Duration, enabled rules.Set) {
	schedule := req.Schedule
	if h.expr() == schedule.String() {
		return
	}

	// Another spelling of the same times is no change.
	old := parse(h.expr())
	if old != nil && old.Equal(schedule, now) {
		h.addVersion(schedule, now, now)
		return
	}

	// The new schedule applies from when its caller was started. If that came to run the time that was
	// then due, and is not too late, the schedule begins just before that time. This backdating repeats
	// no work, because Since is raised below to cover what the old schedule has done.
	from := now.Add(-req.Waited)
	due := schedule.Due(from)
	runsDueTime := false
	if !req.Continuous {
		runsDueTime = from.Sub(due) <= maxAge || h.expected(schedule, due)
	}
	if runsDueTime || !enabled.On(rules.EditWaits) {
		from = due.Add(-time.Millisecond)
	}

	// Find the old schedule's last time, and any new time that would repeat its work. Each stays zero
	// if there is none.
	var last, repeat time.Time
	if old != nil {
		last = runs.Job{Since: toTime(h.Since), DueAtChange: toTime(h.DueAtChange)}.Due(old, now)
	}
	if !last.IsZero() && enabled.On(rules.EditKeepsPeriod) {
		repeat = inSamePeriod(last, old, schedule, now)
	}

	h.Since = max(toMillis(from), toMillis(last), toMillis(repeat))
	h.DueAtChange = toMillis(last)
	h.ChangedAt = toMillis(now)
	h.ChangedFrom = h.expr()

	// Note the time that the change leaves out, so that listings can explain it. One that has passed
	// is worth noting only if the caller came to run it, or if the job has had a time before it. For
	// example, a move from 15:00 to 07:00 that is made at 12:00 leaves out that day's 07:00.
	passed := schedule.Latest(from)
	leavesOutPassed := !runsDueTime && passed.After(last)
	worthNoting := !req.Continuous || !last.IsZero()
	switch {
	case repeat.After(from):
		h.drop(repeat)
	case leavesOutPassed && worthNoting:
		h.drop(passed)
		from = passed.Add(-time.Millisecond) // so that listings include it
	}

	oldUntil := toTime(max(toMillis(now), toMillis(last)))
	h.addVersion(schedule, from, oldUntil)
}

// expected reports whether the job already had this schedule in the interval before its time at. Such
// a time runs even if the caller is late. Otherwise two sites that disagree, and so replace each
// other's schedule at every call, would drop all times if both called late.
func (h schedules) expected(schedule *runs.Schedule, at time.Time) bool {
	return slices.ContainsFunc(h.Versions, func(v scheduleVersion) bool {
		if v.Expr != schedule.String() {
			return false
		}

		// A version that set has backdated by a millisecond, to include this very time, does not count.
		beganEarlier := v.From < toMillis(at)-1
		if !beganEarlier {
			return false
		}

		// The version must have lasted at least until the schedule's time before at.
		firstAfterEnd := schedule.Next(toTime(v.Until))
		return !firstAfterEnd.Before(at)
	})
}

// inSamePeriod returns the first time of the new schedule after last, if it follows within half a
// period and so would repeat the work of last. Otherwise it returns zero.
func inSamePeriod(last time.Time, old, schedule *runs.Schedule, now time.Time) time.Time {
	first := schedule.Next(last)

	// Times may be unevenly spaced, so the period is the shortest interval around the change.
	oldInterval := old.Next(now).Sub(old.Latest(now))
	beforeFirst := first.Sub(schedule.Latest(last))
	afterFirst := schedule.Next(first).Sub(first)
	period := min(oldInterval, beforeFirst, afterFirst)

	if first.Sub(last) > period/2 {
		return time.Time{}
	}
	return first
}

// drop notes that a change has left out the time at.
func (h *schedules) drop(at time.Time) {
	others := slices.DeleteFunc(h.Dropped, func(ms int64) bool { return ms == toMillis(at) })
	h.Dropped = head(slices.Insert(others, 0, toMillis(at)), runs.MaxRecent)
}

func (h schedules) isDropped(at time.Time) bool { return slices.Contains(h.Dropped, toMillis(at)) }

// addVersion ends the current version at oldUntil, and adds one that begins at from.
func (h *schedules) addVersion(schedule *runs.Schedule, from, oldUntil time.Time) {
	if len(h.Versions) > 0 {
		h.Versions[0].Until = toMillis(oldUntil)
	}

	// Continue an earlier version of the same schedule if none of its times lies in the gap. Schedulers
	// that disagree would otherwise add a version at every call.
	added := scheduleVersion{Expr: schedule.String(), From: toMillis(from)}
	i := slices.IndexFunc(h.Versions, func(v scheduleVersion) bool {
		return v.Expr == added.Expr && schedule.Next(toTime(v.Until)).After(from)
	})
	if i >= 0 {
		added.From = min(added.From, h.Versions[i].From)
		h.Versions = slices.Delete(h.Versions, i, i+1)
	}

	h.Versions = head(slices.Insert(h.Versions, 0, added), maxVersions)
}

// checkKey decides whether a new key may start. If the job has a schedule, the key must be a time of
// one of its versions, and that time must have come.
func (h schedules) checkKey(lease, key string, now time.Time) error {
	current := parse(h.expr())
	if current == nil {
		return nil
	}

	at := runs.ScheduledTime(key)
	for _, v := range h.Versions {
		schedule := parse(v.Expr)
		if schedule != nil && schedule.Has(at) {
			return runs.CheckDue(at, now)
		}
	}

	example := runs.ScheduledKey(current.Latest(now))
	return errs.Errorf(leases.ErrInvalid,
		"key %q could repeat the work of job %q, which has the schedule %q; use a scheduled time such as %s, "+
			"or start the key of an extra run with %q", key, lease, h.expr(), example, runs.ManualPrefix)
}

// between returns up to limit of the job's times in a range, inclusive and in order. Each is a time
// of the schedule that the job then had, so that a range does not repeat work under new keys. A
// dropped time is included only if it is the whole range.
func (h schedules) between(from, to time.Time, limit int) []time.Time {
	var all []time.Time
	for _, v := range h.Versions {
		schedule := parse(v.Expr)
		if schedule == nil {
			continue
		}

		// Narrow the range to this version. The first version also covers all earlier times.
		after := toMillis(from) - 1
		hasEarlier := slices.ContainsFunc(h.Versions, func(other scheduleVersion) bool { return other.From < v.From })
		if hasEarlier {
			after = max(after, v.From)
		}
		last := min(toMillis(to), cmp.Or(v.Until, toMillis(to)))

		maxLen := len(all) + limit
		at := schedule.Next(toTime(after))
		for toMillis(at) <= last && len(all) < maxLen {
			if from.Equal(to) || !h.isDropped(at) {
				all = append(all, at)
			}
			at = schedule.Next(at)
		}
	}

	slices.SortFunc(all, time.Time.Compare)
	return head(slices.CompactFunc(all, time.Time.Equal), limit)
}

// latestLate returns the last time that was due and should have started by now, or zero. A time
// should have started once it is runs.MaxLate old, or a later one is due.
func (h schedules) latestLate(current *runs.Schedule, now time.Time) time.Time {
	if late := current.LatestLate(now); toMillis(late) > h.Since {
		return late
	}
	if last := toTime(h.DueAtChange); now.Sub(last) >= runs.MaxLate {
		return last
	}
	return time.Time{}
}

// replaced reports whether at is from before the last change, and a later time is due in its place.
func (h schedules) replaced(at, now time.Time) bool {
	if toMillis(at) != h.DueAtChange {
		return toMillis(at) < h.DueAtChange
	}

	// The old schedule's last time stays due until the first time of the current one.
	current := parse(h.expr())
	return current != nil && toMillis(current.Latest(now)) > h.Since
}

// addMissed appends a run for each scheduled time that should have one in all, but has none. Such
// times are never stored. It considers those after oldest and up to newest, and adds at most the
// latest limit times of each version.
func (j *jobState) addMissed(all []runs.Run, now, oldest, newest time.Time, limit int) []runs.Run {
	listed := map[string]bool{}
	for _, run := range all {
		listed[run.Key] = true
	}

	for _, v := range j.Versions {
		schedule := parse(v.Expr)
		if schedule == nil {
			continue
		}

		late := schedule.LatestLate(now)
		until := min(toMillis(newest), cmp.Or(v.Until, toMillis(now)))
		maxLen := len(all) + limit

		// Walk back through the version's times, and leave out those that may yet start in time. A time
		// will not if it is dropped or skipped, is already late, or a change has replaced it.
		at := schedule.Latest(toTime(until))
		for toMillis(at) > v.From && at.After(oldest) && len(all) < maxLen {
			run := j.runWithoutRecord(at)
			if !listed[run.Key] {
				ruledOut := run.Dropped || run.Outcome == runs.Skipped
				if ruledOut || !at.After(late) || j.replaced(at, now) {
					all = append(all, run)
					listed[run.Key] = true
				}
			}

			at = schedule.Latest(at.Add(-time.Second))
		}
	}
	return all
}

// runWithoutRecord returns a scheduled time as skipped by a pause, or else as missed.
func (j *jobState) runWithoutRecord(at time.Time) runs.Run {
	missed := runs.MissedRun(at)
	missed.Dropped = j.isDropped(at)
	return cmp.Or(j.skipped(missed.Key), missed)
}

// disagreement returns a warning while a caller that runs single times, as from a crontab, may still
// have the previous schedule, which it would restore at its next time. Schedulers that send
// heartbeats need no such guess, because those show whether they differ.
func (j *jobState) disagreement(lease string, now time.Time) []string {
	previous := parse(j.ChangedFrom)
	if previous == nil || !j.hasCallers() {
		return nil
	}

	// If one of its times has passed without such a call, nobody has the previous schedule.
	if toMillis(previous.LatestLate(now)) > j.ChangedAt {
		return nil
	}

	warning := fmt.Sprintf("job %q has the schedule %q, but had %q until recently; give all of its schedulers "+
		"the same one, which can have several expressions with a semicolon between them",
		lease, j.expr(), j.ChangedFrom)
	return []string{warning}
}

// dropWarning returns a warning if the change to the current schedule has dropped a time.
func (h schedules) dropWarning(lease string, current *runs.Schedule) []string {
	at := current.Latest(toTime(h.Since))
	last := toTime(h.DueAtChange)
	if !h.isDropped(at) || at.Equal(last) {
		return nil
	}

	old := parse(h.ChangedFrom)
	wouldRepeat := old != nil && !last.IsZero() && inSamePeriod(last, old, current, toTime(h.ChangedAt)).Equal(at)

	cause := "it passed before the job got this schedule; to run it"
	if wouldRepeat {
		cause = "it would repeat the work of " + runs.ScheduledKey(last) + "; only if you want a second run"
	}

	warning := fmt.Sprintf("job %q drops the time %s, because %s, use coordd run %[1]q --once %[2]s -- COMMAND, "+
		"or coordd job trigger with that --time", lease, runs.ScheduledKey(at), cause)
	return []string{warning}
}
