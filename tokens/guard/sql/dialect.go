package sqlguard

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"github.com/coordd/coordd/tokens/guard"
)

// Dialect selects the schema, statements and error codes of a database.
type Dialect int

const (
	// PostgreSQL is 12 or later.
	PostgreSQL Dialect = iota + 1
	// MySQL is MySQL 5.7 or later and MariaDB 10.5 or later, with InnoDB.
	MySQL
	// SQLite is 3.37 or later. It needs no _txlock setting; a busy_timeout reduces retries.
	SQLite
)

// String returns the name of the database.
func (d Dialect) String() string {
	names := map[Dialect]string{PostgreSQL: "PostgreSQL", MySQL: "MySQL", SQLite: "SQLite"}
	return cmp.Or(names[d], fmt.Sprintf("Dialect(%d)", int(d)))
}

func (d Dialect) validate() error {
	if d < PostgreSQL || d > SQLite {
		return &guard.InvalidError{Field: "dialect", Value: d.String(), Want: "PostgreSQL, MySQL or SQLite"}
	}
	return nil
}

// text converts a scope, key or ID to a query argument.
func (d Dialect) text(s string) any {
	if d == MySQL { // these columns are binary
		return []byte(s)
	}
	return s
}

// statements holds the SQL that a guard sends.
type statements struct {
	// share and exclusive lock the fence row until the transaction ends and return its token. In
	// PostgreSQL, share takes the token, fails on a mismatch and returns the transaction ID instead.
	share, exclusive string
	// save sets a savepoint after share, and release fails if the transaction has ended since. They
	// are empty in PostgreSQL, where insertMarker compares the transaction ID.
	save, release string
	// setTimeouts and restoreTimeouts enclose a transaction in MySQL. They are empty elsewhere.
	setTimeouts, restoreTimeouts string
	// raise increases the fence. insertFence creates it, and is empty if raise is an upsert.
	raise, insertFence, readFence string
	// These access commit markers. deleteMarkers removes those of lower tokens.
	insertMarker, readMarker, deleteMarkers string
	// These access documents. replace matches on the write ID. replaceLegacy matches on the token,
	// for rows without a write ID.
	load, insert, replace, replaceLegacy string
}

func (d Dialect) statements(t settings) statements {
	name := strings.NewReplacer("{table}", t.name, "{token}", t.token, "{scope}", t.scope, "{write}", t.write)
	const replace = `UPDATE {table} SET data = ?, {token} = ?, {scope} = ?, {write} = ? WHERE id = ?`
	s := statements{
		readFence:     `SELECT token FROM coordd_fence WHERE scope = ?`,
		insertMarker:  `INSERT INTO coordd_fence_write (scope, token, slot, write_id) VALUES (?, ?, ?, ?)`,
		readMarker:    `SELECT write_id FROM coordd_fence_write WHERE scope = ? AND token = ? AND slot = ?`,
		deleteMarkers: `DELETE FROM coordd_fence_write WHERE scope = ? AND token < ?`,
		load:          name.Replace(`SELECT {token}, {scope}, {write}, data IS NULL, data FROM {table} WHERE id = ?`),
		insert:        name.Replace(`INSERT INTO {table} (data, {token}, {scope}, {write}, id) VALUES (?, ?, ?, ?, ?)`),
		replace:       name.Replace(replace + ` AND {write} = ?`),
		replaceLegacy: name.Replace(replace + ` AND COALESCE({write}, '') = '' AND COALESCE({token}, 0) = ?`),
	}

	switch d {
	case PostgreSQL:
		// A savepoint would cost two more round trips.
		s.insertMarker = `INSERT INTO coordd_fence_write (scope, token, slot, write_id)` +
			` SELECT ?::text, ?::bigint, ?::text, ?::text WHERE txid_current_if_assigned() = ?::bigint`
		s.useOnConflict()
		s.numberParams()
		s.useFunctions(t.idle)
	case MySQL:
		s.share = s.readFence + ` LOCK IN SHARE MODE`
		s.exclusive = s.readFence + ` FOR UPDATE`
		s.useSavepoint()
		s.useSessionTimeouts(t.idle)
		// The claim avoids ON DUPLICATE KEY UPDATE, whose affected-row count is ambiguous with
		// either setting of clientFoundRows. The marker does not depend on the count.
		s.raise = `UPDATE coordd_fence SET token = ? WHERE scope = ? AND token < ?`
		s.insertFence = `INSERT INTO coordd_fence (scope, token) VALUES (?, ?)`
		s.insertMarker += ` ON DUPLICATE KEY UPDATE write_id = VALUES(write_id)`
	case SQLite:
		// Start with a write to take the database's write lock. Upgrading from a read can fail.
		s.share = `UPDATE coordd_fence SET token = token WHERE scope = ? RETURNING token`
		s.exclusive = s.share
		s.useSavepoint()
		s.useOnConflict()
		s.raise = `INSERT INTO coordd_fence AS f (scope, token) VALUES (?, ?)` +
			` ON CONFLICT (scope) DO UPDATE SET token = excluded.token WHERE f.token < excluded.token`
	}
	return s
}

