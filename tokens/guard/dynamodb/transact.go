package dynamodb

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/internal/retry/ddb"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/items"
)

const (
	// maxItems is DynamoDB's limit of 100, minus the fence check.
	maxItems = 99
	// retryTimeout stays within the 10 minutes for which DynamoDB deduplicates transactions.
	retryTimeout = 9 * time.Minute
)

// ConditionError reports that a condition of one of the caller's operations failed. Nothing was
// written, unless the returned error also matches guard.ErrUnknown.
type ConditionError struct {
	// Index is the zero-based position of the first failed operation in the call to Transact.
	Index int
	// Reason is DynamoDB's explanation. It includes the item if the operation requested it.
	Reason types.CancellationReason
	// Err is the SDK's *types.TransactionCanceledException.
	Err error
}

func (e *ConditionError) Error() string {
	return fmt.Sprintf("condition of operation %d failed: %v", e.Index, e.Err)
}

// Unwrap returns the SDK's error.
func (e *ConditionError) Unwrap() error { return e.Err }

// Transact claims the fence and atomically applies 1 to 99 operations, provided that the fence
// still equals the token in ctx. The operations can use any table in the account and region, and
// are not retained. Transact is unavailable with PerItem.
//
// It retries conflicts and throttling up to 100 times, then returns guard.ErrBusy. After a lost
// response it resends the same ClientRequestToken, so DynamoDB applies the transaction at most
// once. Other errors are a *ConditionError, those of Claim, and DynamoDB's own.
//
// Use your own conditions to cover two cases. A transaction that returned guard.ErrUnknown may
// still be applied after a later one with the same token. And if the machine is suspended for over
// 10 minutes between two attempts, DynamoDB no longer deduplicates them.
func (g *Guard) Transact(ctx context.Context, operations ...types.TransactWriteItem) error {
	if err := g.checkTransact(len(operations)); err != nil {
		return err
	}
	if err := g.Claim(ctx); err != nil {
		return err
	}

	f, err := guard.From(ctx, g.Scope())
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeoutCause(ctx, retryTimeout, fmt.Errorf("transaction timed out after %v",
		retryTimeout))
	defer cancel()
	t := transaction{guard: g, token: f.Token, in: &sdk.TransactWriteItemsInput{
		ClientRequestToken: aws.String(rand.Text()),
		TransactItems:      append([]types.TransactWriteItem{g.store.fenceCheck(f.Token)}, operations...),
	}}
	return t.run(ctx)
}

func (g *Guard) checkTransact(n int) error {
	switch {
	case g.Err != nil:
		return g.Err
	case !g.store.fenced:
		return guard.Invalidf("option", "PerItem", "a guard with a shared fence, which Transact requires")
	case n == 0 || n > maxItems:
		return guard.Invalidf("number of operations", n, "1 to %d", maxItems)
	}
	return nil
}

// transaction is one call of Transact.
type transaction struct {
	guard *Guard
	token tokens.Token
	in    *sdk.TransactWriteItemsInput
	lost  int // number of lost responses
}

// run resends the same request until the outcome is known or the attempts run out.
func (t *transaction) run(ctx context.Context) error {
	var last error
	for n := range backoff.MaxConflicts {
		if err := backoff.Conflict(ctx, n, last); err != nil {
			return t.finalError(err)
		}
		retryable, err := t.send(ctx)
		if !retryable || t.lost == backoff.MaxSends {
			return t.finalError(err)
		}
		last = errors.New(err.Error()) // keep only the text, so that a cancellation is not ErrBusy
	}
	return t.finalError(fmt.Errorf("%w: transaction for lease %q failed after %d attempts: %w",
		guard.ErrBusy, t.guard.Scope(), backoff.MaxConflicts, last))
}

// send makes one attempt and reports whether to retry.
func (t *transaction) send(ctx context.Context) (retryable bool, err error) {
	_, a := call(ctx, t.guard.store.client.TransactWriteItems, t.in)
	if a.err == nil {
		return false, nil
	}
	if a.outcome == ddb.Lost || a.retried {
		t.lost++
	}

	c, ok := errors.AsType[*types.TransactionCanceledException](a.err)
	if !ok || len(c.CancellationReasons) == 0 {
		return a.outcome == ddb.Lost || a.outcome == ddb.Busy || t.lost > 0 && a.outcome == ddb.Unsent, a.wrap()
	}
	if failed(c.CancellationReasons[0]) {
		return t.moved(ctx, c.CancellationReasons[0].Item)
	}

	for i, r := range c.CancellationReasons[1:] {
		if failed(r) {
			return false, &ConditionError{Index: i, Reason: r, Err: a.err}
		}
	}
	if anyBusy(c.CancellationReasons) {
		a.outcome = ddb.Busy
	}
	return a.outcome == ddb.Busy, a.wrap()
}

// moved handles a failed fence check. If the token is stale the outcome is certain: DynamoDB would
// have reported an applied copy as a success, and no copy can pass the fence now.
func (t *transaction) moved(ctx context.Context, found attributes) (retryable bool, err error) {
	if err := t.guard.store.moved(found); !errors.Is(err, items.ErrFenceMismatch) {
		return false, err
	}

	scope := t.guard.Scope()
	current, err := t.guard.HighestToken(ctx)
	switch {
	case errors.Is(err, guard.ErrFenceLost) || errors.Is(err, guard.ErrCorruptToken):
		return false, err
	case err == nil && current == t.token:
		return true, fmt.Errorf("%w: the fence of %q changed during the transaction", guard.ErrBusy, scope)
	}

	t.lost = 0
	return false, &guard.StaleError{Scope: scope, Offered: t.token, Seen: current}
}

// finalError adds ErrUnknown after a lost response, and removes sentinels that imply no effect.
func (t *transaction) finalError(err error) error {
	if t.lost == 0 || err == nil {
		return err
	}
	if errors.Is(err, guard.ErrBusy) || errors.Is(err, guard.ErrNotSent) || errors.Is(err, items.ErrRejected) {
		err = errors.New(err.Error())
	}
	return fmt.Errorf("%w: lost %d responses to a transaction for lease %q: %w",
		guard.ErrUnknown, t.lost, t.guard.Scope(), err)
}
