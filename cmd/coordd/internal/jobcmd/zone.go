package jobcmd

import (
	"cmp"
	"context"
	"errors"
	"sort"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/transport"
)

// timeArg is a time, or a date in the job's zone.
type timeArg struct {
	at     time.Time // midnight in UTC for a date
	isDate bool
}

func (a *timeArg) String() string { return timeFormat{}.time(a.at, "") }
func (a *timeArg) Type() string   { return "time" }

func (a *timeArg) Set(s string) error {
	for _, layout := range []string{time.DateOnly, time.RFC3339} {
		if at, err := time.Parse(layout, s); err == nil && at.Unix() > 0 { // the API takes 0 as unset
			*a = timeArg{at: at, isDate: layout == time.DateOnly}
			return nil
		}
	}
	return errors.New("want a time such as 2026-12-25T02:00:00Z, or a date")
}

// bounds returns the first and last second that a stands for.
func (a *timeArg) bounds(zone *time.Location) (first, last time.Time) {
	if !a.isDate {
		return a.at, a.at
	}
	return startOfDay(a.at, zone), startOfDay(a.at.AddDate(0, 0, 1), zone).Add(-time.Second)
}

// startOfDay returns when date begins in zone. time.Date can be an hour off if daylight saving changes at midnight.
func startOfDay(date time.Time, zone *time.Location) time.Time {
	const day = 24 * 60 * 60
	candidate := func(i int) time.Time { return date.Add(time.Duration(i-day) * time.Second) }

	return candidate(sort.Search(2*day, func(i int) bool {
		_, offset := candidate(i).In(zone).Zone()
		return i+offset >= day
	}))
}

// resolveKey returns the key that an argument stands for. For a scheduled job, that may be a time with any offset, or a
// date that has one scheduled time.
func resolveKey(ctx context.Context, b runs.Backend, name, arg string) (string, error) {
	var when timeArg
	if isKey := when.Set(arg) != nil || !runs.ScheduledTime(arg).IsZero(); isKey {
		return arg, nil
	}

	job, err := findJob(ctx, b, name)
	if err != nil || job.Schedule == "" {
		return arg, err
	}
	if !when.isDate {
		return runs.ScheduledKey(when.at), nil
	}

	schedule, err := runs.ParseSchedule(job.Schedule)
	if err != nil {
		return "", err
	}

	first, last := when.bounds(schedule.Location())
	at := schedule.Next(first.Add(-time.Second))
	if !at.Equal(schedule.Latest(last)) {
		return "", cli.Usagef("job %q does not have exactly one time on %s; give a key from coordd job runs", name, arg)
	}
	return runs.ScheduledKey(at), nil
}

// findJob returns a zero Job for one that is not listed. A removed job still has records.
func findJob(ctx context.Context, b runs.Backend, name string) (runs.Job, error) {
	details, err := b.GetJob(ctx, name)
	if errors.Is(err, leases.ErrInvalid) {
		return runs.Job{}, nil
	}
	return details.Job, err
}

// readJob connects and calls findJob.
func readJob(ctx context.Context, conn *cli.ClientFlags, name string) (job runs.Job, err error) {
	err = conn.Call(ctx, func(ctx context.Context, c *transport.Conn) (err error) {
		job, err = findJob(ctx, c.Runs(), name)
		return err
	})
	return job, err
}

// timeFormat prints times in a job's zone. Its zero value uses UTC.
type timeFormat struct{ zone *time.Location }

// formatFor falls back to UTC, which is safe because each printed time has its offset.
func formatFor(job runs.Job) timeFormat {
	zone, _ := job.Location()
	return timeFormat{zone}
}

// lookUpFormat is for the result of a change, which must be printed even if the job cannot be read.
func lookUpFormat(ctx context.Context, b runs.Backend, name string) timeFormat {
	job, _ := findJob(ctx, b, name)
	return formatFor(job)
}

func (f timeFormat) time(t time.Time, zero string) string {
	if t.IsZero() {
		return zero
	}
	return t.In(cmp.Or(f.zone, time.UTC)).Format(time.RFC3339)
}

func (f timeFormat) key(key string) string { return key + f.localTime(key) }

// localTime returns a suffix such as " (Dec 25 00:00 CET)", if key is a time and the zone then differs from UTC.
func (f timeFormat) localTime(key string) string {
	at := runs.ScheduledTime(key)
	if f.time(at, key) == key {
		return ""
	}
	return at.In(f.zone).Format(" (Jan 2 15:04 MST)")
}
