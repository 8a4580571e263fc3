package nodetest

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/coorddtest"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/transport"
)

// TestCronSimulation covers the choice of times and the operator's controls. These tests cover what is particular to
// a function, against real members.

const everyMinute = "* * * * *"

type cronFunc = func(context.Context, client.CronRun) error

// startCron schedules the job "job" for every minute. The channel gets the result of Cron.
func startCron(ctx context.Context, c *client.Client, f cronFunc, opts ...client.CronOption) <-chan error {
	ended := make(chan error, 1)
	go func() { ended <- c.Cron(ctx, "job", everyMinute, f, opts...) }()
	return ended
}

// sendRuns returns a function that succeeds, and sends its runs to the channel.
func sendRuns() (cronFunc, <-chan client.CronRun) {
	ran := make(chan client.CronRun, 100)
	return func(_ context.Context, r client.CronRun) error {
		ran <- r
		return nil
	}, ran
}

func receiveWithin[T any](t *testing.T, limit time.Duration, c <-chan T) (value T) {
	t.Helper()

	select {
	case value = <-c:
	case <-time.After(limit):
		t.Fatalf("received nothing within %v", limit)
	}
	return value
}

func TestCronRetriesAndReportsEachKindOfFailure(t *testing.T) {
	for reason, fail := range map[string]func(context.Context) error{
		"other job: paused": func(context.Context) error { return fmt.Errorf("other job: %w", runs.ErrPaused) },
		"panic: no ledger":  func(context.Context) error { panic("no ledger") },
		"Goexit":            func(context.Context) error { runtime.Goexit(); return nil },
		"its limit of 3s":   func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() },
	} {
		bubble.Test(t, func(t *testing.T) {
			failures := make(chan string, 10)
			ended := startCron(t.Context(), coorddtest.New(t).Client(),
				func(ctx context.Context, _ client.CronRun) error { return fail(ctx) },
				client.WithRetries(1), client.WithRetryDelay(time.Second), client.WithAtMost(3*time.Second),
				client.OnFailure(func(_ context.Context, r client.CronRun, err error) {
					failures <- fmt.Sprintf("attempt %d: %v", r.Attempt, err)
					panic("the next failure must be reported too")
				}))
			t.Cleanup(func() { <-ended })

			for range 2 {
				got := receiveWithin(t, 90*time.Second, failures)
				if !strings.HasPrefix(got, "attempt 2:") || !strings.Contains(got, reason) {
					t.Errorf("got %q, want attempt 2 and %q", got, reason)
				}
			}
		})
	}
}

func TestCronStopsDuringARun(t *testing.T) {
	for name, c := range map[string]struct {
		opts        []client.CronOption
		close       bool // instead of canceling
		ignoresStop bool
		wantErr     error
		wantAfter   time.Duration
		wantAttempt uint32 // of the other replica's first run
	}{
		"drain": {wantAfter: 30 * time.Second, wantAttempt: 1},
		"short drain": {
			opts:    []client.CronOption{client.WithDrain(5 * time.Second)},
			wantErr: context.Canceled, wantAfter: 5 * time.Second, wantAttempt: 2,
		},
		"close": {close: true, wantErr: leases.ErrClosed, wantAttempt: 2},
		"close without a retry": {
			opts: []client.CronOption{client.NoRetry()}, close: true, wantErr: leases.ErrClosed, wantAttempt: 1,
		},
		"success after close": {
			close: true, ignoresStop: true, wantErr: leases.ErrClosed, wantAfter: 30 * time.Second, wantAttempt: 1,
		},
	} {
		bubble.Test(t, func(t *testing.T) {
			cluster := coorddtest.New(t)
			first := cluster.Client()
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()

			started := make(chan time.Time, 1)
			ended := startCron(ctx, first, func(ctx context.Context, _ client.CronRun) error {
				started <- time.Now()
				if c.ignoresStop {
					ctx = context.WithoutCancel(ctx)
				}
				select {
				case <-time.After(30 * time.Second):
					return nil
				case <-ctx.Done():
					return ctx.Err()
				}
			}, c.opts...)
			since := receiveWithin(t, 2*time.Minute, started)

			succeed, ran := sendRuns()
			otherEnded := startCron(t.Context(), cluster.Client(), succeed, c.opts...)
			t.Cleanup(func() { <-otherEnded })

			if c.close {
				limit, cancel := context.WithTimeout(ctx, time.Minute)
				defer cancel()
				_ = first.Close(limit) // the cluster checks the result
			} else {
				cancel()
			}

			err := receiveWithin(t, time.Minute, ended)
			if took := time.Since(since).Round(time.Second); !errors.Is(err, c.wantErr) || took != c.wantAfter {
				t.Errorf("%s: got %v after %v, want %v after %v", name, err, took, c.wantErr, c.wantAfter)
			}
			if next := receiveWithin(t, 2*time.Minute, ran); next.Attempt != c.wantAttempt {
				t.Errorf("%s: the other replica runs attempt %d, want %d", name, next.Attempt, c.wantAttempt)
			}
		})
	}
}

