package runstore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
)

func (f *fixture) schedule(t *testing.T, expr string) runs.Job {
	t.Helper()
	s, _ := runs.ParseSchedule(expr)
	j, err := f.SetSchedule(t.Context(), "job", s)
	if err != nil {
		t.Fatal(err)
	}
	return j
}

// summary describes the only job as its metrics and its runs' hours and outcomes.
func (f *fixture) summary(t *testing.T) string {
	t.Helper()
	registry := prometheus.NewRegistry()
	registry.MustRegister(f.Collector())
	families, err := registry.Gather()
	jobs, listErr := f.Jobs(t.Context(), "")
	if err != nil || listErr != nil || len(jobs) != 1 {
		t.Fatalf("got %v, %v, %v", jobs, err, listErr)
	}
	var parts []string
	for _, family := range families {
		if name, ok := strings.CutPrefix(family.GetName(), "coordd_job_"); ok && !strings.Contains(name, "missed") &&
			family.Metric[0].GetGauge().GetValue() > 0 {
			parts = append(parts, strings.Split(name, "_")[0])
		}
	}
	return strings.Join(parts, " ") + describe(jobs[0].Recent)
}

func describe(all []runs.Run) (s string) {
	for _, r := range all {
		s += fmt.Sprintf(", %d %s", runs.ScheduledTime(r.Key).Hour(), r.Outcome)
	}
	return s
}

func TestUnsavedStateShowsUntilItIsSaved(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	h := f.grant("key")
	f.Start(ctx, h, false)
	finish := func(code uint8, want string) runs.Run {
		t.Helper()
		r, err := f.Finish(ctx, h, 1, runs.Result{ExitCode: code})
		if got := f.summary(t); err != nil || got != want {
			t.Errorf("after exit code %d: got %q, %v, want %q", code, got, err, want)
		}
		return r
	}
	unsaved := finish(runs.ExitUnsaved, "failing last, 0 completed")
	if _, started, err := f.Start(ctx, h, false); started || err != nil {
		t.Errorf("got %v, %v, want the key to be skipped", started, err)
	}
	finish(0, "last, 0 completed")
	finish(runs.ExitUnsaved, "last, 0 completed") // a delayed copy of the first request
	if err := f.summarize(ctx, h.Name, unsaved, (*job).add); err != nil || f.summary(t) != "last, 0 completed" {
		t.Errorf("after a delayed summary: got %q, %v", f.summary(t), err)
	}
}

// hoursAgo returns the key of the full hour n hours before the current one.
func (f *fixture) hoursAgo(n int) string {
	return runs.ScheduledKey(f.Store.now().Truncate(time.Hour).Add(time.Duration(-n) * time.Hour))
}

func TestUnsavedBackfillStaysAmongTheRecentRuns(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	for n := range runs.MaxRecent {
		f.complete(t, f.hoursAgo(n))
	}
	h := f.grant(f.hoursAgo(runs.MaxRecent))
	f.Start(ctx, h, false)
	f.Finish(ctx, h, 1, runs.Result{ExitCode: runs.ExitUnsaved})
	page, err := f.List(ctx, runs.ListRequest{Lease: h.Name, Key: "next", Limit: runs.MaxPage, Recent: true})
	if last := runs.LastCompleted(page.Runs); err != nil || last.Key != h.Key || !last.Unsaved() {
		t.Errorf("got %v, %v, want the unsaved run", last, err)
	}
	if job := f.schedule(t, "* * * * *"); !job.Failing() || !strings.Contains(job.Warning(), h.Key) {
		t.Errorf("got %+v, want a failing job with a warning", job)
	}
}

func TestRecentRunsShowTheLatestAttempt(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	want := func(when, metrics string, missed int) {
		t.Helper()
		got := f.summary(t)
		if !strings.HasPrefix(got, metrics+",") || strings.Count(got, "missed") != missed ||
			strings.Count(got, ",") > runs.MaxRecent {
			t.Errorf("%s: got %q, want %q and %d missed times", when, got, metrics, missed)
		}
	}
	f.schedule(t, "@hourly")
	f.now = f.now.Add(20*time.Hour + 30*time.Minute)
	for n := range runs.MaxRecent {
		f.complete(t, f.hoursAgo(runs.MaxRecent-1-n))
	}
	f.complete(t, "manual-1")
	if _, err := f.Clear(ctx, "job", "manual-1"); err != nil {
		t.Fatal(err)
	}
	want("after a clear", "last", 0)

	h := f.grant(f.hoursAgo(18))
	f.Start(ctx, h, false)
	f.now = f.now.Add(time.Minute)
	want("during a backfill", "last running", 0)
	f.Finish(ctx, h, 1, runs.Result{Failed: true, ExitCode: 3})
	want("after a failed backfill", "failing last", 0)
	f.complete(t, f.hoursAgo(18))
	want("after its retry", "last", 0)

	f.now = f.now.Add(time.Hour)
	h = f.grant(f.hoursAgo(0))
	f.Start(ctx, h, false)
	f.now = f.now.Add(20 * time.Hour)
	want("while a run hangs", "last overdue running", runs.MaxRecent-2)
	f.Finish(ctx, h, 1, runs.Result{Failed: true, ExitCode: 3})
	h = f.grant("manual-2")
	f.Start(ctx, h, false)
	f.Finish(ctx, h, 1, runs.Result{Failed: true, ExitCode: 3})
	f.complete(t, f.hoursAgo(40))
	want("after two failures and a backfill", "failing last overdue", runs.MaxRecent-3)
}

func TestKeysUnderOneTokenAreTrimmed(t *testing.T) {
	f := newFixture()
	h := f.grant("")
	for i := range 3 * runs.MaxRecent {
		h.Key, f.now = fmt.Sprint("item-", i), f.now.Add(time.Second)
		if _, _, err := f.Start(t.Context(), h, false); err != nil {
			t.Fatal(err)
		}
	}
	if j, _, err := f.loadJob(t.Context(), h.Name); err != nil || len(j.Recent) != runs.MaxRecent {
		t.Errorf("got %d runs, %v, want %d", len(j.Recent), err, runs.MaxRecent)
	}
}

