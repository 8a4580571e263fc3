package runs

import (
	"fmt"
	"os"
	"slices"
	"sort"
	"time"

	cron "github.com/netresearch/go-cron"
)

const (
	// MaxSchedule is the maximum length of a schedule's expression in bytes.
	MaxSchedule = 256
	// maxEarly is how long before a scheduled time a start may count for it.
	maxEarly = 10 * time.Second
	// MaxLate is how long after a scheduled time it counts as missed.
	MaxLate = 10 * time.Minute
	// searchYears covers the longest wait for February 29.
	searchYears = 9
	everyHour   = 1<<24 - 1
)

// Schedule is a sequence of times, each of which is the key of one run. It is immutable. Use
// ParseSchedule to create one.
//
// As in crontab, a time that daylight saving skips is due at the change, and a time that it repeats is
// due the first time. An expression that includes every hour runs in both repeated hours.
type Schedule struct {
	expr    string
	parts   []expression
	warning string
}

// expression is one of the crontab expressions of a schedule.
type expression struct {
	spec      *cron.SpecSchedule // in UTC, because the parser skips and repeats times when a zone's offset changes
	zone      *time.Location
	zoneGiven bool
}

// String returns the expression.
func (s *Schedule) String() string { return s.expr }

// Location returns the time zone of the first expression, which is UTC unless it names another. The job's dates are in
// this zone, but its keys are in UTC.
func (s *Schedule) Location() *time.Location { return s.parts[0].zone }

// Warning says why the expression may mean other times than it seems to, and what to write. It is usually empty.
func (s *Schedule) Warning() string { return s.warning }

// ZoneWarning returns a warning if an expression names no zone, and would have other times in the zone of the
// variable CRON_TZ or TZ. If host is true, it also checks a local zone that no variable sets. now must be local.
func (s *Schedule) ZoneWarning(now time.Time, host bool) string {
	zone := now.Location()
	source := "this host's time zone"
	if name := os.Getenv("CRON_TZ"); name != "" {
		zone, _ = time.LoadLocation(name) // an unknown zone always gets the warning
		source = "CRON_TZ=" + name
	} else if name := os.Getenv("TZ"); name != "" {
		source = "TZ=" + name
	} else if !host {
		return ""
	}

	local := &Schedule{parts: slices.Clone(s.parts)}
	for i, e := range local.parts {
		if !e.zoneGiven {
			local.parts[i].zone = zone
		}
	}
	// Some zones differ from UTC only in summer.
	if s.parts[0].zoneGiven || zone != nil && s.Equal(local, now) && s.Equal(local, now.AddDate(0, 6, 0)) {
		return ""
	}
	return fmt.Sprintf("schedule %q is in UTC and ignores %s; start it with CRON_TZ=ZONE or CRON_TZ=UTC", s, source)
}

// Next returns the first scheduled time after t, in UTC.
func (s *Schedule) Next(t time.Time) (first time.Time) {
	for i, e := range s.parts {
		if at := e.next(t); i == 0 || at.Before(first) {
			first = at
		}
	}
	return first
}

func (e expression) next(t time.Time) time.Time {
	if e.spec.Hour&everyHour == everyHour {
		return e.nextInAnyHour(t)
	}
	for wall := t.UTC().Add(e.offset(t)); ; {
		wall = e.spec.Next(wall)
		if at := e.reached(wall); at.After(t) || wall.IsZero() {
			return at
		}
	}
}

// nextInAnyHour searches each period in which the zone's offset is constant.
func (e expression) nextInAnyHour(t time.Time) time.Time {
	for from := t.UTC().Truncate(time.Second).Add(time.Second); ; {
		offset := e.offset(from)
		at := e.spec.Next(from.Add(offset - time.Second)).Add(-offset)
		_, end := from.In(e.zone).ZoneBounds()
		if !end.IsZero() && !end.After(from) { // ZoneBounds omits the last day of a leap year
			end = from.Add(24 * time.Hour)
		}
		if end.IsZero() || at.Before(end) {
			return at
		}
		from = end.UTC()
	}
}

func (e expression) offset(t time.Time) time.Duration {
	_, seconds := t.In(e.zone).Zone()
	return time.Duration(seconds) * time.Second
}

// reached returns when the zone's clocks first show wall, which is given as UTC, or a later time.
func (e expression) reached(wall time.Time) time.Time {
	before := e.offset(wall.Add(-24 * time.Hour))
	after := e.offset(wall.Add(24 * time.Hour))
	for _, offset := range []time.Duration{before, after} {
		if at := wall.Add(-offset); e.offset(at) == offset {
			return at
		}
	}
	change, _ := wall.Add(-before).In(e.zone).ZoneBounds()
	return change.UTC()
}

// Latest returns the last scheduled time that is not after t, in UTC.
func (s *Schedule) Latest(t time.Time) time.Time {
	// The result is the next time after the closest instant whose next time is not after t.
	back := func(seconds int) time.Time { return s.Next(t.Add(-time.Duration(seconds) * time.Second)) }
	limit := 1
	for limit < searchYears*366*24*3600 && back(limit).After(t) {
		limit *= 2
	}
	return back(sort.Search(limit, func(seconds int) bool { return !back(seconds).After(t) }))
}

// Has reports whether t is a scheduled time.
func (s *Schedule) Has(t time.Time) bool { return !t.IsZero() && s.Next(t.Add(-time.Second)).Equal(t) }

// Due returns the scheduled time that a start at now counts for. That is the latest one, unless the
// next is at most 10 s, and a quarter of their distance, away. Schedulers and clocks can be that early.
func (s *Schedule) Due(now time.Time) time.Time {
	latest := s.Latest(now)
	next := s.Next(now)
	if next.Sub(now) <= min(maxEarly, next.Sub(latest)/4) {
		return next
	}
	return latest
}

// LatestLate returns the last scheduled time that should have started by now: it is 10 minutes old, or
// a later one is due.
func (s *Schedule) LatestLate(now time.Time) time.Time {
	latest := s.Latest(now)
	if now.Sub(latest) < MaxLate {
		return s.Latest(latest.Add(-time.Second))
	}
	return latest
}

// Equal reports whether both schedules have the same 400 times after now.
func (s *Schedule) Equal(other *Schedule, now time.Time) bool {
	for range 400 {
		next := s.Next(now)
		if !next.Equal(other.Next(now)) {
			return false
		}
		now = next
	}
	return true
}

// ScheduledKey returns the key of a scheduled time, such as 2026-12-25T02:00:00Z.
func ScheduledKey(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// ScheduledTime is the inverse of ScheduledKey. It returns the zero time for any other key. The result is in UTC,
// so convert it to Schedule.Location before you take its date.
func ScheduledTime(key string) time.Time {
	if t, err := time.Parse(time.RFC3339, key); err == nil && ScheduledKey(t) == key {
		return t
	}
	return time.Time{}
}
