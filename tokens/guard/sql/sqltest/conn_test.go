package sqltest

import (
	"context"
	"database/sql/driver"
	"errors"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/coordd/coordd/tokens/guard/guardtest"
)

// connector wraps a driver to inject faults into transactions and claims, and to apply mutants.
type connector struct {
	driver.Connector
	injector *guardtest.Injector // optional
	retries  bool
	rewrite  func(context.Context, *statement) // optional
	// late, if set, receives the first transaction instead of committing it. The caller gets an
	// error, and the test decides when and how the transaction ends.
	late chan driver.Tx

	lastDropped atomic.Bool // the last transaction was disconnected
	isLate      atomic.Bool // a transaction was sent to late
	mu          sync.Mutex  // guards the fields below
	detached    []driver.Conn
}

// statement is a query that a mutant can rewrite, or suppress by setting done.
type statement struct {
	query string
	args  []driver.NamedValue
	// before holds statements to send first.
	before []string
	done   bool
}

// Connect implements driver.Connector.
func (c *connector) Connect(ctx context.Context) (driver.Conn, error) {
	base, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return &conn{Conn: base, parent: c}, nil
}

// close closes the connections that were kept open for delayed statements.
func (c *connector) close(t testing.TB) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, base := range c.detached {
		if err := base.Close(); err != nil {
			t.Logf("close a disconnected connection: %v", err)
		}
	}
}

// conn is a connection that can be disconnected. database/sql never uses it concurrently.
type conn struct {
	driver.Conn
	parent       *connector
	inTx         bool
	disconnected bool // closed to the caller, but a delayed statement may still use it
}

var (
	_ driver.ConnBeginTx       = (*conn)(nil)
	_ driver.ExecerContext     = (*conn)(nil)
	_ driver.QueryerContext    = (*conn)(nil)
	_ driver.SessionResetter   = (*conn)(nil)
	_ driver.Validator         = (*conn)(nil)
	_ driver.NamedValueChecker = (*conn)(nil)
)

// CheckNamedValue implements driver.NamedValueChecker.
func (c *conn) CheckNamedValue(v *driver.NamedValue) error {
	if checker, ok := c.Conn.(driver.NamedValueChecker); ok {
		return checker.CheckNamedValue(v)
	}
	return driver.ErrSkip
}

// ResetSession implements driver.SessionResetter.
func (c *conn) ResetSession(ctx context.Context) error {
	if c.disconnected {
		return driver.ErrBadConn
	}
	if r, ok := c.Conn.(driver.SessionResetter); ok {
		return r.ResetSession(ctx)
	}
	return nil
}

// IsValid implements driver.Validator.
func (c *conn) IsValid() bool {
	v, ok := c.Conn.(driver.Validator)
	return !c.disconnected && (!ok || v.IsValid())
}

// Close implements driver.Conn.
func (c *conn) Close() error {
	if !c.disconnected {
		return c.Conn.Close()
	}
	c.parent.mu.Lock()
	defer c.parent.mu.Unlock()
	c.parent.detached = append(c.parent.detached, c.Conn)
	return nil
}

// ExecContext implements driver.ExecerContext.
func (c *conn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	s := &statement{query: query, args: args}
	if err := c.prepare(ctx, s); err != nil || s.done {
		return driver.RowsAffected(1), err
	}
	if c.parent.injector == nil || c.inTx || !isClaim(query) {
		return c.exec(ctx, s)
	}
	var result driver.Result
	err := c.parent.injector.Do(ctx, func(ctx context.Context) error {
		r, err := c.exec(ctx, s)
		if err == nil {
			result = r
		}
		return err
	})
	if errors.Is(err, guardtest.ErrDisconnected) {
		c.disconnected = true
		if c.parent.retries { // database/sql sends it again on another connection
			err = driver.ErrBadConn
		}
		return nil, err
	}
	return result, err
}

// isClaim reports whether a statement raises a fence.
func isClaim(query string) bool {
	return strings.HasPrefix(query, "SELECT coordd_claim(") || strings.HasPrefix(query, "INSERT INTO coordd_fence ") ||
		strings.HasPrefix(query, "UPDATE coordd_fence SET token = ?")
}

// prepare applies the mutant.
func (c *conn) prepare(ctx context.Context, s *statement) error {
	if c.parent.rewrite == nil {
		return nil
	}
	c.parent.rewrite(ctx, s)
	for _, query := range s.before {
		if _, err := c.exec(ctx, &statement{query: query}); err != nil {
			return err
		}
	}
	return nil
}

// exec falls back to a prepared statement if the driver requires it, as database/sql does.
func (c *conn) exec(ctx context.Context, s *statement) (driver.Result, error) {
	result, err := c.Conn.(driver.ExecerContext).ExecContext(ctx, s.query, s.args)
	if !errors.Is(err, driver.ErrSkip) {
		return result, err
	}
	prepared, err := c.Conn.(driver.ConnPrepareContext).PrepareContext(ctx, s.query)
	if err != nil {
		return nil, err
	}
	defer prepared.Close()
	return prepared.(driver.StmtExecContext).ExecContext(ctx, s.args)
}

