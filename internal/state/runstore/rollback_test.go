package runstore

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/floors"
	"github.com/coordd/coordd/internal/testing/backuptest"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// withFloors gives the fixture floors, whose scope the caller may change.
func (f *fixture) withFloors() *floors.Scope {
	scope := &floors.Scope{Table: new(floors.Table)}
	f.cfg.Floors = func() floors.Scope { return *scope }
	return scope
}

func (f *fixture) wantRefused(t *testing.T, key string, want error) {
	t.Helper()
	if _, started, err := f.Start(t.Context(), f.grant(key), false); started || !errors.Is(err, want) {
		t.Fatalf("key %q: got %v, %v, want %v", key, started, err, want)
	}
}

func (f *fixture) wantAccepted(t *testing.T) {
	t.Helper()
	for _, want := range []bool{true, false} {
		if got, err := AcceptJobLoss(t.Context(), f.memory, "c", "job", f.now); got != want || err != nil {
			t.Fatalf("accepting returned %v, %v, want %v", got, err, want)
		}
	}
}

// loseTable replaces the table, and accepts the recovery.
func (f *fixture) loseTable(t *testing.T) {
	backuptest.Backup{}.Restore(f.memory, "")
	f.cfg.LostIn = func(context.Context) (uint32, error) { return 1025, nil }
	AcceptLoss(t.Context(), f.memory, "c", 1025, f.now)
}

// completeMany completes more keys than a job's summary has.
func (f *fixture) completeMany(t *testing.T, prefix string) {
	t.Helper()
	for i := range 2 * runs.MaxRecent {
		if !f.complete(t, fmt.Sprint(prefix, i)) {
			t.Fatalf("key %d did not run", i)
		}
	}
}

func TestRollbackBlocksAJobUntilAccepted(t *testing.T) {
	for name, lose := range map[string]func(*arbiter.Memory, backuptest.Backup){
		"table restored":              func(m *arbiter.Memory, b backuptest.Backup) { b.Restore(m, "") },
		"records restored":            func(m *arbiter.Memory, b backuptest.Backup) { b.Restore(m, "/runs/") },
		"records deleted, with marks": func(m *arbiter.Memory, _ backuptest.Backup) { backuptest.Backup{}.Restore(m, "/runs/") },
		"all items of jobs deleted":   func(m *arbiter.Memory, _ backuptest.Backup) { backuptest.Backup{}.Restore(m, "") },
	} {
		for _, protected := range []bool{true, false} {
			t.Run(fmt.Sprint(name, "/floors=", protected), func(t *testing.T) {
				f := newFixture()
				if protected {
					f.withFloors()
				}
				f.complete(t, "old")
				backup := backuptest.Take(f.memory)
				f.complete(t, "lost")
				f.completeMany(t, "later")
				lose(f.memory, backup)
				if !protected {
					if !f.complete(t, "lost") {
						t.Error("the loss is detected without floors, so this case does not test them")
					}
					return
				}
				f.wantRefused(t, "lost", runs.ErrRecordsLost)
				f.wantRefused(t, "lost", runs.ErrRecordsLost)
				f.wantRefused(t, "new", runs.ErrRecordsLost)
				f.wantAccepted(t)
				if !f.complete(t, "lost") || f.complete(t, "lost") {
					t.Error("the key did not run exactly once after the loss was accepted")
				}
				f.complete(t, "later0") // one acceptance covers all buckets
				f.completeMany(t, "new")
			})
		}
	}
}

func TestRestoreNoticesARollbackOfAnUnsavedRun(t *testing.T) {
	for _, key := range []string{runs.NoKey, "next"} {
		f, ctx := newFixture(), t.Context()
		f.withFloors()
		h := f.grant("unsaved")
		f.Start(ctx, h, false)
		backup := backuptest.Take(f.memory)
		f.Finish(ctx, h, 1, runs.Result{ExitCode: runs.ExitUnsaved})
		backup.Restore(f.memory, "/runs/")
		req := runs.ListRequest{Lease: "job", Key: key, Limit: 1, Recent: true}
		if _, err := f.List(ctx, req); !errors.Is(err, runs.ErrRecordsLost) {
			t.Errorf("key %q: got %v, want %v", key, err, runs.ErrRecordsLost)
		}
	}
}

