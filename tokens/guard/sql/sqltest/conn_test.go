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

// connector makes connections through which a guard's statements go on their way to the
// database: a wire gives transactions and claims their fates, and a mutant's fault is
// planted in them.
type connector struct {
	driver.Connector
	wire    *guardtest.Injector // nil: all pass
	repeats bool
	rewrite func(context.Context, *statement) // nil: nothing is changed
	// late takes the COMMIT of the first transaction, whose caller gets no answer: it may be
	// carried out, or the connection closed, whenever the test likes.
	late chan driver.Tx

	cut     atomic.Bool // the last transaction was
	isLate  atomic.Bool // late has one
	mu      sync.Mutex  // guards what follows
	severed []driver.Conn
}

// statement is one on its way; done says that there is nothing left to be sent.
type statement struct {
	query string
	args  []driver.NamedValue
	// before are statements that a mutant sends first.
	before []string
	done   bool
}

// Connect implements driver.Connector.
func (c *connector) Connect(ctx context.Context) (driver.Conn, error) {
	base, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return &conn{Conn: base, from: c}, nil
}

// close closes what a late statement may still have been on its way over.
func (c *connector) close(t testing.TB) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, base := range c.severed {
		if err := base.Close(); err != nil {
			t.Logf("close a connection that was cut: %v", err)
		}
	}
}

// conn is a connection that can be cut. database/sql uses it for one call at a time.
type conn struct {
	driver.Conn
	from  *connector
	inTx  bool
	isCut bool // the caller has it no more; a late statement may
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
	if c.isCut {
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
	return !c.isCut && (!ok || v.IsValid())
}

// Close implements driver.Conn.
func (c *conn) Close() error {
	if !c.isCut {
		return c.Conn.Close()
	}
	c.from.mu.Lock()
	defer c.from.mu.Unlock()
	c.from.severed = append(c.from.severed, c.Conn)
	return nil
}

// ExecContext implements driver.ExecerContext.
func (c *conn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	s := &statement{query: query, args: args}
	if err := c.prepare(ctx, s); err != nil || s.done {
		return driver.RowsAffected(1), err
	}
	if c.from.wire == nil || c.inTx || !isClaim(query) {
		return c.exec(ctx, s)
	}
	var result driver.Result
	err := c.from.wire.Do(ctx, func(ctx context.Context) error {
		r, err := c.exec(ctx, s)
		if err == nil {
			result = r
		}
		return err
	})
	if errors.Is(err, guardtest.ErrDisconnected) {
		c.isCut = true
		if c.from.repeats { // database/sql sends it again on another connection
			err = driver.ErrBadConn
		}
		return nil, err
	}
	return result, err
}

// isClaim reports whether a statement raises a fence.
func isClaim(query string) bool {
	return strings.Contains(query, "INSERT INTO coordd_fence ") || strings.HasPrefix(query, "UPDATE coordd_fence SET token = ?")
}

// prepare plants the mutant's fault.
func (c *conn) prepare(ctx context.Context, s *statement) error {
	if c.from.rewrite == nil {
		return nil
	}
	c.from.rewrite(ctx, s)
	for _, query := range s.before {
		if _, err := c.exec(ctx, &statement{query: query}); err != nil {
			return err
		}
	}
	return nil
}

// exec sends a statement as database/sql would, by a prepared one where the driver asks
// for it.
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

// preparedRows end their statement.
type preparedRows struct {
	driver.Rows
	statement io.Closer
}

func (r preparedRows) Close() error { return errors.Join(r.Rows.Close(), r.statement.Close()) }

// BeginTx implements driver.ConnBeginTx. To the wire a transaction's COMMIT is a request: one
// that is held has the fence. That of a transaction which follows a cut is on its way from
// its beginning: held or lost there, it does not keep a newer holder from the fence.
//
// A COMMIT never comes late here: a connection that is cut is closed, and the database then
// ends its transaction.
func (c *conn) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	t := &tx{conn: c, ctx: ctx, begun: make(chan struct{}), end: make(chan func() error, 1), done: make(chan error, 1)}
	if c.from.wire != nil && c.from.cut.Load() {
		t.start()
		if err := t.wait(); err != nil {
			c.isCut = errors.Is(err, guardtest.ErrDisconnected)
			return nil, err
		}
	}
	if c.from.late != nil { // its caller may be gone by then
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

// tx is a transaction on its way.
type tx struct {
	conn  *conn
	ctx   context.Context
	base  driver.Tx
	isOn  bool          // the wire knows of it
	begun chan struct{} // closed when the wire lets it go
	end   chan func() error
	done  chan error
}

func (t *tx) start() {
	t.isOn = true
	go func() { t.done <- t.conn.from.wire.Do(t.ctx, t.send) }()
}

// send is what the wire calls: it carries out how the transaction ends.
func (t *tx) send(ctx context.Context) error {
	close(t.begun)
	select {
	case end := <-t.end:
		return end()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// wait returns when the wire has let the transaction go, or with an error when it has cut
// it or its context has ended.
func (t *tx) wait() error {
	select {
	case <-t.begun:
		return nil
	case err := <-t.done:
		t.end <- func() error { return nil } // for who lets it go later
		return err
	}
}

// finish ends the transaction, unless the wire cuts it.
func (t *tx) finish(end func() error) error {
	if t.conn.from.wire == nil {
		return end()
	}
	if !t.isOn {
		t.start()
	}
	var once sync.Once
	t.end <- func() (err error) {
		err = errCutBefore
		once.Do(func() { err = end() })
		return err
	}
	err := <-t.done
	once.Do(func() {}) // whoever lets it go later finds it ended
	return err
}

var errCutBefore = errors.New("the transaction has ended")

// Commit implements driver.Tx.
func (t *tx) Commit() error {
	if t.conn.from.late != nil && t.conn.from.isLate.CompareAndSwap(false, true) {
		t.conn.inTx, t.conn.isCut = false, true
		t.conn.from.late <- t.base
		return guardtest.ErrDisconnected
	}
	return t.ended(t.finish(t.base.Commit))
}

// Rollback implements driver.Tx. The wire has no say in what it comes to.
func (t *tx) Rollback() error {
	err := t.base.Rollback()
	if t.isOn {
		t.end <- func() error { return nil }
	}
	return t.ended(err)
}

// ended notes what has become of the connection.
func (t *tx) ended(err error) error {
	c := t.conn
	c.inTx = false
	c.from.cut.Store(errors.Is(err, guardtest.ErrDisconnected))
	if c.from.cut.Load() {
		_ = c.Conn.Close()
		c.Conn, c.isCut = closed{c.Conn}, true
	}
	return err
}

// closed is a connection that is.
type closed struct{ driver.Conn }

func (closed) Close() error { return nil }
