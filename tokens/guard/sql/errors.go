package sqlguard

import (
	"errors"
	"fmt"
	"net"
	"reflect"
	"slices"
	"strings"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// outcome classifies the error of a statement.
type outcome int

const (
	// uncertain: the statement may have taken effect, or still may.
	uncertain outcome = iota
	// busy: it conflicted with another transaction and can be retried.
	busy
	// rejected: it had no effect, and a retry would also fail.
	rejected
	// unsent: it never left this process.
	unsent
)

// classify returns the outcome for a driver error. No driver is imported, so it recognizes errors
// by their shape:
//
//   - PostgreSQL: a SQLState() string method (pgx, lib/pq).
//   - MySQL: an integer field Number (go-sql-driver/mysql).
//   - SQLite: a Code() int method (modernc.org/sqlite) or an integer field Code (mattn/go-sqlite3),
//     on a type with "sqlite" in its name or package path.
func (d Dialect) classify(err error) outcome {
	if dial := (*net.OpError)(nil); errors.As(err, &dial) && dial.Op == "dial" {
		return unsent
	}
	switch d {
	case PostgreSQL:
		return classifyPostgres(sqlState(err))
	case MySQL:
		return classifyMySQL(errorNumber(err, "Number"))
	case SQLite:
		return classifySQLite(sqliteCode(err))
	}
	return uncertain
}

func classifyPostgres(state string) outcome {
	switch {
	case state == "":
		return uncertain
	case slices.Contains([]string{
		"40001", // serialization failure
		"40P01", // deadlock
		"55P03", // lock_timeout expired
		"53300", // too many connections
	}, state):
		return busy
	case state == "57P03": // not accepting connections yet
		return unsent
	case state == "40003", // statement completion unknown
		state == "25P03",                // disconnected after the idle timeout
		state == "57014",                // timed out or canceled
		strings.HasPrefix(state, "08"),  // connection failure
		strings.HasPrefix(state, "57P"), // server closed the connection, possibly after a commit
		strings.HasPrefix(state, "58"), strings.HasPrefix(state, "XX"):
		return uncertain
	}
	return rejected
}

func classifyMySQL(number int64) outcome {
	switch number {
	case 0:
		return uncertain
	case 1213, // deadlock
		1205, // innodb_lock_wait_timeout expired
		1020, // innodb_snapshot_isolation: the row has changed since the snapshot
		1040: // too many connections
		return busy
	case 1053, 1079, // server shutdown
		1152, 1153, 1154, 1155, 1156, 1157, 1158, 1159, 1160, 1161, 1184, // connection failure
		1180, // an error during COMMIT
		1317, // the statement was interrupted
		1927, // the connection was killed
		1969, // max_statement_time expired
		4031: // disconnected after wait_timeout
		return uncertain
	}
	return rejected
}

func classifySQLite(code int64) outcome {
	switch code & 0xff { // the primary result code
	case 0, 9, 10: // no code, INTERRUPT, IOERR
		return uncertain
	case 5, 6: // BUSY, LOCKED
		return busy
	case 14: // CANTOPEN
		return unsent
	}
	return rejected
}

// isDuplicate reports whether err says that a row or table already exists.
func (d Dialect) isDuplicate(err error) bool {
	switch d {
	case PostgreSQL:
		return slices.Contains([]string{"23505", "42P07", "42710"}, sqlState(err))
	case MySQL:
		return errorNumber(err, "Number") == 1062
	}
	return false
}

// isNoSavepoint reports whether RELEASE failed because the savepoint does not exist.
func (d Dialect) isNoSavepoint(err error) bool {
	switch d {
	case MySQL:
		return errorNumber(err, "Number") == 1305
	case SQLite: // there is no specific code, but this is the only SQLITE_ERROR from RELEASE
		return sqliteCode(err)&0xff == 1
	}
	return false
}

// mayRollBack reports whether err is a conflict that can roll back the whole transaction.
func (d Dialect) mayRollBack(err error) bool { return d == MySQL && d.classify(err) == busy }

// wrap adds the sentinel for its outcome to the error of a standalone statement.
func (d Dialect) wrap(err error) error {
	if err == nil {
		return nil
	}
	switch d.classify(err) {
	case busy:
		return fmt.Errorf("%w: %w", guard.ErrBusy, err)
	case rejected:
		return fmt.Errorf("%w: %w", items.ErrRejected, err)
	case unsent:
		return fmt.Errorf("%w: %w", guard.ErrNotSent, err)
	}
	return err
}

// uncommitted wraps an error that occurred before COMMIT was sent, so nothing was saved.
func (d Dialect) uncommitted(err error) error {
	if d.classify(err) == uncertain {
		return fmt.Errorf("%w: transaction failed before COMMIT: %w", guard.ErrNotSent, err)
	}
	return d.wrap(err)
}

func sqlState(err error) string {
	var e interface{ SQLState() string }
	if errors.As(err, &e) {
		return e.SQLState()
	}
	return ""
}

// sqliteCode returns the first SQLite result code in err's tree, or 0. It checks the type's name
// because many unrelated errors also have a Code.
func sqliteCode(err error) int64 {
	return firstCode(err, func(err error) int64 {
		t := reflect.TypeOf(err)
		if t.Kind() == reflect.Pointer {
			t = t.Elem()
		}
		if !strings.Contains(strings.ToLower(t.PkgPath()+"."+t.Name()), "sqlite") {
			return 0
		}
		if e, ok := err.(interface{ Code() int }); ok {
			return int64(e.Code())
		}
		return intField(reflect.ValueOf(err), "Code")
	})
}

// errorNumber returns the first nonzero value of the named field in err's tree, or 0.
func errorNumber(err error, field string) int64 {
	return firstCode(err, func(err error) int64 { return intField(reflect.ValueOf(err), field) })
}

// firstCode returns the first nonzero code in err's tree, or 0.
func firstCode(err error, code func(error) int64) int64 {
	if err == nil {
		return 0
	}
	if n := code(err); n != 0 {
		return n
	}

	switch e := err.(type) {
	case interface{ Unwrap() error }:
		return firstCode(e.Unwrap(), code)
	case interface{ Unwrap() []error }:
		for _, inner := range e.Unwrap() {
			if n := firstCode(inner, code); n != 0 {
				return n
			}
		}
	}
	return 0
}

func intField(v reflect.Value, field string) int64 {
	if v.Kind() == reflect.Pointer {
		v = v.Elem()
	}
	if v.Kind() != reflect.Struct {
		return 0
	}

	f := v.FieldByName(field)
	switch {
	case !f.IsValid():
		return 0
	case f.CanInt():
		return f.Int()
	case f.CanUint():
		return int64(f.Uint())
	}
	return 0
}
