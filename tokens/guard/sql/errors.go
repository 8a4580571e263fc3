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

// verdict is what an error says about the statement that it is the answer to.
type verdict int

const (
	// unclear: the statement may have taken effect, or still may.
	unclear verdict = iota
	// busy: it has not, since others were in the way. The transaction is to be repeated.
	busy
	// refused: it has not, and would not the next time.
	refused
	// unsent: it never left this process.
	unsent
)

// judge tells what an error of the database's driver says. Drivers are not linked: their
// errors are known by what they have in common.
//
//   - PostgreSQL: a method SQLState() string (pgx, lib/pq).
//   - MySQL: a struct with an integer field Number (go-sql-driver/mysql).
//   - SQLite: a method Code() int (modernc.org/sqlite), or a struct with an integer field
//     Code (mattn/go-sqlite3), of a type that has "sqlite" in its package's path or its name.
//
// What none of these has is an error of the connection, of the driver or of the context.
func (d Dialect) judge(err error) verdict {
	if dial := (*net.OpError)(nil); errors.As(err, &dial) && dial.Op == "dial" {
		return unsent
	}
	switch d {
	case PostgreSQL:
		return judgePostgres(sqlState(err))
	case MySQL:
		return judgeMySQL(number(err, "Number"))
	case SQLite:
		return judgeSQLite(sqliteCode(err))
	}
	return unclear
}

func judgePostgres(state string) verdict {
	switch {
	case state == "":
		return unclear
	case slices.Contains([]string{
		"40001", // serialization failure
		"40P01", // deadlock
		"55P03", // lock_timeout has passed
		"53300", // too many connections
	}, state):
		return busy
	case state == "57P03": // the server does not take connections yet
		return unsent
	case state == "40003", // it is not known whether the statement has completed
		state == "57014",                // statement_timeout has passed, or it was cancelled
		strings.HasPrefix(state, "08"),  // the connection broke
		strings.HasPrefix(state, "57P"), // the server ends the connection, perhaps after a commit
		strings.HasPrefix(state, "58"), strings.HasPrefix(state, "XX"):
		return unclear
	}
	return refused
}

func judgeMySQL(number int64) verdict {
	switch number {
	case 0:
		return unclear
	case 1213, // deadlock
		1205, // innodb_lock_wait_timeout has passed
		1020, // innodb_snapshot_isolation: the row has changed since the snapshot
		1040: // too many connections
		return busy
	case 1053, 1079, // the server shuts down
		1152, 1153, 1154, 1155, 1156, 1157, 1158, 1159, 1160, 1161, 1184, // the connection broke
		1180, // an error during COMMIT
		1317, // the statement was interrupted
		1927, // the connection was killed
		1969: // max_statement_time has passed
		return unclear
	}
	return refused
}

func judgeSQLite(code int64) verdict {
	switch code & 0xff { // above that there are details
	case 0, 9, 10: // none; interrupted; a fault of the disk
		return unclear
	case 5, 6: // BUSY, LOCKED
		return busy
	case 14: // the file cannot be opened
		return unsent
	}
	return refused
}

// isDuplicate reports whether a row or a table was there already.
func (d Dialect) isDuplicate(err error) bool {
	switch d {
	case PostgreSQL:
		return slices.Contains([]string{"23505", "42P07", "42710"}, sqlState(err))
	case MySQL:
		return number(err, "Number") == 1062
	}
	return false
}

// isNoSavepoint reports whether a savepoint to be released was gone with its transaction.
func (d Dialect) isNoSavepoint(err error) bool {
	switch d {
	case MySQL:
		return number(err, "Number") == 1305
	case SQLite: // it has no code of its own for that; nothing else makes a RELEASE an SQLITE_ERROR
		return sqliteCode(err)&0xff == 1
	}
	return false
}

// ends reports whether an error may be what has ended its transaction, all of which is undone
// then: in MySQL that of a deadlock is.
func (d Dialect) ends(err error) bool { return d == MySQL && d.judge(err) == busy }

// failure is an error of a statement of its own, with what is certain about it.
func (d Dialect) failure(err error) error {
	if err == nil {
		return nil
	}
	switch d.judge(err) {
	case busy:
		return fmt.Errorf("%w: %w", guard.ErrBusy, err)
	case refused:
		return fmt.Errorf("%w: %w", items.ErrRejected, err)
	case unsent:
		return fmt.Errorf("%w: %w", guard.ErrNotSent, err)
	}
	return err
}

// uncommitted is an error of a transaction of which no COMMIT was sent: whatever it is,
// nothing was saved.
func (d Dialect) uncommitted(err error) error {
	if d.judge(err) == unclear {
		return fmt.Errorf("%w: the transaction ended before its COMMIT: %w", guard.ErrNotSent, err)
	}
	return d.failure(err)
}

func sqlState(err error) string {
	var e interface{ SQLState() string }
	if errors.As(err, &e) {
		return e.SQLState()
	}
	return ""
}

// sqliteCode is the code of the first error in err's tree that is SQLite's; 0: none is. Many
// other errors have a Code, too.
func sqliteCode(err error) int64 {
	return first(err, func(err error) int64 {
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
		return integer(reflect.ValueOf(err), "Code")
	})
}

// number returns the integer field of that name of the first error in err's tree that has
// one; 0: none has.
func number(err error, field string) int64 {
	return first(err, func(err error) int64 { return integer(reflect.ValueOf(err), field) })
}

// first returns the first code in err's tree that is not 0.
func first(err error, code func(error) int64) int64 {
	if err == nil {
		return 0
	}
	if n := code(err); n != 0 {
		return n
	}
	switch e := err.(type) {
	case interface{ Unwrap() error }:
		return first(e.Unwrap(), code)
	case interface{ Unwrap() []error }:
		for _, inner := range e.Unwrap() {
			if n := first(inner, code); n != 0 {
				return n
			}
		}
	}
	return 0
}

func integer(v reflect.Value, field string) int64 {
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
