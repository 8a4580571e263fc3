package runstore

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const day = 24 * time.Hour

// admit compares a key that is about to start with its job's summary (O7). It returns the run that
// prevents the start, as a record would, and otherwise the zero Run.
func (s *Store) admit(ctx context.Context, h runs.Holder, j *job, noRetry bool) (runs.Run, error) {
	now := s.now()
	r := j.get(h.Key)
	if (r.Outcome == runs.Completed || noRetry && r.Attempt > 0) && now.Sub(r.StartedAt) < s.cfg.Retention {
		return r, nil // its bucket was deleted, or restored from a backup
	}
	schedule, at := parse(j.Schedule), runs.ScheduledTime(h.Key)
	manual, early := strings.HasPrefix(h.Key, runs.ManualPrefix), runs.CheckDue(at, now)
	switch {
	case !manual && at.IsZero() && j.doneBeforeRemoval(now):
		return runs.Run{}, errs.Errorf(leases.ErrInvalid,
			"key %q could repeat the work of key %q, which job %q completed before it was removed; "+
				"start the key of an extra run with %q", h.Key, runs.ScheduledKey(toTime(j.LastCompleted)), h.Name,
			runs.ManualPrefix)
	case schedule == nil || manual:
		return runs.Run{}, nil
	case early != nil:
		return runs.Run{}, early
	case !j.isOwed(at):
		return runs.Run{}, errs.Errorf(leases.ErrInvalid,
			"key %q could repeat the work of job %q, which has the schedule %q; use a scheduled time such as %s, "+
				"or start the key of an extra run with %q", h.Key, h.Name, j.Schedule,
			runs.ScheduledKey(j.due(schedule, now)), runs.ManualPrefix)
	}
	return s.doneBeforeSchedule(ctx, h, j, at)
}

// isOwed reports whether at was a time of the schedule that was then in effect. A time of any other
// schedule stands for one of those.
func (j *job) isOwed(at time.Time) bool {
	switch ms := at.UnixMilli(); {
	case j.DueAtChange == 0 || ms > max(j.Since, j.DueAtChange):
		return parse(j.Schedule).Has(at)
	case ms >= j.DueAtChange:
		return ms == j.DueAtChange
	case ms <= j.ReplacedSince: // the schedule of that time is forgotten, and its scheduler may still be waiting
		return j.hasTime(at)
	}
	old := parse(j.Replaced)
	return old != nil && old.Has(at) || j.get(runs.ScheduledKey(at)).Attempt > 0
}

// hasTime reports whether at is a time of the job's schedule, or of a recent one.
func (j *job) hasTime(at time.Time) bool {
	return at.UnixMilli() == j.DueAtChange || j.anySchedule(func(s *runs.Schedule) bool { return s.Has(at) })
}

func (j *job) anySchedule(match func(*runs.Schedule) bool) bool {
	return slices.ContainsFunc([]string{j.Schedule, j.Other, j.Replaced}, func(expr string) bool {
		s := parse(expr)
		return s != nil && match(s)
	})
}

// doneBeforeRemoval reports whether a run at now would only repeat the last time of a removed schedule.
func (j *job) doneBeforeRemoval(now time.Time) bool {
	if j.Removed == "" || j.LastCompleted == 0 {
		return false
	}
	s := parse(j.Removed)
	return s != nil && s.Covers(toTime(j.LastCompleted), s.Latest(now)) &&
		!s.Covers(now, s.Next(now))
}

// doneBeforeSchedule returns the run that did the work of a scheduled time under a key of its own, such as
// a date, before the job had a schedule. The result has the scheduled key, or is zero.
func (s *Store) doneBeforeSchedule(ctx context.Context, h runs.Holder, j *job, at time.Time) (runs.Run, error) {
	for _, recent := range j.Recent {
		r := recent.run()
		if j.hasTime(runs.ScheduledTime(r.Key)) || strings.HasPrefix(r.Key, runs.ManualPrefix) ||
			!j.anySchedule(func(s *runs.Schedule) bool { return s.Covers(workTime(r, s), at) }) {
			continue
		}
		if r.Outcome != runs.Completed { // its result may have reached only the record
			b, err := s.load(ctx, h.Name, bucketOf(r.Key))
			if err == nil {
				err = s.recheckRollback(ctx, h)
			}
			if err != nil {
				return runs.Run{}, err
			}
			r = b.get(r.Key)
		}
		if r.Outcome == runs.Completed {
			r.Key = runs.ScheduledKey(at)
			return r, nil
		}
	}
	return runs.Run{}, nil
}

// workTime returns the time whose work a run did. That is its start, unless its key is a date too old to
// mean the current or the previous period in any zone.
func workTime(r runs.Run, s *runs.Schedule) time.Time {
	previous := s.Latest(s.Latest(r.StartedAt).Add(-time.Second))
	if end := dateEnd(r.Key); !end.IsZero() && end.Before(previous.Add(-day)) {
		return end
	}
	return due(r)
}

// dateEnd returns the last second of the day in UTC that key names, or zero if key is not a date.
func dateEnd(key string) time.Time {
	date, err := time.Parse(time.DateOnly, key)
	if err != nil {
		return time.Time{}
	}
	return date.Add(day - time.Second)
}
