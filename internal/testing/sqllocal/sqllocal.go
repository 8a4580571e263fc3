// Package sqllocal runs PostgreSQL and MariaDB for tests, each with a new and empty
// database in a temporary folder, on 127.0.0.1. make deps installs them.
package sqllocal

import (
	"fmt"
	"testing"

	"github.com/coordd/coordd/internal/testing/localstore"
)

// Connections are how many a server takes at once.
const Connections = 400

var (
	postgres = &localstore.Store{Name: "PostgreSQL", Start: startPostgres}
	mariadb  = &localstore.Store{Name: "MariaDB", Start: startMariaDB}
)

// Postgres returns the URL of a PostgreSQL that all tests of this process share. If it is
// not on this machine the test is skipped or, under COORDD_STORES=1, fails. TestMain has to
// use Main.
func Postgres(t testing.TB) string {
	t.Helper()
	return fmt.Sprintf("postgres://test@%s/postgres?sslmode=disable", postgres.Address(t))
}

// MariaDB returns the data source name of a MariaDB, without parameters, as Postgres does.
func MariaDB(t testing.TB) string {
	t.Helper()
	return fmt.Sprintf("root@tcp(%s)/test", mariadb.Address(t))
}

// Main is m, a testing.M or what another package has made of one, whose Run also stops
// what the tests have started; for TestMain:
//
//	goleak.VerifyTestMain(sqllocal.Main(m))
func Main(m interface{ Run() int }) interface{ Run() int } {
	return localstore.Main(m, postgres, mariadb)
}
