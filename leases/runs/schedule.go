package runs

import (
	"errors"
	"fmt"
	"sort"
	"strings"
	"time"

	cron "github.com/netresearch/go-cron"

	"github.com/coordd/coordd/leases"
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

var parser = cron.MustNewParser(cron.SecondOptional | cron.Minute | cron.Hour | cron.Dom | cron.Month | cron.Dow |
	cron.Descriptor | cron.DowOrDom).WithMaxSearchYears(searchYears)

// Schedule is a sequence of times, each of which is the key of one run. It is immutable. Use
// ParseSchedule to create one.
//
// As in crontab, a time that daylight saving skips is due at the change, and a time that it repeats is
// due the first time. A schedule that includes every hour runs in both repeated hours.
type Schedule struct {
	expr string
	zone *time.Location
	spec *cron.SpecSchedule // in UTC, because the parser skips and repeats times when a zone's offset changes
}

// ParseSchedule parses a crontab expression such as "0 2 * * *" or "@daily". A sixth field, at the
// start, gives seconds. Times are in UTC unless the expression starts with a zone, as in
// "CRON_TZ=Europe/Berlin 0 2 * * *". The error is a *leases.InvalidError.
func ParseSchedule(expr string) (*Schedule, error) {
	s := &Schedule{expr: strings.Join(strings.Fields(expr), " ")}
	if err := s.parse(); err != nil {
		want := fmt.Sprintf(`a crontab expression such as "0 2 * * *" or "CRON_TZ=Europe/Berlin 0 2 * * *" (%v)`, err)
		return nil, &leases.InvalidError{Field: "schedule", Value: fmt.Sprintf("%.80s", expr), Want: want}
	}
	return s, nil
}

func (s *Schedule) parse() error {
	expr := s.expr
	if len(expr) > MaxSchedule {
		return fmt.Errorf("it has more than %d bytes", MaxSchedule)
	}
	if !strings.HasPrefix(expr, "CRON_TZ=") && !strings.HasPrefix(expr, "TZ=") {
		expr = "CRON_TZ=UTC " + expr
	}
	parsed, err := parser.Parse(expr)
	if err != nil {
		return err
	}
	spec, ok := parsed.(*cron.SpecSchedule)
	switch {
	case !ok:
		return errors.New("it has no fixed times")
	case spec.Location == time.Local:
		return errors.New("the local zone differs between hosts")
	}
	s.spec, s.zone, spec.Location = spec, spec.Location, time.UTC
	if spec.Next(time.Unix(0, 0)).IsZero() {
		return errors.New("it names no date that exists")
	}
	return nil
}

// String returns the expression.
func (s *Schedule) String() string { return s.expr }

// Next returns the first scheduled time after t, in UTC.
func (s *Schedule) Next(t time.Time) time.Time {
	if s.spec.Hour&everyHour == everyHour {
		return s.nextInAnyHour(t)
	}
	for wall := t.UTC().Add(s.offset(t)); ; {
		wall = s.spec.Next(wall)
		if at := s.reached(wall); at.After(t) || wall.IsZero() {
			return at
		}
	}
}

// nextInAnyHour searches each period in which the zone's offset is constant.
func (s *Schedule) nextInAnyHour(t time.Time) time.Time {
	for from := t.UTC().Truncate(time.Second).Add(time.Second); ; {
		offset := s.offset(from)
		at := s.spec.Next(from.Add(offset - time.Second)).Add(-offset)
		_, end := from.In(s.zone).ZoneBounds()
		if !end.IsZero() && !end.After(from) { // ZoneBounds omits the last day of a leap year
			end = from.Add(24 * time.Hour)
		}
		if end.IsZero() || at.Before(end) {
			return at
		}
		from = end.UTC()
	}
}

func (s *Schedule) offset(t time.Time) time.Duration {
	_, seconds := t.In(s.zone).Zone()
	return time.Duration(seconds) * time.Second
}

// reached returns when the zone's clocks first show wall, which is given as UTC, or a later time.
func (s *Schedule) reached(wall time.Time) time.Time {
	before, after := s.offset(wall.Add(-24*time.Hour)), s.offset(wall.Add(24*time.Hour))
	for _, offset := range []time.Duration{before, after} {
		if at := wall.Add(-offset); s.offset(at) == offset {
			return at
		}
	}
	change, _ := wall.Add(-before).In(s.zone).ZoneBounds()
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
	latest, next := s.Latest(now), s.Next(now)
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

// ScheduledTime is the inverse of ScheduledKey. It returns the zero time for any other key.
func ScheduledTime(key string) time.Time {
	if t, err := time.Parse(time.RFC3339, key); err == nil && ScheduledKey(t) == key {
		return t
	}
	return time.Time{}
}
