package runcmd

import (
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// december returns a time such as "03 02:00" in December 2026.
func december(t *testing.T, text string) time.Time {
	t.Helper()
	at, err := time.Parse("2006-01-02 15:04", "2026-12-"+text)
	if err != nil {
		t.Fatal(err)
	}
	return at
}

func mustParse(t *testing.T, expr string) *runs.Schedule {
	t.Helper()
	s, err := runs.ParseSchedule(expr)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestDefaultWait(t *testing.T) {
	for _, c := range []struct{ expr, now, want string }{
		{"0 2 * * *", "02 02:00", "24h0m0s"},
		{"0 2 * * *", "02 02:05", "23h55m0s"},
		{"0 2 * * *", "02 02:06", "5m0s"},
		{"0 2 * * *", "03 01:58", "2m0s"},
		{"5 0 2 * * *", "02 02:00", "24h0m5s"}, // an early start
	} {
		if got := fmt.Sprint(defaultWait(mustParse(t, c.expr), december(t, c.now))); got != c.want {
			t.Errorf("%q at %s: got %s, want %s", c.expr, c.now, got, c.want)
		}
	}
}
