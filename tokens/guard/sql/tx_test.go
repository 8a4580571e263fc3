package sqlguard

import (
	"context"
	"database/sql"
	"errors"
	"io"
	"strings"
	"sync"
	"testing"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/items"
)

func withToken(ctx context.Context, t tokens.Token) context.Context {
	return guard.With(ctx, guard.Fence{Scope: "s", Token: t})
}

func updateAccount(ctx context.Context, tx *sql.Tx) error {
	_, err := tx.ExecContext(ctx, "UPDATE account SET balance = 0")
	return err
}

func TestWithinTxStatementOrder(t *testing.T) {
	f := new(fake)
	g := f.open(t)
	if err := g.WithinTx(withToken(t.Context(), 5), nil, updateAccount); err != nil {
		t.Fatal(err)
	}
	// The claim precedes the transaction, which locks the fence first and writes the marker last.
	if got, want := f.log(), "READ CLAIM READ DELETE BEGIN SHARE UPDATE MARKER COMMIT"; got != want {
		t.Errorf("sent %s\nwant %s", got, want)
	}
	if _, err := g.Exec(withToken(t.Context(), 5), "UPDATE account SET balance = 0"); err != nil {
		t.Fatal(err)
	}
	if got, want := f.log(), "BEGIN SHARE UPDATE MARKER COMMIT"; !strings.HasSuffix(got, "COMMIT "+want) {
		t.Errorf("second call: sent %s\nwant it to add only %s", got, want)
	}
}

func TestWithinTxRetriesOnlyConflicts(t *testing.T) {
	for name, c := range map[string]struct {
		at    string // prefix of the statement to fail
		err   error
		times int
		calls int
		want  error
	}{
		"serialization":            {"UPDATE account", pgError("40001"), 3, 4, nil},
		"deadlock at the fence":    {"SELECT txid_current()", pgError("40P01"), 3, 1, nil},
		"at the marker":            {"INSERT INTO coordd_fence_write", pgError("40001"), 2, 3, nil},
		"at COMMIT":                {"COMMIT", pgError("40001"), 2, 3, nil},
		"endless conflicts":        {"COMMIT", pgError("40001"), 1000, backoff.MaxConflicts, guard.ErrBusy},
		"another error":            {"UPDATE account", pgError("23505"), 1, 1, pgError("23505")},
		"timeout":                  {"UPDATE account", pgError("57014"), 1, 1, pgError("57014")},
		"disconnect":               {"UPDATE account", io.ErrUnexpectedEOF, 1, 1, io.ErrUnexpectedEOF},
		"disconnect at the fence":  {"SELECT txid_current()", io.ErrUnexpectedEOF, 1, 0, guard.ErrNotSent},
		"disconnect at the marker": {"INSERT INTO coordd_fence_write", io.ErrUnexpectedEOF, 1, 1, guard.ErrNotSent},
		"disconnect at BEGIN":      {"BEGIN", io.ErrUnexpectedEOF, 1, 0, guard.ErrNotSent},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := &fake{fence: 5}
				f.fail = func(query string) error {
					if !strings.HasPrefix(query, c.at) || c.times == 0 {
						return nil
					}
					c.times--
					return c.err
				}
				calls := 0
				err := f.open(t).WithinTx(withToken(t.Context(), 5), nil, func(ctx context.Context, tx *sql.Tx) error {
					calls++
					return updateAccount(ctx, tx)
				})
				if !errors.Is(err, c.want) || errors.Is(err, guard.ErrUnknown) {
					t.Errorf("got %v, want %v", err, c.want)
				}
				if calls != c.calls {
					t.Errorf("the function was called %d times, want %d", calls, c.calls)
				}
			})
		})
	}
}

func TestReadsAreRetried(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, times := &fake{fence: 5}, 3
		f.fail = func(query string) error {
			if !strings.HasPrefix(query, "SELECT token") || times == 0 {
				return nil
			}
			times--
			return pgError("40001")
		}
		g := f.open(t)
		if highest, err := g.HighestToken(t.Context()); highest != 5 || err != nil {
			t.Errorf("got %v (%v), want 5", highest, err)
		}
		times = 1000
		if _, err := g.HighestToken(t.Context()); !errors.Is(err, guard.ErrBusy) {
			t.Errorf("endless conflicts: got %v, want guard.ErrBusy", err)
		}
	})
}