func TestRunThatStartsDuringAListIsNotMissed(t *testing.T) {
	f := newFixture()
	f.schedule(t, "@hourly")
	due := f.now.Add(time.Hour)
	f.now = due.Add(30 * time.Minute)
	f.complete(t, runs.ScheduledKey(due)) // after the list has found no record
	if got, err := f.addMissed(t.Context(), runs.ListRequest{Lease: "job", Limit: 9}, nil); err != nil || len(got) > 0 {
		t.Errorf("got %v, %v, want no missed time", got, err)
	}
}

func TestJobSummary(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	midnight := f.now
	key := func(hour time.Duration) string { return runs.ScheduledKey(midnight.Add(hour * time.Hour)) }
	want := func(at time.Duration, want string) {
		t.Helper()
		if f.now = midnight.Add(at); f.summary(t) != want {
			t.Errorf("at %v: got %q, want %q", at, f.summary(t), want)
		}
	}
	f.now = f.now.Add(time.Minute)
	f.schedule(t, "@hourly")
	want(69*time.Minute, "")
	want(70*time.Minute, "overdue, 1 missed")
	h := f.grant(key(1))
	f.Start(ctx, h, false)
	want(80*time.Minute, "running, 1 started")
	f.Finish(ctx, h, 1, runs.Result{Failed: true, ExitCode: 3})
	want(80*time.Minute, "failing overdue, 1 failed")
	if jobs, _ := f.Jobs(ctx, "j"); jobs[0].Recent[0].ExitCode != 3 ||
		!jobs[0].NextDue.Equal(midnight.Add(2*time.Hour)) {
		t.Errorf("got %+v", jobs)
	}
	f.complete(t, key(1))
	want(2*time.Hour, "last, 1 completed")
	f.Start(ctx, f.grant(key(2)), false)
	want(190*time.Minute, "last overdue running, 3 missed, 2 started, 1 completed") // it hangs
	f.state.Held = false
	want(5*time.Hour, "failing last overdue, 4 missed, 3 missed, 2 interrupted, 1 completed")

	var all []runs.Run
	for req, more := (runs.ListRequest{Lease: "job", Limit: 1}), true; more; {
		page, _ := f.List(ctx, req)
		all, req.After, more = append(all, page.Runs...), page.Next, page.Next != ""
	}
	if got := describe(all); got != ", 4 missed, 3 missed, 2 interrupted, 1 completed" {
		t.Errorf("pages: got %q", got)
	}

	if _, _, err := f.Start(ctx, f.grant(key(23)), false); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("a scheduler with a wrong clock: got %v", err)
	}
	f.now = midnight.Add(23 * time.Hour) // the member's is wrong too
	f.complete(t, key(23))
	want(5*time.Hour, "last overdue, 23 completed, 4 missed, 3 missed, 2 interrupted, 1 completed")
	f.Clear(ctx, "job", key(23))
	f.complete(t, key(4))
	want(5*time.Hour, "last, 4 completed, 3 missed, 2 interrupted, 1 completed")

	removed, err := f.RemoveJob(ctx, "job")
	if jobs, _ := f.Jobs(ctx, ""); !removed || err != nil || len(jobs) != 0 || !f.has(t, key(4)) {
		t.Errorf("got %v, %v and %v, want no job but its records", removed, err, jobs)
	}
}

func TestSchedulersThatDisagreeAreReported(t *testing.T) {
	f := newFixture()
	first := f.schedule(t, "0 2 * * *")
	f.now = f.now.Add(time.Hour)
	if j := f.schedule(t, "CRON_TZ=UTC 0 0 2 * * *"); j.Warning() != "" || !j.Since.Equal(first.Since) {
		t.Errorf("another spelling: got %+v", j)
	}
	const berlin = "CRON_TZ=Europe/Berlin 0 2 * * *"
	if j := f.schedule(t, berlin); !strings.Contains(j.Warning(), `had "0 2 * * *"`) {
		t.Errorf("got %+v, want a warning", j)
	}
	f.now = f.now.Add(50 * time.Hour)
	if j := f.schedule(t, berlin); j.Warning() != "" {
		t.Errorf("after the old schedule was not used: got %q", j.Warning())
	}
}

func TestEditingAScheduleRepeatsAndHidesNothing(t *testing.T) {
	f := newFixture()
	f.schedule(t, "0 2 * * *")
	f.now = f.now.Add(12 * time.Hour)
	for _, expr := range []string{"30 2 * * *", "0 1 * * *", "0 23 * * *"} {
		s, _ := runs.ParseSchedule(expr)
		j := f.schedule(t, expr)
		if got := runs.ScheduledKey(j.Due(s, f.now)); got != "2026-01-01T02:00:00Z" ||
			!j.Due(s, j.NextDue).Equal(j.NextDue) {
			t.Errorf("%q: %s is due, want the old time and then the next new one", expr, got)
		}
		if got := f.summary(t); got != "overdue, 2 missed" {
			t.Errorf("got %q, want the old schedule's missed time", got)
		}
	}
}

