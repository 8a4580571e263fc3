package scheduler

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
)

// suspendedWorker is suspended for a long time while it waits for the lease. It is also its own clock.
type suspendedWorker struct {
	Worker
	now clock.Instant
}

func (w *suspendedWorker) Now() clock.Instant { return w.now }

func (w *suspendedWorker) Attempt(ctx context.Context, a Attempt) Result {
	w.now = w.now.Add(a.Wait + runs.MinRetention + time.Second)
	_, _, err := a.Start(ctx, func(context.Context, runs.StartOptions) (runs.Run, bool, error) {
		return runs.Run{}, true, nil
	})
	return Result{Err: err, Fatal: true}
}

// The key's record may have expired during a long suspend.
func TestStaleChoiceDoesNotStart(t *testing.T) {
	w := &suspendedWorker{}
	s := New(NewGroup(nil, leases.Owner{}), Config{
		Schedule: mustParse(t, "@hourly"), Worker: w, Clock: w, Infof: t.Logf,
	})

	if err := s.attempt(t.Context(), task{key: "k", triggered: true}); !errors.Is(err, errSuspended) {
		t.Errorf("got %v, want %v", err, errSuspended)
	}
}