func TestLostCommitIsResolvedByMarker(t *testing.T) {
	disconnect := io.ErrUnexpectedEOF
	for name, c := range map[string]struct {
		commit []commit
		find   error // returned by each marker lookup
		calls  int
		want   []error
	}{
		"saved":     {commit: []commit{{err: disconnect, saved: true}}, calls: 1},
		"not saved": {commit: []commit{{err: disconnect}, {err: disconnect}}, calls: 3},
		"rejected": {
			commit: []commit{{err: pgError("23503")}}, calls: 1, want: []error{pgError("23503")},
		},
		"server shutdown": {commit: []commit{{err: pgError("57P01"), saved: true}}, calls: 1},
		"a newer claim": {
			commit: []commit{{err: disconnect, saved: true, raiseTo: 6}}, calls: 1,
			want: []error{guard.ErrStale, guard.ErrUnknown},
		},
		"not saved, then a newer claim": {
			commit: []commit{{err: disconnect, raiseTo: 6}}, calls: 1, want: []error{guard.ErrStale, guard.ErrUnknown},
		},
		"fence lowered": {
			commit: []commit{{err: disconnect, raiseTo: 4}}, calls: 1,
			want: []error{guard.ErrFenceLost, guard.ErrUnknown},
		},
		"lock timeout": {
			commit: []commit{{err: disconnect, saved: true}}, find: pgError("55P03"), calls: 1,
			want: []error{guard.ErrUnknown, disconnect},
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := &fake{fence: 5, commit: c.commit}
				f.fail = func(query string) error {
					if strings.HasSuffix(query, "FOR UPDATE OF f") {
						return c.find
					}
					return nil
				}
				calls := 0
				err := f.open(t).WithinTx(withToken(t.Context(), 5), nil, func(ctx context.Context, tx *sql.Tx) error {
					calls++
					return updateAccount(ctx, tx)
				})
				for _, want := range c.want {
					if !errors.Is(err, want) {
						t.Errorf("got %v, want %v", err, want)
					}
				}
				if c.want == nil && err != nil {
					t.Errorf("got %v", err)
				}
				if calls != c.calls {
					t.Errorf("the function was called %d times, want %d", calls, c.calls)
				}
			})
		})
	}
}

func TestLostCommitIsUnknownAfterCancel(t *testing.T) {
	ctx, cancel := context.WithCancel(withToken(t.Context(), 5))
	defer cancel()
	f := &fake{fence: 5, commit: []commit{{err: context.Canceled, saved: true}}}
	g := f.open(t)
	f.fail = func(query string) error {
		if query == "COMMIT" {
			cancel()
		}
		return nil
	}
	if err := g.WithinTx(ctx, nil, updateAccount); !errors.Is(err, guard.ErrUnknown) ||
		!errors.Is(err, context.Canceled) || errors.Is(err, guard.ErrNotSent) {
		t.Errorf("got %v, want ErrUnknown and context.Canceled", err)
	}
}

func TestResolvedCommitSurvivesCancel(t *testing.T) {
	for _, saved := range []bool{true, false} {
		ctx, cancel := context.WithCancel(withToken(t.Context(), 5))
		f := &fake{fence: 5, commit: []commit{{err: io.ErrUnexpectedEOF, saved: saved}}}
		g := f.open(t)
		f.fail = func(query string) error {
			if query == "ROLLBACK" { // ends the marker lookup
				cancel()
			}
			return nil
		}
		err := g.WithinTx(ctx, nil, updateAccount)
		if saved && err != nil || errors.Is(err, guard.ErrUnknown) || !saved && !errors.Is(err, context.Canceled) {
			t.Errorf("saved = %v: got %v, want nil if saved and only context.Canceled otherwise", saved, err)
		}
		cancel()
	}
}