func TestCronResumesFromACheckpointAfterALostLease(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cluster := coorddtest.New(t)
		c := cluster.Client()

		restored := make(chan string, 10)
		ended := startCron(t.Context(), c, func(ctx context.Context, r client.CronRun) error {
			if fence, err := guard.From(ctx, "job"); err != nil || fence.Token != r.Token {
				t.Errorf("got the fence %v and %v, want token %v", fence, err, r.Token)
			}

			lease, _ := client.FromContext(ctx)
			checkpoint, err := c.Checkpoint(ctx, lease)
			if err != nil {
				return err
			}
			if r.Previous == runs.Interrupted {
				restored <- string(checkpoint.Data())
				return nil
			}

			err = checkpoint.Put(ctx, []byte("half"))
			cluster.Break("job")
			<-ctx.Done()
			return err // even nil must not complete the time
		})
		t.Cleanup(func() { <-ended })

		if got := receiveWithin(t, 2*time.Minute, restored); got != "half" {
			t.Errorf("restored %q, want half", got)
		}
	})
}

func TestCronOutlastsOutages(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, TwoSites())
		worker, closeWorker := c.dialWorker(client.WithClock(faulty.NewClock(c.True)))
		defer closeWorker()

		succeed, ran := sendRuns()
		c.CutArbiter(0, 1, 2, 3)
		ended := startCron(t.Context(), worker, succeed)
		t.Cleanup(func() { <-ended })
		time.Sleep(70 * time.Second)
		c.HealArbiter()
		first := receiveWithin(t, time.Minute, ran)

		time.Sleep(time.Second)
		for i := range c.Size() {
			c.Crash(i)
		}
		time.Sleep(3 * time.Minute)
		for i := range c.Size() {
			c.Restart(i)
		}
		if next := receiveWithin(t, 2*time.Minute, ran); !next.Time.After(first.Time) {
			t.Errorf("%v runs after %v", next.Time, first.Time)
		}
	})
}

func TestEmbeddedCronJobsHaveTheirSiteAndZone(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, TwoSites())
		site, _ := c.LeaderSite()
		member := c.Node(c.Leader())
		embedded := client.New(member, client.WithClock(faulty.NewClock(c.True)))
		defer embedded.Close(t.Context())

		succeed, ran := sendRuns()
		for _, name := range []string{"first", "second"} {
			go embedded.Cron(t.Context(), name, "CRON_TZ=Asia/Tokyo 0 2 * * *", succeed)
			time.Sleep(2 * runs.HeartbeatInterval)

			job, err := member.Runs().GetJob(t.Context(), name)
			if !slices.ContainsFunc(
				job.Sites,
				func(s runs.Site) bool { return s.Name == site && len(s.Schedulers) == 1 },
			) {
				t.Errorf("%s: got %+v and %v, want one scheduler at %s", name, job.Sites, err, site)
			}

			queued, err := member.Runs().Trigger(t.Context(), runs.TriggerRequest{Lease: name})
			if err != nil {
				t.Fatal(err)
			}
			r := receiveWithin(t, 15*time.Second, ran)
			if !r.Time.Equal(queued[0].At) || r.Time.Location().String() != "Asia/Tokyo" {
				t.Errorf("%s: got the time %v, want %v in Tokyo", name, r.Time, queued[0].At)
			}
		}
	})
}

// scheduleRefuser is a member that can be made to refuse schedules.
type scheduleRefuser struct {
	*node.Node
	refusing atomic.Bool
}

func (n *scheduleRefuser) Runs() runs.Backend { return refusedSchedules{n.Node.Runs(), &n.refusing} }

type refusedSchedules struct {
	runs.Backend
	refusing *atomic.Bool
}

