package runs

import (
	"errors"
	"strings"
	"testing"
	"time"
	_ "time/tzdata"

	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
)

func mustParse(t *testing.T, expr string) *Schedule {
	t.Helper()
	s, err := ParseSchedule(expr)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func at(text string) time.Time {
	t, _ := time.Parse("2006-01-02 15:04:05", text)
	return t
}

func TestNext(t *testing.T) {
	for _, tt := range []struct{ expr, from, want string }{
		{"0 2 * * *", "2026-12-25 02:00:00", "12-26 02:00, 12-27 02:00"},
		{"@daily", "2026-12-25 02:00:00", "12-26 00:00"},
		{"0 0 13 * 5", "2026-01-08 00:00:00", "01-09 00:00, 01-13 00:00, 01-16 00:00"}, // either day field
		{"0 0 * * 7", "2026-01-01 00:00:00", "01-04 00:00"},
		{"0 0 29 2 *", "2096-03-01 00:00:00", "02-29 00:00"},
		{"TZ=Asia/Kolkata 0 * * * *", "2026-01-01 00:00:00", "01-01 00:30, 01-01 01:30"},
		{"TZ=Africa/Cairo 0 * * * FRI", "2027-04-29 00:00:00", "04-29 22:00, 04-29 23:00"}, // it skips midnight
		{"TZ=Europe/Berlin 0 * 1 7 *", "2040-12-31 12:00:00", "06-30 22:00"},
		// Berlin skips 02:00 to 03:00 at 01:00 UTC on March 29, and repeats it at 01:00 UTC on October 25.
		{"CRON_TZ=Europe/Berlin 30 2 * * *", "2026-03-28 00:00:00", "03-28 01:30, 03-29 01:00, 03-30 00:30"},
		{"CRON_TZ=Europe/Berlin 30 2 * * *", "2026-10-24 00:00:00", "10-24 00:30, 10-25 00:30, 10-26 01:30"},
		{"CRON_TZ=Europe/Berlin 30 2 * * *", "2026-10-25 01:10:00", "10-26 01:30"},
		{"CRON_TZ=Europe/Berlin 30 * * * *", "2026-10-25 00:00:00", "10-25 00:30, 10-25 01:30, 10-25 02:30"},
		{"CRON_TZ=Europe/Berlin 30 * * * *", "2026-03-29 00:00:00", "03-29 00:30, 03-29 01:30"},
	} {
		s, now := mustParse(t, tt.expr), at(tt.from).In(time.FixedZone("", -5*3600))
		var got []string
		for range strings.Count(tt.want, ",") + 1 {
			now = s.Next(now)
			got = append(got, now.Format("01-02 15:04"))
		}
		if strings.Join(got, ", ") != tt.want {
			t.Errorf("%q after %s: got %q, want %s", tt.expr, tt.from, got, tt.want)
		}
	}
}

// These zones change by half an hour, at midnight, and in both hemispheres.
func TestDailyJobHasOneKeyPerDayInEveryZone(t *testing.T) {
	race.SkipSlow(t)
	for _, zone := range strings.Fields(
		"America/New_York Australia/Lord_Howe America/Santiago America/Havana Africa/Cairo",
	) {
		for _, clock := range []string{"0 0", "30 0", "45 1", "15 2", "30 23"} {
			s := mustParse(t, "CRON_TZ="+zone+" "+clock+" * * *")
			first, n := s.Next(at("2026-01-01 00:00:00")), 0
			for due := first; due.Before(first.AddDate(1, 0, 0)); due = s.Next(due) {
				n++
				for _, later := range []time.Duration{0, 45 * time.Minute, 90 * time.Minute, 22 * time.Hour} {
					if got := s.Due(due.Add(later)); !got.Equal(due) {
						t.Fatalf("%v: %v after %v, got %v", s, later, due, got)
					}
				}
			}
			if n != 365 {
				t.Errorf("%v: got %d times in a year", s, n)
			}
		}
	}
}

func TestDue(t *testing.T) {
	for _, tt := range []struct{ expr, now, want string }{
		{"0 2 * * *", "2026-12-25 01:59:49", "2026-12-24T02:00:00Z"},
		{"0 2 * * *", "2026-12-25 01:59:50", "2026-12-25T02:00:00Z"},
		{"0 2 * * *", "2026-12-25 23:00:00", "2026-12-25T02:00:00Z"},
		{"*/4 * * * * *", "2026-12-25 00:00:02", "2026-12-25T00:00:00Z"},
		{"*/4 * * * * *", "2026-12-25 00:00:03", "2026-12-25T00:00:04Z"},
		{"TZ=Europe/Berlin * * * * 5-8 *", "2027-04-01 00:00:00", "2026-08-31T21:59:59Z"}, // after millions of others
		{"0 0 29 2 *", "2027-12-25 00:00:00", "2024-02-29T00:00:00Z"},
	} {
		if got := ScheduledKey(mustParse(t, tt.expr).Due(at(tt.now))); got != tt.want {
			t.Errorf("%q at %s: got %s, want %s", tt.expr, tt.now, got, tt.want)
		}
	}
}

func TestInvalidSchedules(t *testing.T) {
	for _, expr := range []string{
		"", "* * * *", "60 * * * *", "0 0 30 2 *", "@every 1h", "@reboot", "TZ=Local 0 2 * * *", "TZ=Mars 0 2 * * *",
		"TZ=UTC", "H * * * *",
	} {
		if _, err := ParseSchedule(expr); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("%q: got %v, want an invalid schedule", expr, err)
		}
	}
}
