package sqltest

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"github.com/coordd/coordd/internal/testing/emulator/sqllocal"
	"github.com/coordd/coordd/internal/testing/python"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

func TestPythonGuard(t *testing.T) {
	t.Parallel()
	python.TestStore(t, "test_postgres.py", sqllocal.Postgres(t))
}

// pythonAdd adds 1 to the balance, and prints the result.
const pythonAdd = `
import psycopg
url, schema, name, token = sys.argv[1:]
try:
    connection = psycopg.connect(url, options="-c search_path=" + schema)
    with coordd.guard.postgres(connection, coordd.guard.Fence(name, int(token))).transaction() as cursor:
        print(cursor.execute("UPDATE account SET n = n + 1 RETURNING n").fetchone()[0])
except coordd.LeaseLost:
    print("stale")
`

func TestPythonAndGoShareTheFence(t *testing.T) {
	forEachPostgres(t, func(t *testing.T, b *fixture) {
		var schema string
		must(t, b.db.QueryRowContext(t.Context(), "SELECT current_schema()").Scan(&schema))

		inPython := func(token tokens.Token, want string) {
			t.Helper()
			if got := python.Run(t, pythonAdd, sqllocal.Postgres(t), schema, b.scope, token.String()); got != want {
				t.Errorf("Python with token %v: got %s, want %s", token, got, want)
			}
		}

		g := b.guard(t)
		inGo := func(token tokens.Token) error {
			return g.WithinTx(b.withToken(t.Context(), token), nil, func(ctx context.Context, tx *sql.Tx) error {
				return add(ctx, tx)
			})
		}

		must(t, inGo(base+1))
		inPython(base+2, "2")
		if err := inGo(base + 1); !errors.Is(err, guard.ErrStale) {
			t.Errorf("Go after Python's claim: got %v, want guard.ErrStale", err)
		}

		must(t, inGo(base+3))
		inPython(base+2, "stale")
		if n := b.balance(t); n != 3 {
			t.Errorf("balance is %d, want 3", n)
		}
	})
}
