// Package sqllocal runs PostgreSQL and MariaDB on loopback for tests, each with an empty database
// in a temporary directory. `make deps` installs them.
package sqllocal

import (
	"fmt"
	"testing"

	"github.com/coordd/coordd/internal/testing/emulator/localstore"
)

// maxConnections is each server's connection limit.
const maxConnections = 400

var (
	postgres = &localstore.Store{Name: "PostgreSQL", Start: startPostgres}
	mariadb  = &localstore.Store{Name: "MariaDB", Start: startMariaDB}
)

// Postgres returns the URL of the shared PostgreSQL server. See localstore.Store.Address.
func Postgres(t testing.TB) string {
	t.Helper()
	return fmt.Sprintf("postgres://test@%s/postgres?sslmode=disable", postgres.Address(t))
}

// MariaDB returns the data source name of the shared MariaDB server, without parameters.
func MariaDB(t testing.TB) string {
	t.Helper()
	return fmt.Sprintf("root@tcp(%s)/test", mariadb.Address(t))
}

// Main wraps m so that Run also stops the servers. TestMain must use it.
func Main(m interface{ Run() int }) interface{ Run() int } {
	return localstore.Main(m, postgres, mariadb)
}
