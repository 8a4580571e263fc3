package nodetest

import (
	"context"
	"errors"
	"log"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/transport"
)

// dialWorker returns a client on the host "worker" that the history does not record, and a function that closes it.
func (c *Cluster) dialWorker(opts ...client.Option) (*client.Client, func()) {
	conn, err := transport.Dial(transport.DialConfig{Addrs: c.Addrs(), Network: c.Net.Host("worker")})
	if err != nil {
		c.t.Fatal(err)
	}
	worker := client.New(conn, opts...)
	return worker, func() {
		worker.Close(c.within(time.Minute))
		conn.Close()
	}
}

func TestRunRecordsSurviveTheLossOfEveryMember(t *testing.T) {
	explore(t, scenario{config: TwoSites(), cost: 3, run: func(c *Cluster) {
		lost, other := c.LeaderSite()
		c.place("worker", other)
		worker, closeWorker := c.dialWorker()
		defer closeWorker()
		var cancel context.CancelFunc // of the latest call
		once := func(
			key string, limit time.Duration, wantRan bool, wantErr error, work func(), opts ...client.LeaseOption,
		) {
			var ctx context.Context
			ctx, cancel = context.WithTimeout(context.Background(), limit)
			defer cancel()
			run, ran, err := worker.RunOnce(ctx, "billing", key,
				func(context.Context, runs.Run) error { work(); return wantErr }, opts...)
			if ran != wantRan || !errors.Is(err, wantErr) || err == nil && run.Outcome != runs.Completed {
				c.Violationf("%s: got %+v, %v, %v, want %v, %v", key, run, ran, err, wantRan, wantErr)
			}
		}
		nothing := func() {}
		time.Sleep(2 * defaults.OutageTimeout)

		c.CutArbiter(0, 1, 2, 3)
		once("monday", 20*time.Second, false, leases.ErrUnavailable, nothing)
		c.HealArbiter()
		c.CutArbiter(0)
		once("monday", time.Minute, true, nil, nothing)
		c.HealArbiter()
		once("canceled", time.Minute, true, context.Canceled, func() { cancel() })
		time.Sleep(2 * defaults.OutageTimeout)

		once("tuesday", time.Minute, true, nil, func() { c.KillSite(lost) })
		once("wednesday", time.Minute, true, nil, nothing)
		c.KillSite(other)
		for i := range c.Size() {
			c.Wipe(i)
			c.Restart(i)
		}
		for _, key := range []string{"monday", "tuesday", "wednesday"} {
			once(key, 5*time.Minute, false, nil, nothing)
		}
		once("canceled", time.Minute, false, runs.ErrNotRetried, nothing, client.NoRetry())
		once("canceled", time.Minute, true, nil, nothing)
	}})
}

func TestWorkThatReturnsNilUnderAValidLeaseIsCompleted(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, arbiterConfig())
		const ttl = 3 * time.Second
		for _, key := range []string{"canceled", "closed", "expired"} {
			var wantErr error
			worker, closeWorker := c.dialWorker(client.WithClock(faulty.NewClock(c.True)))
			ctx, cancel := context.WithCancel(t.Context())
			run, _, err := worker.RunOnce(ctx, "billing", key, func(work context.Context, _ runs.Run) error {
				switch key {
				case "canceled":
					cancel()
				case "closed":
					go worker.Close(c.within(time.Minute))
				case "expired":
					c.Partition([]string{"worker"}, []string{c.Host(0), c.Host(1), c.Host(2), c.Host(3)})
					defer c.HealAll()
					wantErr = leases.ErrLost
				}
				<-work.Done()
				time.Sleep(2 * ttl)
				return nil
			}, client.WithTTL(ttl))
			if !errors.Is(err, wantErr) || (run.Outcome == runs.Completed) != (wantErr == nil) {
				t.Errorf("%s: got %+v and %v, want %v", key, run, err, wantErr)
			}
			cancel()
			closeWorker()
		}
	})
}

func TestCompletedKeyDoesNotRunAgainAfterRecovery(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	for _, lost := range []string{"", "shard/0000"} {
		bubble.Test(t, func(t *testing.T) {
			c := New(t, arbiterConfig())
			worker, closeWorker := c.dialWorker()
			defer closeWorker()
			once := func(key string, wantRan bool, wantErr error) {
				t.Helper()
				_, ran, err := worker.RunOnce(c.within(time.Minute), "billing", key,
					func(context.Context, runs.Run) error { return nil }, client.WithTTL(3*time.Second))
				if ran != wantRan || !errors.Is(err, wantErr) {
					t.Fatalf("%s lost, key %s: got %v, %v, want %v, %v", lost, key, ran, err, wantRan, wantErr)
				}
			}
			once("monday", true, nil)
			saved := c.Root()

			// The leader has not noticed the loss yet, and still confirms the lease.
			l, err := worker.Acquire(t.Context(), "billing", client.WithTTL(3*time.Second))
			if err != nil {
				t.Fatal(err)
			}
			keys, _ := c.arbiter.Keys(t.Context())
			for _, key := range keys {
				if strings.Contains(key, lost) {
					c.arbiter.Delete(key)
				}
			}
			hidden := clienthook.Of(worker)
			if _, started, err := hidden.StartRun(c.within(2*time.Second), l, "monday", runs.StartOptions{}); started {
				t.Fatalf("%s lost: a completed key started before the recovery (%v)", lost, err)
			}
			l.Release(c.within(time.Second))

			c.recoverArbiter(saved)
			if lost == "shard/0000" { // its record is intact
				once("monday", false, nil)
			} else {
				once("monday", false, runs.ErrPaused)
			}
			once("tuesday", false, runs.ErrPaused)
			wantStatus := func(paused bool) {
				t.Helper()
				time.Sleep(defaults.OutageTimeout)
				for i := range c.Size() {
					if got := c.Node(i).Status().Authority.RunsPaused; got != paused {
						t.Errorf("%s lost: node %d reports paused runs = %v", lost, i, got)
					}
				}
			}
			wantStatus(true)
			records, _ := worker.Runs()
			if got, err := records.Resume(c.within(time.Minute), ""); got.Since.IsZero() || err != nil {
				t.Errorf("%s lost: resuming returned %v, %v", lost, got, err)
			}
			wantStatus(false)
			once("tuesday", true, nil)
		})
	}
}

