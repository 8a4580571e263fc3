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
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
)

// schedule sets the schedule as coordd cron does.
func (f *fixture) schedule(t *testing.T, expr string) runs.Job {
	t.Helper()
	j, err := f.SetSchedule(t.Context(), runs.ScheduleRequest{Lease: "job", Schedule: parse(expr), Continuous: true})
	if err != nil {
		t.Fatal(err)
	}
	return j
}

func daily(lease string) runs.ScheduleRequest {
	return runs.ScheduleRequest{Lease: lease, Schedule: parse("@daily")}
}

func (f *fixture) jobs(t *testing.T, prefix string) []runs.Job {
	t.Helper()
	list, err := f.Jobs(t.Context(), prefix)
	if err != nil {
		t.Fatal(err)
	}
	return list.Jobs
}

// list puts a completed run into the list of jobs.
func (s *Store) list(lease string, token tokens.Token) error {
	ctx, cancel := beginRequest(s.ctx)
	defer cancel()
	return s.updateList(ctx, listChange{lease: lease, run: runs.Run{Key: "k", Outcome: runs.Completed, Token: token}})
}

// summary describes the only job as its metrics and its runs' hours and outcomes.
func (f *fixture) summary(t *testing.T) string {
	t.Helper()
	registry := prometheus.NewRegistry()
	registry.MustRegister(f.Collector())
	families, err := registry.Gather()
	jobs := f.jobs(t, "")
	if err != nil || len(jobs) != 1 {
		t.Fatalf("got %v, %v", jobs, err)
	}
	var parts []string
	for _, family := range families {
		if name, ok := strings.CutPrefix(family.GetName(), "coordd_job_"); ok && !strings.Contains(name, "missed") &&
			name != "no_scheduler" && name != "state" && family.Metric[0].GetGauge().GetValue() > 0 {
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

// hoursAgo returns the key of the full hour n hours before the current one.
func (f *fixture) hoursAgo(n int) string {
	return runs.ScheduledKey(f.Store.now().Truncate(time.Hour).Add(time.Duration(-n) * time.Hour))
}

func TestRecentRunsShowTheLatestAttempt(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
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

	f.now = f.now.Add(time.Second)
	h := f.grant(f.hoursAgo(18))
	f.Start(ctx, h, runs.StartOptions{})
	f.now = f.now.Add(time.Minute)
	want("during a backfill", "last running", 0)
	f.Finish(ctx, h, 1, runs.Result{Failed: true, ExitCode: 3})
	want("after a failed backfill", "failing last", 0)
	f.complete(t, f.hoursAgo(18))
	want("after its retry", "last", 0)

	f.now = f.now.Add(time.Hour)
	h = f.grant(f.hoursAgo(0))
	f.Start(ctx, h, runs.StartOptions{})
	f.now = f.now.Add(20 * time.Hour)
	want("while a run hangs", "last overdue running", runs.MaxRecent-3)
	f.Finish(ctx, h, 1, runs.Result{Failed: true, ExitCode: 3})
	h = f.grant("manual-2")
	f.Start(ctx, h, runs.StartOptions{})
	f.Finish(ctx, h, 1, runs.Result{Failed: true, ExitCode: 3})
	f.complete(t, f.hoursAgo(40))
	want("after two failures and a backfill", "failing last overdue", runs.MaxRecent-3)
}

func TestJobSummary(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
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
	f.Start(ctx, h, runs.StartOptions{})
	want(80*time.Minute, "running, 1 started")
	f.Finish(ctx, h, 1, runs.Result{Failed: true, ExitCode: 3})
	want(80*time.Minute, "failing overdue, 1 failed")
	if jobs := f.jobs(t, "j"); jobs[0].Recent[0].ExitCode != 3 ||
		!jobs[0].NextDue.Equal(midnight.Add(2*time.Hour)) {
		t.Errorf("got %+v", jobs)
	}
	f.complete(t, key(1))
	want(2*time.Hour, "last, 1 completed")
	f.Start(ctx, f.grant(key(2)), runs.StartOptions{})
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

	if _, _, err := f.Start(ctx, f.grant(key(23)), runs.StartOptions{}); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("a scheduler with a wrong clock: got %v", err)
	}
	f.now = midnight.Add(23 * time.Hour) // the member's is wrong too
	f.complete(t, key(23))
	want(5*time.Hour, "last overdue, 23 completed, 4 missed, 3 missed, 2 interrupted, 1 completed")
	f.Clear(ctx, "job", key(23))
	f.complete(t, key(4))
	want(5*time.Hour, "last, 23 cleared, 4 completed, 3 missed, 2 interrupted, 1 completed")

	removed, err := f.RemoveJob(ctx, "job", "")
	if jobs := f.jobs(t, ""); !removed || err != nil || len(jobs) != 0 || !f.has(t, key(4)) {
		t.Errorf("got %v, %v and %v, want no job but its records", removed, err, jobs)
	}
}

func TestSchedulersThatDisagreeAreReported(t *testing.T) {
	f := newFixture(t)
	first := f.schedule(t, "0 2 * * *")
	f.now = f.now.Add(time.Hour)
	if j := f.schedule(t, "CRON_TZ=UTC 0 0 2 * * *"); len(j.Warnings) > 0 || !j.Since.Equal(first.Since) {
		t.Errorf("another spelling: got %+v", j)
	}
	const berlin = "CRON_TZ=Europe/Berlin 0 2 * * *"
	if j := f.schedule(t, berlin); strings.Contains(fmt.Sprint(j.Warnings), "until recently") {
		t.Errorf("got %q, although heartbeats show whether these schedulers differ", j.Warnings)
	}
	call := runs.ScheduleRequest{Lease: "job", Schedule: parse(berlin), Site: "external"}
	if j, err := f.SetSchedule(t.Context(), call); !strings.Contains(fmt.Sprint(j.Warnings), "several expressions") {
		t.Errorf("got %+v, %v, want a warning", j, err)
	}
	f.now = f.now.Add(10 * time.Minute)
	if j := f.schedule(t, berlin); len(j.Warnings) > 0 || len(f.jobs(t, "")[0].Warnings) != 1 {
		t.Errorf("got %q, want the warning only in the list", j.Warnings)
	}
	f.now = f.now.Add(50 * time.Hour)
	if j := f.jobs(t, "")[0]; len(j.Warnings) > 0 {
		t.Errorf("after the old schedule was not used: got %q", j.Warnings)
	}
}

func TestEachNightRunsOnceWhenTheScheduleChanges(t *testing.T) {
	for name, tt := range map[string]struct{ calls, want string }{
		"earlier, and called late": {"1 03:00 0 3 * * *; 2 02:09 0 2 * * *; 2 03:00 0 2 * * *", "1 03:00, 2 02:00"},
		"earlier, in time":         {"1 03:00 0 3 * * *; 1 12:00 0 2 * * *; 2 02:00 0 2 * * *", "1 03:00, 2 02:00"},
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
		"removed for days": {
			"1 02:00 0 2 * * *; 1 03:00 remove; 5 05:00 0 4 * * *; 6 04:00 0 4 * * *", "1 02:00, 6 04:00",
		},
		"after a date key":          {"1 02:00 once; 1 12:00 0 2 * * *; 2 02:00 0 2 * * *", "2 02:00"},
		"on time after a backfill":  {"1 01:00 once; 1 02:01 0 2 * * *", "1 02:00"},
		"a first call within a day": {"2 01:00 0 2 1 * *", "1 02:00"},
		"a first call after a day":  {"2 03:00 0 2 1,3 * *; 2 03:10 0 2 1,3 * *; 3 02:00 0 2 1,3 * *", "3 02:00"},
		"earlier, after that time":  {"1 15:00 0 15 * * *; 2 12:00 0 7 * * *; 3 07:00 0 7 * * *", "1 15:00, 3 07:00"},
		"later, and then earlier":   {"1 02:00 0 2 * * *; 1 19:00 0 5 * * *; 2 03:00 0 3 * * *", "1 02:00, 2 03:00"},
		"another day":               {"2 02:00 0 2 * * *; 2 02:00 0 2 * * 1-5; 3 02:09 0 2 * * *", "2 02:00, 3 02:00"},
		"schedulers disagree, and call late": {
			"1 02:15 0 2 * * *; 1 04:15 0 4 * * *; 2 02:15 0 2 * * *; 2 04:15 0 4 * * *; 3 02:15 0 2 * * *",
			"1 02:00, 2 02:00, 3 02:00",
		},
		"schedulers disagree": {
			"1 01:00 0 1 * * *; 1 02:00 0 2 * * *; 2 01:00 0 1 * * *; 2 02:00 0 2 * * *; 3 02:00 0 2 * * *",
			"1 01:00, 2 01:00, 3 02:00",
		},
	} {
		f := newFixture(t)
		var ran []string
		for call := range strings.SplitSeq(tt.calls, "; ") {
			f.now, _ = time.Parse("2006-01-2 15:04", "2026-01-"+call[:7])
			switch s, _ := runs.ParseSchedule(call[8:]); call[8:] {
			case "remove":
				f.RemoveJob(t.Context(), "job", "")
			case "once":
				f.complete(t, f.now.Format(time.DateOnly))
			default:
				j, _ := f.SetSchedule(t.Context(), runs.ScheduleRequest{Lease: "job", Schedule: s})
				if key, _ := j.Key(s, f.now, f.now); key != "" && f.complete(t, key) {
					ran = append(ran, runs.ScheduledTime(key).Format("2 15:04"))
				}
			}
		}
		f.now = f.now.Add(20 * time.Hour)
		isMissed := func(r runs.Run) bool { return r.Outcome == runs.Missed && !r.Dropped }
		if j := f.jobs(t, "")[0]; strings.Join(ran, ", ") != tt.want || j.Overdue ||
			slices.ContainsFunc(j.Recent, isMissed) {
			t.Errorf("%s: got %q and %q, want %s", name, ran, f.summary(t), tt.want)
		}
	}
}

func TestManualRunsDoNotCountForTheSchedule(t *testing.T) {
	f := newFixture(t)
	f.schedule(t, "0 2 * * *")
	f.now = f.now.Add(3 * time.Hour)
	for _, key := range []string{"2026-01-01", "20260101", runs.ScheduledKey(f.now)} {
		if _, _, err := f.Start(t.Context(), f.grant(key), runs.StartOptions{}); !errors.Is(err, leases.ErrInvalid) {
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

func TestAThousandJobsAreDueAtOnce(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture(t)
		var calls atomic.Int64
		f.arbiter.SetPlan(func(faulty.Call) faulty.Fault {
			calls.Add(1)
			return faulty.Fault{Before: func(context.Context) { time.Sleep(100 * time.Millisecond) }}
		})
		members := []*Store{f.Store, New(t.Context(), f.cfg), New(t.Context(), f.cfg), New(t.Context(), f.cfg)}
		var all sync.WaitGroup
		for i := range 1000 {
			all.Go(func() {
				if err := members[i%4].list(fmt.Sprint("job", i), 1); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		calls.Store(0)
		if jobs := f.jobs(t, ""); len(jobs) != 1000 || calls.Load() != jobShards+1 {
			t.Errorf("got %d jobs with %d reads", len(jobs), calls.Load())
		}
	})
}

func TestOneCallerDoesNotFailOrStarveAnother(t *testing.T) {
	type ruleKey struct{}
	for name, call := range map[string]func(context.Context, *Store) error{
		"jobs": func(ctx context.Context, s *Store) error { _, err := s.Jobs(ctx, ""); return err },
		"runs": func(ctx context.Context, s *Store) error {
			_, err := s.List(ctx, runs.ListRequest{Lease: "job", Limit: runs.MaxPage})
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := newFixture(t)
				f.complete(t, "k")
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
		f := newFixture(t)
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
	f, ctx := newFixture(t), t.Context()
	var names []string
	for i := 0; len(names) < maxShardJobs+2; i++ {
		if name := fmt.Sprint(strings.Repeat("n", 500), i); shardOf(name) == 0 {
			names = append(names, name)
		}
	}
	var changes []listChange
	for i, name := range names[:maxShardJobs+1] {
		j := job{jobState: jobState{Revision: 1}}
		if i > 0 {
			j.set(daily(name), f.now, 0, f.cfg.Rules)
		}
		for n := range runs.MaxRecent {
			changes = append(changes, listChange{lease: name, job: j, run: runs.Run{
				Key: fmt.Sprint(strings.Repeat("k", 120), n), Outcome: runs.Failed, StartedAt: f.now,
			}})
		}
	}
	if _, err := f.writeShard(0, changes); err != nil {
		t.Fatal(err)
	}
	if _, err := f.SetSchedule(ctx, daily(names[maxShardJobs+1])); !errors.Is(err, leases.ErrExhausted) {
		t.Errorf("got %v, want a full list", err)
	}
	jobs := f.jobs(t, "")
	for _, j := range jobs {
		if len(jobs) != maxShardJobs || j.Schedule == "" || len(j.Recent) == 0 {
			t.Fatalf("got %d jobs, one with schedule %q and %d runs", len(jobs), j.Schedule, len(j.Recent))
		}
	}
}

func TestRuleCannotFillTheListOrEvictOthers(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	quota := &quotas.Quota{Names: []quotas.Pattern{"tenant/*"}, Percent: 25}
	f.cfg.Quota = func(_ context.Context, lease string) *quotas.Quota {
		return map[bool]*quotas.Quota{true: quota}[quota.Match(lease)]
	}
	n := 0
	next := func(prefix string) string {
		for n++; shardOf(fmt.Sprint(prefix, n)) != 0; {
			n++
		}
		return fmt.Sprint(prefix, n)
	}
	f.list(next("other/"), 1)
	refused := 0
	for range maxShardJobs {
		f.list(next("tenant/"), 2)
		if _, err := f.SetSchedule(ctx, daily(next("tenant/"))); errors.Is(err, leases.ErrExhausted) {
			refused++
		}
	}
	if u := f.QuotaUse(quota)[0]; refused != maxShardJobs*3/4 || u.Ratio() != 1 {
		t.Errorf("got %d refusals and the use %+v, want a quarter of the shard", refused, u)
	}
	_, err := f.SetSchedule(ctx, daily(next("other/")))
	if jobs := f.jobs(t, "other/"); err != nil || len(jobs) != 2 {
		t.Errorf("another rule: got %v and %d jobs, want its old and its new one", err, len(jobs))
	}
}

func TestDamagedListIsRebuilt(t *testing.T) {
	f := newFixture(t)
	shard, _ := f.loadShard(t.Context(), shardOf("job"))
	f.memory.CompareAndSwap(t.Context(), shard.key, 0, arbiter.Write{Data: []byte(`{"jobs":{"job":null},`)})
	if f.complete(t, "k"); f.summary(t) != "last, 0 completed" {
		t.Errorf("got %q", f.summary(t))
	}
}

func TestWipedTableIsNotAnEmptyListOfJobs(t *testing.T) {
	f := newFixture(t)
	f.cfg.Recovery = func(context.Context) (Recovery, error) { return Recovery{}, &arbiter.DamagedError{} }
	if jobs, err := f.Jobs(t.Context(), ""); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("got %v and %v, want an error", jobs, err)
	}
}

// hang makes the calls for some registers fail at their deadlines.
func (f *fixture) hang(prefix string) {
	f.arbiter.SetPlan(func(c faulty.Call) (fault faulty.Fault) {
		if strings.HasPrefix(c.Key, prefix) {
			fault.Kind, fault.Before = faulty.Unreachable, func(ctx context.Context) { <-ctx.Done() }
		}
		return fault
	})
}

func TestRunsDoNotDependOnTheList(t *testing.T) {
	for _, startIsListed := range []bool{false, true} {
		bubble.Test(t, func(t *testing.T) {
			f, ctx := newFixture(t), t.Context()
			f.schedule(t, "@hourly")
			f.now = f.now.Add(90 * time.Minute)
			if startIsListed {
				f.Start(ctx, f.grant(f.hoursAgo(0)), runs.StartOptions{})
			}
			f.hang("jobs/")
			first, second := f.complete(t, f.hoursAgo(0)), f.complete(t, f.hoursAgo(0))
			_, err := f.Clear(ctx, "job", f.hoursAgo(0))
			if err != nil || !first || second ||
				!f.complete(t, f.hoursAgo(0)) {
				t.Errorf("got %v, %v and %v, want a run before the clear and one after it", first, second, err)
			}
			time.Sleep(3 * listTimeout)
			f.arbiter.SetPlan(nil)
			page, _ := f.List(ctx, runs.ListRequest{Lease: "job", Limit: runs.MaxRecent})
			if got := f.summary(t) + describe(page.Runs); got != "last, 1 completed, 1 completed" {
				t.Errorf("got %q, want both listings to follow the record", got)
			}
		})
	}
}

func TestRecentRunsTakeAtMostTenReads(t *testing.T) {
	f := newFixture(t)
	f.recovery.Epoch = 1
	f.Resume(t.Context(), "")
	var reads atomic.Int32
	f.arbiter.SetPlan(func(faulty.Call) faulty.Fault { reads.Add(1); return faulty.Fault{} })
	for n := range 2 * runs.MaxRecent {
		reads.Store(1) // of the root register
		page, err := f.List(t.Context(), runs.ListRequest{Lease: "job", Limit: runs.MaxRecent})
		if len(page.Runs) != min(n, runs.MaxRecent) || (page.Next != "") != (n > runs.MaxRecent) || reads.Load() > 10 {
			t.Fatalf("of %d runs: got %+v and %v with %d reads", n, page, err, reads.Load())
		}
		f.now = f.now.Add(time.Hour)
		f.Start(t.Context(), f.grant(fmt.Sprint(n)), runs.StartOptions{})
	}
	f.RemoveJob(t.Context(), "job", "")
	f.complete(t, "again")
	if page, err := f.List(t.Context(), runs.ListRequest{Lease: "job", Limit: 5}); len(page.Runs) != 5 {
		t.Errorf("got %+v, %v, want also the runs that the list has lost", page, err)
	}
}

func TestDroppedTimeIsListedAndExplained(t *testing.T) {
	for earlier, want := range map[string]string{
		"": "it passed before", "0 15 * * *": "it passed before", "0 2 * * *": "would repeat the work of 2026-01-02T02",
	} {
		f := newFixture(t)
		if f.complete(t, "backfill"); earlier != "" {
			f.schedule(t, earlier)
		}
		f.now = f.now.Add(36 * time.Hour)
		j, _ := f.SetSchedule(t.Context(), runs.ScheduleRequest{Lease: "job", Schedule: parse("0 7 * * *")})
		r := f.jobs(t, "")[0].Recent[0]
		if !r.Dropped || r.Key != "2026-01-02T07:00:00Z" || !strings.Contains(fmt.Sprint(j.Warnings), want) {
			t.Errorf("after %q: got %v and %q, want a dropped time and %q", earlier, r, j.Warnings, want)
		}
	}
}

func TestNewJobDropsNoEarlierTime(t *testing.T) {
	for _, continuous := range []bool{false, true} {
		req := daily("job")
		req.Continuous = continuous
		if j, err := newFixture(t).SetSchedule(t.Context(), req); err != nil || len(j.Warnings)+len(j.Recent) > 0 {
			t.Errorf("got %+v, %v, want no warning and no missed time", j, err)
		}
	}
}
