// Package clienthook gives the coordd command and this module's tests the parts of package client
// that are not in its public API. The command needs them because it supervises a process instead of
// calling a function, so it takes the steps of Client.RunOnce one at a time.
//
// Package client assigns the variables during its initialization. They use the type any, because
// this package cannot import that one.
package clienthook

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
)

var (
	// Of returns the hidden methods of client, which must be a *client.Client.
	Of func(client any) Client

	// RenewErr returns why the last renewal of lease failed, or nil if it succeeded. lease must be a
	// *client.Lease. The client keeps retrying, so an error does not mean that the lease has ended.
	RenewErr func(lease any) error

	// OnLimit returns a client.LeaseOption that calls f when Acquire starts to wait for capacity or a
	// higher TTL ceiling. The error is leases.ErrExhausted or a *leases.CeilingError. f runs on the
	// goroutine that called Acquire.
	OnLimit func(f func(error)) any

	// SoleWriter returns a client.CheckpointOption. It declares that no other Checkpoint or process
	// writes the key with the same token, as after a new grant. Writes then never wait for a read; see
	// client.WithAnyRead.
	SoleWriter func() any
)

// Lease is a held *client.Lease.
type Lease interface {
	Name() string
	Token() tokens.Token
	Proof() leases.Proof
}

// Client has the hidden methods of a client.Client. It implements scheduler.Client, and is safe for
// concurrent use.
type Client interface {
	// StartRun records the start of an attempt for key. It reports whether the caller must do the work
	// and then call FinishRun. If not, the key is completed or there is an error, which matches
	// runs.ErrNotRetried if the options or an operator rule out an attempt. It retries until ctx ends.
	StartRun(ctx context.Context, l Lease, key string, o runs.StartOptions) (run runs.Run, started bool, err error)

	// AbandonRun tries to record that an attempt's work never began, so that it counts neither as
	// interrupted nor towards a limit. cause is the error of StartRun, which may have recorded the
	// start, or a later one. Do not call it if any work for key has begun under l. It takes up to 5s,
	// even after ctx has ended.
	//
	// It leaves a retry of an interrupted attempt unchanged, because that attempt may have done the work.
	AbandonRun(ctx context.Context, l Lease, key string, cause error)

	// FinishRun records the result of an attempt from StartRun. It retries until ctx ends, even if a
	// policy denies the call, because the work would otherwise be repeated.
	//
	// It fails with leases.ErrNotHeld if a later attempt has started.
	FinishRun(ctx context.Context, l Lease, run runs.Run, result runs.Result) (runs.Run, error)

	// GetRun returns the record of a key, which is zero if there is none. While the job is paused, it
	// also returns runs.ErrPaused, unless the key is completed, or its outcome is final and the pause is
	// manual. It retries transient failures until ctx ends.
	GetRun(ctx context.Context, name, key string) (runs.Run, error)

	// DueKey is the first step of Client.RunScheduled. It records the schedule, and returns the key that
	// was due at started, or "" (see runs.Job.Key). If this host's clock is ahead, it waits here, because
	// waiting under the lease would block the other schedulers. It retries transient failures until ctx
	// ends.
	DueKey(ctx context.Context, name string, s *runs.Schedule, started time.Time) (key string, _ runs.Job, _ error)

	// SetSchedule records a job's schedule for a scheduler that has waited for each of its times since
	// started, and returns the job. Such a scheduler must also call runs.Backend.Heartbeat. SetSchedule
	// retries transient failures until ctx ends.
	SetSchedule(ctx context.Context, name string, s *runs.Schedule, started time.Time) (runs.Job, error)

	// Runs is Client.Runs.
	Runs() (runs.Backend, error)

	// ConnectionErr returns why the client is not connected to the node that serves a lease name, or nil
	// if it is. It does not block, and serves to explain a long wait.
	ConnectionErr(name string) error
}