func TestEachNightRunsOnceWhenTheScheduleChanges(t *testing.T) {
	for name, tt := range map[string]struct{ calls, want string }{
		"earlier, and called late": {"1 03:00 0 3 * * *; 2 02:11 0 2 * * *; 2 03:00 0 2 * * *", "1 03:00, 2 02:00"},
		"later, on the same night": {"1 02:00 0 2 * * *; 1 02:39 30 2 * * *; 2 02:30 30 2 * * *", "1 02:00, 2 02:30"},
		"later, on the next night": {
			"1 02:00 0 2 * * *; 2 03:00 0 3 * * *; 3 03:00 0 3 * * *", "1 02:00, 2 02:00, 3 03:00",
		},
		"later, before that time": {
			"1 02:00 0 2 * * *; 1 03:00 0 4 * * *; 1 04:00 0 4 * * *; 2 04:00 0 4 * * *", "1 02:00, 2 04:00",
		},
		"later, twice": {
			"1 02:00 0 2 * * *; 1 02:10 0 3 * * *; 1 02:45 40 2 * * *; 1 02:50 0 5 * * *; 1 05:00 0 5 * * *; " +
				"2 05:00 0 5 * * *", "1 02:00, 2 05:00",
		},
		"later, past midnight": {
			"1 23:00 0 23 * * *; 1 23:30 0 1 * * *; 2 01:00 0 1 * * *; 3 01:00 0 1 * * *", "1 23:00, 3 01:00",
		},
		"an added time": {"1 02:00 0 2 * * *; 1 03:00 0 2,4 * * *; 1 04:00 0 2,4 * * *", "1 02:00, 1 04:00"},
		"less often":    {"3 02:00 0 2 * * *; 3 03:00 0 2 * * 0; 4 02:00 0 2 * * 0", "3 02:00, 4 02:00"},
		"removed and moved": {
			"1 02:00 0 2 * * *; 1 03:00 remove; 1 05:00 0 4 * * *; 2 04:00 0 4 * * *", "1 02:00, 2 04:00",
		},
		"moved and removed": {
			"1 02:00 0 2 * * *; 1 03:00 0 4 * * *; 1 03:30 remove; 1 04:00 0 4 * * *; 2 04:00 0 4 * * *",
			"1 02:00, 2 04:00",
		},
		"removed for days": {
			"1 02:00 0 2 * * *; 1 03:00 remove; 5 05:00 0 4 * * *; 6 04:00 0 4 * * *", "1 02:00, 5 04:00, 6 04:00",
		},
		"after a date key": {"1 02:00 once; 1 12:00 0 2 * * *; 2 02:00 0 2 * * *", "2 02:00"},
		"after an early date key": {
			"1 00:00 once; 1 01:00 0 2 * * *; 1 02:00 0 2 * * *; 2 02:00 0 2 * * *", "2 02:00",
		},
		"after a late date key": {"1 22:00 once; 1 22:10 remove; 1 23:00 0 2 * * *; 2 02:00 0 2 * * *", "2 02:00"},
		"after a date key, moved": {
			"1 00:00 once; 1 00:30 0 2 * * *; 1 08:00 0 1 * * *; 2 01:00 0 1 * * *", "2 01:00",
		},
		"later, and then earlier": {"1 02:00 0 2 * * *; 1 19:00 0 5 * * *; 2 04:00 0 3 * * *", "1 02:00, 2 03:00"},
		"another day":             {"2 02:00 0 2 * * *; 2 02:00 0 2 * * 1-5; 3 02:11 0 2 * * *", "2 02:00, 3 02:00"},
		"schedulers disagree": {
			"1 01:00 0 1 * * *; 1 02:00 0 2 * * *; 2 01:00 0 1 * * *; 2 02:00 0 2 * * *; 3 02:00 0 2 * * *",
			"1 01:00, 2 01:00, 3 02:00",
		},
	} {
		f := newFixture()
		var ran []string
		for call := range strings.SplitSeq(tt.calls, "; ") {
			f.now, _ = time.Parse("2006-01-2 15:04", "2026-01-"+call[:7])
			switch s, _ := runs.ParseSchedule(call[8:]); call[8:] {
			case "remove":
				f.RemoveJob(t.Context(), "job")
			case "once":
				f.complete(t, f.now.Format(time.DateOnly))
			default:
				if due := f.schedule(t, call[8:]).Due(s, f.now); f.complete(t, runs.ScheduledKey(due)) {
					ran = append(ran, due.Format("2 15:04"))
				}
			}
		}
		if f.now = f.now.Add(20 * time.Hour); strings.Join(ran, ", ") != tt.want ||
			strings.Contains(f.summary(t), "missed") {
			t.Errorf("%s: got %q and %q, want %s", name, ran, f.summary(t), tt.want)
		}
	}
}

func TestManualRunsDoNotCountForTheSchedule(t *testing.T) {
	f := newFixture()
	f.schedule(t, "0 2 * * *")
	f.now = f.now.Add(3 * time.Hour)
	for _, key := range []string{"2026-01-01", "20260101", runs.ScheduledKey(f.now)} {
		if _, _, err := f.Start(t.Context(), f.grant(key), false); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("key %q: got %v, want a refusal", key, err)
		}
	}
	if f.complete(t, "manual-fix"); f.summary(t) != "last overdue, 0 completed, 2 missed" {
		t.Errorf("got %q", f.summary(t))
	}
	f.complete(t, "2026-01-01T02:00:00Z")
	for i := range runs.MaxRecent {
		f.complete(t, fmt.Sprint(runs.ManualPrefix, i))
	}
	if got := f.summary(t); strings.Contains(got, "overdue") || strings.Contains(got, "missed") {
		t.Errorf("got %q", got)
	}
}

// failList makes the calls to the list of jobs fail: all of them, or only the writes.
func (f *fixture) failList(reads bool) {
	f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
		fails := strings.Contains(c.Key, "/jobs/") && (reads || c.Swap)
		return faulty.Fault{Kind: map[bool]faulty.Kind{true: faulty.Unreachable}[fails]}
	})
}

func TestNothingStartsWhileTheListFails(t *testing.T) {
	for _, reads := range []bool{false, true} {
		bubble.Test(t, func(t *testing.T) {
			f, ctx := newFixture(), t.Context()
			daily, _ := runs.ParseSchedule("@daily")
			h := f.grant("manual-1")
			f.failList(reads)
			for range 60 {
				time.Sleep(time.Second)
				f.now = f.now.Add(time.Second)
				_, scheduleErr := f.SetSchedule(ctx, "job", daily)
				if _, started, err := f.Start(ctx, h, true); started || err == nil || scheduleErr == nil {
					t.Fatalf("got %v, %v and %v, want two errors", started, err, scheduleErr)
				}
			}
			f.arbiter.SetPlan(nil)
			if r, started, err := f.Start(ctx, h, true); !started || r.Attempt != 1 {
				t.Errorf("got %+v and %v, want the first attempt", r, err)
			}
		})
	}
}

func TestUnlistedResultOfADateKeyCountsForTheSchedule(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	f.now = f.now.Add(2 * time.Hour)
	h := f.grant("2026-01-01")
	f.Start(ctx, h, false)
	f.failList(true)
	f.Finish(ctx, h, 1, runs.Result{})
	f.now = f.now.Add(listPatience)
	if _, err := f.Finish(ctx, h, 1, runs.Result{}); err != nil {
		t.Errorf("a recorded result still waits for the list: %v", err)
	}
	f.arbiter.SetPlan(nil)
	if f.schedule(t, "0 2 * * *"); f.complete(t, "2026-01-01T02:00:00Z") {
		t.Error("the night ran again")
	}
}

// failKey makes the calls to one register fail.
func (f *fixture) failKey(key string) {
	f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
		return faulty.Fault{Kind: map[bool]faulty.Kind{true: faulty.Unreachable}[c.Key == key]}
	})
}

