package scheduler

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// This file is the contract between a Scheduler and the code that uses it. The scheduler chooses
// which key to run, such as a scheduled time, and when. A Worker runs it: coordd cron as a command,
// and client.Client.Cron as a Go function. They stop in different ways, so the scheduler also does
// its waiting through the worker.

// Client is the part of clienthook.Client that a scheduler uses.
type Client interface {
	// SetSchedule records a job's schedule, and returns the job. started is Config.Started.
	SetSchedule(ctx context.Context, name string, s *runs.Schedule, started time.Time) (runs.Job, error)

	// GetRun returns the record of a key's latest attempt, or zero if there is none. While the job is
	// paused, it may also return runs.ErrPaused.
	GetRun(ctx context.Context, name, key string) (runs.Run, error)

	// Runs returns the cluster's service for the remaining calls.
	Runs() (runs.Backend, error)
}

// Worker does a job's work, and decides when its scheduler stops. Only the goroutine of Scheduler.Run
// calls it.
type Worker interface {
	// Attempt acquires the job's lease, calls a.Start, does the work, records its result and releases
	// the lease.
	Attempt(ctx context.Context, a Attempt) Result

	// Connect tries to open the session that Attempt needs, unless it has done so before. An error ends
	// the scheduler.
	Connect(ctx context.Context) (connected bool, err error)

	// Wait calls f once, with a context that also ends if the worker is asked to stop.
	Wait(ctx context.Context, f func(context.Context))

	// Call is like Wait, for a request that retries until its context ends. It may end that context and
	// call f again, so that it can report a delay in between.
	Call(ctx context.Context, f func(context.Context) error) error

	// Stopping reports whether the worker has been asked to stop.
	Stopping() bool
}

// Attempt asks a worker to run one key.
type Attempt struct {
	Key     string
	Trigger runs.Trigger  // the operator's request for this run, or zero if it is simply due
	Wait    time.Duration // how long to try for the lease and the start

	// Expired reports whether a later time has replaced this one. The worker must call it when the lease
	// is granted. After true, it releases the lease and returns Held.
	Expired func() bool

	// Start must be called under the lease, and may be repeated. It calls record unless the key must no
	// longer run, and has the same results. The worker does the work only if started is true.
	Start func(ctx context.Context, record StartFunc) (run runs.Run, started bool, err error)
}

// StartFunc asks the cluster to record a new attempt, as runs.Backend.Start does, with the worker's
// lease and key.
type StartFunc func(context.Context, runs.StartOptions) (run runs.Run, started bool, err error)

// Result is the end of an Attempt.
type Result struct {
	Outcome Outcome
	Run     runs.Run // from Attempt.Start; zero if that was not reached
	Err     error    // why the key is not completed; with Completed, nil or a problem to log
	Fatal   bool     // every attempt would end with Err, so the scheduler ends
}

// Outcome is how an Attempt ended.
type Outcome int

// The outcomes of an Attempt.
const (
	NotStarted  Outcome = iota // an error or a request to stop came before the work
	Held                       // another client held the lease throughout the wait
	Skipped                    // the key has a final outcome, or a later time is completed
	Completed                  // the work succeeded, and that is recorded
	Failed                     // the work ended with an error
	Interrupted                // the work was cut short, or its success is not recorded
)

// ran reports whether the work began.
func (o Outcome) ran() bool { return o == Completed || o == Failed || o == Interrupted }
