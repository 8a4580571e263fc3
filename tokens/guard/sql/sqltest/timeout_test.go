//go:build unix

package sqltest

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"os"
	osexec "os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/coordd/coordd/tokens/guard"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

// forEachServer is forEachDatabase without SQLite, which has no server to enforce a timeout.
func forEachServer(t *testing.T, run func(t *testing.T, b *fixture)) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		if b.dialect == sqlguard.SQLite {
			t.Skip("SQLite has no idle timeout")
		}
		run(t, b)
	})
}

// pick returns the query for the fixture's dialect.
func (b *fixture) pick(postgres, mysql string) string {
	if b.dialect == sqlguard.PostgreSQL {
		return postgres
	}
	return mysql
}

const holderEnv = "SQLTEST_HOLDER"

// TestHolderProcess is the child process of TestStoppedHolderDoesNotBlockSuccessor.
func TestHolderProcess(t *testing.T) {
	args := strings.Split(os.Getenv(holderEnv), "\n")
	if len(args) != 4 {
		return
	}
	all := databases()
	b := &fixture{
		database: all[slices.IndexFunc(all, func(d database) bool { return d.name == args[0] })], source: args[1],
		scope: args[2],
	}
	g := sqlguard.New(pool(t, b.connector(t, b.source), 1), b.dialect, b.scope, sqlguard.IdleTimeout(time.Second))
	err := g.WithinTx(b.withToken(t.Context(), base+1), nil, func(ctx context.Context, tx *sql.Tx) error {
		if err := add(ctx, tx); err != nil {
			return err
		}
		if args[3] == "reading" { // the result is larger than the socket buffers
			rows, err := tx.QueryContext(ctx, b.pick("SELECT repeat('x', 65536) FROM generate_series(1, 1000)",
				"WITH RECURSIVE s (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < 900) SELECT repeat('x', "+
					"65536) FROM s"))
			if err != nil {
				return err
			}
			defer rows.Close()
		}
		fmt.Println("open")
		_, err := io.ReadAll(os.Stdin)
		return err
	})
	if !errors.Is(err, guard.ErrStale) || errors.Is(err, guard.ErrUnknown) {
		t.Errorf("got %v, want guard.ErrStale", err)
	}
}

func TestStoppedHolderDoesNotBlockSuccessor(t *testing.T) {
	forEachServer(t, func(t *testing.T, b *fixture) {
		for _, state := range []string{"idle", "reading"} {
			b.scope += state
			before := b.balance(t)
			holder := osexec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestHolderProcess$")
			holder.Env = append(os.Environ(),
				holderEnv+"="+strings.Join([]string{b.name, b.source, b.scope, state}, "\n"))
			stdin, inErr := holder.StdinPipe()
			stdout, outErr := holder.StdoutPipe()
			if err := errors.Join(inErr, outErr, holder.Start()); err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = holder.Wait() })
			out := bufio.NewReader(stdout)
			if line, err := out.ReadString('\n'); line != "open\n" {
				t.Fatalf("%s: the holder printed %q, %v", state, line, err)
			}
			if err := holder.Process.Signal(syscall.SIGSTOP); err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithTimeout(b.withToken(t.Context(), base+2), 25*time.Second)
			err := b.guard(t).WithinTx(ctx, nil, add)
			cancel()
			if err != nil {
				t.Fatalf("%s: the successor: %v", state, err)
			}
			if err := errors.Join(holder.Process.Signal(syscall.SIGCONT), stdin.Close()); err != nil {
				t.Fatal(err)
			}
			report, _ := io.ReadAll(out)
			if err := holder.Wait(); err != nil || b.balance(t) != before+1 {
				t.Errorf("%s: balance is %d, want %d; the resumed holder: %v\n%s",
					state, b.balance(t), before+1, err, report)
			}
		}
	})
}

func TestIdleTimeoutAllowsLongTransactions(t *testing.T) {
	forEachServer(t, func(t *testing.T, b *fixture) {
		db, ctx := pool(t, b.connector(t, b.source), 1), b.withToken(t.Context(), base+1)
		run := func(timeout time.Duration, pause func(context.Context, *sql.Tx) error) error {
			return sqlguard.New(db, b.dialect, b.scope, sqlguard.IdleTimeout(timeout)).WithinTx(ctx, nil,
				func(ctx context.Context, tx *sql.Tx) error {
					return errors.Join(pause(ctx, tx), add(ctx, tx))
				})
		}
		idle := func(context.Context, *sql.Tx) error { <-time.After(2500 * time.Millisecond); return nil }
		busy := func(ctx context.Context, tx *sql.Tx) error {
			_, err := tx.ExecContext(ctx, b.pick("SELECT pg_sleep(2)", "DO sleep(2)"))
			return err
		}
		if err := run(time.Second, idle); err == nil || errors.Is(err, guard.ErrUnknown) ||
			!strings.Contains(err.Error(), "IdleTimeout") {
			t.Errorf("idle for too long: got %v, want an error that names the option", err)
		}
		if err := errors.Join(run(time.Second, busy), run(time.Minute, idle)); err != nil || b.balance(t) != 2 {
			t.Errorf("a long statement, and a raised timeout: got %v and the balance %d, want 2", err, b.balance(t))
		}
	})
}