// finishUnlisted completes a key whose holder dies between the record and the summary.
func (f *fixture) finishUnlisted(t *testing.T, key string, result runs.Result) {
	t.Helper()
	h := f.grant(key)
	f.Start(t.Context(), h, false)
	f.grant("")
	f.Jobs(t.Context(), "") // it stores the run as interrupted
	f.failList(true)        // and the mark
	if _, err := f.Finish(t.Context(), h, 1, result); !errors.Is(err, leases.ErrUnknownOutcome) {
		t.Fatalf("got %v, want a result that is not listed", err)
	}
	f.arbiter.SetPlan(nil)
}

func TestNextKeyListsAnUnlistedResult(t *testing.T) {
	f := newFixture()
	f.finishUnlisted(t, "2025-12-31T01:00:00Z", runs.Result{})
	f.complete(t, "2025-12-31T02:00:00Z")
	if got := f.summary(t); got != "last, 2 completed, 1 completed" {
		t.Errorf("got %q", got)
	}
}

func TestUnsavedRunsAreFoundWithoutTheSummary(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	recent := runs.ListRequest{Lease: "job", Key: runs.NoKey, Limit: runs.MaxPage, Recent: true}
	want := func(when, text string) {
		t.Helper()
		page, err := f.List(ctx, recent)
		var got string
		for _, r := range page.Runs {
			if r.Unsaved() {
				got += r.Key + ":" + r.Checkpoint + " "
			}
		}
		if err != nil || got != text {
			t.Errorf("%s: got %q, %v, want %q", when, got, err, text)
		}
	}
	for _, key := range []string{"a1", "a2", "b1"} {
		f.finishUnlisted(t, key, runs.Result{ExitCode: runs.ExitUnsaved, Checkpoint: key[:1]})
	}
	want("at once", "b1:b a2:a a1:a ")
	for i := range runs.MaxRecent + 1 {
		f.complete(t, fmt.Sprint("later", i))
	}
	want("after other keys", "b1:b a2:a ")

	bucket := f.bucketKey("job", bucketOf("a2"))
	if f.failKey(bucket); !errors.Is(second(f.List(ctx, recent)), leases.ErrUnavailable) {
		t.Error("the list succeeds without an unsaved run's record")
	}
	f.arbiter.SetPlan(nil)
	reg, _ := f.memory.Load(ctx, bucket)
	f.memory.CompareAndSwap(ctx, bucket, reg.Version, arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte("junk")})
	f.Clear(ctx, "job", "b1")
	want("with a damaged and a cleared record", "a2:a ")
	f.memory.Delete(bucket)
	want("with a deleted record", "a2:a ")
}

func TestUnsavedRunsAreFoundAfterTheMarkDropsThem(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	for i := range maxUnsaved + 1 {
		f.finishUnlisted(t, fmt.Sprint(i), runs.Result{ExitCode: runs.ExitUnsaved, Checkpoint: fmt.Sprint(i)})
	}
	f.completeMany(t, "later")
	f.memory.CompareAndSwap(ctx, f.bucketKey("job", bucketOf("unused")), 0,
		arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte("junk")})
	recent := runs.ListRequest{Lease: "job", Key: runs.NoKey, Limit: runs.MaxPage, Recent: true}
	page, err := f.List(ctx, recent)
	if got := slices.DeleteFunc(page.Runs, func(r runs.Run) bool { return !r.Unsaved() }); len(got) != maxUnsaved+1 {
		t.Errorf("got %d unsaved runs and %v, want %d", len(got), err, maxUnsaved+1)
	}
	f.now = f.now.Add(runs.DefaultRetention)
	if f.failKey(f.bucketKey("job", bucketOf("unused"))); second(f.List(ctx, recent)) != nil {
		t.Error("the list reads all records after they have expired")
	}
}

func TestUnsavedRunIsFoundAfterTheMarkIsLost(t *testing.T) {
	ctx, recent := t.Context(), runs.ListRequest{Lease: "job", Key: runs.NoKey, Limit: runs.MaxPage, Recent: true}
	replace := func(f *fixture, key string, data []byte) []byte {
		r, _ := f.read(ctx, key)
		r.write(ctx, data)
		return r.Data
	}
	damage := func(f *fixture) { replace(f, f.markKey("job"), []byte("junk")) }
	for name, lose := range map[string]func(*fixture){
		"damaged":                 damage,
		"damaged and overwritten": func(f *fixture) { damage(f); f.Clear(ctx, "job", "later0") },
		"deleted":                 func(f *fixture) { f.memory.Delete(f.markKey("job")); f.loadMark(ctx, "job"); f.wantAccepted(t) },
		"damaged while the record was too": func(f *fixture) {
			damage(f)
			bucket := f.bucketKey("job", bucketOf("unsaved"))
			data := replace(f, bucket, []byte("junk"))
			f.List(ctx, recent)
			replace(f, bucket, data)
		},
	} {
		f := newFixture()
		f.withFloors()
		f.finishUnlisted(t, "unsaved", runs.Result{ExitCode: runs.ExitUnsaved})
		f.completeMany(t, "later")
		lose(f)
		for _, when := range []string{"at first", "without a read of all records"} {
			if page, err := f.List(ctx, recent); !slices.ContainsFunc(page.Runs, runs.Run.Unsaved) {
				t.Errorf("%s, %s: got %v and no unsaved run", name, when, err)
			}
			f.failKey(f.bucketKey("job", bucketOf("unused")))
		}
	}
}

func TestUnsavedResultFitsTheRoomThatItsStartReserved(t *testing.T) {
	now := time.Now()
	r := runs.Run{Key: "key", Outcome: runs.Started, Attempt: 1, StartedAt: now}
	b := bucket{Records: []record{recordOf(r)}}
	b.set(r.Key, r, now, time.Hour)
	b.Lease = strings.Repeat("x", arbiter.MaxData-len(encode(b))-finishBytes) // it stands for the other records
	r.Outcome, r.FinishedAt, r.ExitCode, r.Checkpoint = runs.Completed, now, runs.ExitUnsaved, "dir"
	if b.set(r.Key, r, now, time.Hour); len(encode(b)) > arbiter.MaxData || !b.get(r.Key).Unsaved() {
		t.Errorf("got %v in %d bytes, want an unsaved run in %d", b.get(r.Key), len(encode(b)), arbiter.MaxData)
	}
}

