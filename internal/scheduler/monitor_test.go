package scheduler

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// stuckJob is a cluster in which a job's records never change.
type stuckJob struct {
	Client
	backend stuckBackend
}

type stuckBackend struct {
	runs.Backend
	job runs.Job
	err error
}

func (s stuckJob) Runs() (runs.Backend, error) { return s.backend, nil }

func (stuckJob) GetRun(context.Context, string, string) (runs.Run, error) { return runs.Run{}, nil }

func (b stuckBackend) GetJob(context.Context, string) (runs.JobDetails, error) {
	return runs.JobDetails{Job: b.job}, b.err
}

func (stuckBackend) ClaimFailure(context.Context, runs.Claim) (bool, error) { return true, nil }

// The simulation's schedulers do not live long enough for these cases.
func TestDailyJobIsReportedLongBeforeItsNextTime(t *testing.T) {
	const key = "2000-01-01T00:00:00Z" // virtual time starts then
	for name, c := range map[string]struct {
		outcome runs.Outcome
		err     error
		want    string
	}{
		"no start":                {want: "job missed " + key},
		"no retry":                {outcome: runs.Interrupted, want: "job gave up on " + key + ": attempt 1 was interrupted"},
		"no access":               {err: leases.ErrDenied, want: fmt.Sprintf("job may have missed %s: %v", key, leases.ErrDenied)},
		"evicted":                 {outcome: runs.Evicted},
		"long run":                {outcome: runs.Started},
		"no need for the cluster": {outcome: runs.Completed, err: leases.ErrDenied},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				job := runs.Job{Lease: "job", Schedule: "@daily", Since: time.Now().Add(-time.Hour)}
				if c.outcome != "" {
					job.Recent = []runs.Run{{Key: key, Outcome: c.outcome, Attempt: 1, Token: 1}}
				}

				got := ""
				cfg := Config{
					Schedule: mustParse(t, job.Schedule), Policy: DefaultPolicy(), Timeout: time.Second, Warnf: t.Logf,
					OnFailure: func(_ context.Context, e Event) { got += e.Message("job", time.UTC) },
				}
				hooks := startHooks(t.Context(), cfg)
				m := startMonitor(t.Context(), stuckJob{backend: stuckBackend{job: job, err: c.err}}, cfg, hooks)
				m.observe(job, 0)

				time.Sleep(25 * time.Minute)
				m.stop()
				<-hooks.done
				if got != c.want {
					t.Errorf("got %q, want %q", got, c.want)
				}
			})
		})
	}
}

func TestFullHookQueueMergesFailures(t *testing.T) {
	hook := func(context.Context, Event) {}
	q := &hookQueue{cfg: Config{OnSuccess: hook, OnFailure: hook, Warnf: t.Logf}}
	for range maxQueuedHooks + 1 {
		q.add(Event{Run: runs.Run{Outcome: runs.Completed}})
		q.add(Event{Run: runs.Run{Outcome: runs.Missed}})
	}

	if len(q.events) != maxQueuedHooks || slices.ContainsFunc(q.events, Event.isSuccess) || !q.events[0].More {
		t.Errorf("got %+v, want only failures, of which the first stands for more", q.events)
	}
}
