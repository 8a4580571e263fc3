package dynamodb

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/items"
)

const (
	// maxItems is what a transaction holds, 100, without the check of the fence.
	maxItems = 99
	// exact is shorter than the 10 minutes for which DynamoDB knows a transaction by its
	// ClientRequestToken, and answers its repetition without carrying it out again.
	exact = 9 * time.Minute
)

// ConditionError is a transaction that was refused for an item of the caller's. Nothing was
// written, unless the error is guard.ErrUnknown as well: then a copy of the transaction may
// still be under way.
type ConditionError struct {
	// Index is the item's among those that were given to Transact, from 0; the first, if
	// there are several.
	Index int
	// Reason is what DynamoDB says of it, with the item where that was asked for.
	Reason types.CancellationReason
	// Err is the SDK's *types.TransactionCanceledException.
	Err error
}

func (e *ConditionError) Error() string {
	return fmt.Sprintf("the condition of item %d was not met: %v", e.Index, e.Err)
}

// Unwrap returns the SDK's error.
func (e *ConditionError) Unwrap() error { return e.Err }

// Transact carries out 1 to 99 operations of the caller's own, on any tables and items of
// the account and region, all or none, and only while the scope's fence is at ctx's token.
// It claims first, once per token. The operations belong to the caller again when it
// returns.
//
// A transaction that met another one, or was throttled, is sent again, up to 100 times;
// then ErrBusy. One whose answer was lost is sent again as it was, under the same
// ClientRequestToken, by which DynamoDB tells for 10 minutes whether it was carried out: so
// it is carried out once at most, and nil says that it was. What remains unknown is
// ErrUnknown: such a transaction may still be carried out after a later one of the same
// token, and undo it, unless a condition of the caller's own keeps it from that. Such a
// condition is also all that helps where the machine is suspended for longer than those 10
// minutes between two copies, and no newer holder has claimed meanwhile.
//
// Other errors: those of Claim; a *ConditionError; what DynamoDB refuses for another
// reason. Then nothing was written. There is no Transact with PerItem.
func (g *Guard) Transact(ctx context.Context, operations ...types.TransactWriteItem) error {
	if err := g.transactable(len(operations)); err != nil {
		return err
	}
	if err := g.Claim(ctx); err != nil {
		return err
	}
	f, err := guard.From(ctx, g.Scope())
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, exact, fmt.Errorf("DynamoDB tells a repetition for %v only", exact))
	defer cancel()
	t := transaction{guard: g, token: f.Token, in: &sdk.TransactWriteItemsInput{
		ClientRequestToken: aws.String(rand.Text()),
		TransactItems:      append([]types.TransactWriteItem{g.store.fenceIs(f.Token)}, operations...),
	}}
	return t.run(ctx)
}

func (g *Guard) transactable(n int) error {
	switch {
	case g.Err != nil:
		return g.Err
	case !g.store.fenced:
		return &guard.InvalidError{Field: "option", Value: "PerItem", Want: "a guard without it: Transact checks the scope's fence"}
	case n == 0 || n > maxItems:
		return &guard.InvalidError{Field: "number of operations", Value: strconv.Itoa(n), Want: fmt.Sprintf("1 to %d", maxItems)}
	}
	return nil
}

// transaction is one call of Transact.
type transaction struct {
	guard *Guard
	token tokens.Token
	in    *sdk.TransactWriteItemsInput
	lost  int // how many answers were
}

// run sends until it is certain what has come of it, always the same.
func (t *transaction) run(ctx context.Context) error {
	var last error
	for n := range backoff.MaxConflicts {
		if err := backoff.Conflict(ctx, n, last); err != nil {
			return t.unknown(err)
		}
		again, err := t.send(ctx)
		if !again || t.lost == backoff.MaxSends {
			return t.unknown(err)
		}
		last = errors.New(err.Error()) // that ctx ends while others are in the way is not their being in the way
	}
	return t.unknown(fmt.Errorf("%w: a transaction of %q, %d attempts, the last: %w", guard.ErrBusy, t.guard.Scope(), backoff.MaxConflicts, last))
}

// send sends once, and says whether to do so again.
func (t *transaction) send(ctx context.Context) (again bool, err error) {
	_, a := call(ctx, t.guard.store.client.TransactWriteItems, t.in)
	if a.err == nil {
		return false, nil
	}
	if a.fate == lost || a.repeated {
		t.lost++
	}
	c, ok := errors.AsType[*types.TransactionCanceledException](a.err)
	if !ok || len(c.CancellationReasons) == 0 {
		return a.fate == lost || a.fate == busy || t.lost > 0 && a.fate == unsent, a.told()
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
		a.fate = busy
	}
	return a.fate == busy, a.told()
}

// moved says where the fence is that a transaction was refused for. No copy of it was carried
// out: DynamoDB would have told so; and none will be any more.
func (t *transaction) moved(ctx context.Context, found attributes) (again bool, err error) {
	if err := t.guard.store.moved(found); !errors.Is(err, items.ErrFenceMismatch) {
		return false, err
	}
	scope := t.guard.Scope()
	now, err := t.guard.HighestToken(ctx)
	switch {
	case errors.Is(err, guard.ErrFenceLost) || errors.Is(err, guard.ErrCorruptToken):
		return false, err
	case err == nil && now == t.token:
		return true, fmt.Errorf("%w: the fence of %q moved and came back", guard.ErrBusy, scope)
	}
	t.lost = 0
	return false, &guard.StaleError{Scope: scope, Offered: t.token, Seen: now}
}

// unknown is err, as it is told after answers that were lost. What says that nothing was
// changed is then only its text.
func (t *transaction) unknown(err error) error {
	if t.lost == 0 || err == nil {
		return err
	}
	if errors.Is(err, guard.ErrBusy) || errors.Is(err, guard.ErrNotSent) || errors.Is(err, items.ErrRejected) {
		err = errors.New(err.Error())
	}
	return fmt.Errorf("%w: %d answers to a transaction of %q were lost: %w", guard.ErrUnknown, t.lost, t.guard.Scope(), err)
}