func TestMarkGetsAnUnsavedRunAfterAFailedWrite(t *testing.T) {
	for _, holderDies := range []bool{false, true} {
		f, ctx := newFixture(), t.Context()
		h, unsaved := f.grant("key"), runs.Result{ExitCode: runs.ExitUnsaved}
		f.Start(ctx, h, false)
		if f.failKey(f.markKey("job")); !errors.Is(second(f.Finish(ctx, h, 1, unsaved)), leases.ErrUnknownOutcome) {
			t.Error("the result is confirmed without the mark")
		}
		if f.arbiter.SetPlan(nil); holderDies {
			f.complete(t, "next")
		} else {
			f.Finish(ctx, h, 1, unsaved)
		}
		if mark, err := f.loadMark(ctx, "job"); err != nil || len(mark.Unsaved) != 1 {
			t.Errorf("holder dies: %v: got %+v, %v, want the unsaved run", holderDies, mark.jobMark, err)
		}
	}
}

func second[T any](_ T, err error) error { return err }

func TestResultIsRetriedUntilItIsListed(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	h := f.grant("k")
	f.Start(ctx, h, false)
	f.failList(true)
	if _, err := f.Finish(ctx, h, 1, runs.Result{}); !errors.Is(err, leases.ErrUnknownOutcome) {
		t.Errorf("got %v, want an unknown outcome", err)
	}
	f.arbiter.SetPlan(nil)
	f.Start(ctx, f.grant("k"), false) // the holder has crashed, and the other site skips the key
	if got := f.summary(t); got != "last, 0 completed" {
		t.Errorf("got %q", got)
	}
}

func TestRecordedResultIsConfirmedWhileTheListHangs(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture()
		h := f.grant("k")
		f.Start(t.Context(), h, false)
		f.arbiter.SetPlan(func(c faulty.Call) (fault faulty.Fault) {
			if strings.Contains(c.Key, "/jobs/") {
				fault.Kind, fault.Before = faulty.Unreachable, func(ctx context.Context) { <-ctx.Done() }
			}
			return fault
		})
		f.Finish(t.Context(), h, 1, runs.Result{})
		f.now = f.now.Add(listPatience)
		try, cancel := context.WithTimeout(t.Context(), 8*time.Second) // as in the clients
		defer cancel()
		if _, err := f.Finish(try, h, 1, runs.Result{}); err != nil || try.Err() != nil {
			t.Errorf("got %v with the try's error %v, want a confirmation in time", err, try.Err())
		}
	})
}

func TestAThousandJobsAreDueAtOnce(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture()
		var calls atomic.Int64
		f.arbiter.SetPlan(func(faulty.Call) faulty.Fault {
			calls.Add(1)
			return faulty.Fault{Before: func(context.Context) { time.Sleep(100 * time.Millisecond) }}
		})
		members := []*Store{f.Store, New(f.cfg), New(f.cfg), New(f.cfg)}
		var all sync.WaitGroup
		for i := range 1000 {
			all.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), callTimeout)
				defer cancel()
				run := runs.Run{
					Key: "k", Outcome: runs.Completed, Token: 1, Attempt: 1, StartedAt: f.now, FinishedAt: f.now,
				}
				if err := members[i%4].summarize(ctx, fmt.Sprint("job", i), run, (*job).add); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		calls.Store(0)
		if jobs, err := f.Jobs(t.Context(), ""); len(jobs) != 1000 || calls.Load() != jobShards {
			t.Errorf("got %d jobs (%v) with %d reads", len(jobs), err, calls.Load())
		}
	})
}

func TestOneCallerDoesNotFailOrStarveAnother(t *testing.T) {
	type ruleKey struct{}
	daily, _ := runs.ParseSchedule("@daily")
	for name, call := range map[string]func(context.Context, *Store) error{
		"jobs": func(ctx context.Context, s *Store) error { _, err := s.Jobs(ctx, ""); return err },
		"runs": func(ctx context.Context, s *Store) error {
			_, err := s.List(ctx, runs.ListRequest{Lease: "job", Limit: 1})
			return err
		},
		"a shared write": func(ctx context.Context, s *Store) error {
			if ctx.Value(ruleKey{}) != nil {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, 15*time.Millisecond)
				defer cancel()
			}
			_, err := s.SetSchedule(ctx, "job", daily)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := newFixture()
				f.cfg.Rule = func(ctx context.Context) string { return fmt.Sprint(ctx.Value(ruleKey{})) }
				f.arbiter.SetPlan(func(faulty.Call) faulty.Fault {
					return faulty.Fault{Before: faulty.Delay(clock.NewRuntime(), 20*time.Millisecond)}
				})
				flood, stop := context.WithCancel(context.WithValue(t.Context(), ruleKey{}, "tenant"))
				var callers sync.WaitGroup
				defer callers.Wait()
				defer stop()
				for range 50 {
					callers.Go(func() {
						for ; flood.Err() == nil; time.Sleep(time.Millisecond) {
							_ = call(flood, f.Store)
						}
					})
				}
				for range 5 {
					time.Sleep(100 * time.Millisecond)
					ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
					if err := call(ctx, f.Store); err != nil {
						t.Error(err)
					}
					cancel()
				}
			})
		})
	}
}

func TestSomeListsSucceedUnderOverload(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture()
		f.arbiter.SetPlan(func(faulty.Call) faulty.Fault {
			return faulty.Fault{Before: faulty.Delay(clock.NewRuntime(), 200*time.Millisecond)}
		})
		var lists sync.WaitGroup
		var succeeded atomic.Int64
		for range 1200 { // for a minute, at four times the capacity
			lists.Go(func() {
				if _, err := f.Jobs(t.Context(), ""); err == nil {
					succeeded.Add(1)
				}
			})
			time.Sleep(50 * time.Millisecond)
		}
		if lists.Wait(); succeeded.Load() < 250 {
			t.Errorf("%d lists succeeded, want about 300", succeeded.Load())
		}
	})
}

