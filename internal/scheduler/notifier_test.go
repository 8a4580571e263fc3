package scheduler

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// fixedRecords is a Client whose records never change.
type fixedRecords struct {
	Client
	outcomes map[string]runs.Outcome
	claims   claimSet
}

func (f fixedRecords) Runs() (runs.Backend, error) { return f.claims, nil }

func (f fixedRecords) GetRun(_ context.Context, _, key string) (runs.Run, error) {
	if f.outcomes[key] == "" {
		return runs.Run{}, nil
	}
	return runs.Run{Key: key, Outcome: f.outcomes[key]}, nil
}

type claimSet struct {
	runs.Backend
	keys map[string]bool
}

func (s claimSet) ClaimFailure(_ context.Context, c runs.Claim) (bool, error) {
	first := !s.keys[c.Key]
	s.keys[c.Key] = true
	return first, nil
}

// Two sites come back after an outage, and drop the same times.
func TestEachMissedTimeIsReportedOnce(t *testing.T) {
	due := december(t, "09 02:00")
	key := func(hoursAgo time.Duration) string { return runs.ScheduledKey(due.Add(-hoursAgo * time.Hour)) }
	records := fixedRecords{
		outcomes: map[string]runs.Outcome{key(3): runs.Failed, key(4): runs.Completed, key(30): runs.Failed},
		claims:   claimSet{keys: map[string]bool{}},
	}

	var got []string
	cfg := Config{
		Schedule:  mustParse(t, "@hourly"),
		Timeout:   time.Minute,
		OnFailure: func(_ context.Context, e Event) { got = append(got, e.Run.Key+" "+string(e.Run.Outcome)) },
	}
	for range 2 {
		n := startNotifier(t.Context(), records, cfg)
		n.passed(due.Add(-24*time.Hour), due)
		n.movedOn([]runs.Run{{Key: key(30), Outcome: runs.Started, Attempt: 1}}, key(0))
		n.close()
		<-n.done
	}

	want := []string{key(1) + " missed", key(2) + " missed", key(3) + " failed", key(30) + " failed"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
