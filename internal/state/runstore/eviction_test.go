package runstore

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// timesOfBucket returns the first n keys after start, at the given period, that share a register. Running only those
// ages the register as the whole schedule would.
func timesOfBucket(start time.Time, period time.Duration, n int) (keys []string) {
	for at := start.Add(period); len(keys) < n; at = at.Add(period) {
		if key := runs.ScheduledKey(at); bucketOf(key) == 0 {
			keys = append(keys, key)
		}
	}
	return keys
}

// completeOnTime runs each key at its time.
func (f *fixture) completeOnTime(t *testing.T, keys ...string) {
	t.Helper()
	for _, key := range keys {
		f.now = runs.ScheduledTime(key)
		f.complete(t, key)
	}
}

func (f *fixture) wantOutcome(t *testing.T, key string, want runs.Outcome) {
	t.Helper()
	page, err := f.List(t.Context(), runs.ListRequest{Lease: "job", Key: key, Limit: 1})
	if err != nil || len(page.Runs) != 1 || page.Runs[0].Outcome != want {
		t.Errorf("key %s: got %v, %v, want %s", key, page.Runs, err, want)
	}
}

// writeMeter counts DynamoDB write units.
type writeMeter struct {
	arbiter.Store
	units atomic.Int64
}

func (m *writeMeter) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	m.units.Add(int64(len(w.Data)+1023) / 1024)
	return m.Store.CompareAndSwap(ctx, key, from, w)
}

func TestCostOfARunDoesNotGrowWithAge(t *testing.T) {
	const maxUnits, runsPerBucket = 15, 10 * keptTimes // 18 days
	for _, scheduled := range []bool{true, false} {
		f := newFixture(t)
		f.state.Owner = leases.Owner{Label: "app@worker-7d9c5b6f4-x2k8p", Site: "azure", Host: "worker-7d9c5b6f4-x2k8p"}
		if scheduled {
			f.schedule(t, "* * * * *")
		}

		meter := &writeMeter{Store: f.memory}
		f.arbiter = faulty.New(meter)
		for _, key := range timesOfBucket(f.now, time.Minute, runsPerBucket) {
			f.completeOnTime(t, key)
			if units := meter.units.Swap(0); units > maxUnits {
				t.Fatalf("scheduled %v: %s took %d write units, want at most %d", scheduled, key, units, maxUnits)
			}
		}
	}
}

func TestHourlyTimesAreNotEvicted(t *testing.T) {
	for expr, offset := range map[string]time.Duration{"17 * * * *": 17 * time.Minute, "": 0} {
		f := newFixture(t)
		f.cfg.Retention = 10 * runs.DefaultRetention
		if expr != "" {
			f.schedule(t, expr)
		}

		keys := timesOfBucket(f.now.Add(offset), time.Hour, 2*keptTimes)
		f.completeOnTime(t, keys...)
		f.wantOutcome(t, keys[0], runs.Completed)
	}
}

func TestEvictedTimeStartsOnlyAfterAClear(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	f.schedule(t, "* * * * *")
	keys := timesOfBucket(f.now, time.Minute, keptTimes+4)
	missed, completed := keys[0], keys[1]
	f.completeOnTime(t, keys[1:keptTimes+2]...)

	f.wantOutcome(t, keys[2], runs.Completed)
	for _, key := range []string{missed, completed} {
		f.wantOutcome(t, key, runs.Evicted)
		_, started, err := f.Start(ctx, f.grant(key), runs.StartOptions{})
		if started || !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("start of %s: got %v, %v, want %v", key, started, err, leases.ErrInvalid)
		}
	}

	page, err := f.List(ctx, runs.ListRequest{Lease: "job", Limit: runs.MaxPage})
	if err != nil || page.Next != "" {
		t.Fatalf("got %q, %v, want one page", page.Next, err)
	}
	want := runs.MissedRun(runs.ScheduledTime(completed).Add(time.Minute))
	if got := page.Runs[len(page.Runs)-1]; got.Key != want.Key {
		t.Errorf("the list ends with %v, want %v", got, want)
	}

	if _, err := f.Clear(ctx, "job", missed); err != nil {
		t.Fatal(err)
	}
	f.completeOnTime(t, keys[keptTimes+2])
	if !f.complete(t, missed) || f.complete(t, missed) {
		t.Error("want one run after the clear")
	}

	f.completeOnTime(t, keys[keptTimes+3])
	f.wantOutcome(t, missed, runs.Evicted)
}

func TestFutureTimesAndOtherKeysAreNotEvicted(t *testing.T) {
	f := newFixture(t)
	kept := append(keysOfBucket(1), timesOfBucket(f.now.AddDate(1, 0, 0), time.Hour, keptTimes+1)...)
	for _, key := range kept {
		f.complete(t, key)
	}

	f.completeOnTime(t, timesOfBucket(f.now, time.Minute, 2*keptTimes)...)
	for _, key := range kept {
		f.wantOutcome(t, key, runs.Completed)
	}
}

func TestStartThatWasDelayedPastAnEvictionIsRejected(t *testing.T) {
	for rule, cleared := range map[rules.Rule]bool{rules.EvictionBlocks: false, rules.EvictionFence: true} {
		for _, enabled := range []rules.Set{{}, rules.Without(rule)} {
			f := newFixture(t)
			f.cfg.Rules = enabled
			keys := timesOfBucket(f.now, time.Minute, 2*keptTimes)
			f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
				if !strings.HasPrefix(c.Key, "job/") { // which follows the read of the lease
					return faulty.Fault{}
				}
				f.arbiter.SetPlan(nil)
				f.completeOnTime(t, keys...)
				if cleared {
					f.Clear(t.Context(), "job", keys[0])
				}
				return faulty.Fault{}
			})

			_, started, err := f.Start(t.Context(), f.grant(keys[0]), runs.StartOptions{})
			if started == enabled.On(rule) {
				t.Errorf("cleared %v: got %v, %v, want a start only without the rule", cleared, started, err)
			}
		}
	}
}

func TestEvictedTimeDoesNotBlockTheTriggers(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, f *fixture) {
		f.schedule(t, "* * * * *")
		keys := timesOfBucket(time.Now(), time.Minute, keptTimes+2)
		time.Sleep(time.Until(runs.ScheduledTime(keys[len(keys)-1])))
		f.beat(t, time.Second, "aws")

		at := runs.ScheduledTime(keys[0])
		req := runs.TriggerRequest{Lease: "job", From: at, To: at}
		if _, err := f.Trigger(t.Context(), req); err != nil {
			t.Fatal(err)
		}

		for _, key := range keys[1:] {
			f.complete(t, key)
		}
		if first := f.schedule(t, "* * * * *").Trigger; first.ID != "" {
			t.Errorf("%v is still queued", first)
		}

		req.To = runs.ScheduledTime(keys[1]).Add(time.Minute)
		_, err := f.Trigger(t.Context(), req)
		if !errors.Is(err, leases.ErrInvalid) || !strings.Contains(err.Error(), keys[1]) {
			t.Errorf("got %v, want a refusal that names %s", err, keys[1])
		}
	})
}
