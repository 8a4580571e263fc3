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
	"github.com/coordd/coordd/tokens/guard/items"
)

func as(ctx context.Context, t tokens.Token) context.Context {
	return guard.With(ctx, guard.Fence{Scope: "s", Token: t})
}

// statement is a function that sends one.
func statement(ctx context.Context, tx *sql.Tx) error {
	_, err := tx.ExecContext(ctx, "UPDATE account SET balance = 0")
	return err
}

func TestWithinTx(t *testing.T) {
	f := new(fake)
	g := f.open(t)
	if err := g.WithinTx(as(t.Context(), 5), nil, statement); err != nil {
		t.Fatal(err)
	}
	// The claim is a statement of its own, with a read before and after it. Then the fence comes
	// first, and the mark last.
	if got, want := f.log(), "READ CLAIM READ DELETE BEGIN SHARE UPDATE MARK COMMIT"; got != want {
		t.Errorf("sent %s\nwant %s", got, want)
	}
	if _, err := g.Exec(as(t.Context(), 5), "UPDATE account SET balance = 0"); err != nil {
		t.Fatal(err)
	}
	if got, want := f.log(), "BEGIN SHARE UPDATE MARK COMMIT"; !strings.HasSuffix(got, "COMMIT "+want) {
		t.Errorf("the second time sent %s\nwant only %s more", got, want)
	}
}