func TestSuccessIsRecordedAfterItsStartWasLost(t *testing.T) {
	recovered := func(f *fixture) { f.cfg.LostIn = func(context.Context) (uint32, error) { return 1025, nil } }
	accepted := func(f *fixture) { f.wantAccepted(t) }
	for name, c := range map[string]struct {
		keepFailure bool     // the backup has an earlier attempt
		lost        []string // parts of the keys, if not all are lost
		floors      bool
		then        func(*fixture)
	}{
		"a new table":           {then: recovered},
		"a recovered backup":    {keepFailure: true, then: recovered},
		"a rollback":            {keepFailure: true, floors: true, then: func(*fixture) {}},
		"an accepted rollback":  {keepFailure: true, floors: true, then: func(f *fixture) { f.has(t, "k"); accepted(f) }},
		"a deletion of records": {lost: []string{"c/runs/"}, then: accepted},
		"and of the summary":    {lost: []string{"c/runs/", "c/jobs/"}, then: accepted},
	} {
		f, ctx, backup := newFixture(), t.Context(), backuptest.Backup{}
		if c.floors {
			f.withFloors()
		}
		former := f.grant("k")
		f.Start(ctx, former, false)
		if f.Finish(ctx, former, 1, runs.Result{Failed: true}); c.keepFailure {
			backup = backuptest.Take(f.memory)
		}
		h := f.grant("k")
		f.Start(ctx, h, false)
		if c.lost == nil {
			backup.Restore(f.memory, "")
		}
		for _, part := range c.lost {
			backup.Restore(f.memory, part)
		}
		if len(c.lost) == 1 && !errors.Is(second(f.Clear(ctx, "job", "k")), leases.ErrHeld) {
			t.Errorf("%s: a running key is cleared", name)
		}
		if c.lost != nil && !errors.Is(second(f.Finish(ctx, h, 2, runs.Result{})), leases.ErrUnavailable) {
			t.Errorf("%s: the holder is not told to retry until the loss is accepted", name)
		}
		c.then(f)
		if r, err := f.Finish(ctx, h, 2, runs.Result{}); err != nil || r.Attempt != 2 || f.complete(t, "k") {
			t.Errorf("%s: got %v, %v, want a completed key", name, r, err)
		}
		f.Clear(ctx, "job", "k")
		if _, err := f.Finish(ctx, h, 2, runs.Result{}); !errors.Is(err, leases.ErrNotHeld) {
			t.Errorf("%s: a delayed result after a clear: got %v, want %v", name, err, leases.ErrNotHeld)
		}
	}
}

func TestResultInANewBucketMarksItAsUsed(t *testing.T) {
	f := newFixture()
	h := f.grant("k")
	f.Start(t.Context(), h, false)
	f.loseTable(t)
	f.Finish(t.Context(), h, 1, runs.Result{})
	f.memory.Delete(f.bucketKey("job", bucketOf("k")))
	f.wantRefused(t, "k", runs.ErrRecordsLost)
}

func TestLossLetsNoHolderRecordAFailureOrAFutureTime(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	f.cfg.LostIn = func(context.Context) (uint32, error) { return 1025, nil }
	f.schedule(t, "@daily")
	for at, result := range map[time.Time]runs.Result{f.now: {Failed: true}, f.now.AddDate(0, 0, 1): {}} {
		key := runs.ScheduledKey(at)
		if _, err := f.Finish(ctx, f.grant(key), 1, result); err == nil || f.has(t, key) {
			t.Errorf("%+v at %v: got %v, want an error and no record", result, at, err)
		}
	}
}

func TestRestoreWaitsUntilARecoveryIsAccepted(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	f.cfg.LostIn = func(context.Context) (uint32, error) { return 1025, nil }
	req := runs.ListRequest{Lease: "job", Key: runs.NoKey, Limit: 1, Recent: true}
	if _, err := f.List(ctx, req); !errors.Is(err, runs.ErrRecordsLost) {
		t.Errorf("got %v, want %v", err, runs.ErrRecordsLost)
	}
	AcceptLoss(ctx, f.memory, "c", 1025, f.now)
	if _, err := f.List(ctx, req); err != nil {
		t.Error(err)
	}
}

