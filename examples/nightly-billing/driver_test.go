package main

import (
	"bufio"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"sync"
)

// Environment variables that instrument a worker process.
const (
	// traceVariable names a file that receives a trace of all SQL statements.
	traceVariable = "TEST_TRACE"
	// holdVariable is the number of the transaction whose first statement blocks until the worker
	// reads a line from standard input.
	holdVariable = "TEST_HOLD"
	// mutantVariable disables fencing: every fence check returns the first token seen.
	mutantVariable = "TEST_MUTANT"
)

const heldMessage = "statement held"

// openRecorded is sql.Open with statement tracing.
func openRecorded(name, dsn string) (*sql.DB, error) {
	path := os.Getenv(traceVariable)
	if path == "" {
		return sql.Open(name, dsn)
	}
	file, err := os.OpenFile(path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, err
	}
	db, err := sql.Open(name, dsn) // only to obtain the driver
	if err != nil {
		return nil, err
	}
	defer db.Close()
	tr := &tracer{driver: db.Driver(), dsn: dsn, file: file, mutant: os.Getenv(mutantVariable) != ""}
	tr.hold, _ = strconv.Atoi(os.Getenv(holdVariable)) // 0 if unset
	return sql.OpenDB(tr), nil
}

// tracer is a driver.Connector whose connections log their statements.
type tracer struct {
	driver driver.Driver
	dsn    string
	mutant bool

	mu     sync.Mutex // guards the fields below
	file   *os.File
	hold   int
	checks int    // number of fence checks so far
	first  string // result of the first fence check
}

func (tr *tracer) Driver() driver.Driver { return tr.driver }

func (tr *tracer) Connect(context.Context) (driver.Conn, error) {
	c, err := tr.driver.Open(tr.dsn)
	return recorded{c, tr}, err
}

func (tr *tracer) write(format string, args ...any) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	fmt.Fprintf(tr.file, format+"\n", args...)
}

// isFenceCheck reports whether query is the guard's first statement in a transaction.
func isFenceCheck(query string) bool {
	return strings.Contains(query, " coordd_guard(") || strings.HasSuffix(query, " RETURNING token")
}

// beforeCheck applies holdVariable and mutantVariable to a fence check.
func (tr *tracer) beforeCheck(query string) string {
	tr.mu.Lock()
	tr.checks++
	holds, first := tr.checks == tr.hold, tr.first
	tr.mu.Unlock()
	if holds {
		fmt.Println(heldMessage)
		_, _ = bufio.NewReader(os.Stdin).ReadString('\n')
	}
	if tr.mutant && first != "" {
		query = strings.Replace(query, "RETURNING token", "RETURNING "+first, 1)
	}
	return query
}

// afterCheck records the result of the first fence check.
func (tr *tracer) afterCheck(token string) {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	if tr.first == "" {
		tr.first = token
	}
}

// recorded is a traced connection. It hides the driver's shortcuts, so every statement is prepared.
type recorded struct {
	driver.Conn
	tracer *tracer
}

func (c recorded) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	tx, err := c.Conn.(driver.ConnBeginTx).BeginTx(ctx, opts)
	c.tracer.write("BEGIN")
	return recordedTx{tx, c.tracer}, err
}

func (c recorded) ResetSession(ctx context.Context) error {
	if r, ok := c.Conn.(driver.SessionResetter); ok {
		return r.ResetSession(ctx)
	}
	return nil
}

func (c recorded) IsValid() bool {
	v, ok := c.Conn.(driver.Validator)
	return !ok || v.IsValid()
}

func (c recorded) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	isCheck := isFenceCheck(query)
	if isCheck {
		query = c.tracer.beforeCheck(query)
	}
	s, err := c.Conn.(driver.ConnPrepareContext).PrepareContext(ctx, query)
	return recordedStmt{s, c.tracer, query, isCheck}, err
}

type recordedTx struct {
	driver.Tx
	tracer *tracer
}

func (t recordedTx) Commit() error {
	err := t.Tx.Commit()
	t.tracer.write("COMMIT: %v", err)
	return err
}

func (t recordedTx) Rollback() error {
	err := t.Tx.Rollback()
	t.tracer.write("ROLLBACK")
	return err
}

type recordedStmt struct {
	driver.Stmt
	tracer  *tracer
	query   string
	isCheck bool
}

func (s recordedStmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	r, err := s.Stmt.(driver.StmtExecContext).ExecContext(ctx, args)
	s.tracer.write("%s: %v", s.query, err)
	return r, err
}

func (s recordedStmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	rows, err := s.Stmt.(driver.StmtQueryContext).QueryContext(ctx, args)
	if err != nil {
		s.tracer.write("%s: %v", s.query, err)
		return nil, err
	}
	return recordedRows{rows, s}, nil
}

type recordedRows struct {
	driver.Rows
	stmt recordedStmt
}

func (r recordedRows) Next(row []driver.Value) error {
	err := r.Rows.Next(row)
	if errors.Is(err, io.EOF) {
		return err
	}
	r.stmt.tracer.write("%s: %v %v", r.stmt.query, row, err)
	if r.stmt.isCheck && err == nil && len(row) == 1 {
		r.stmt.tracer.afterCheck(fmt.Sprint(row[0]))
	}
	return err
}
