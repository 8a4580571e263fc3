package sqltest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

// claimWaits returns an error unless a new holder's claim waits for an open transaction.
func (b *fixture) claimWaits(t *testing.T, older, newer *sqlguard.Guard) error {
	before := b.balance(t)
	opened, end := make(chan struct{}), make(chan struct{})
	writeDone := background(t, func() error {
		var once sync.Once
		return older.WithinTx(b.withToken(t.Context(), base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
			if err := add(ctx, tx); err != nil {
				return err
			}
			once.Do(func() { close(opened) })
			<-end
			return nil
		})
	})
	var once sync.Once
	finish := func() { once.Do(func() { close(end) }) }
	t.Cleanup(finish)
	select {
	case <-opened:
	case err := <-writeDone:
		return fmt.Errorf("the old holder's transaction did not open: %w", err)
	}
	claimed := background(t, func() error { return newer.Claim(b.withToken(t.Context(), base+2)) })
	var early bool
	select {
	case err := <-claimed:
		if err != nil {
			return err
		}
		early = true
	case <-time.After(blockedAfter):
	}
	finish()
	err := await(t, writeDone)
	if early && err == nil {
		return fmt.Errorf("the old holder committed after the new holder's claim returned")
	}
	if err != nil {
		return fmt.Errorf("the old holder's open transaction: %w", err)
	}
	if err := await(t, claimed); err != nil {
		return err
	}
	if err := older.WithinTx(b.withToken(t.Context(), base+1), nil, add); !errors.Is(err, guard.ErrStale) {
		return fmt.Errorf("the old holder's next transaction: got %w, want guard.ErrStale", err)
	}
	if n := b.balance(t); n != before+1 {
		return fmt.Errorf("balance is %d, want %d", n, before+1)
	}
	return nil
}

func TestClaimWaitsForOpenTransaction(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		if err := b.claimWaits(t, b.guard(t), b.guard(t)); err != nil {
			t.Error(err)
		}
	})
}

// PostgreSQL needs the lock even at SERIALIZABLE. SQLite and serializable MariaDB lock implicitly.
func TestUnlockedFenceIsDetected(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		if b.serial && b.dialect != sqlguard.PostgreSQL {
			t.Skip("the database locks reads implicitly")
		}
		b.wantDetected(t, func() error { return b.claimWaits(t, b.mutated(t, guardtest.UnlockedFence), b.guard(t)) })
	})
}

// A claim that timed out on a lock may still be applied later.
func TestTimedOutClaimDoesNotUndoNewerClaim(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		older := b.guard(t)
		opened, end := make(chan struct{}), make(chan struct{})
		writeDone := background(t, func() error {
			return older.WithinTx(b.withToken(t.Context(), base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
				close(opened)
				<-end
				return add(ctx, tx)
			})
		})
		<-opened
		ctx, cancel := context.WithTimeout(b.withToken(t.Context(), base+2), blockedAfter)
		defer cancel()
		if err := b.guard(t).Claim(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("blocked claim: got %v, want DeadlineExceeded", err)
		}
		close(end)
		if err := await(t, writeDone); err != nil {
			t.Errorf("the old holder: %v", err)
		}
		highest := b.guard(t)
		if err := highest.WithinTx(b.withToken(t.Context(), base+3), nil, add); err != nil {
			t.Errorf("the latest holder: %v", err)
		}
		for _, late := range []tokens.Token{base + 1, base + 2} {
			if err := b.guard(t).WithinTx(b.withToken(t.Context(), late), nil, add); !errors.Is(err, guard.ErrStale) {
				t.Errorf("token %v: got %v, want guard.ErrStale", late, err)
			}
		}
		if n := b.balance(t); n != 2 {
			t.Errorf("balance is %d, want 2", n)
		}
	})
}

// A claim is starved if starvedAt transactions start while it waits. The test stops at
// maxOvertakes.
const starvedAt, maxOvertakes = 80, 300

// overtaken claims while the old holder's transactions overlap continuously. It returns how many of
// them started before the claim returned.
func (b *fixture) overtaken(t *testing.T, older, newer *sqlguard.Guard) int64 {
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	// Long transactions leave the claim time to reach the server on a busy machine.
	hold := 50 * time.Millisecond
	if b.dialect == sqlguard.SQLite {
		hold = time.Millisecond // they run one at a time
	}
	var begun atomic.Int64
	var group sync.WaitGroup
	for i := range 8 {
		group.Go(func() {
			for ctx.Err() == nil {
				err := older.WithinTx(b.withToken(ctx, base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
					begun.Add(1)
					_, err := tx.ExecContext(ctx, b.rebind("DELETE FROM entry WHERE id = ?"), 1000+i)
					<-time.After(hold + time.Duration(i)*time.Millisecond)
					return err
				})
				if errors.Is(err, guard.ErrStale) {
					return
				}
				if err != nil && ctx.Err() == nil {
					t.Error(err)
					return
				}
			}
		})
	}
	defer group.Wait()
	for begun.Load() < 16 && ctx.Err() == nil {
		<-time.After(time.Millisecond)
	}
	if _, err := newer.HighestToken(ctx); err != nil { // connects
		t.Error(err)
	}
	before := begun.Load()
	claimed := background(t, func() error { return newer.Claim(b.withToken(ctx, base+2)) })
	for begun.Load()-before < maxOvertakes {
		select {
		case err := <-claimed:
			if err != nil {
				t.Error(err)
			}
			return begun.Load() - before
		case <-time.After(time.Millisecond):
		}
	}
	cancel()
	return maxOvertakes
}

func TestClaimIsNotStarved(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		n := b.overtaken(t, b.guard(t), b.guard(t))
		t.Logf("%d transactions started before the claim returned", n)
		if n >= starvedAt && b.dialect != sqlguard.SQLite { // SQLite's lock is not fair
			t.Error("the claim was starved by later transactions")
		}
	})
}

func TestClaimIsStarvedWithoutAdvisoryLock(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		if b.dialect != sqlguard.PostgreSQL {
			t.Skip("only PostgreSQL uses an advisory lock")
		}

		withoutLock := strings.NewReplacer("pg_advisory_xact_lock(", "abs(", "pg_advisory_xact_lock_shared(", "abs(")
		exec(t, b.db, withoutLock.Replace(sqlguard.Schema(b.dialect)))

		b.wantDetected(t, func() error {
			if n := b.overtaken(t, b.guard(t), b.guard(t)); n >= starvedAt {
				return fmt.Errorf("%d transactions started before the claim returned", n)
			}
			return nil
		})
	})
}

func TestClaimRequiresAutocommit(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		if b.dialect != sqlguard.MySQL {
			t.Skip("the database has no such setting")
		}
		b.source += "&autocommit=0"
		if err := b.guard(t).Claim(b.withToken(t.Context(), base+1)); !errors.Is(err, guard.ErrInvalid) {
			t.Errorf("got %v, want guard.ErrInvalid", err)
		}
		if token, err := sqlguard.New(b.db, b.dialect, b.scope).HighestToken(t.Context()); token != 0 || err != nil {
			t.Errorf("the fence is at %v (%v), want none", token, err)
		}
	})
}