func TestFullShardKeepsScheduledJobs(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	daily, _ := runs.ParseSchedule("@daily")
	var names []string
	for i := 0; len(names) < maxShardJobs+2; i++ {
		if name := fmt.Sprint(strings.Repeat("n", 500), i); shardOf(name) == 0 {
			names = append(names, name)
		}
	}
	var changes []*jobChange
	for i, name := range names[:maxShardJobs+1] {
		changes = append(changes, &jobChange{lease: name, apply: func(j *job) {
			if i > 0 {
				j.setSchedule(daily, f.now)
			}
			for n := range runs.MaxRecent {
				j.add(runs.Run{
					Key: fmt.Sprint(strings.Repeat("k", 120), n), Outcome: runs.Failed, Token: tokens.Token(n),
					StartedAt: f.now,
				})
			}
		}})
	}
	if err := f.writeShard(ctx, 0, changes); err != nil {
		t.Fatal(err)
	}
	if _, err := f.SetSchedule(ctx, names[maxShardJobs+1], daily); !errors.Is(err, leases.ErrExhausted) {
		t.Errorf("got %v, want a full list", err)
	}
	jobs, _ := f.Jobs(ctx, "")
	for _, j := range jobs {
		if len(jobs) != maxShardJobs || j.Schedule == "" || len(j.Recent) == 0 {
			t.Fatalf("got %d jobs, one with schedule %q and %d runs", len(jobs), j.Schedule, len(j.Recent))
		}
	}
}

func TestRuleCannotFillTheListOrEvictOthers(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	quota := &leases.Quota{Names: []leases.Pattern{"tenant/*"}, Percent: 25}
	f.cfg.Quota = func(_ context.Context, lease string) *leases.Quota {
		return map[bool]*leases.Quota{true: quota}[quota.Match(lease)]
	}
	n := 0
	next := func(prefix string) string {
		for n++; shardOf(fmt.Sprint(prefix, n)) != 0; {
			n++
		}
		return fmt.Sprint(prefix, n)
	}
	daily, _ := runs.ParseSchedule("@daily")
	f.summarize(ctx, next("other/"), runs.Run{Key: "k", Outcome: runs.Completed, Token: 1}, (*job).add)
	refused := 0
	for range maxShardJobs {
		f.summarize(ctx, next("tenant/"), runs.Run{Key: "k", Outcome: runs.Completed, Token: 2}, (*job).add)
		if _, err := f.SetSchedule(ctx, next("tenant/"), daily); errors.Is(err, leases.ErrExhausted) {
			refused++
		}
	}
	if u := f.QuotaUse(quota)[0]; refused != maxShardJobs*3/4 || u.Ratio() != 1 {
		t.Errorf("got %d refusals and the use %+v, want a quarter of the shard", refused, u)
	}
	_, err := f.SetSchedule(ctx, next("other/"), daily)
	if jobs, _ := f.Jobs(ctx, "other/"); err != nil || len(jobs) != 2 {
		t.Errorf("another rule: got %v and %d jobs, want its old and its new one", err, len(jobs))
	}
}

func TestDamagedListIsRebuilt(t *testing.T) {
	f := newFixture()
	shard, _ := f.loadShard(t.Context(), shardOf("job"))
	f.memory.CompareAndSwap(t.Context(), shard.key, 0, arbiter.Write{Data: []byte(`{"jobs":{"job":null},`)})
	if f.complete(t, "k"); f.summary(t) != "last, 0 completed" {
		t.Errorf("got %q", f.summary(t))
	}
}

func TestListOfALaterReleaseNeedsAnotherMember(t *testing.T) {
	f := newFixture()
	shard, _ := f.loadShard(t.Context(), shardOf("job"))
	f.memory.CompareAndSwap(t.Context(), shard.key, 0, arbiter.Write{Data: []byte(`{"format":999}`)})
	s, _ := runs.ParseSchedule("@daily")
	_, scheduleErr := f.SetSchedule(t.Context(), "job", s)
	_, _, startErr := f.Start(t.Context(), f.grant("k"), false)
	if !errors.Is(scheduleErr, leases.ErrUnavailable) || !errors.Is(startErr, leases.ErrUnavailable) {
		t.Errorf("got %v and %v, want transient errors", scheduleErr, startErr)
	}
}

func TestSummaryRestoresALostRecord(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	rollBack := func() {
		b, _ := f.load(ctx, "job", bucketOf("k"))
		f.memory.CompareAndSwap(ctx, b.key, b.register.Version,
			arbiter.Write{Data: encode(bucket{Format: format, Lease: "job"})})
	}
	f.complete(t, "k")
	if rollBack(); f.complete(t, "k") || !f.has(t, "k") {
		t.Error("the key ran again, or has no record")
	}
	rollBack()
	if _, err := f.Clear(ctx, "job", "k"); err != nil || !f.complete(t, "k") {
		t.Errorf("a cleared key did not run: %v", err)
	}
	f.Clear(ctx, "job", "k")
	f.Start(ctx, f.grant("k"), true)
	rollBack()
	if _, started, err := f.Start(ctx, f.grant("k"), true); started || err != nil {
		t.Errorf("an interrupted key that allows no retry: got %v, %v", started, err)
	}
}

func TestClearedTimeRunsAlthoughAnEarlierKeyCoveredIt(t *testing.T) {
	f := newFixture()
	f.complete(t, "2026-01-01")
	f.schedule(t, "@daily")
	key := runs.ScheduledKey(f.now)
	if f.complete(t, key) {
		t.Fatal("the day ran twice")
	}
	if _, err := f.Clear(t.Context(), "job", key); err != nil || !f.complete(t, key) {
		t.Errorf("the cleared key did not run: %v", err)
	}
}

func TestSkippedStartDoesNotUndoAClear(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	f.complete(t, "k")
	f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
		if shard, _ := f.memory.Load(ctx, fmt.Sprint("c/jobs/", shardOf("job"))); strings.Contains(string(shard.Data),
			`"k":"k"`) {
			return faulty.Fault{}
		}
		return faulty.Fault{Before: func(context.Context) { // the summary has changed, but not yet the record
			f.arbiter.SetPlan(nil)
			if f.complete(t, "k") {
				t.Error("the start came after the clear")
			}
		}}
	})
	if _, err := f.Clear(ctx, "job", "k"); err != nil || !f.complete(t, "k") {
		t.Errorf("the cleared key did not run: %v", err)
	}
}

func TestEachFailureOfTheListDelaysAStart(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture()
		f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
			return faulty.Fault{Kind: map[bool]faulty.Kind{true: faulty.Unreachable}[strings.Contains(c.Key, "/jobs/")]}
		})
		for night := range 2 { // another member serves the retry
			if _, _, err := f.Start(t.Context(), f.grant("k"), false); !errors.Is(err, leases.ErrUnavailable) {
				t.Errorf("night %d: got %v, want a wait for the list", night, err)
			}
			time.Sleep(24 * time.Hour)
		}
	})
}