func TestRunOnceOutlastsArbiterOutages(t *testing.T) {
	large(t)
	bubble.Test(t, func(t *testing.T) {
		c := New(t, arbiterConfig())
		var logged strings.Builder
		worker, err := client.Dial(c.Addrs(), client.WithNetwork(c.Net.Host("worker")),
			client.WithClock(faulty.NewClock(c.True)),
			client.WithLogger(slog.New(slog.NewTextHandler(&logged, nil))))
		if err != nil {
			t.Fatal(err)
		}
		outage := func() {
			c.CutArbiter(0, 1, 2, 3)
			time.AfterFunc(45*time.Second, c.HealArbiter)
		}
		c.mustAcquire("other", "raises-the-ceiling", client.DefaultTTL)

		// The lease expires while the start waits for the arbiter.
		outage()
		time.AfterFunc(10*time.Second, func() {
			c.Partition([]string{"worker"}, []string{c.Host(0), c.Host(1), c.Host(2), c.Host(3)})
		})
		time.AfterFunc(40*time.Second, c.HealAll)
		calls := 0
		run, _, err := worker.RunOnce(c.within(5*time.Minute),
			"billing", "monday", func(context.Context, runs.Run) error {
				calls++
				outage()
				return nil
			})
		if calls != 1 || run.Outcome != runs.Completed || err != nil {
			t.Errorf("got %+v and %v after %d calls, want it completed after one", run, err, calls)
		}

		ctx, cancel := context.WithCancel(t.Context())
		_, _, err = worker.RunOnce(ctx, "billing", "tuesday", func(context.Context, runs.Run) error {
			c.CutArbiter(0, 1, 2, 3)
			time.AfterFunc(time.Second, cancel)
			return nil
		})
		if !errors.Is(err, context.Canceled) {
			t.Errorf("canceled while recording: got %v", err)
		}
		c.HealArbiter()
		worker.Close(c.within(time.Minute))
		for _, want := range []string{"lost the lease before", `retrying" op="record the result`} {
			if !strings.Contains(logged.String(), want) {
				t.Errorf("the log lacks %q:\n%s", want, &logged)
			}
		}
	})
}

func TestClientSaysWhatItWaitsFor(t *testing.T) {
	var logged strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&logged) // where slog.Default writes
	bubble.Test(t, func(t *testing.T) {
		c := New(t, Config{Nodes: 1})
		for _, addr := range []string{client.DefaultAddr, "elsewhere:7420"} {
			worker, err := client.Dial([]string{addr}, client.WithNetwork(c.Net.Host("worker")),
				client.WithClock(faulty.NewClock(c.True)))
			if err != nil {
				t.Fatal(err)
			}
			_, _ = worker.Acquire(c.within(30*time.Second), "job")
			worker.Close(c.within(time.Minute))
		}
	})
	if got := logged.String(); strings.Count(got, "\n") != 2 ||
		strings.Count(got, "WARN waiting for a coordd node") != 2 || strings.Count(got, "coordd dev") != 1 {
		t.Errorf("got %q, want one warning for each client, and coordd dev for the default address", got)
	}
}

func TestFirstRunOnSlowStores(t *testing.T) {
	cfg := ThreeClouds()
	for i := range cfg.Stores {
		cfg.Stores[i].Far = 150 * time.Millisecond // the limit of coordd arbiter check
	}
	explore(t, scenario{config: cfg, cost: 10, oneStore: true, run: func(c *Cluster) {
		_, other := c.LeaderSite()
		c.place("worker", other)
		worker, closeWorker := c.dialWorker()
		defer closeWorker()
		l, err := worker.Acquire(c.within(time.Minute), "billing")
		if err != nil {
			c.t.Fatal(err)
		}
		ctx := c.within(21 * time.Second) // usually too little if each member got only its share of a try
		run, _, err := clienthook.Of(worker).StartRun(ctx, l, "monday", runs.StartOptions{})
		if err == nil {
			_, err = clienthook.Of(worker).FinishRun(ctx, l, run, runs.Result{})
		}
		if err != nil {
			c.Violationf("the run failed: %v", err)
		}
	}})
}