// QueryContext implements driver.QueryerContext.
func (c *conn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	s := &statement{query: query, args: args}
	if err := c.prepare(ctx, s); err != nil {
		return nil, err
	}
	rows, err := c.Conn.(driver.QueryerContext).QueryContext(ctx, s.query, s.args)
	if !errors.Is(err, driver.ErrSkip) {
		return rows, err
	}
	prepared, err := c.Conn.(driver.ConnPrepareContext).PrepareContext(ctx, s.query)
	if err != nil {
		return nil, err
	}
	rows, err = prepared.(driver.StmtQueryContext).QueryContext(ctx, s.args)
	if err != nil {
		return nil, errors.Join(err, prepared.Close())
	}
	return preparedRows{rows, prepared}, nil
}

// preparedRows closes its statement when it is closed.
type preparedRows struct {
	driver.Rows
	statement io.Closer
}

func (r preparedRows) Close() error { return errors.Join(r.Rows.Close(), r.statement.Close()) }

// BeginTx implements driver.ConnBeginTx. The injector normally intercepts a transaction at COMMIT,
// while it holds the fence lock. After a disconnect it intercepts the next one at BEGIN instead, so
// that a held retry does not block a newer holder.
//
// The injector cannot delay a COMMIT, because a disconnect closes the connection and rolls back.
func (c *conn) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	t := &tx{conn: c, ctx: ctx, begun: make(chan struct{}), end: make(chan func() error, 1), done: make(chan error, 1)}
	if c.parent.injector != nil && c.parent.lastDropped.Load() {
		t.start()
		if err := t.wait(); err != nil {
			c.disconnected = errors.Is(err, guardtest.ErrDisconnected)
			return nil, err
		}
	}
	if c.parent.late != nil { // the transaction must outlive its caller
		ctx = context.WithoutCancel(ctx)
	}
	base, err := c.Conn.(driver.ConnBeginTx).BeginTx(ctx, opts)
	if err != nil {
		t.end <- func() error { return nil }
		return nil, err
	}
	c.inTx, t.base = true, base
	return t, nil
}

// tx presents a transaction to the injector as one request.
type tx struct {
	conn    *conn
	ctx     context.Context
	base    driver.Tx
	started bool          // passed to the injector
	begun   chan struct{} // closed when the injector delivers it
	end     chan func() error
	done    chan error
}

func (t *tx) start() {
	t.started = true
	go func() { t.done <- t.conn.parent.injector.Do(t.ctx, t.send) }()
}

// send is called by the injector. It waits for the commit or rollback and executes it.
func (t *tx) send(ctx context.Context) error {
	close(t.begun)
	select {
	case end := <-t.end:
		return end()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// wait blocks until the injector delivers the transaction, drops it, or its context ends.
func (t *tx) wait() error {
	select {
	case <-t.begun:
		return nil
	case err := <-t.done:
		t.end <- func() error { return nil } // unblocks a later Release
		return err
	}
}

// finish ends the transaction, unless the injector drops it.
func (t *tx) finish(end func() error) error {
	if t.conn.parent.injector == nil {
		return end()
	}
	if !t.started {
		t.start()
	}
	var once sync.Once
	t.end <- func() (err error) {
		err = errTxEnded
		once.Do(func() { err = end() })
		return err
	}
	err := <-t.done
	once.Do(func() {}) // makes a later Release a no-op
	return err
}

var errTxEnded = errors.New("the transaction has ended")

// Commit implements driver.Tx.
func (t *tx) Commit() error {
	if t.conn.parent.late != nil && t.conn.parent.isLate.CompareAndSwap(false, true) {
		t.conn.inTx, t.conn.disconnected = false, true
		t.conn.parent.late <- t.base
		return guardtest.ErrDisconnected
	}
	return t.ended(t.finish(t.base.Commit))
}

// Rollback implements driver.Tx. It is not subject to faults.
func (t *tx) Rollback() error {
	err := t.base.Rollback()
	if t.started {
		t.end <- func() error { return nil }
	}
	return t.ended(err)
}

// ended closes the connection if err is an injected disconnect.
func (t *tx) ended(err error) error {
	c := t.conn
	c.inTx = false
	c.parent.lastDropped.Store(errors.Is(err, guardtest.ErrDisconnected))
	if c.parent.lastDropped.Load() {
		_ = c.Conn.Close()
		c.Conn, c.disconnected = closed{c.Conn}, true
	}
	return err
}

// closed prevents a second Close.
type closed struct{ driver.Conn }

func (closed) Close() error { return nil }
