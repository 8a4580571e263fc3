package cosmos

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"

	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/items"
)

// OperationError reports the operation that made a batch fail. Nothing was written, unless the
// returned error also matches guard.ErrUnknown.
type OperationError struct {
	// Index is the zero-based position among the caller's operations.
	Index int
	// StatusCode is the HTTP status, such as 404 (missing), 409 (exists) or 412 (ETag mismatch).
	StatusCode int
}

func (e *OperationError) Error() string {
	return fmt.Sprintf("batch operation %d failed: %d %s", e.Index, e.StatusCode, http.StatusText(e.StatusCode))
}

// status returns the status code, or 0 if e is nil.
func (e *OperationError) status() int {
	if e == nil {
		return 0
	}
	return e.StatusCode
}

// Batch claims the fence and atomically applies the operations that fill adds, provided that the
// fence still equals the token in ctx. fill can add up to 99 operations in the guard's partition.
// It may be called several times, and must not modify the fence document or call the guard. Batch
// is unavailable with PerDocument.
//
// Each batch stores its write ID in the fence and, unless Parallel is set, is conditional on the
// previous one. A delayed copy therefore cannot undo a later batch. After a lost response, Batch
// reads the fence to learn the outcome, and sends the request up to 6 times. If another process
// with the same token wrote first, it starts over, up to 100 times.
//
// It returns an *OperationError, guard.ErrBusy, guard.ErrUnknown, an error of Claim, or the
// service's error (for example, for too many operations). Only ErrUnknown means that the batch may
// have been applied.
func (g *Guard) Batch(ctx context.Context, fill func(*azcosmos.TransactionalBatch)) error {
	if g.Err == nil && g.store.fence == nil {
		return &guard.InvalidError{Field: "option", Value: "PerDocument", Want: "Partition, which Batch requires"}
	}
	if err := g.Claim(ctx); err != nil {
		return err
	}

	f, err := guard.From(ctx, g.Scope())
	if err != nil {
		return err
	}

	release, err := g.store.fence.lock(ctx)
	if err != nil {
		return err
	}
	defer release()
	var last error
	for n := range backoff.MaxConflicts {
		if err := backoff.Conflict(ctx, n, last); err != nil {
			return err
		}
		last = g.store.fence.attempt(ctx, f.Token, fill)
		if !errors.Is(last, errBatchConflict) {
			return last
		}
	}
	return fmt.Errorf("%w: batch for lease %q failed after %d attempts", guard.ErrBusy, g.Scope(), backoff.MaxConflicts)
}

// errBatchConflict means that another batch with the same token was applied first.
var errBatchConflict = errors.New("conflict with another batch")

// batch is one attempt of Batch. Its request is resent unchanged.
type batch struct {
	fence     *fence
	prev      state // expected state of the fence
	write     string
	request   azcosmos.TransactionalBatch
	uncertain bool // a copy may have been applied, or still may be
}

// attempt builds a batch and resends it until the outcome is known or the attempts run out.
func (f *fence) attempt(ctx context.Context, t tokens.Token, fill func(*azcosmos.TransactionalBatch)) error {
	prev, err := f.previous(ctx, t)
	if err != nil {
		return err
	}

	b := batch{fence: f, prev: prev, write: rand.Text()}
	if prev.token != t {
		b.prev.token = t
		return b.resolve(prev)
	}

	b.request = f.request(f.condition(prev, !f.parallel), b.write, fill)
	var last error
	for n := range backoff.MaxSends {
		if err := backoff.Resend(ctx, n, last); err != nil {
			return b.finalError(err)
		}
		var resend bool
		resend, last = b.send(ctx)
		if !resend {
			return last
		}
	}
	return b.finalError(fmt.Errorf("gave up after %d requests: %w", backoff.MaxSends, last))
}

// send sends the request once and reports whether to resend it.
func (b *batch) send(ctx context.Context) (resend bool, err error) {
	_, err = b.fence.execute(ctx, opBatch, state{b.prev.token, b.write}, b.request)
	_, failed := errors.AsType[*OperationError](err)
	retryable := errors.Is(err, guard.ErrBusy) || errors.Is(err, guard.ErrNotSent) && b.uncertain
	definite := failed || errors.Is(err, items.ErrRejected) || errors.Is(err, guard.ErrNotSent)
	retried := errors.Is(err, items.ErrRetried)
	switch {
	case err == nil:
		return false, nil
	case retryable && !retried:
		return true, err
	case definite && !retried:
		return false, b.finalError(err)
	}

	b.uncertain = b.uncertain || retried || !errors.Is(err, errMoved)
	return b.checkFence(ctx, err, failed)
}

// checkFence reads the fence to learn the outcome of a request that returned err. failed means that
// one of the caller's operations caused err.
func (b *batch) checkFence(ctx context.Context, err error, failed bool) (resend bool, _ error) {
	current, readErr := b.fence.fetch(ctx)
	switch {
	case readErr == nil && current.write == b.write:
		return false, nil
	case readErr != nil && b.uncertain && !b.fence.parallel:
		return true, fmt.Errorf("%w; cannot read the fence: %w", err, readErr)
	case readErr != nil:
		return false, b.finalError(fmt.Errorf("%w; cannot read the fence: %w", err, readErr))
	case b.uncertain && current == b.prev && !b.fence.parallel:
		return true, err
	case failed && current.token == b.prev.token:
		return false, b.finalError(err)
	}
	return false, b.resolve(current)
}

// resolve determines the batch's outcome from the current state of the fence.
func (b *batch) resolve(current state) error {
	scope := b.fence.store.scope
	token := b.prev.token
	switch {
	case current.write == b.write: // claims preserve the write ID
		return nil
	case current.token > token:
		return &guard.StaleError{Scope: scope, Offered: token, Seen: current.token, Unknown: b.uncertain}
	case current.token < token:
		return b.finalError(&guard.FenceLostError{Scope: scope, Claimed: token, Found: current.token})
	case b.uncertain:
		return fmt.Errorf("%w: no response to a batch for lease %q, and the fence does not show its result",
			guard.ErrUnknown, scope)
	}
	return errBatchConflict
}

// finalError adds ErrUnknown if a copy may have been applied, and removes sentinels that imply no
// effect.
func (b *batch) finalError(err error) error {
	if !b.uncertain {
		return err
	}
	if errors.Is(err, guard.ErrBusy) || errors.Is(err, guard.ErrNotSent) || errors.Is(err, items.ErrRejected) {
		err = errors.New(err.Error())
	}
	return fmt.Errorf("%w: batch for lease %q: %w", guard.ErrUnknown, b.fence.store.scope, err)
}
