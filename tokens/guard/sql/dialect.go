package sqlguard

import (
	"fmt"
	"strings"

	"github.com/coordd/coordd/tokens/guard"
)

// Dialect is a database's SQL: its tables, its statements, and the codes of its errors.
type Dialect int

const (
	// PostgreSQL is 12 or later.
	PostgreSQL Dialect = iota + 1
	// MySQL is MySQL 5.7 or later and MariaDB 10.5 or later, with InnoDB.
	MySQL
	// SQLite is 3.37 or later. The pool needs no _txlock; a busy_timeout spares repeats.
	SQLite
)

// String is the database's name.
func (d Dialect) String() string {
	switch d {
	case PostgreSQL:
		return "PostgreSQL"
	case MySQL:
		return "MySQL"
	case SQLite:
		return "SQLite"
	}
	return fmt.Sprintf("Dialect(%d)", int(d))
}

func (d Dialect) validate() error {
	if d < PostgreSQL || d > SQLite {
		return &guard.InvalidError{Field: "dialect", Value: d.String(), Want: "PostgreSQL, MySQL or SQLite"}
	}
	return nil
}

// text makes a scope, a key or an id an argument for the column that holds it.
func (d Dialect) text(s string) any {
	if d == MySQL { // where these columns are binary
		return []byte(s)
	}
	return s
}

// statements are what a guard sends, with parameters in the order of the arguments.
type statements struct {
	// share locks the fence's row against claims until the transaction's end and reads its
	// token, in PostgreSQL also the transaction's id; exclusive waits until nobody shares it,
	// too.
	share, exclusive string
	// save sets a savepoint behind share, and release tells by it whether the transaction is
	// still the same one. Empty: leave tells, by the transaction's id.
	save, release string
	// raise makes the fence's token greater, never lower. insertFence does where there is no
	// row; empty: raise does that, too.
	raise, insertFence, readFence string
	// leave puts a transaction's write id into its slot, in PostgreSQL only if the transaction
	// still has its id; findWrite reads it, forget removes those of lower tokens.
	leave, findWrite, forget string
	// insert, replace and adopt write a document: where there is none, where one has a given
	// write id, and where it has none, and a given token.
	load, insert, replace, adopt string
}

// statements returns the dialect's, for a table of documents.
func (d Dialect) statements(t table) statements {
	name := strings.NewReplacer("{table}", t.name, "{token}", t.token, "{scope}", t.scope, "{write}", t.write)
	const replace = `UPDATE {table} SET data = ?, {token} = ?, {scope} = ?, {write} = ? WHERE id = ?`
	s := statements{
		readFence: `SELECT token FROM coordd_fence WHERE scope = ?`,
		leave:     `INSERT INTO coordd_fence_write (scope, token, slot, write_id) VALUES (?, ?, ?, ?)`,
		findWrite: `SELECT write_id FROM coordd_fence_write WHERE scope = ? AND token = ? AND slot = ?`,
		forget:    `DELETE FROM coordd_fence_write WHERE scope = ? AND token < ?`,
		load:      name.Replace(`SELECT {token}, {scope}, {write}, data IS NULL, data FROM {table} WHERE id = ?`),
		insert:    name.Replace(`INSERT INTO {table} (data, {token}, {scope}, {write}, id) VALUES (?, ?, ?, ?, ?)`),
		replace:   name.Replace(replace + ` AND {write} = ?`),
		adopt:     name.Replace(replace + ` AND COALESCE({write}, '') = '' AND COALESCE({token}, 0) = ?`),
	}
	switch d {
	case PostgreSQL:
		// Not a savepoint: it would cost two round trips, and this none.
		s.leave = `INSERT INTO coordd_fence_write (scope, token, slot, write_id)` +
			` SELECT ?::text, ?::bigint, ?::text, ?::text WHERE txid_current_if_assigned() = ?::bigint`
		s.upsert()
		s.number()
		s.queue()
	case MySQL:
		s.share = s.readFence + ` LOCK IN SHARE MODE`
		s.exclusive = s.readFence + ` FOR UPDATE`
		s.savepoint()
		// Not ON DUPLICATE KEY: its affected rows tell a refusal from a first write under no
		// setting of clientFoundRows. It is used where nothing is judged by them.
		s.raise = `UPDATE coordd_fence SET token = ? WHERE scope = ? AND token < ?`
		s.insertFence = `INSERT INTO coordd_fence (scope, token) VALUES (?, ?)`
		s.leave += ` ON DUPLICATE KEY UPDATE write_id = VALUES(write_id)`
	case SQLite:
		// A write, so that the transaction has the database's one write lock from its first
		// statement on: after a read it might not get it any more.
		s.share = `UPDATE coordd_fence SET token = token WHERE scope = ? RETURNING token`
		s.exclusive = s.share
		s.savepoint()
		s.upsert()
		s.raise = `INSERT INTO coordd_fence AS f (scope, token) VALUES (?, ?)` + neverLower
	}
	return s
}

const neverLower = ` ON CONFLICT (scope) DO UPDATE SET token = excluded.token WHERE f.token < excluded.token`

// upsert sets what PostgreSQL and SQLite share.
func (s *statements) upsert() {
	s.leave += ` ON CONFLICT (scope, token, slot) DO UPDATE SET write_id = excluded.write_id`
	s.insert += ` ON CONFLICT (id) DO NOTHING`
}

// savepoint sets what MySQL and SQLite share.
func (s *statements) savepoint() {
	s.save, s.release = `SAVEPOINT coordd_fence`, `RELEASE SAVEPOINT coordd_fence`
}

// queue sets PostgreSQL's statements about the fence. There who shares a row's lock is
// joined by others while a claim waits for it, for ever if they never let go. So all of
// them stand in the queue of an advisory lock first, which is fair. It is the row's lock
// that keeps the promises: who takes that alone may keep claims waiting, no more.
func (s *statements) queue() {
	const gate = `WITH gate AS MATERIALIZED (SELECT %s(hashtextextended('coordd_fence ' || $1::text, 0))) `
	const locked = ` FROM coordd_fence f, gate WHERE f.scope = $1::text `
	exclusive := fmt.Sprintf(gate, "pg_advisory_xact_lock")
	s.share = fmt.Sprintf(gate, "pg_advisory_xact_lock_shared") + `SELECT f.token, txid_current()` + locked + `FOR SHARE OF f`
	s.exclusive = exclusive + `SELECT f.token` + locked + `FOR UPDATE OF f`
	s.raise = exclusive + `INSERT INTO coordd_fence AS f (scope, token) SELECT $1::text, $2::bigint FROM gate` + neverLower
}

// number makes the parameters $1, $2 and so on.
func (s *statements) number() {
	for _, p := range []*string{
		&s.readFence, &s.leave, &s.findWrite, &s.forget, &s.load, &s.insert, &s.replace, &s.adopt,
	} {
		parts := strings.Split(*p, "?")
		*p = parts[0]
		for i, part := range parts[1:] {
			*p += fmt.Sprintf("$%d%s", i+1, part)
		}
	}
}
