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

// A COMMIT without an answer is looked up: what was saved is not done again, and what was
// not saved is.
func TestLostCommit(t *testing.T) {
	onEach(t, func(t *testing.T, b *bench) {
		for fate, want := range map[guardtest.Fault]int{guardtest.DropResponse: 1, guardtest.DropRequest: 2} {
			b.scope = "scope-" + rand.Text()
			w := new(guardtest.Injector)
			g := b.over(t, &connector{wire: w})
			ctx := b.as(t.Context(), base+1)
			if err := g.Claim(ctx); err != nil {
				t.Fatal(err)
			}
			w.Plan(func(n int) guardtest.Fault {
				if n == 0 {
					return fate
				}
				return guardtest.Pass
			})
			before, calls := b.n(t), 0
			err := g.WithinTx(ctx, nil, func(ctx context.Context, tx *sql.Tx) error {
				calls++
				return add(ctx, tx)
			})
			if err != nil || calls != want || b.n(t) != before+1 {
				t.Errorf("fate %d: got %v, %d calls, the account has risen by %d; want %d calls, and 1", fate, err, calls, b.n(t)-before, want)
			}
		}
	})
}

// lateCommit has the COMMIT of a transaction come late, or never, while its caller looks
// what has come of it. It returns what is wrong.
func (b *bench) lateCommit(t *testing.T, m guardtest.Mutant, never bool) error {
	c := &connector{late: make(chan driver.Tx, 1), rewrite: mutant{Mutant: m, dialect: b.dialect, scope: b.scope}.rewrite}
	g := b.over(t, c)
	before := b.n(t)
	var calls atomic.Int64
	answer := background(t, func() error {
		return g.WithinTx(b.as(t.Context(), base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
			if calls.Add(1) > 1 && m != guardtest.NoMutant {
				return nil // a row that the first one still has would keep the fault from being seen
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
	case err := <-answer:
		return errors.Join(fmt.Errorf("the answer came while COMMIT was on its way, after %d calls: %w", calls.Load(), err), end())
	case <-time.After(grace):
	}
	if err := end(); err != nil {
		return err
	}
	want := int64(1)
	if never {
		want = 2
	}
	if err := answered(t, answer); err != nil || calls.Load() != want || b.n(t) != before+1 {
		return fmt.Errorf("got error %v, %d calls, the account has risen by %d; want %d calls, and 1", err, calls.Load(), b.n(t)-before, want)
	}
	return nil
}

func TestLateCommit(t *testing.T) {
	onEach(t, func(t *testing.T, b *bench) {
		for _, never := range []bool{false, true} {
			if err := b.lateCommit(t, guardtest.NoMutant, never); err != nil {
				t.Errorf("never: %v: %v", never, err)
			}
			b.scope += "x"
		}
	})
}

func TestLateCommitFindsLookWithoutLock(t *testing.T) {
	onEach(t, func(t *testing.T, b *bench) {
		if b.serial && b.dialect != sqlguard.PostgreSQL {
			t.Skip("the database locks what is read by itself")
		}
		b.found(t, func() error { return b.lateCommit(t, plainLook, false) })
	})
}

// Who cannot wait for the end of a COMMIT does not know what has come of it.
func TestLateCommitWithoutTime(t *testing.T) {
	onEach(t, func(t *testing.T, b *bench) {
		c := &connector{late: make(chan driver.Tx, 1)}
		g := b.over(t, c)
		before := b.n(t)
		ctx, cancel := context.WithCancel(b.as(t.Context(), base+1))
		defer cancel()
		answer := background(t, func() error { return g.WithinTx(ctx, nil, add) })
		tx := <-c.late
		select {
		case err := <-answer:
			t.Errorf("got %v while COMMIT was on its way", err)
		case <-time.After(grace):
			cancel()
			if err := answered(t, answer); !errors.Is(err, guard.ErrUnknown) || !errors.Is(err, context.Canceled) {
				t.Errorf("got %v, want both guard.ErrUnknown and the context's", err)
			}
		}
		if err := tx.Commit(); err != nil {
			t.Error(err)
		}
		if n := b.n(t); n != before+1 {
			t.Errorf("the account has risen by %d, want 1", n-before)
		}
	})
}
