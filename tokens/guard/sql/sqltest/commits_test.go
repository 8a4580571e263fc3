package sqltest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

func TestLostCommitAppliesOnce(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		for fault, want := range map[guardtest.Fault]int{guardtest.DropResponse: 1, guardtest.DropRequest: 2} {
			b.scope = "scope-" + rand.Text()
			inj := new(guardtest.Injector)
			g := b.faultyGuard(t, &connector{injector: inj})
			ctx := b.withToken(t.Context(), base+1)
			if err := g.Claim(ctx); err != nil {
				t.Fatal(err)
			}
			inj.Plan(func(n int) guardtest.Fault {
				if n == 0 {
					return fault
				}
				return guardtest.Pass
			})
			before, calls := b.balance(t), 0
			err := g.WithinTx(ctx, nil, func(ctx context.Context, tx *sql.Tx) error {
				calls++
				return add(ctx, tx)
			})
			if err != nil || calls != want || b.balance(t) != before+1 {
				t.Errorf("fault %d: got %v, %d calls, balance +%d; want %d calls, balance +1",
					fault, err, calls, b.balance(t)-before, want)
			}
		}
	})
}

// lateCommit delays a COMMIT (or, if never is set, rolls it back) while the guard resolves its
// outcome. It returns an error if the guard misbehaves.
func (b *fixture) lateCommit(t *testing.T, m guardtest.Mutant, never bool) error {
	c := &connector{
		late: make(chan driver.Tx, 1), rewrite: mutant{Mutant: m, dialect: b.dialect, scope: b.scope}.rewrite,
	}
	g := b.faultyGuard(t, c)
	before := b.balance(t)
	var calls atomic.Int64
	errc := background(t, func() error {
		return g.WithinTx(b.withToken(t.Context(), base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
			if calls.Add(1) > 1 && m != guardtest.NoMutant {
				return nil // waiting for the first attempt's row lock would mask the bug
			}
			return add(ctx, tx)
		})
	})
	tx := <-c.late
	end := tx.Commit
	if never {
		end = tx.Rollback
	}
	select {
	case err := <-errc:
		return errors.Join(fmt.Errorf("returned while COMMIT was in flight, after %d calls: %w",
			calls.Load(), err), end())
	case <-time.After(blockedAfter):
	}
	if err := end(); err != nil {
		return err
	}
	want := int64(1)
	if never {
		want = 2
	}
	if err := await(t, errc); err != nil || calls.Load() != want || b.balance(t) != before+1 {
		return fmt.Errorf("got %v, %d calls, balance +%d; want %d calls, balance +1",
			err, calls.Load(), b.balance(t)-before, want)
	}
	return nil
}

func TestGuardWaitsForDelayedCommit(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		for _, never := range []bool{false, true} {
			if err := b.lateCommit(t, guardtest.NoMutant, never); err != nil {
				t.Errorf("rolled back = %v: %v", never, err)
			}
			b.scope += "x"
		}
	})
}

func TestUnlockedMarkerLookupIsDetected(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		if b.serial && b.dialect != sqlguard.PostgreSQL {
			t.Skip("the database locks reads implicitly")
		}
		b.wantDetected(t, func() error { return b.lateCommit(t, unlockedLookup, false) })
	})
}

func TestCancelDuringDelayedCommitIsErrUnknown(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		c := &connector{late: make(chan driver.Tx, 1)}
		g := b.faultyGuard(t, c)
		before := b.balance(t)
		ctx, cancel := context.WithCancel(b.withToken(t.Context(), base+1))
		defer cancel()
		errc := background(t, func() error { return g.WithinTx(ctx, nil, add) })
		tx := <-c.late
		select {
		case err := <-errc:
			t.Errorf("got %v while COMMIT was in flight", err)
		case <-time.After(blockedAfter):
			cancel()
			if err := await(t, errc); !errors.Is(err, guard.ErrUnknown) || !errors.Is(err, context.Canceled) {
				t.Errorf("got %v, want ErrUnknown and context.Canceled", err)
			}
		}
		if err := tx.Commit(); err != nil {
			t.Error(err)
		}
		if n := b.balance(t); n != before+1 {
			t.Errorf("balance increased by %d, want 1", n-before)
		}
	})
}

func TestDeferredConstraintIsNotUnknown(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		if b.dialect != sqlguard.PostgreSQL {
			t.Skip("the constraint is specific to PostgreSQL")
		}
		exec(t, b.db, "ALTER TABLE coordd_document ADD UNIQUE (data) DEFERRABLE INITIALLY DEFERRED")
		g, ctx := b.guard(t), b.withToken(t.Context(), base+1)
		first, second := g.Put(ctx, "a", []byte("same")), g.Put(ctx, "b", []byte("same"))
		if first != nil || second == nil || errors.Is(second, guard.ErrUnknown) {
			t.Errorf("got %v and %v, want success and a definite rejection", first, second)
		}
	})
}
