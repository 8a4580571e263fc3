package sqlguard

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"testing"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// These types imitate the errors of real drivers.

type pgError string

func (e pgError) Error() string    { return "SQLSTATE " + string(e) }
func (e pgError) SQLState() string { return string(e) }

type mysqlError struct {
	Number  uint16
	Message string
}

func (e *mysqlError) Error() string { return fmt.Sprint("Error ", e.Number) }

type sqliteError struct{ code int }

func (e *sqliteError) Error() string { return fmt.Sprint("code ", e.code) }
func (e *sqliteError) Code() int     { return e.code }

// coded is an error with a code that does not come from a database.
type coded struct{ Number int }

func (e coded) Error() string { return fmt.Sprint("code ", e.Number) }
func (e coded) Code() int     { return e.Number }

type errNo int

// sqliteStruct imitates a driver that exposes the code as a field.
type sqliteStruct struct {
	Code         errNo
	ExtendedCode int
}

func (e sqliteStruct) Error() string { return fmt.Sprint("code ", int(e.Code)) }

func databaseError(d Dialect, code string) error {
	n, _ := strconv.Atoi(code)
	switch d {
	case PostgreSQL:
		return pgError(code)
	case MySQL:
		return &mysqlError{Number: uint16(n)}
	}
	return &sqliteError{n}
}

func TestClassifyDriverErrors(t *testing.T) {
	for _, c := range []struct {
		dialect Dialect
		want    outcome
		codes   []string
	}{
		{PostgreSQL, busy, []string{"40001", "40P01", "55P03", "53300"}},
		{PostgreSQL, uncertain, []string{"40003", "08006", "08003", "57014", "57P01", "57P02", "58030", "XX000", ""}},
		{PostgreSQL, rejected, []string{"23505", "23514", "42501", "42P01", "22021", "25006", "25P02"}},
		{PostgreSQL, unsent, []string{"57P03"}},
		{MySQL, busy, []string{"1213", "1205", "1020", "1040"}},
		{MySQL, uncertain, []string{"1053", "1317", "1180", "1927", "0"}},
		{MySQL, rejected, []string{"1062", "1045", "1142", "1146", "1406", "4025"}},
		{SQLite, busy, []string{"5", "6", "261", "517", "262"}},
		{SQLite, uncertain, []string{"0", "9", "10", "266"}},
		{SQLite, rejected, []string{"1", "8", "13", "19", "1555", "2067"}},
		{SQLite, unsent, []string{"14"}},
	} {
		for _, code := range c.codes {
			err := databaseError(c.dialect, code)
			for _, err := range []error{err, fmt.Errorf("wrapped: %w", err), errors.Join(io.EOF, err)} {
				if got := c.dialect.classify(err); got != c.want {
					t.Errorf("%v: %v: got outcome %d, want %d", c.dialect, err, got, c.want)
				}
			}
		}
	}
	if got := SQLite.classify(sqliteStruct{Code: 5, ExtendedCode: 517}); got != busy {
		t.Errorf("a struct with a field Code: got %d, want %d", got, busy)
	}
}

func TestClassifyNonDriverErrors(t *testing.T) {
	dial := &net.OpError{Op: "dial", Net: "tcp", Err: errors.New("connection refused")}
	read := &net.OpError{Op: "read", Net: "tcp", Err: errors.New("connection reset")}
	for _, d := range []Dialect{PostgreSQL, MySQL, SQLite} {
		for _, err := range []error{
			nil, read, io.ErrUnexpectedEOF, driver.ErrBadConn, context.Canceled,
			errors.New("Error 1213 (40001): Deadlock"),
		} {
			if got := d.classify(err); got != uncertain {
				t.Errorf("%v: %v: got %d, want %d", d, err, got, uncertain)
			}
		}
		if got := d.classify(fmt.Errorf("connect: %w", dial)); got != unsent {
			t.Errorf("%v: %v: got %d, want %d", d, dial, got, unsent)
		}
	}
	if got := SQLite.classify(coded{5}); got != uncertain {
		t.Errorf("unrelated error with a code: got %d, want %d", got, uncertain)
	}
	if got := SQLite.classify(fmt.Errorf("%w, so %w", coded{1}, &sqliteError{5})); got != busy {
		t.Errorf("unrelated error joined with a SQLite error: got %d, want %d", got, busy)
	}
	if got := PostgreSQL.classify(&mysqlError{Number: 1213}); got != uncertain {
		t.Errorf("an error of another database: got %d, want %d", got, uncertain)
	}
}

