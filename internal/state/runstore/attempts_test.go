package runstore

import (
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

func TestAttemptLimits(t *testing.T) {
	var (
		failed      = runs.Result{Failed: true}
		crashed     = runs.Result{Failed: true, Interrupted: true}
		interrupted = runs.Result{Interrupted: true}
		abandoned   = runs.Result{Failed: true, Abandoned: true}
	)
	for name, c := range map[string]struct {
		attempts, failures uint32
		results            []runs.Result // the last one gives the key up
	}{
		"failure":                    {5, 1, []runs.Result{failed}},
		"crash":                      {5, 1, []runs.Result{crashed}},
		"interruptions":              {3, 1, []runs.Result{interrupted, interrupted, interrupted}},
		"interruption is no failure": {5, 2, []runs.Result{failed, interrupted, crashed}},
		"work that never began":      {1, 1, []runs.Result{abandoned, abandoned, interrupted}},
		"retry that never began":     {2, 2, []runs.Result{failed, abandoned, failed}},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			o := runs.StartOptions{MaxAttempts: c.attempts, MaxFailures: c.failures}
			for i, result := range c.results {
				h := f.grant("key")
				r, started, err := f.Start(t.Context(), h, o)
				if !started {
					t.Fatalf("start %d: got %#v, %v", i+1, r, err)
				}
				if _, err := f.Finish(t.Context(), h, r.Attempt, result); err != nil {
					t.Fatal(err)
				}
				o.AfterFailure = h.Token
			}

			o.MaxAttempts, o.MaxFailures = 9, 9 // another site's limits do not reopen it
			if r, started, err := f.Start(t.Context(), f.grant("key"), o); started || !r.GaveUp() {
				t.Errorf("got %#v, %v, want it given up", r, err)
			}
		})
	}
}

func TestIncompleteTimeEnds(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		report := func(key string) {
			if _, err := f.ClaimFailure(t.Context(), runs.Claim{Ref: leases.Ref{Name: "job"}, Key: key}); err != nil {
				t.Fatal(err)
			}
		}
		runNext := func(want runs.State) {
			t.Helper()
			time.Sleep(time.Hour)
			f.complete(t, f.hoursAgo(0))
			f.callFrom(t, false, "aws")
			f.wantState(t, want)
		}

		f.callFrom(t, false, "aws")
		report(f.hoursAgo(0))
		for range 23 {
			runNext(runs.StateIncomplete)
		}
		runNext(runs.StateOK)

		time.Sleep(time.Hour)
		report(f.hoursAgo(0))
		runNext(runs.StateIncomplete)
		f.complete(t, f.hoursAgo(1))
		f.wantState(t, runs.StateOK)
	})
}

func TestSiteWithoutAHookTakesNoNotification(t *testing.T) {
	f := newFixture(t)
	for i, c := range []struct{ silent, first bool }{{true, true}, {true, false}, {false, true}, {false, false}} {
		claim := runs.Claim{Ref: leases.Ref{Name: "job"}, Key: "key", ID: leases.NewID(), Silent: c.silent}
		if first, err := f.ClaimFailure(t.Context(), claim); first != c.first || err != nil {
			t.Errorf("claim %d: got %v, %v, want %v", i+1, first, err, c.first)
		}
	}
}
