package coorddtest_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/coorddtest"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func inRealAndVirtualTime(t *testing.T, test func(*testing.T)) {
	t.Run("real", test)
	t.Run("virtual", func(t *testing.T) { bubble.Test(t, test) })
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestNextHolderRestoresCheckpointAfterBreak(t *testing.T) {
	inRealAndVirtualTime(t, func(t *testing.T) {
		cluster := coorddtest.New(t)
		first, second := cluster.Client(), cluster.Client()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		for _, name := range []string{"nightly", "@accounts/1"} {
			lease, err := first.TryAcquire(ctx, name)
			must(t, err)
			saved, err := first.Checkpoint(ctx, lease)
			must(t, err)
			must(t, saved.Put(ctx, []byte("half")))

			cluster.Break(name)
			next, err := second.TryAcquire(ctx, name)
			must(t, err)
			<-lease.Done()
			if err := lease.Err(); !errors.Is(err, leases.ErrLost) {
				t.Errorf("%s: got %v, want a lost lease", name, err)
			}

			restored, err := second.Checkpoint(ctx, next)
			must(t, err)
			if got := string(restored.Data()); got != "half" {
				t.Errorf("%s: restored %q, want half", name, got)
			}
		}
	})
}

func TestKeyRunsOnce(t *testing.T) {
	inRealAndVirtualTime(t, func(t *testing.T) {
		cluster := coorddtest.New(t)
		work := func(context.Context, runs.Run) error { return nil }

		for _, want := range []bool{true, false} {
			_, ran, err := cluster.Client().RunOnce(t.Context(), "billing", "january", work)
			if err != nil || ran != want {
				t.Errorf("got ran = %v, %v, want %v", ran, err, want)
			}
		}
	})
}

// Virtual time shows every timer that the cluster waits for, whatever the machine's load.
func TestClusterStartsAndStopsWithoutWaiting(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		start := time.Now()
		t.Cleanup(func() {
			if took := time.Since(start); took > 20*time.Millisecond {
				t.Errorf("the test took %v", took)
			}
		})

		c := coorddtest.New(t).Client()
		for _, name := range []string{"nightly", "@accounts/1"} {
			lease, err := c.TryAcquire(t.Context(), name)
			must(t, err)
			_, err = c.Checkpoint(t.Context(), lease)
			must(t, err)
		}
		_, err := c.Publish(t.Context(), "stock", nil)
		must(t, err)
	})
}

func TestLeaseIsRenewedInVirtualTime(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cluster := coorddtest.New(t)
		lease, err := cluster.Client().TryAcquire(t.Context(), "nightly")
		must(t, err)
		deadline := lease.Deadline()

		time.Sleep(10 * time.Minute)
		must(t, lease.Err())
		if got := lease.Deadline().Sub(deadline); got < 9*time.Minute {
			t.Errorf("the deadline advanced by %v", got)
		}
		if !cluster.Node().Status().Serving {
			t.Error("the member is not serving")
		}
	})
}

// errorRecorder keeps an error instead of failing the test.
type errorRecorder struct {
	testing.TB
	message string
}

func (r *errorRecorder) Errorf(format string, args ...any) { r.message = fmt.Sprintf(format, args...) }

func TestBreakOfFreeLeaseFailsTheTest(t *testing.T) {
	r := &errorRecorder{TB: t}
	coorddtest.New(r).Break("nightly")
	if want := `coorddtest: break "nightly": lease is not held`; r.message != want {
		t.Errorf("got %q, want %q", r.message, want)
	}
}