// useOnConflict adds the clauses that PostgreSQL and SQLite share.
func (s *statements) useOnConflict() {
	s.insertMarker += ` ON CONFLICT (scope, token, slot) DO UPDATE SET write_id = excluded.write_id`
	s.insert += ` ON CONFLICT (id) DO NOTHING`
}

func (s *statements) useSavepoint() {
	s.save = `SAVEPOINT coordd_fence`
	s.release = `RELEASE SAVEPOINT coordd_fence`
}

// useSessionTimeouts limits how long MySQL waits for the next statement, and for the client to read
// a result. The previous values are kept in user variables to save a round trip.
func (s *statements) useSessionTimeouts(idle time.Duration) {
	if idle == 0 {
		return
	}
	s.setTimeouts = fmt.Sprintf(
		`SET @coordd_wait = @@SESSION.wait_timeout, @coordd_write = @@SESSION.net_write_timeout,`+
			` SESSION wait_timeout = %d, SESSION net_write_timeout = %[1]d`,
		idle/time.Second,
	)
	s.restoreTimeouts = `SET SESSION wait_timeout = @coordd_wait, SESSION net_write_timeout = @coordd_write, @coordd_wait = NULL, @coordd_write = NULL`
}

// useFunctions sets PostgreSQL's fence statements. See postgresql.sql.
func (s *statements) useFunctions(idle time.Duration) {
	s.raise = `SELECT coordd_claim($1, $2)`
	s.share = fmt.Sprintf(`SELECT txid_current() FROM coordd_guard($1, $2, %d)`, idle/time.Second)

	// The marker lookup takes the same locks as coordd_claim.
	gate := `pg_advisory_xact_lock(hashtextextended('coordd_fence ' || $1::text, 0))`
	if idle != 0 {
		gate += fmt.Sprintf(`, set_config('idle_in_transaction_session_timeout', '%d', true)`, idle.Milliseconds())
	}
	s.exclusive = `WITH gate AS MATERIALIZED (SELECT ` + gate + `)` +
		` SELECT f.token FROM coordd_fence f, gate WHERE f.scope = $1::text FOR UPDATE OF f`
}

// numberParams replaces each ? with $1, $2 and so on.
func (s *statements) numberParams() {
	for _, p := range []*string{
		&s.readFence, &s.insertMarker, &s.readMarker, &s.deleteMarkers, &s.load, &s.insert, &s.replace,
		&s.replaceLegacy,
	} {
		parts := strings.Split(*p, "?")
		*p = parts[0]
		for i, part := range parts[1:] {
			*p += fmt.Sprintf("$%d%s", i+1, part)
		}
	}
}
