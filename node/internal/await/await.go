// Package await waits for goroutines, Raft futures and proposals until a context ends.
package await

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// Group waits for group until ctx ends. what names the goroutines in the error.
func Group(ctx context.Context, group *sync.WaitGroup, what string) error {
	done := make(chan struct{})
	go func() { group.Wait(); close(done) }()
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("timed out waiting for %s to stop: %w", what, context.Cause(ctx))
	}
}

// Signal sends on c without blocking.
func Signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Future waits for f until ctx ends. No other goroutine may wait for f.
func Future(ctx context.Context, f raft.Future) error {
	done := make(chan error, 1)
	go func() { done <- f.Error() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Result returns a callback for one op and a function that waits for the callback's result.
func Result() (callback fsm.Callback, wait func(context.Context) (table.Result, error)) {
	type outcome struct {
		result table.Result
		err    error
	}

	done := make(chan outcome, 1)
	callback = func(r table.Result, err error) { done <- outcome{r, err} }
	wait = func(ctx context.Context) (table.Result, error) {
		select {
		case o := <-done:
			return o.result, o.err
		case <-ctx.Done():
			return table.Result{}, Unknown(ctx)
		}
	}
	return callback, wait
}

// Propose proposes op and waits for its result.
func Propose(ctx context.Context, p *fsm.Proposer, op table.Op) (table.Result, error) {
	callback, wait := Result()
	if err := p.Propose(op, callback); err != nil {
		return table.Result{}, err
	}
	return wait(ctx)
}

// CallContext returns a child of ctx that also ends, as unavailable, when the named node stops.
func CallContext(ctx, nodeCtx context.Context, name string) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(nodeCtx, func() { cancel(&leases.UnavailableError{Reason: name + " is stopping"}) })
	return ctx, func() { stop(); cancel(nil) }
}

// Half returns a child of ctx that has half of its remaining time.
func Half(ctx context.Context) (context.Context, context.CancelFunc) {
	if end, ok := ctx.Deadline(); ok {
		return context.WithTimeout(ctx, time.Until(end)/2)
	}
	return context.WithCancel(ctx)
}

// Unknown returns the error for a request whose context ended before its result was known. It
// matches leases.ErrUnknownOutcome and the context's cause.
func Unknown(ctx context.Context) error {
	cause := context.Cause(ctx)
	match := errors.Join(leases.ErrUnknownOutcome, cause)
	switch cause {
	case context.DeadlineExceeded:
		return errs.Errorf(match, "%v: timed out waiting for a response", leases.ErrUnknownOutcome)
	case context.Canceled:
		return errs.Errorf(match, "%v: canceled while waiting for a response", leases.ErrUnknownOutcome)
	}
	return errs.Errorf(match, "%v: no response: %v", leases.ErrUnknownOutcome, cause)
}