func TestDateKeyDoesNotRepeatTheNightOfARemovedJob(t *testing.T) {
	f := newFixture()
	f.schedule(t, "0 2 * * *")
	f.now = f.now.Add(3 * time.Hour)
	f.complete(t, "2026-01-01T02:00:00Z")
	f.RemoveJob(t.Context(), "job")
	f.crowd(t)
	if _, _, err := f.Start(t.Context(), f.grant("2026-01-01"), false); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("got %v, want a refusal", err)
	}
	if f.now = f.now.Add(22 * time.Hour); !f.complete(t, "2026-01-02") {
		t.Error("the next night did not run")
	}
}

func TestEditedJobRefusesTimesThatStandForOthers(t *testing.T) {
	f := newFixture()
	f.schedule(t, "0 2 * * *")
	f.now = f.now.Add(27 * time.Hour)
	f.schedule(t, "0 4 * * *")
	f.now = f.now.Add(30 * time.Hour)
	for key, owed := range map[string]bool{
		"01T02": true, "01T04": false, "02T02": true, "02T04": false, "03T02": false, "03T04": true,
	} {
		if _, started, err := f.Start(t.Context(), f.grant("2026-01-"+key+":00:00Z"), false); started != owed {
			t.Errorf("%s: got %v, %v, want %v", key, started, err, owed)
		}
	}
}

func TestOldDateCoversOnlyItsOwnNight(t *testing.T) {
	f := newFixture()
	f.now = f.now.Add(12 * time.Hour)
	f.complete(t, "2025-12-20")
	f.schedule(t, "0 2 * * *")
	if f.complete(t, "2025-12-20T02:00:00Z") || !f.complete(t, "2026-01-01T02:00:00Z") {
		t.Error("the old night ran again, or the current one did not run")
	}
}

// crowd runs so many other jobs that "job" leaves the list if it may.
func (f *fixture) crowd(t *testing.T) {
	var changes []*jobChange
	for i := range maxShardJobs {
		changes = append(changes, &jobChange{lease: fmt.Sprint("other", i), apply: func(j *job) {
			j.add(runs.Run{Key: "k", Outcome: runs.Completed, Token: 1 << 40})
			j.setSchedule(parse("@daily"), f.now)
		}})
	}
	if err := f.writeShard(t.Context(), shardOf("job"), changes); err != nil {
		t.Fatal(err)
	}
}

func TestFirstScheduleSkipsANightThatTheListForgot(t *testing.T) {
	evict := func(t *testing.T, f *fixture) {
		f.crowd(t)
		f.writeShard(t.Context(), shardOf("job"), []*jobChange{{lease: "other0", apply: (*job).remove}})
	}
	deleteList := func(_ *testing.T, f *fixture) { f.memory.Delete(fmt.Sprint("c/jobs/", shardOf("job"))) }
	backfill := func(t *testing.T, f *fixture) {
		for i := range 2 * runs.MaxRecent {
			f.now = f.now.Add(time.Second)
			f.complete(t, fmt.Sprintf("2025-11-%02d", i+1))
		}
	}
	manual := func(t *testing.T, f *fixture) { f.complete(t, "manual-1") }
	slow := func(_ *testing.T, f *fixture) {
		f.arbiter.SetPlan(func(faulty.Call) faulty.Fault {
			return faulty.Fault{Before: func(context.Context) { time.Sleep(400 * time.Millisecond) }}
		})
	}
	for name, steps := range map[string][]func(*testing.T, *fixture){
		"evicted":                 {evict},
		"deleted":                 {deleteList},
		"listed again":            {deleteList, manual},
		"backfilled":              {backfill},
		"backfilled, and deleted": {backfill, deleteList},
		"deleted, on slow stores": {deleteList, slow},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := newFixture()
				f.now = f.now.Add(2 * time.Hour)
				f.complete(t, "2026-01-01")
				for _, step := range steps {
					step(t, f)
				}
				f.schedule(t, "0 2 * * *")
				if f.arbiter.SetPlan(nil); f.complete(t, "2026-01-01T02:00:00Z") {
					t.Error("the night ran again")
				}
				if f.now = f.now.Add(day); !f.complete(t, "2026-01-02T02:00:00Z") {
					t.Error("the next night did not run")
				}
			})
		})
	}
}

func TestStartRestoresAScheduleThatTheListLost(t *testing.T) {
	for _, tt := range []struct {
		name            string
		removed, manual bool
		later           time.Duration
		want            error
	}{
		{name: "scheduled", later: 3 * day, want: leases.ErrInvalid},
		{name: "after a manual run", manual: true, want: leases.ErrInvalid},
		{name: "just removed", removed: true, want: leases.ErrInvalid},
		{name: "removed earlier", removed: true, later: 3 * day},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture()
			f.now = f.now.Add(2 * time.Hour)
			f.schedule(t, "0 2 * * *")
			f.complete(t, "2026-01-01T02:00:00Z")
			if tt.removed {
				f.RemoveJob(t.Context(), "job")
			}
			f.memory.Delete(fmt.Sprint("c/jobs/", shardOf("job")))
			if f.now = f.now.Add(tt.later); tt.manual {
				f.complete(t, "manual-1")
			}
			if _, _, err := f.Start(t.Context(), f.grant("2026-01-01"), false); !errors.Is(err, tt.want) {
				t.Errorf("the start of a date returned %v, want %v", err, tt.want)
			}
			jobs, _ := f.Jobs(t.Context(), "")
			if scheduled := len(jobs) == 1 && jobs[0].Schedule != ""; scheduled == tt.removed {
				t.Errorf("the list is %v", jobs)
			}
		})
	}
}

func TestRestoringAJobDoesNotUndoItsRemoval(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	f.now = f.now.Add(2 * time.Hour)
	f.schedule(t, "0 2 * * *")
	f.complete(t, "2026-01-01T02:00:00Z")
	list := fmt.Sprint("c/jobs/", shardOf("job"))
	f.memory.Delete(list)
	f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
		if c.Swap && c.Key == list {
			f.arbiter.SetPlan(nil)
			if _, err := New(f.cfg).RemoveJob(ctx, "job"); err != nil {
				t.Error(err)
			}
		}
		return faulty.Fault{}
	})
	if _, _, err := f.Start(ctx, f.grant("2026-01-01"), false); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("a date key for the completed night: got %v, want a refusal", err)
	}
	if jobs, _ := f.Jobs(ctx, ""); len(jobs) != 0 {
		t.Fatalf("the removed job is listed: %+v", jobs)
	}
	if f.now = f.now.Add(day); !f.complete(t, "2026-01-02") {
		t.Error("the next night did not run")
	}
}

