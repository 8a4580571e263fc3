package jobcmd

import (
	"context"
	"testing"
	"time"
	_ "time/tzdata"

	"github.com/coordd/coordd/leases/runs"
)

func TestDateCoversTheLocalDay(t *testing.T) {
	for _, c := range []struct{ zone, date, first, last string }{
		{"UTC", "2026-12-30", "2026-12-30T00:00:00Z", "2026-12-30T23:59:59Z"},
		{"Europe/Berlin", "2026-10-25", "2026-10-24T22:00:00Z", "2026-10-25T22:59:59Z"},    // 25 hours
		{"America/Santiago", "2024-09-08", "2024-09-08T04:00:00Z", "2024-09-09T02:59:59Z"}, // no midnight
		{"America/Havana", "2024-11-03", "2024-11-03T04:00:00Z", "2024-11-04T04:59:59Z"},   // two midnights
	} {
		zone, err := time.LoadLocation(c.zone)
		if err != nil {
			t.Fatal(err)
		}
		var date timeArg
		if err := date.Set(c.date); err != nil {
			t.Fatal(err)
		}

		if first, last := date.bounds(zone); runs.ScheduledKey(first) != c.first || runs.ScheduledKey(last) != c.last {
			t.Errorf("got %v to %v, want %v", first, last, c)
		}
	}
}

type fixedSchedule struct {
	runs.Backend
	expr string
}

func (b fixedSchedule) GetJob(context.Context, string) (runs.JobDetails, error) {
	return runs.JobDetails{Job: runs.Job{Schedule: b.expr}}, nil
}

func TestResolveKey(t *testing.T) {
	for _, c := range []struct{ schedule, arg, want string }{
		{"", "2026-12-30", "2026-12-30"},
		{"@daily", "manual-1", "manual-1"},
		{"CRON_TZ=Europe/Berlin @daily", "2026-12-30", "2026-12-29T23:00:00Z"},
		{"@hourly", "2026-12-30T00:00:00+01:00", "2026-12-29T23:00:00Z"},
		{"@hourly", "2026-12-30", ""},
		{"@monthly", "2026-12-30", ""},
	} {
		got, err := resolveKey(t.Context(), fixedSchedule{expr: c.schedule}, "job", c.arg)
		if got != c.want || (err != nil) != (c.want == "") {
			t.Errorf("%v: got %q, %v", c, got, err)
		}
	}
}
