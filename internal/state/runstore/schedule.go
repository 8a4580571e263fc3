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

// schedules is a job's schedule and the earlier ones. The job is due at DueAtChange, and at each time of the current
// schedule after Since. All times are in Unix milliseconds.
type schedules struct {
	Versions    []scheduleVersion `json:"schedules,omitempty"` // with the current one first
	Since       int64             `json:"since,omitempty"`
	DueAtChange int64             `json:"due_at_change,omitempty"`
	ChangedAt   int64             `json:"changed,omitempty"`
	ChangedFrom string            `json:"changed_from,omitempty"`
	Dropped     []int64           `json:"dropped,omitempty"` // the latest times that changes left out, latest first
}

// scheduleVersion is a schedule whose times after From, and up to Until, are listed. Versions overlap while
// schedulers disagree.
type scheduleVersion struct {
	Expr  string `json:"expr"`
	From  int64  `json:"from"`
	Until int64  `json:"until,omitempty"` // 0 for the current one
}

// expr returns the current schedule, or "".
func (h schedules) expr() string {
	if len(h.Versions) == 0 {
		return ""
	}
	return h.Versions[0].Expr
}

// set makes the requested schedule the current one. The rules are in docs/reference/schedules.md. A caller that runs
// a single time may be late for it by up to maxAge.
func (h *schedules) set(req runs.ScheduleRequest, now time.Time, maxAge time.Duration, enabled rules.Set) {
	s := req.Schedule
	old := parse(h.expr())
	if h.expr() == s.String() {
		return
	} else if old != nil && old.Equal(s, now) { // it is only spelled differently
		h.addVersion(s, now, now)
		return
	}

	from := now.Add(-req.Waited)
	due := s.Due(from)
	inTime := !req.Continuous && (from.Sub(due) <= maxAge || h.expected(s, due))
	if inTime || !enabled.On(rules.EditWaits) {
		from = due.Add(-time.Millisecond)
	}

	var last, repeat time.Time
	if old != nil {
		last = runs.Job{Since: toTime(h.Since), DueAtChange: toTime(h.DueAtChange)}.Due(old, now)
	}
	if !last.IsZero() && enabled.On(rules.EditKeepsPeriod) {
		repeat = inSamePeriod(last, old, s, now)
	}

	h.Since = max(toMillis(from), toMillis(last), toMillis(repeat))
	h.DueAtChange, h.ChangedAt, h.ChangedFrom = toMillis(last), toMillis(now), h.expr()

	// A time that has passed matters if the caller came to run it, or if the job has had a time before it.
	if passed := s.Latest(from); repeat.After(from) {
		h.drop(repeat)
	} else if !inTime && passed.After(last) && (!req.Continuous || !last.IsZero()) {
		h.drop(passed)
		from = passed.Add(-time.Millisecond)
	}

	h.addVersion(s, from, toTime(max(toMillis(now), toMillis(last))))
}

// expected reports whether the job had the schedule s in the interval before at. Sites that disagree replace each
// other's schedule at every call, and would drop all times if both called late.
func (h schedules) expected(s *runs.Schedule, at time.Time) bool {
	return slices.ContainsFunc(h.Versions, func(v scheduleVersion) bool {
		return v.Expr == s.String() && v.From < toMillis(at)-1 && !s.Next(toTime(v.Until)).Before(at)
	})
}

// inSamePeriod returns the first time of s after last, if it follows within half a period. It would repeat the work
// of last. The period is the shortest of the intervals around that time and the current one of the old schedule.
func inSamePeriod(last time.Time, old, s *runs.Schedule, now time.Time) time.Time {
	first := s.Next(last)
	period := min(old.Next(now).Sub(old.Latest(now)), first.Sub(s.Latest(last)), s.Next(first).Sub(first))
	if first.Sub(last) > period/2 {
		return time.Time{}
	}
	return first
}

func (h *schedules) drop(at time.Time) {
	others := slices.DeleteFunc(h.Dropped, func(ms int64) bool { return ms == toMillis(at) })
	h.Dropped = head(slices.Insert(others, 0, toMillis(at)), runs.MaxRecent)
}

// addVersion ends the current version at end. It continues an earlier version of s if no time lies between them,
// because schedulers that disagree replace each other's schedule at every call.
func (h *schedules) addVersion(s *runs.Schedule, from, end time.Time) {
	if len(h.Versions) > 0 {
		h.Versions[0].Until = toMillis(end)
	}
	added := scheduleVersion{Expr: s.String(), From: toMillis(from)}
	if i := slices.IndexFunc(h.Versions, func(v scheduleVersion) bool {
		return v.Expr == added.Expr && s.Next(toTime(v.Until)).After(from)
	}); i >= 0 {
		added.From = min(added.From, h.Versions[i].From)
		h.Versions = slices.Delete(h.Versions, i, i+1)
	}
	h.Versions = head(slices.Insert(h.Versions, 0, added), maxVersions)
}

