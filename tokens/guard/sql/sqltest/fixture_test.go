package sqltest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"testing"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

const (
	// base is lower than the tokens that the tests use.
	base tokens.Token = 1 << 32
	// blockedAfter is how long a call must not return to count as blocked.
	blockedAfter = 150 * time.Millisecond
	testTimeout  = time.Minute
)

// fixture is a database with an account table and a scope.
type fixture struct {
	database
	db     *sql.DB // unguarded
	source string
	scope  string
}

// forEachDatabase runs a parallel subtest for each database configuration.
func forEachDatabase(t *testing.T, run func(t *testing.T, b *fixture)) {
	t.Parallel()
	for _, d := range databases() {
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			run(t, d.newFixture(t))
		})
	}
}

func (d database) newFixture(t *testing.T) *fixture {
	source := d.dsn(t)
	b := &fixture{database: d, db: pool(t, d.connector(t, source), 8), source: source, scope: "scope-" + rand.Text()}
	engine := ""
	if d.dialect == sqlguard.MySQL {
		engine = " ENGINE=InnoDB"
	}
	for _, table := range []string{"account", "entry"} {
		exec(t, b.db, "CREATE TABLE "+table+" (id integer PRIMARY KEY, n integer NOT NULL CHECK (n >= 0))"+engine)
	}
	exec(t, b.db, "INSERT INTO account (id, n) VALUES (1, 0)")
	if err := b.guard(t).CreateTables(t.Context()); err != nil {
		t.Fatal(err)
	}
	return b
}

// guard returns a guard with its own connection pool.
func (b *fixture) guard(t testing.TB) *sqlguard.Guard { return b.faultyGuard(t, &connector{}) }

// faultyGuard returns a guard that connects through c.
func (b *fixture) faultyGuard(t testing.TB, c *connector) *sqlguard.Guard {
	c.Connector = b.connector(t, b.source)
	return sqlguard.New(pool(t, c, 20), b.dialect, b.scope)
}

func (b *fixture) mutated(t testing.TB, m guardtest.Mutant) *sqlguard.Guard {
	return b.faultyGuard(t, &connector{rewrite: mutant{Mutant: m, dialect: b.dialect, scope: b.scope}.rewrite})
}

func (b *fixture) withToken(ctx context.Context, t tokens.Token) context.Context {
	return guard.With(ctx, guard.Fence{Scope: b.scope, Token: t})
}

func (b *fixture) balance(t testing.TB) (n int) {
	t.Helper()
	if err := b.db.QueryRowContext(t.Context(), "SELECT n FROM account WHERE id = 1").Scan(&n); err != nil {
		t.Fatal(err)
	}
	return n
}

// add increments the balance.
func add(ctx context.Context, tx *sql.Tx) error {
	_, err := tx.ExecContext(ctx, "UPDATE account SET n = n + 1 WHERE id = 1")
	return err
}

// background runs f in a goroutine that t waits for.
func background(t testing.TB, f func() error) <-chan error {
	errc, done := make(chan error, 1), make(chan struct{})
	go func() {
		defer close(done)
		errc <- f()
	}()
	t.Cleanup(func() { <-done })
	return errc
}

func await(t testing.TB, errc <-chan error) error {
	t.Helper()
	select {
	case err := <-errc:
		return err
	case <-time.After(testTimeout):
		t.Fatalf("timed out after %v", testTimeout)
		return nil
	}
}

// wantDetected expects check, which uses a mutant, to fail within 5 attempts.
func (b *fixture) wantDetected(t *testing.T, check func() error) {
	t.Helper()
	for attempt := range 5 {
		b.scope = "scope-" + rand.Text()
		if err := check(); err != nil {
			t.Logf("detected in attempt %d: %v", attempt+1, err)
			return
		}
	}
	t.Error("mutant not detected in 5 attempts")
}
