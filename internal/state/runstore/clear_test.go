package runstore

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/backuptest"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// beforeWrite calls do ahead of the next write to a register with the prefix.
func (f *fixture) beforeWrite(prefix string, do func()) {
	f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
		if !c.Swap || !strings.HasPrefix(c.Key, prefix) {
			return faulty.Fault{}
		}
		return faulty.Fault{Before: func(context.Context) { f.arbiter.SetPlan(nil); do() }}
	})
}

func TestDelayedWritesDoNotUndoAClear(t *testing.T) {
	ctx := t.Context()
	for name, clearKey := range map[string]func(*fixture){
		"a skipped start and another clear": func(f *fixture) {
			f.complete(t, "k")
			f.complete(t, "other")
			f.beforeWrite("c/runs/", func() { f.Clear(ctx, "job", "other"); f.complete(t, "k") })
			f.Clear(ctx, "job", "k")
		},
		"the success of an earlier attempt": func(f *fixture) {
			f.loseTable(t)
			earlier := f.grant("k")
			f.Start(ctx, earlier, false)
			f.complete(t, "k")
			f.Clear(ctx, "job", "k")
			f.Finish(ctx, earlier, 1, runs.Result{})
		},
		"a retried clear of a run without a record": func(f *fixture) {
			h := f.grant("k")
			f.Start(ctx, h, false)
			f.Finish(ctx, h, 1, runs.Result{})
			f.memory.Delete(f.bucketKey("job", bucketOf("k")))
			f.wantAccepted(t)
			f.failKey(f.markKey("job"))
			if _, err := f.Clear(ctx, "job", "k"); err != nil && !errors.Is(err, leases.ErrUnknownOutcome) {
				t.Errorf("a clear that has begun: got %v, want %v", err, leases.ErrUnknownOutcome)
			}
			f.arbiter.SetPlan(nil)
			f.Clear(ctx, "job", "k")
			f.Finish(ctx, h, 1, runs.Result{})
		},
	} {
		for set, want := range map[rules.Set]bool{{}: true, rules.Without(rules.MarkCleared): false} {
			f := newFixture()
			f.rules = set
			if clearKey(f); f.complete(t, "k") != want {
				t.Errorf("%s: the key ran: got %v, want %v", name, !want, want)
			}
		}
	}
}

func TestClearCoversASummaryThatIsAheadOfTheRecord(t *testing.T) {
	f := newFixture()
	f.Start(t.Context(), f.grant("k"), false)
	backup := backuptest.Take(f.memory)
	f.complete(t, "k")
	backup.Restore(f.memory, "c/runs/")
	if _, err := f.Clear(t.Context(), "job", "k"); err != nil || !f.complete(t, "k") {
		t.Errorf("got %v, want a key that runs again", err)
	}
}

func TestClearCoversACopyThatReplacedALaterAttempt(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	date, scheduled := f.grant("2026-01-01"), runs.ScheduledKey(f.now)
	f.Start(ctx, date, false)
	f.schedule(t, "@daily")
	f.Start(ctx, f.grant(scheduled), false)
	if f.Finish(ctx, date, 1, runs.Result{}); f.complete(t, scheduled) {
		t.Fatal("the date's work ran again")
	}
	if r, err := f.Clear(ctx, "job", scheduled); r.Outcome != runs.Completed || !f.complete(t, scheduled) {
		t.Errorf("got %v, %v, want the completed run, and a key that runs again", r, err)
	}
}

func TestClearKeepsAnotherKeyWithTheSameTimes(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	h := f.grant("")
	for _, h.Key = range []string{"2026-01-01", "2025-12-01T00:00:00Z"} {
		f.Start(ctx, h, false)
		f.Finish(ctx, h, 1, runs.Result{})
	}
	f.Clear(ctx, "job", h.Key)
	if f.schedule(t, "@daily"); f.complete(t, runs.ScheduledKey(f.now)) {
		t.Error("the date's work ran again")
	}
}

func TestClearAfterALossRefusesOnlyTheClearedAttempts(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	holder := f.grant("")
	with := func(key string) runs.Holder { h := holder; h.Key = key; return h }
	f.Start(ctx, with("running"), false)
	f.loseTable(t)
	for _, key := range []string{"first", "second"} {
		f.Start(ctx, with(key), false)
		f.Finish(ctx, with(key), 1, runs.Result{})
		f.Clear(ctx, "job", key)
	}
	wantRefused := func(when string) {
		if _, err := f.Finish(ctx, with("first"), 1, runs.Result{}); !errors.Is(err, leases.ErrNotHeld) {
			t.Errorf("a repeated result %s: got %v, want %v", when, err, leases.ErrNotHeld)
		}
	}
	if _, err := f.Finish(ctx, with("running"), 1, runs.Result{}); err != nil {
		t.Errorf("a key that was not cleared: %v", err)
	}
	if j, _, _ := f.loadJob(ctx, "job"); j.get("running").Outcome != runs.Completed {
		t.Error("the summary lacks a key that started at the same time as a cleared one")
	}
	wantRefused("after another clear")
	backup := backuptest.Take(f.memory)
	again, _, _ := f.Start(ctx, with("first"), false)
	wantRefused("after the holder started the key again")
	backup.Restore(f.memory, "")
	if _, err := f.Finish(ctx, with("first"), again.Attempt, runs.Result{}); err != nil {
		t.Errorf("a success whose start after the clear was lost: %v", err)
	}
}