// checkKey fails if the job has a schedule, and key is not a time of any version that has come.
func (h schedules) checkKey(lease, key string, now time.Time) error {
	current := parse(h.expr())
	at := runs.ScheduledTime(key)
	if current == nil {
		return nil
	}

	for _, v := range h.Versions {
		if s := parse(v.Expr); s != nil && s.Has(at) {
			return runs.CheckDue(at, now)
		}
	}
	return errs.Errorf(leases.ErrInvalid,
		"key %q could repeat the work of job %q, which has the schedule %q; use a scheduled time such as %s, "+
			"or start the key of an extra run with %q", key, lease, h.expr(), runs.ScheduledKey(current.Latest(now)),
		runs.ManualPrefix)
}

// between returns up to limit of the job's times in a range, inclusive and in order. Each is a time of the schedule
// that the job then had, so that a range does not repeat work under new keys. The first schedule also covers all
// earlier times. A dropped time is included only if it is the whole range.
func (h schedules) between(from, to time.Time, limit int) (all []time.Time) {
	for _, v := range h.Versions {
		s := parse(v.Expr)
		after := toMillis(from) - 1
		if s == nil {
			continue
		}
		if slices.ContainsFunc(h.Versions, func(other scheduleVersion) bool { return other.From < v.From }) {
			after = max(after, v.From)
		}
		last := min(toMillis(to), cmp.Or(v.Until, toMillis(to)))
		end := len(all) + limit
		for at := s.Next(toTime(after)); toMillis(at) <= last && len(all) < end; at = s.Next(at) {
			if from.Equal(to) || !slices.Contains(h.Dropped, toMillis(at)) {
				all = append(all, at)
			}
		}
	}

	slices.SortFunc(all, time.Time.Compare)
	return head(slices.CompactFunc(all, time.Time.Equal), limit)
}

// latestLate returns the last time that was due and should have started by now, or zero. s is the current schedule.
func (h schedules) latestLate(s *runs.Schedule, now time.Time) time.Time {
	if late := s.LatestLate(now); toMillis(late) > h.Since {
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

	s := parse(h.expr())
	return s != nil && toMillis(s.Latest(now)) > h.Since
}

// addMissed appends the times after oldest, and up to newest, that are late, dropped or skipped and have no run
// among all. It adds at most the latest limit times of each version.
func (j *jobState) addMissed(all []runs.Run, now, oldest, newest time.Time, limit int) []runs.Run {
	listed := map[string]bool{}
	for _, r := range all {
		listed[r.Key] = true
	}

	for _, v := range j.Versions {
		s := parse(v.Expr)
		if s == nil {
			continue
		}
		late := s.LatestLate(now)
		end := len(all) + limit
		at := s.Latest(toTime(min(toMillis(newest), cmp.Or(v.Until, toMillis(now)))))
		for ; toMillis(at) > v.From && at.After(oldest) && len(all) < end; at = s.Latest(at.Add(-time.Second)) {
			r := runs.MissedRun(at)
			r.Dropped = slices.Contains(j.Dropped, toMillis(at))
			r = cmp.Or(j.skipped(r.Key), r)
			if !listed[r.Key] && (r.Dropped || r.Outcome == runs.Skipped || !at.After(late) || j.replaced(at, now)) {
				all = append(all, r)
				listed[r.Key] = true
			}
		}
	}
	return all
}

// disagreement returns a warning while a scheduler may still have the previous schedule. That one would restore it
// at its next time. It is only for callers without heartbeats, because those show whether schedulers differ.
func (j *jobState) disagreement(lease string, now time.Time) []string {
	if s := parse(j.ChangedFrom); s == nil || !j.hasCallers() || toMillis(s.LatestLate(now)) > j.ChangedAt {
		return nil
	}
	return []string{fmt.Sprintf("job %q has the schedule %q, but had %q until recently; give all of its schedulers "+
		"the same one, which can have several expressions with a semicolon between them", lease, j.expr(), j.ChangedFrom)}
}

// dropWarning returns a warning if the change to the current schedule s has dropped a time.
func (h schedules) dropWarning(lease string, s *runs.Schedule) []string {
	at := s.Latest(toTime(h.Since))
	last := toTime(h.DueAtChange)
	old := parse(h.ChangedFrom)
	if !slices.Contains(h.Dropped, toMillis(at)) || at.Equal(last) {
		return nil
	}
	cause := "it passed before the job got this schedule; to run it"
	if old != nil && !last.IsZero() && inSamePeriod(last, old, s, toTime(h.ChangedAt)).Equal(at) {
		cause = "it would repeat the work of " + runs.ScheduledKey(last) + "; only if you want a second run"
	}
	return []string{fmt.Sprintf("job %q drops the time %s, because %s, use coordd run %[1]q --once %[2]s -- COMMAND, "+
		"or coordd job trigger with that --time", lease, runs.ScheduledKey(at), cause)}
}

// parse returns nil if there is no schedule, or this member lacks its time zone.
func parse(expr string) *runs.Schedule {
	s, _ := runs.ParseSchedule(expr)
	return s
}

func toTime(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms).UTC()
}

func toMillis(t time.Time) int64 { return max(t.UnixMilli(), 0) }

// head returns at most the first n elements of s.
func head[T any](s []T, n int) []T { return s[:min(len(s), n)] }