func TestNestedCallsAreRejected(t *testing.T) {
	f := &fake{fence: 5}
	g := f.open(t)
	again := New(g.db, PostgreSQL, "s")
	for name, call := range map[string]func(context.Context) error{
		"Get":          func(ctx context.Context) error { _, err := g.Get(ctx, "k"); return err },
		"Put":          func(ctx context.Context) error { return g.Put(ctx, "k", nil) },
		"Swap":         func(ctx context.Context) error { _, err := documents{g}.Swap(ctx, items.Swap{}); return err },
		"HighestToken": func(ctx context.Context) error { _, err := g.HighestToken(ctx); return err },
		"WithinTx":     func(ctx context.Context) error { return g.WithinTx(ctx, nil, updateAccount) },
		"Exec": func(ctx context.Context) error {
			_, err := g.Exec(ctx, "UPDATE account SET n = 1")
			return err
		},
		"Claim": func(ctx context.Context) error { return again.Claim(ctx) },
	} {
		began := f.sentTimes("BEGIN")
		err := g.WithinTx(withToken(t.Context(), 5), nil,
			func(ctx context.Context, _ *sql.Tx) error { return call(ctx) })
		if _, ok := errors.AsType[*guard.InvalidError](err); !ok || !errors.Is(err, guard.ErrInvalid) ||
			f.sentTimes("BEGIN") != began+1 {
			t.Errorf("%s: got %v, want a *guard.InvalidError, and one transaction", name, err)
		}
	}
	other := New(g.db, PostgreSQL, "another") // uses a different fence
	err := g.WithinTx(withToken(t.Context(), 5), nil, func(ctx context.Context, _ *sql.Tx) error {
		return other.WithinTx(guard.With(ctx, guard.Fence{Scope: "another", Token: 5}), nil, updateAccount)
	})
	if err != nil {
		t.Errorf("the guard of another scope: %v", err)
	}
}

func TestClaimRetriesStatementTimeout(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, times := new(fake), 3
		f.fail = func(query string) error {
			if !strings.Contains(query, "coordd_claim(") || times == 0 {
				return nil
			}
			times--
			return pgError("57014")
		}
		if err := f.open(t).Claim(withToken(t.Context(), 5)); err != nil || f.fence != 5 {
			t.Errorf("got %v, the fence is at %v, want 5", err, f.fence)
		}
	})
}

func TestCancelBeforeCommitHasKnownOutcome(t *testing.T) {
	ctx, cancel := context.WithCancel(withToken(t.Context(), 5))
	defer cancel()
	f := &fake{fence: 5}
	err := f.open(t).WithinTx(ctx, nil, func(context.Context, *sql.Tx) error {
		cancel()
		return nil
	})
	if !errors.Is(err, context.Canceled) || errors.Is(err, guard.ErrUnknown) || f.sentTimes("COMMIT") != 0 {
		t.Errorf("got %v after %s, want only context.Canceled and no COMMIT", err, f.log())
	}
}

func TestFenceMismatchSkipsFunction(t *testing.T) {
	for _, c := range []struct {
		at   tokens.Token
		want error
	}{{9, guard.ErrStale}, {3, guard.ErrFenceLost}, {0, guard.ErrFenceLost}} {
		f := &fake{fence: 5}
		g := f.open(t)
		if err := g.Claim(withToken(t.Context(), 5)); err != nil {
			t.Fatal(err)
		}
		f.fence = c.at
		err := g.WithinTx(withToken(t.Context(), 5), nil, func(context.Context, *sql.Tx) error {
			t.Error("the function was called")
			return nil
		})
		if !errors.Is(err, c.want) || errors.Is(err, guard.ErrUnknown) {
			t.Errorf("fence at %v: got %v, want %v", c.at, err, c.want)
		}
		if stale, ok := errors.AsType[*guard.StaleError](err); ok && (stale.Offered != 5 || stale.Seen != 9) {
			t.Errorf("got %+v, want offered 5, seen 9", stale)
		}
		if f.sentTimes("ROLLBACK") != 1 || f.sentTimes("COMMIT") != 0 {
			t.Errorf("sent %s, want a ROLLBACK", f.log())
		}
	}
}

func TestPanicRollsBack(t *testing.T) {
	f := &fake{fence: 5}
	g := f.open(t)
	func() {
		defer func() {
			if r := recover(); r != "no" {
				t.Errorf("recovered %v, want the function's panic", r)
			}
		}()
		_ = g.WithinTx(withToken(t.Context(), 5), nil, func(context.Context, *sql.Tx) error { panic("no") })
	}()
	if f.sentTimes("ROLLBACK") != 1 || f.sentTimes("COMMIT") != 0 {
		t.Errorf("sent %s, want a ROLLBACK", f.log())
	}
}