// The two keys are in different buckets, so only the summary or the mark can lead to the lost record.
func TestRollbackDoesNotRepeatWorkUnderAScheduledKey(t *testing.T) {
	for _, ranBefore := range []bool{false, true} {
		f := newFixture()
		f.withFloors()
		if ranBefore {
			f.complete(t, "2025-01-01")
		}
		backup := backuptest.Take(f.memory)
		f.complete(t, "2026-01-01")
		backup.Restore(f.memory, "")
		if _, err := f.SetSchedule(t.Context(), "job", parse("@daily")); err != nil {
			t.Fatal(err)
		}
		f.wantRefused(t, runs.ScheduledKey(f.now), runs.ErrRecordsLost)
	}
}

func TestRollbackOutlastsFailedWritesAndAnotherRestore(t *testing.T) {
	f := newFixture()
	f.withFloors()
	f.complete(t, "old")
	backup := backuptest.Take(f.memory)
	f.complete(t, "lost")
	backup.Restore(f.memory, "")
	f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
		return faulty.Fault{Kind: map[bool]faulty.Kind{true: faulty.Unreachable}[c.Swap && c.Key == f.markKey("job")]}
	})
	f.wantRefused(t, "lost", leases.ErrUnavailable)
	f.arbiter.SetPlan(nil)
	f.wantRefused(t, "lost", runs.ErrRecordsLost)
	backup.Restore(f.memory, f.markKey("job"))
	f.wantRefused(t, "lost", runs.ErrRecordsLost)
	if f.complete(t, "old") {
		t.Error("a key with an intact record ran again")
	}
}

func TestRecoveryReplacesARollback(t *testing.T) {
	for _, noticed := range []bool{false, true} {
		f := newFixture()
		scope := f.withFloors()
		f.complete(t, "lost")
		backuptest.Backup{}.Restore(f.memory, "")
		if noticed {
			f.wantRefused(t, "lost", runs.ErrRecordsLost)
		}
		f.cfg.LostIn = func(context.Context) (uint32, error) { return 1025, nil }
		if _, err := AcceptLoss(t.Context(), f.memory, "c", 1025, f.now); err != nil {
			t.Fatal(err)
		}
		if !noticed {
			f.wantRefused(t, "lost", leases.ErrUnavailable) // the member has not read the new root register yet
		}
		scope.Recovery = 1025
		if !f.complete(t, "lost") {
			t.Error("the key did not run")
		}
	}
}

func TestLostSummaryAloneBlocksNothing(t *testing.T) {
	f := newFixture()
	f.withFloors()
	f.complete(t, "old")
	backuptest.Backup{}.Restore(f.memory, "c/jobs/")
	f.complete(t, "new")
	if jobs, err := f.Jobs(t.Context(), ""); len(jobs) != 1 {
		t.Errorf("got jobs %v, %v, want one", jobs, err)
	}
}

func TestRollbackOfAResultIsFound(t *testing.T) {
	for _, next := range []string{"the same holder", "a scheduled key"} {
		f, ctx := newFixture(), t.Context()
		f.withFloors()
		h := f.grant("2026-01-01")
		r, _, _ := f.Start(ctx, h, false)
		backup := backuptest.Take(f.memory)
		f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault { // the result reaches only the record
			fails := c.Swap && strings.HasPrefix(c.Key, "c/jobs/")
			return faulty.Fault{Kind: map[bool]faulty.Kind{true: faulty.Unreachable}[fails]}
		})
		_, _ = f.Finish(ctx, h, r.Attempt, runs.Result{})
		if f.arbiter.SetPlan(nil); next == "a scheduled key" {
			_, _ = f.SetSchedule(ctx, "job", parse("@daily"))
			h = f.grant(runs.ScheduledKey(f.now))
		}
		backup.Restore(f.memory, "/runs/")
		if _, started, err := f.Start(ctx, h, false); started || !errors.Is(err, runs.ErrRecordsLost) {
			t.Errorf("%s: got %v, %v, want %v", next, started, err, runs.ErrRecordsLost)
		}
	}
}