func TestRemovalOutlastsARestoreIntoAFullList(t *testing.T) {
	f, ctx := newFixture(), t.Context()
	f.now = f.now.Add(2 * time.Hour)
	f.schedule(t, "0 2 * * *")
	f.complete(t, "2026-01-01T02:00:00Z")
	list := fmt.Sprint("c/jobs/", shardOf("job"))
	f.memory.Delete(list)
	f.crowd(t)
	f.now = f.now.Add(day)
	f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
		if c.Swap && c.Key == list {
			f.arbiter.SetPlan(nil)
			if _, err := New(f.cfg).RemoveJob(ctx, "job"); err != nil {
				t.Error(err)
			}
		}
		return faulty.Fault{}
	})
	f.complete(t, "2026-01-02T02:00:00Z")
	if jobs, err := f.Jobs(ctx, "job"); err != nil || len(jobs) > 0 && jobs[0].Schedule != "" {
		t.Errorf("got %+v, %v, want no schedule", jobs, err)
	}
}

func TestRemovalNeedsNoRecords(t *testing.T) {
	const key = "2026-01-01T02:00:00Z"
	f, ctx := newFixture(), t.Context()
	f.now = f.now.Add(2 * time.Hour)
	f.schedule(t, "0 2 * * *")
	f.complete(t, key)
	f.memory.Delete(fmt.Sprint("c/jobs/", shardOf("job")))
	b, _ := f.load(ctx, "job", bucketOf(key))
	damage := arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte("xxx")}
	if err := f.memory.CompareAndSwap(ctx, b.key, b.register.Version, damage); err != nil {
		t.Fatal(err)
	}
	if _, err := f.RemoveJob(ctx, "job"); err != nil {
		t.Error(err)
	}
}

func TestLostJobReturnsToAFullList(t *testing.T) {
	for _, scheduleFirst := range []bool{false, true} {
		f := newFixture()
		f.cfg.Quota = func(context.Context, string) *leases.Quota {
			return &leases.Quota{Names: []leases.Pattern{"*"}, Percent: 25}
		}
		f.now = f.now.Add(2 * time.Hour)
		f.schedule(t, "0 2 * * *")
		f.complete(t, "2026-01-01T02:00:00Z")
		f.memory.Delete(fmt.Sprint("c/jobs/", shardOf("job")))
		f.crowd(t)
		if f.now = f.now.Add(day); scheduleFirst {
			f.schedule(t, "0 2 * * *")
		}
		if !f.complete(t, "2026-01-02T02:00:00Z") || f.complete(t, "2026-01-01T02:00:00Z") {
			t.Error("the next night did not run, or the last one ran again")
		}
		f.RemoveJob(t.Context(), "job")
		f.now = f.now.Add(2 * day)
		f.memory.Delete(fmt.Sprint("c/jobs/", shardOf("job")))
		f.crowd(t)
		if _, err := f.SetSchedule(t.Context(), "job", parse("0 2 * * *")); !errors.Is(err, leases.ErrExhausted) {
			t.Errorf("a removed job: got %v, want a full list", err)
		}
	}
}

func TestAnEditOutlastsTheList(t *testing.T) {
	f := newFixture()
	f.now = f.now.Add(23 * time.Hour)
	f.schedule(t, "0 23 * * *")
	f.complete(t, "2026-01-01T23:00:00Z")
	f.now = f.now.Add(30 * time.Minute)
	f.schedule(t, "0 1 * * *")
	f.memory.Delete(fmt.Sprint("c/jobs/", shardOf("job")))
	f.now = f.now.Add(90 * time.Minute)
	due := f.schedule(t, "0 1 * * *").Due(parse("0 1 * * *"), f.now)
	if f.complete(t, runs.ScheduledKey(due)) {
		t.Errorf("the night ran again as %v", due)
	}
}

func TestManyFirstSchedulesFinishOnSlowStores(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const jobs = 20
		f := newFixture()
		for i := range jobs {
			f.markStarted(t.Context(), fmt.Sprint("job", i))
		}
		f.arbiter.SetPlan(func(faulty.Call) faulty.Fault {
			return faulty.Fault{Before: func(context.Context) { time.Sleep(500 * time.Millisecond) }}
		})
		var scheduled sync.Map
		var requests sync.WaitGroup
		for range 60 { // each scheduler gives up on a request after 5 s, and sends another
			for i := range jobs {
				if _, done := scheduled.Load(i); done {
					continue
				}
				requests.Go(func() {
					if _, err := f.SetSchedule(t.Context(), fmt.Sprint("job", i), parse("@daily")); err == nil {
						scheduled.Store(i, true)
					}
				})
			}
			time.Sleep(5 * time.Second)
		}
		requests.Wait()
		if all, err := f.Jobs(t.Context(), ""); len(all) != jobs {
			t.Errorf("%d of %d jobs have a schedule (%v)", len(all), jobs, err)
		}
	})
}

// A start on slow stores takes several requests. The one that writes the record has no time to spare.
func TestStartIsRecordedBeforeItsJobIsMarked(t *testing.T) {
	f := newFixture()
	f.arbiter.SetPlan(func(c faulty.Call) faulty.Fault {
		fails := c.Swap && c.Key == f.markKey("job")
		return faulty.Fault{Kind: map[bool]faulty.Kind{true: faulty.Unreachable}[fails]}
	})
	h := f.grant("k")
	if _, started, err := f.Start(t.Context(), h, false); started || err == nil || !f.has(t, "k") {
		t.Fatalf("got %v, %v, want a record and an error", started, err)
	}
	f.arbiter.SetPlan(nil)
	_, started, err := f.Start(t.Context(), h, false)
	if _, mark, _ := f.loadJob(t.Context(), "job"); !started || !mark.exists() {
		t.Errorf("the retry started: %v, and marked the job: %v (%v)", started, mark.exists(), err)
	}
}

func TestWipedTableIsNotAnEmptyListOfJobs(t *testing.T) {
	f := newFixture()
	f.cfg.LostIn = func(context.Context) (uint32, error) { return 0, &arbiter.DamagedError{Deleted: true} }
	if jobs, err := f.Jobs(t.Context(), ""); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("got %v and %v, want an error", jobs, err)
	}
}