func TestEndingTransactionEarlyIsErrUnknown(t *testing.T) {
	for name, end := range map[string]func(context.Context, *sql.Tx) error{
		"Commit":   func(_ context.Context, tx *sql.Tx) error { return tx.Commit() },
		"Rollback": func(_ context.Context, tx *sql.Tx) error { return tx.Rollback() },
		"COMMIT":   func(ctx context.Context, tx *sql.Tx) error { _, err := tx.ExecContext(ctx, "COMMIT"); return err },
		"ROLLBACK": func(ctx context.Context, tx *sql.Tx) error {
			_, err := tx.ExecContext(ctx, "ROLLBACK")
			return err
		},
	} {
		for _, fnErr := range []error{nil, errors.New("no"), pgError("23505"), pgError("40001")} {
			f, calls := &fake{fence: 5}, 0
			err := f.open(t).WithinTx(withToken(t.Context(), 5), nil, func(ctx context.Context, tx *sql.Tx) error {
				calls++
				if err := end(ctx, tx); err != nil {
					t.Error(err)
				}
				return fnErr
			})
			if !errors.Is(err, guard.ErrUnknown) || !errors.Is(err, fnErr) && fnErr != nil || calls != 1 ||
				len(f.markers) != 0 {
				t.Errorf(
					"%s, then %v: got %v, %d calls, %d markers; want ErrUnknown and the function's error, "+
						"one call and no marker", name, fnErr, err, calls, len(f.markers),
				)
			}
		}
	}
}

func TestFunctionErrorOverridesMarkerError(t *testing.T) {
	fnErr := errors.New("no")
	for _, markerErr := range []error{nil, pgError("25P02"), io.ErrUnexpectedEOF} {
		f := &fake{fence: 5}
		f.fail = func(query string) error {
			if strings.HasPrefix(query, "INSERT INTO coordd_fence_write ") {
				return markerErr
			}
			return nil
		}
		err := f.open(t).WithinTx(withToken(t.Context(), 5), nil, func(context.Context, *sql.Tx) error { return fnErr })
		if err != fnErr || f.sentTimes("ROLLBACK") != 1 || f.sentTimes("COMMIT") != 0 {
			t.Errorf("marker error %v: got %v after %s, want the function's error and a ROLLBACK",
				markerErr, err, f.log())
		}
	}
}

func TestReadOnlyTransactionIsRejected(t *testing.T) {
	f := &fake{fence: 5}
	if err := f.open(t).WithinTx(withToken(t.Context(), 5), &sql.TxOptions{ReadOnly: true},
		updateAccount); !errors.Is(err, guard.ErrInvalid) || f.log() != "" {
		t.Errorf("got %v after %q, want guard.ErrInvalid and nothing sent", err, f.log())
	}
}

func TestSlotsAreReusedUnlessOutcomeIsUnknown(t *testing.T) {
	f := &fake{fence: 5}
	g := f.open(t)
	for range 3 {
		if err := g.WithinTx(withToken(t.Context(), 5), nil, updateAccount); err != nil {
			t.Fatal(err)
		}
	}
	if len(f.markers) != 1 {
		t.Errorf("three sequential transactions left %d markers, want 1", len(f.markers))
	}
	var group sync.WaitGroup
	var all sync.WaitGroup
	all.Add(4)
	for range 4 {
		group.Go(func() {
			slot := g.slots.take()
			all.Done()
			all.Wait()
			g.slots.put(slot)
		})
	}
	group.Wait()
	if len(g.slots.free) != 4 {
		t.Errorf("%d slots after 4 concurrent transactions, want 4", len(g.slots.free))
	}
	ctx, cancel := context.WithCancel(withToken(t.Context(), 5))
	f.commit = []commit{{err: io.ErrUnexpectedEOF}}
	f.fail = func(query string) error {
		if query == "COMMIT" {
			cancel()
		}
		return nil
	}
	if err := g.WithinTx(ctx, nil, updateAccount); !errors.Is(err, guard.ErrUnknown) || len(g.slots.free) != 3 {
		t.Errorf("got %v, and %d free slots; want guard.ErrUnknown, and one slot less", err, len(g.slots.free))
	}
}