// A member without floors stands for an earlier release.
func TestDeletedBucketStaysMissingUntilAccepted(t *testing.T) {
	f := newFixture()
	scope := f.withFloors()
	f.complete(t, "lost")
	f.completeMany(t, "later")
	f.memory.Delete(f.bucketKey("job", bucketOf("lost")))
	f.wantRefused(t, "lost", runs.ErrRecordsLost)
	known := scope.Table
	scope.Table = nil
	f.wantRefused(t, "lost", runs.ErrRecordsLost)
	if b, _ := f.load(t.Context(), "job", bucketOf("lost")); b.Version != 0 {
		t.Error("the bucket was created again")
	}
	f.wantAccepted(t)
	if scope.Table = known; !f.complete(t, "lost") {
		t.Error("the key did not run")
	}
}

func TestScheduledTimeFromBeforeALossRunsOnlyIfCleared(t *testing.T) {
	for _, loss := range []string{"recovery", "rollback", "deletion"} {
		t.Run(loss, func(t *testing.T) {
			f, ctx := newFixture(), t.Context()
			scope := f.withFloors()
			schedule := func() string {
				if _, err := f.SetSchedule(ctx, "job", parse("@daily")); err != nil {
					t.Fatal(err)
				}
				return runs.ScheduledKey(f.now.Truncate(day))
			}
			key, backup := schedule(), backuptest.Take(f.memory)
			f.complete(t, key)
			f.now = f.now.Add(time.Hour)
			if loss == "deletion" {
				backup.Restore(f.memory, "c/runs/")
				backup.Restore(f.memory, "c/jobs/")
			} else {
				backup.Restore(f.memory, "")
			}
			if loss == "recovery" {
				f.cfg.LostIn, scope.Recovery = func(context.Context) (uint32, error) { return 1025, nil }, 1025
				_, _ = AcceptLoss(ctx, f.memory, "c", 1025, f.now)
			} else {
				f.wantRefused(t, key, runs.ErrRecordsLost)
				f.wantAccepted(t)
			}
			f.now = f.now.Add(time.Hour)
			f.wantRefused(t, schedule(), runs.ErrRecordsLost)
			if f.memory.Delete(cutoffKey("c")); loss == "recovery" {
				f.wantRefused(t, key, runs.ErrRecordsLost)
				_, _ = AcceptLoss(ctx, f.memory, "c", 1025, f.now)
			}
			for _, key := range []string{key, "2025-12-31T00:00:00Z"} {
				if r, err := f.Clear(ctx, "job", key); err != nil || r.Key != key {
					t.Fatalf("clearing returned %v, %v", r, err)
				}
			}
			if !f.complete(t, key) || f.complete(t, key) {
				t.Error("the cleared time did not run exactly once")
			}
			if f.now = f.now.Add(day); !f.complete(t, schedule()) {
				t.Error("the next time did not run")
			}
		})
	}
}

func TestAcceptedLossCoversTimesThatTheScheduleNoLongerShows(t *testing.T) {
	for _, before := range []string{"", "0 3 * * *"} { // the schedule in the backup
		f, ctx := newFixture(), t.Context()
		scope := f.withFloors()
		due := func(expr string) string {
			j, err := f.SetSchedule(ctx, "job", parse(expr))
			if err != nil {
				t.Fatal(err)
			}
			return runs.ScheduledKey(j.Due(parse(expr), f.now))
		}
		if before != "" {
			due(before)
		}
		backup := backuptest.Take(f.memory)
		due("0 2 * * *")
		f.now = f.now.Add(2 * time.Hour)
		key := due("0 2 * * *")
		f.complete(t, key)
		backup.Restore(f.memory, "")
		f.cfg.LostIn, scope.Recovery = func(context.Context) (uint32, error) { return 1025, nil }, 1025
		_, _ = AcceptLoss(ctx, f.memory, "c", 1025, f.now.Add(time.Minute))
		if f.now = f.now.Add(2 * time.Hour); before != "" {
			key = due("0 2 * * *")
		}
		f.wantRefused(t, key, runs.ErrRecordsLost)
	}
}