// A transaction is made again where others were in the way, and only there.
func TestRepeats(t *testing.T) {
	for name, c := range map[string]struct {
		at    string // begins the statement that fails, as often as times
		err   error
		times int
		calls int
		want  error
	}{
		"serialization":          {"UPDATE account", pgError("40001"), 3, 4, nil},
		"deadlock at the fence":  {"WITH gate", pgError("40P01"), 3, 1, nil},
		"at the mark":            {"INSERT INTO coordd_fence_write", pgError("40001"), 2, 3, nil},
		"at COMMIT":              {"COMMIT", pgError("40001"), 2, 3, nil},
		"again and again":        {"COMMIT", pgError("40001"), 1000, attempts, guard.ErrBusy},
		"another error":          {"UPDATE account", pgError("23505"), 1, 1, pgError("23505")},
		"a time-out":             {"UPDATE account", pgError("57014"), 1, 1, pgError("57014")},
		"a cut":                  {"UPDATE account", io.ErrUnexpectedEOF, 1, 1, io.ErrUnexpectedEOF},
		"a cut at the fence":     {"WITH gate", io.ErrUnexpectedEOF, 1, 0, guard.ErrNotSent},
		"a cut at the mark":      {"INSERT INTO coordd_fence_write", io.ErrUnexpectedEOF, 1, 1, guard.ErrNotSent},
		"a cut before the first": {"BEGIN", io.ErrUnexpectedEOF, 1, 0, guard.ErrNotSent},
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
				err := f.open(t).WithinTx(as(t.Context(), 5), nil, func(ctx context.Context, tx *sql.Tx) error {
					calls++
					return statement(ctx, tx)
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

// Reads outside of transactions are repeated, too.
func TestReadsAreRepeated(t *testing.T) {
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
		if newest, err := g.HighestToken(t.Context()); newest != 5 || err != nil {
			t.Errorf("got %v (%v), want 5", newest, err)
		}
		times = 1000
		if _, err := g.HighestToken(t.Context()); !errors.Is(err, guard.ErrBusy) {
			t.Errorf("again and again: got %v, want guard.ErrBusy", err)
		}
	})
}

// What has come of a COMMIT without an answer is looked up under the exclusive lock.
func TestLostCommit(t *testing.T) {
	cut := io.ErrUnexpectedEOF
	for name, c := range map[string]struct {
		commit []commit
		find   error // of each look
		calls  int
		want   []error
	}{
		"saved":                         {commit: []commit{{err: cut, saved: true}}, calls: 1},
		"not saved":                     {commit: []commit{{err: cut}, {err: cut}}, calls: 3},
		"refused":                       {commit: []commit{{err: pgError("23503")}}, calls: 1, want: []error{pgError("23503")}},
		"the server ends":               {commit: []commit{{err: pgError("57P01"), saved: true}}, calls: 1},
		"a newer claim":                 {commit: []commit{{err: cut, saved: true, raiseTo: 6}}, calls: 1, want: []error{guard.ErrStale, guard.ErrUnknown}},
		"not saved, then a newer claim": {commit: []commit{{err: cut, raiseTo: 6}}, calls: 1, want: []error{guard.ErrStale, guard.ErrUnknown}},
		"a fence set back":              {commit: []commit{{err: cut, raiseTo: 4}}, calls: 1, want: []error{guard.ErrFenceLost, guard.ErrUnknown}},
		"no lock":                       {commit: []commit{{err: cut, saved: true}}, find: pgError("55P03"), calls: 1, want: []error{guard.ErrUnknown, cut}},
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
				err := f.open(t).WithinTx(as(t.Context(), 5), nil, func(ctx context.Context, tx *sql.Tx) error {
					calls++
					return statement(ctx, tx)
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

// Without time to look it remains unknown.
func TestLostCommitOfEndedContext(t *testing.T) {
	ctx, cancel := context.WithCancel(as(t.Context(), 5))
	defer cancel()
	f := &fake{fence: 5, commit: []commit{{err: context.Canceled, saved: true}}}
	g := f.open(t)
	f.fail = func(query string) error {
		if query == "COMMIT" {
			cancel()
		}
		return nil
	}
	if err := g.WithinTx(ctx, nil, statement); !errors.Is(err, guard.ErrUnknown) || !errors.Is(err, context.Canceled) || errors.Is(err, guard.ErrNotSent) {
		t.Errorf("got %v, want both guard.ErrUnknown and the context's", err)
	}
}

// What was found is known, also when the context has ended meanwhile.
func TestLostCommitFoundAsTheContextEnds(t *testing.T) {
	for _, saved := range []bool{true, false} {
		ctx, cancel := context.WithCancel(as(t.Context(), 5))
		f := &fake{fence: 5, commit: []commit{{err: io.ErrUnexpectedEOF, saved: saved}}}
		g := f.open(t)
		f.fail = func(query string) error {
			if query == "ROLLBACK" { // of the look
				cancel()
			}
			return nil
		}
		err := g.WithinTx(ctx, nil, statement)
		if saved && err != nil || errors.Is(err, guard.ErrUnknown) || !saved && !errors.Is(err, context.Canceled) {
			t.Errorf("saved: %v: got %v, want no error if it was, else the context's alone", saved, err)
		}
		cancel()
	}
}

// The guard of the function's transaction is refused in it: it might wait for ever.
func TestGuardInsideTheFunction(t *testing.T) {
	f := &fake{fence: 5}
	g := f.open(t)
	again := New(g.db, PostgreSQL, "s")
	for name, call := range map[string]func(context.Context) error{
		"Get":          func(ctx context.Context) error { _, err := g.Get(ctx, "k"); return err },
		"Put":          func(ctx context.Context) error { return g.Put(ctx, "k", nil) },
		"Swap":         func(ctx context.Context) error { _, err := documents{g}.Swap(ctx, items.Swap{}); return err },
		"HighestToken": func(ctx context.Context) error { _, err := g.HighestToken(ctx); return err },
		"WithinTx":     func(ctx context.Context) error { return g.WithinTx(ctx, nil, statement) },
		"Exec":         func(ctx context.Context) error { _, err := g.Exec(ctx, "UPDATE account SET n = 1"); return err },
		"Claim":        func(ctx context.Context) error { return again.Claim(ctx) },
	} {
		began := f.sentTimes("BEGIN")
		err := g.WithinTx(as(t.Context(), 5), nil, func(ctx context.Context, _ *sql.Tx) error { return call(ctx) })
		if _, ok := errors.AsType[*guard.InvalidError](err); !ok || !errors.Is(err, guard.ErrInvalid) || f.sentTimes("BEGIN") != began+1 {
			t.Errorf("%s: got %v, want a *guard.InvalidError, and one transaction", name, err)
		}
	}
	other := New(g.db, PostgreSQL, "another") // it has a fence of its own
	err := g.WithinTx(as(t.Context(), 5), nil, func(ctx context.Context, _ *sql.Tx) error {
		return other.WithinTx(guard.With(ctx, guard.Fence{Scope: "another", Token: 5}), nil, statement)
	})
	if err != nil {
		t.Errorf("the guard of another scope: %v", err)
	}
}

// A claim that has waited for longer than statement_timeout is sent again.
func TestClaimThatTimesOut(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, times := new(fake), 3
		f.fail = func(query string) error {
			if !strings.Contains(query, "INSERT INTO coordd_fence ") || times == 0 {
				return nil
			}
			times--
			return pgError("57014")
		}
		if err := f.open(t).Claim(as(t.Context(), 5)); err != nil || f.fence != 5 {
			t.Errorf("got %v, the fence is at %v, want 5", err, f.fence)
		}
	})
}

// A context that ends before COMMIT leaves no doubt.
func TestContextEndsInTheFunction(t *testing.T) {
	ctx, cancel := context.WithCancel(as(t.Context(), 5))
	defer cancel()
	f := &fake{fence: 5}
	err := f.open(t).WithinTx(ctx, nil, func(context.Context, *sql.Tx) error {
		cancel()
		return nil
	})
	if !errors.Is(err, context.Canceled) || errors.Is(err, guard.ErrUnknown) || f.sentTimes("COMMIT") != 0 {
		t.Errorf("got %v after %s, want the context's alone, and no COMMIT", err, f.log())
	}
}

func TestFenceElsewhere(t *testing.T) {
	for _, c := range []struct {
		at   tokens.Token
		want error
	}{{9, guard.ErrStale}, {3, guard.ErrFenceLost}, {0, guard.ErrFenceLost}} {
		f := &fake{fence: 5}
		g := f.open(t)
		if err := g.Claim(as(t.Context(), 5)); err != nil {
			t.Fatal(err)
		}
		f.fence = c.at
		err := g.WithinTx(as(t.Context(), 5), nil, func(context.Context, *sql.Tx) error {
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

func TestFunctionThatPanics(t *testing.T) {
	f := &fake{fence: 5}
	g := f.open(t)
	func() {
		defer func() {
			if r := recover(); r != "no" {
				t.Errorf("recovered %v, want the function's panic", r)
			}
		}()
		_ = g.WithinTx(as(t.Context(), 5), nil, func(context.Context, *sql.Tx) error { panic("no") })
	}()
	if f.sentTimes("ROLLBACK") != 1 || f.sentTimes("COMMIT") != 0 {
		t.Errorf("sent %s, want a ROLLBACK", f.log())
	}
}

// However a function ends its transaction, and whatever it returns then, some of it may have
// been saved without the fence.
func TestFunctionThatEndsItsTransaction(t *testing.T) {
	for name, end := range map[string]func(context.Context, *sql.Tx) error{
		"Commit":   func(_ context.Context, tx *sql.Tx) error { return tx.Commit() },
		"Rollback": func(_ context.Context, tx *sql.Tx) error { return tx.Rollback() },
		"COMMIT":   func(ctx context.Context, tx *sql.Tx) error { _, err := tx.ExecContext(ctx, "COMMIT"); return err },
		"ROLLBACK": func(ctx context.Context, tx *sql.Tx) error { _, err := tx.ExecContext(ctx, "ROLLBACK"); return err },
	} {
		for _, own := range []error{nil, errors.New("no"), pgError("23505"), pgError("40001")} {
			f, calls := &fake{fence: 5}, 0
			err := f.open(t).WithinTx(as(t.Context(), 5), nil, func(ctx context.Context, tx *sql.Tx) error {
				calls++
				if err := end(ctx, tx); err != nil {
					t.Error(err)
				}
				return own
			})
			if !errors.Is(err, guard.ErrUnknown) || !errors.Is(err, own) && own != nil || calls != 1 || len(f.marks) != 0 {
				t.Errorf("%s, then %v: got %v, %d calls, %d marks; want guard.ErrUnknown and the function's error, one call and no mark", name, own, err, calls, len(f.marks))
			}
		}
	}
}

// What the mark's statement says when the function has failed is of no interest else.
func TestFunctionThatFails(t *testing.T) {
	own := errors.New("no")
	for _, mark := range []error{nil, pgError("25P02"), io.ErrUnexpectedEOF} {
		f := &fake{fence: 5}
		f.fail = func(query string) error {
			if strings.HasPrefix(query, "INSERT INTO coordd_fence_write ") {
				return mark
			}
			return nil
		}
		err := f.open(t).WithinTx(as(t.Context(), 5), nil, func(context.Context, *sql.Tx) error { return own })
		if err != own || f.sentTimes("ROLLBACK") != 1 || f.sentTimes("COMMIT") != 0 {
			t.Errorf("with %v at the mark: got %v after %s, want the function's error as it is, and a ROLLBACK", mark, err, f.log())
		}
	}
}

func TestReadOnly(t *testing.T) {
	f := &fake{fence: 5}
	if err := f.open(t).WithinTx(as(t.Context(), 5), &sql.TxOptions{ReadOnly: true}, statement); !errors.Is(err, guard.ErrInvalid) || f.log() != "" {
		t.Errorf("got %v after %q, want guard.ErrInvalid and nothing sent", err, f.log())
	}
}

// Transactions one after the other use one slot; those side by side one each; that of
// an unknown outcome is not used again.
func TestSlots(t *testing.T) {
	f := &fake{fence: 5}
	g := f.open(t)
	for range 3 {
		if err := g.WithinTx(as(t.Context(), 5), nil, statement); err != nil {
			t.Fatal(err)
		}
	}
	if len(f.marks) != 1 {
		t.Errorf("three transactions one after the other left %d marks, want 1", len(f.marks))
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
		t.Errorf("%d slots after 4 side by side, want 4", len(g.slots.free))
	}
	ctx, cancel := context.WithCancel(as(t.Context(), 5))
	f.commit = []commit{{err: io.ErrUnexpectedEOF}}
	f.fail = func(query string) error {
		if query == "COMMIT" {
			cancel()
		}
		return nil
	}
	if err := g.WithinTx(ctx, nil, statement); !errors.Is(err, guard.ErrUnknown) || len(g.slots.free) != 3 {
		t.Errorf("got %v, and %d free slots; want guard.ErrUnknown, and one slot less", err, len(g.slots.free))
	}
}