func TestIdleTimeoutEndsWithTransaction(t *testing.T) {
	forEachServer(t, func(t *testing.T, b *fixture) {
		db := pool(t, b.connector(t, b.source), 1)
		g := sqlguard.New(db, b.dialect, b.scope)
		query := b.pick("SELECT current_setting('idle_in_transaction_session_timeout') || ' ' || "+
			"current_setting('tcp_user_timeout')",
			"SELECT concat(@@wait_timeout, ' ', @@net_write_timeout)")
		scan := func(row *sql.Row) (s string) {
			if err := row.Scan(&s); err != nil {
				t.Error(err)
			}
			return s
		}
		standard := scan(db.QueryRowContext(t.Context(), query))
		exec(t, db, b.pick("SET idle_in_transaction_session_timeout = 777000", "SET wait_timeout = 777"))
		custom := scan(db.QueryRowContext(t.Context(), query))
		for _, end := range []string{"commit", "error", "panic", "cancel"} {
			ctx, cancel := context.WithCancel(b.withToken(t.Context(), base+1))
			func() {
				defer func() { _ = recover() }()
				_ = g.WithinTx(ctx, nil, func(ctx context.Context, tx *sql.Tx) error {
					if got, want := scan(tx.QueryRowContext(ctx, query)), b.pick("30s 30000", "30 30"); got != want {
						t.Errorf("default timeouts: got %q, want %q", got, want)
					}
					switch end {
					case "error":
						return io.EOF
					case "panic":
						panic(end)
					case "cancel":
						cancel()
					}
					return nil
				})
			}()
			cancel()
			// A cancellation may close the connection.
			if got := scan(db.QueryRowContext(t.Context(), query)); got != custom &&
				(end != "cancel" || got != standard) {
				t.Errorf("after %s: the pooled connection has the timeouts %q, want %q", end, got, custom)
			}
		}
	})
}

func TestDeadHoldersStatementDoesNotBlockSuccessor(t *testing.T) {
	forEachPostgres(t, func(t *testing.T, b *fixture) {
		g, ctx := b.guard(t), b.withToken(t.Context(), base+1)
		must(t, g.Claim(ctx))

		conn, err := pgx.Connect(ctx, b.source)
		must(t, err)
		tx, err := conn.Begin(ctx)
		must(t, err)
		must(t, sqlguard.Protect(ctx, g, tx.Exec))

		// Bypass the driver, which would cancel the statement. A killed process cannot.
		socket, err := conn.PgConn().Hijack()
		must(t, err)
		socket.Frontend.Send(&pgproto3.Query{String: "SELECT pg_sleep(600)"})
		must(t, socket.Frontend.Flush())
		must(t, socket.Conn.Close())

		ctx, cancel := context.WithTimeout(b.withToken(ctx, base+2), testTimeout)
		defer cancel()
		must(t, b.guard(t).WithinTx(ctx, nil, add))
	})
}

// No timeout of the server applies while it waits for the rest of a COPY.
func TestHolderPausedInCopyDoesNotBlockSuccessor(t *testing.T) {
	forEachPostgres(t, func(t *testing.T, b *fixture) {
		g, ctx := b.guard(t), b.withToken(t.Context(), base+1)
		must(t, g.Claim(ctx))

		// This transaction uses the same table for another lease, and must survive.
		other := sqlguard.New(b.db, b.dialect, b.scope+"-other")
		otherCtx := guard.With(ctx, guard.Fence{Scope: other.Scope(), Token: base})
		must(t, other.Claim(otherCtx))
		bystander, err := b.db.BeginTx(ctx, nil)
		must(t, err)
		must(t, sqlguard.Protect(otherCtx, other, bystander.ExecContext))

		conn, err := pgx.Connect(ctx, b.source)
		must(t, err)
		tx, err := conn.Begin(ctx)
		must(t, err)
		must(t, sqlguard.Protect(ctx, g, tx.Exec))

		socket, err := conn.PgConn().Hijack()
		must(t, err)
		defer socket.Conn.Close()
		socket.Frontend.Send(&pgproto3.Query{String: "COPY entry FROM STDIN"})
		must(t, socket.Frontend.Flush())

		ctx, cancel := context.WithTimeout(b.withToken(ctx, base+2), testTimeout)
		defer cancel()
		must(t, b.guard(t).WithinTx(ctx, nil, add))
		must(t, bystander.Commit())
	})
}