func TestWrapAddsSentinel(t *testing.T) {
	for _, c := range []struct {
		code        string
		want        error // nil: unchanged
		uncommitted error
	}{
		{"40001", guard.ErrBusy, guard.ErrBusy},
		{"42501", items.ErrRejected, items.ErrRejected},
		{"57P03", guard.ErrNotSent, guard.ErrNotSent},
		{"57P01", nil, guard.ErrNotSent},
	} {
		err := pgError(c.code)
		if got := PostgreSQL.wrap(err); !errors.Is(got, err) || c.want != nil && !errors.Is(got, c.want) ||
			c.want == nil && got != err {
			t.Errorf("wrap(%v) = %v, want it to match %v", err, got, c.want)
		}
		if got := PostgreSQL.uncommitted(err); !errors.Is(got, err) || !errors.Is(got, c.uncommitted) {
			t.Errorf("uncommitted(%v) = %v, want it to match %v", err, got, c.uncommitted)
		}
	}
	if got := PostgreSQL.wrap(nil); got != nil {
		t.Errorf("wrap(nil) = %v", got)
	}
}

func TestIsDuplicate(t *testing.T) {
	for _, c := range []struct {
		dialect Dialect
		code    string
		want    bool
	}{
		{PostgreSQL, "23505", true},
		{PostgreSQL, "42P07", true},
		{PostgreSQL, "23514", false},
		{MySQL, "1062", true},
		{MySQL, "1213", false},
		{SQLite, "1555", false},
	} {
		if got := c.dialect.isDuplicate(databaseError(c.dialect, c.code)); got != c.want {
			t.Errorf("%v %s: got %v, want %v", c.dialect, c.code, got, c.want)
		}
	}
}

func TestIsNoSavepoint(t *testing.T) {
	for _, c := range []struct {
		dialect Dialect
		code    string
		want    bool
	}{
		{MySQL, "1305", true},
		{MySQL, "1213", false},
		{SQLite, "1", true},
		{SQLite, "5", false}, // a write statement is still open
		{PostgreSQL, "3B001", false},
	} {
		if got := c.dialect.isNoSavepoint(databaseError(c.dialect, c.code)); got != c.want {
			t.Errorf("%v %s: got %v, want %v", c.dialect, c.code, got, c.want)
		}
	}
	if SQLite.isNoSavepoint(nil) || MySQL.isNoSavepoint(nil) {
		t.Error("no error: got true")
	}
}

func TestParseToken(t *testing.T) {
	for _, good := range []any{int64(1), int64(1<<53 - 1), []byte("17"), uint64(5)} {
		if got, err := parseToken("k", "f", good); err != nil || got == 0 {
			t.Errorf("%v: got %v (%v)", good, got, err)
		}
	}
	for _, bad := range []any{
		int64(0), int64(-1), int64(1 << 53), "17", 17.0, 17.5, 17e15, []byte("x"), []byte(""), true, nil,
	} {
		got, err := parseToken("k", "f", bad)
		stored, ok := errors.AsType[*guard.CorruptTokenError](err)
		if !ok || got != 0 || stored.Key != "k" || stored.Field != "f" {
			t.Errorf("%v: got %v, %#v, want a *guard.CorruptTokenError", bad, got, err)
		}
	}
}
