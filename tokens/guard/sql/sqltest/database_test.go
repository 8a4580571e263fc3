package sqltest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"net/url"
	"path/filepath"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/stdlib"
	"modernc.org/sqlite"

	"github.com/coordd/coordd/internal/testing/sqllocal"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

// database is a real one, with settings of its connections.
type database struct {
	name    string
	dialect sqlguard.Dialect
	// dsn returns where it is, and skips a test where it cannot be had.
	dsn func(t testing.TB) string
	// serial says that the database itself refuses who has read before another's write, or
	// keeps others from writing what was read, whatever locks are asked for. (Not always: see
	// TestClaimWaits.)
	serial bool
	// nowhere is the same where nobody listens.
	nowhere string
}

// databases are all with which the tests are run.
func databases() []database {
	all := []database{{
		name: "sqlite", dialect: sqlguard.SQLite, serial: true, nowhere: "file:/nonexistent/folder/x.db",
		dsn: func(t testing.TB) string {
			return "file:" + filepath.Join(t.TempDir(), "x.db") + "?_pragma=busy_timeout(5000)&_pragma=journal_mode(WAL)&_pragma=synchronous(OFF)"
		},
	}}
	for _, isolation := range []string{"read committed", "serializable"} {
		parameters := "&default_transaction_isolation=" + url.QueryEscape(isolation)
		all = append(all, database{
			name: "postgres, " + isolation, dialect: sqlguard.PostgreSQL, serial: isolation == "serializable",
			nowhere: "postgres://test@127.0.0.1:1/postgres?sslmode=disable",
			dsn:     func(t testing.TB) string { return sqllocal.Postgres(t) + strings.ReplaceAll(parameters, "+", "%20") },
		})
	}
	for _, s := range []struct{ name, parameters string }{
		{"repeatable read", "?innodb_snapshot_isolation=OFF"},
		{"read committed, clientFoundRows", "?tx_isolation=%27READ-COMMITTED%27&clientFoundRows=true&interpolateParams=true"},
		{"repeatable read, snapshot isolation, clientFoundRows", "?innodb_snapshot_isolation=ON&clientFoundRows=true"},
		{"serializable, snapshot isolation", "?tx_isolation=%27SERIALIZABLE%27&innodb_snapshot_isolation=ON&interpolateParams=true"},
	} {
		all = append(all, database{
			name: "mariadb, " + s.name, dialect: sqlguard.MySQL, serial: strings.HasPrefix(s.name, "serializable"), nowhere: "root@tcp(127.0.0.1:1)/test",
			dsn: func(t testing.TB) string { return sqllocal.MariaDB(t) + s.parameters },
		})
	}
	return all
}

// connector makes connections to dsn by the real driver.
func (d database) connector(t testing.TB, dsn string) driver.Connector {
	t.Helper()
	var drv driver.Driver
	switch d.dialect {
	case sqlguard.PostgreSQL:
		drv = stdlib.GetDefaultDriver()
	case sqlguard.MySQL:
		drv = mysql.MySQLDriver{}
	default:
		return named{new(sqlite.Driver), dsn}
	}
	c, err := drv.(driver.DriverContext).OpenConnector(dsn)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// named is a driver.Connector of a driver that has none.
type named struct {
	driver driver.Driver
	dsn    string
}

func (n named) Connect(context.Context) (driver.Conn, error) { return n.driver.Open(n.dsn) }
func (n named) Driver() driver.Driver                        { return n.driver }

// pool returns a pool of at most so many connections, closed when t ends.
func pool(t testing.TB, c driver.Connector, most int) *sql.DB {
	db := sql.OpenDB(c)
	db.SetMaxOpenConns(most)
	db.SetMaxIdleConns(most)
	t.Cleanup(func() {
		if err := db.Close(); err != nil {
			t.Errorf("close the pool: %v", err)
		}
		if ours, ok := c.(*connector); ok {
			ours.close(t)
		}
	})
	return db
}

// exec carries out a statement past any guard.
func exec(t testing.TB, db *sql.DB, query string, args ...any) {
	t.Helper()
	if _, err := db.ExecContext(context.WithoutCancel(t.Context()), query, args...); err != nil {
		t.Fatalf("%s: %v", query, err)
	}
}

// numbered has the dialect's parameters for ?.
func (d database) numbered(query string) string {
	if d.dialect != sqlguard.PostgreSQL {
		return query
	}
	parts := strings.Split(query, "?")
	query = parts[0]
	for i, p := range parts[1:] {
		query += fmt.Sprintf("$%d%s", i+1, p)
	}
	return query
}
