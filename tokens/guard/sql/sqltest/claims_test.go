package sqltest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

// claimWaits has a newer holder claim while a transaction of the older one's is open. It
// returns what is wrong.
func (b *bench) claimWaits(t *testing.T, older, newer *sqlguard.Guard) error {
	before := b.n(t)
	opened, end := make(chan struct{}), make(chan struct{})
	wrote := background(t, func() error {
		var once sync.Once
		return older.WithinTx(b.as(t.Context(), base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
			if err := add(ctx, tx); err != nil {
				return err
			}
			once.Do(func() { close(opened) })
			<-end
			return nil
		})
	})
	var once sync.Once
	letEnd := func() { once.Do(func() { close(end) }) }
	t.Cleanup(letEnd)
	select {
	case <-opened:
	case err := <-wrote:
		return fmt.Errorf("the older one's transaction did not open: %w", err)
	}
	claimed := background(t, func() error { return newer.Claim(b.as(t.Context(), base+2)) })
	var early bool
	select {
	case err := <-claimed:
		if err != nil {
			return err
		}
		early = true
	case <-time.After(grace):
	}
	letEnd()
	err := answered(t, wrote)
	if early && err == nil {
		return fmt.Errorf("the older one's transaction was committed after the newer one's claim was answered")
	}
	if err != nil {
		return fmt.Errorf("the older one's transaction, which had begun before: %w", err)
	}
	if err := answered(t, claimed); err != nil {
		return err
	}
	if err := older.WithinTx(b.as(t.Context(), base+1), nil, add); !errors.Is(err, guard.ErrStale) {
		return fmt.Errorf("the older one's next transaction: got %w, want guard.ErrStale", err)
	}
	if n := b.n(t); n != before+1 {
		return fmt.Errorf("the account is at %d, want %d", n, before+1)
	}
	return nil
}

func TestClaimWaits(t *testing.T) {
	onEach(t, func(t *testing.T, b *bench) {
		if err := b.claimWaits(t, b.guard(t), b.guard(t)); err != nil {
			t.Error(err)
		}
	})
}

// A fence that is read without its lock is found by it, in PostgreSQL at SERIALIZABLE too.
// In SQLite and in MariaDB at SERIALIZABLE every transaction waits for what another reads
// or writes.
func TestClaimWaitsFindsPlainFence(t *testing.T) {
	onEach(t, func(t *testing.T, b *bench) {
		if b.serial && b.dialect != sqlguard.PostgreSQL {
			t.Skip("the database locks what is read by itself")
		}
		b.found(t, func() error { return b.claimWaits(t, b.mutated(t, guardtest.UnlockedFence), b.guard(t)) })
	})
}

// A claim that waits when its context ends may land afterwards; a newer one wins all the same.
func TestClaimHeldByALock(t *testing.T) {
	onEach(t, func(t *testing.T, b *bench) {
		older := b.guard(t)
		opened, end := make(chan struct{}), make(chan struct{})
		wrote := background(t, func() error {
			return older.WithinTx(b.as(t.Context(), base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
				close(opened)
				<-end
				return add(ctx, tx)
			})
		})
		<-opened
		ctx, cancel := context.WithTimeout(b.as(t.Context(), base+2), grace)
		defer cancel()
		if err := b.guard(t).Claim(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("a claim that has to wait: got %v, want the context's error", err)
		}
		close(end)
		if err := answered(t, wrote); err != nil {
			t.Errorf("the older one: %v", err)
		}
		newest := b.guard(t)
		if err := newest.WithinTx(b.as(t.Context(), base+3), nil, add); err != nil {
			t.Errorf("the newest one: %v", err)
		}
		for _, late := range []tokens.Token{base + 1, base + 2} {
			if err := b.guard(t).WithinTx(b.as(t.Context(), late), nil, add); !errors.Is(err, guard.ErrStale) {
				t.Errorf("token %v: got %v, want guard.ErrStale", late, err)
			}
		}
		if n := b.n(t); n != 2 {
			t.Errorf("the account is at %d, want 2", n)
		}
	})
}

// few transactions may begin while a claim waits, or is on its way. No more than many are made.
const few, many = 80, 300

// overtaken has a newer holder claim while the older one's transactions never leave the
// fence alone: each begins before another ends. It returns how many have begun before the
// claim was answered, at most many.
func (b *bench) overtaken(t *testing.T, older, newer *sqlguard.Guard) int64 {
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	var begun atomic.Int64
	var group sync.WaitGroup
	for i := range 8 {
		group.Go(func() {
			for ctx.Err() == nil {
				err := older.WithinTx(b.as(ctx, base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
					begun.Add(1)
					_, err := tx.ExecContext(ctx, b.numbered("DELETE FROM entry WHERE id = ?"), 1000+i)
					<-time.After(5 * time.Millisecond)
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
	claimed := background(t, func() error { return newer.Claim(b.as(ctx, base+2)) })
	for begun.Load()-before < many {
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
	return many
}

func TestClaimIsNotStarved(t *testing.T) {
	onEach(t, func(t *testing.T, b *bench) {
		n := b.overtaken(t, b.guard(t), b.guard(t))
		t.Logf("%d transactions of the older holder's began before the claim was answered", n)
		if n >= few && b.dialect != sqlguard.SQLite { // which has no queue
			t.Error("the claim has to wait for transactions that begin after it")
		}
	})
}

// Without its queue PostgreSQL lets others share a lock that somebody waits for.
func TestClaimIsStarvedWithoutQueue(t *testing.T) {
	onEach(t, func(t *testing.T, b *bench) {
		if b.dialect != sqlguard.PostgreSQL {
			t.Skip("the database has no such queue")
		}
		b.found(t, func() error {
			if n := b.overtaken(t, b.mutated(t, noGate), b.mutated(t, noGate)); n >= few {
				return fmt.Errorf("%d transactions began before the claim was answered", n)
			}
			return nil
		})
	})
}

// A claim that nobody commits is none.
func TestAutocommit(t *testing.T) {
	onEach(t, func(t *testing.T, b *bench) {
		if b.dialect != sqlguard.MySQL {
			t.Skip("the database has no such setting")
		}
		b.where += "&autocommit=0"
		if err := b.guard(t).Claim(b.as(t.Context(), base+1)); !errors.Is(err, guard.ErrInvalid) {
			t.Errorf("got %v, want guard.ErrInvalid", err)
		}
		if token, err := sqlguard.New(b.db, b.dialect, b.scope).HighestToken(t.Context()); token != 0 || err != nil {
			t.Errorf("the fence is at %v (%v), want none", token, err)
		}
	})
}
