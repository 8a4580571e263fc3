package sqlguard

import (
	"context"
	_ "embed" // for postgresql.sql
	"fmt"
	"reflect"
	"strconv"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// postgresFence creates the fence table and the functions that programs in every language call.
//
//go:embed postgresql.sql
var postgresFence string

// SQLSTATE codes. The functions raise the first two.
const (
	stateStale         = "CD001"
	stateUnclaimed     = "CD002"
	stateNoTransaction = "25P01"
)

// Protect guards a PostgreSQL transaction that the caller has begun, with the token in ctx. Call
// g.Claim before the transaction begins, and Protect before its first statement. exec is the
// transaction's method for running a statement:
//
//	sqlguard.Protect(ctx, g, tx.ExecContext)                    // database/sql
//	sqlguard.Protect(ctx, g, tx.Exec)                           // pgx
//	sqlguard.Protect(ctx, g, tx.Statement.ConnPool.ExecContext) // GORM
//
// If it returns nil, a newer holder's claim waits for the transaction, and ends it after 10 s. g's
// IdleTimeout applies too. Otherwise, roll back.
//
// The error matches guard.ErrStale if a newer holder has claimed,
// guard.ErrFenceLost if the token has not been claimed, guard.ErrBusy if the transaction can be
// retried, and guard.ErrInvalid if exec is not in a transaction or g has another dialect.
//
// Unlike with WithinTx, retries are up to the caller, and the outcome of a COMMIT that gets no
// response stays unknown.
func Protect[R any](ctx context.Context, g *Guard, exec func(context.Context, string, ...any) (R, error)) error {
	if g.Err != nil {
		return g.Err
	}
	if g.dialect != PostgreSQL {
		return guard.Invalidf("dialect", g.dialect.String(), "PostgreSQL; use WithinTx with other databases")
	}

	holder, err := guard.From(ctx, g.Scope())
	if err != nil {
		return err
	}

	// A pool has the same method as a transaction, but would unlock the fence at once. LOCK fails
	// outside a transaction, and in this mode it blocks no reads or writes.
	_, err = exec(ctx, `LOCK TABLE coordd_fence IN ACCESS SHARE MODE`)
	if sqlState(err) == stateNoTransaction {
		return guard.Invalidf("exec", "outside a transaction", "the method of an open transaction")
	}
	if err != nil {
		return g.dialect.uncommitted(err)
	}

	_, err = exec(ctx, g.sql.share, g.Scope(), int64(holder.Token))
	if moved := g.asMoved(err, holder.Token); moved != nil {
		if !moved.stale {
			return fmt.Errorf("token is not claimed: call Claim before the transaction; if you did: %w", moved.Unwrap())
		}
		return moved.Unwrap()
	}
	if err != nil {
		return g.dialect.uncommitted(err)
	}

	return nil
}

// asMoved converts coordd_guard's rejection of t. It returns nil for any other error.
func (g *Guard) asMoved(err error, t tokens.Token) *movedError {
	state := sqlState(err)
	if state != stateStale && state != stateUnclaimed {
		return nil
	}

	current := tokens.Token(firstCode(err, numericDetail))
	return &movedError{scope: g.Scope(), offered: t, current: current, stale: state == stateStale}
}

// numericDetail returns the number in the Detail field of a pgx or lib/pq error, or 0.
func numericDetail(err error) int64 {
	v := reflect.Indirect(reflect.ValueOf(err))
	if v.Kind() != reflect.Struct {
		return 0
	}

	n, _ := strconv.ParseInt(v.FieldByName("Detail").String(), 10, 64)
	return n
}