func (b refusedSchedules) SetSchedule(ctx context.Context, req runs.ScheduleRequest) (runs.Job, error) {
	if b.refusing.Load() {
		return runs.Job{}, leases.ErrInvalid
	}
	return b.Backend.SetSchedule(ctx, req)
}

func TestCronEndsOnlyIfRefusedFromTheStart(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		member := &scheduleRefuser{Node: coorddtest.New(t).Node()}
		c := client.New(member, client.WithClock(clock.NewRuntime()))
		defer c.Close(t.Context())

		succeed, ran := sendRuns()
		wantRefusal := func(what string, opts ...client.CronOption) {
			t.Helper()
			err := receiveWithin(t, time.Second, startCron(t.Context(), c, succeed, opts...))
			if !errors.Is(err, leases.ErrInvalid) {
				t.Errorf("%s: got %v, want an invalid request", what, err)
			}
		}

		wantRefusal("retries", client.WithRetries(-1))
		wantRefusal("time limit", client.WithAtMost(0))
		wantRefusal("drain", client.WithDrain(-1))
		wantRefusal("TTL", client.WithTTL(1))
		wantRefusal("renewals", client.WithRenewals(1))
		member.refusing.Store(true)
		wantRefusal("the cluster")

		member.refusing.Store(false)
		startCron(t.Context(), c, succeed)
		time.Sleep(time.Second)
		wantRefusal("the same name")

		member.refusing.Store(true)
		time.Sleep(90 * time.Second)
		member.refusing.Store(false)
		receiveWithin(t, time.Minute, ran)
	})
}

func TestCronRetriesARunAfterADeployThatChangesTheSchedule(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cluster := coorddtest.New(t)

		old, stop := context.WithCancel(t.Context())
		defer stop()
		<-startCron(old, cluster.Client(), func(ctx context.Context, _ client.CronRun) error {
			stop()
			<-ctx.Done()
			return ctx.Err()
		}, client.WithDrain(0))

		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()

		succeed, ran := sendRuns()
		if err := cluster.Client().Cron(ctx, "job", "30 * * * *", succeed); err != nil {
			t.Fatal(err)
		}
		if r := receiveWithin(t, time.Second, ran); r.Attempt != 2 || len(ran) > 0 {
			t.Errorf("got attempt %d and %d more runs, want only attempt 2", r.Attempt, len(ran))
		}
	})
}

func TestCronDoesNotReportOldFailuresAfterARestart(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := coorddtest.New(t).Client()
		fail := func(context.Context, client.CronRun) error { return errors.New("no ledger") }

		reported := map[string]bool{}
		onFailure := client.OnFailure(func(_ context.Context, r client.CronRun, _ error) {
			if reported[r.Key] {
				t.Errorf("key %s is reported again", r.Key)
			}
			reported[r.Key] = true
		})

		// The first scheduler reports more failures than the cluster remembers.
		for _, lifetime := range []time.Duration{70 * time.Second, 10 * time.Second} {
			ctx, cancel := context.WithTimeout(t.Context(), lifetime)
			_ = c.Cron(ctx, "job", "* * * * * *", fail, client.WithCatchUp(100), onFailure)
			cancel()
		}

		if len(reported) < 75 {
			t.Errorf("got %d reports, want one for each second", len(reported))
		}
	})
}

// A scheduled function that got such an error would fail, and not be retried.
func TestSavesInProgressSurviveRestartsOfTheMembers(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cfg := TwoSites()
		cfg.SiteRoundTrip = 30 * time.Millisecond
		c := New(t, cfg)
		c.waitRedundant()

		c.place("app", "a")
		conn, err := transport.Dial(transport.DialConfig{Addrs: c.Addrs(), Network: c.Net.Host("app")})
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()

		app := client.New(conn, client.WithClock(clock.NewRuntime()))
		defer briefly(app.Close)

		var done atomic.Bool
		ended := make(chan error, 1)
		go func() {
			ended <- app.Run(t.Context(), "job", func(ctx context.Context) error {
				lease, _ := client.FromContext(ctx)
				checkpoint, err := app.Checkpoint(ctx, lease)
				for err == nil && !done.Load() {
					err = checkpoint.Put(ctx, []byte("progress"))
				}
				return err
			})
		}()

		for i := range cfg.Nodes {
			time.Sleep(4 * time.Second)
			c.Stop(i)
			c.Restart(i)
		}
		done.Store(true)

		if err := receiveWithin(t, time.Minute, ended); err != nil {
			t.Error(err)
		}
	})
}
