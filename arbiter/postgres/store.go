// Package postgres keeps a cluster's arbiter in a table of PostgreSQL 12 or later. To protect your own
// tables with fencing tokens, use [github.com/coordd/coordd/tokens/guard/sql].
//
// Most programs give a [URL] to [github.com/coordd/coordd/member] instead of importing this
// package. If you configure a node yourself, call [Open] and put the store in a
// [github.com/coordd/coordd/arbiter/replicated.Replica]. Package [arbiter] lists the steps.
//
// Each register is one row. Each call takes one round trip, waits for a durable commit, and refuses a
// standby.
//
// Never fail over to an asynchronous replica or restore a backup: both lose writes.
//
// [URL]: https://github.com/coordd/coordd/blob/main/docs/reference/stores.md
package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/internal/remote"
	"github.com/coordd/coordd/internal/errs"
)

// Statements, with %s for the table. Parameters and results are binary, which for bytea and text is
// the bytes themselves. Keys and data are bytea because text cannot hold NUL.
const (
	createSQL = `CREATE TABLE IF NOT EXISTS %s (key bytea PRIMARY KEY, version numeric(20) NOT NULL,
		nonce bytea NOT NULL, data bytea NOT NULL, checksum text NOT NULL)`
	// selectSQL omits the data of the write with checksum $2 and nonce $3, which the caller has.
	selectSQL = `SELECT version::text, nonce, CASE WHEN (checksum, nonce) = ($2, $3) THEN NULL ELSE data END, checksum
		FROM %s WHERE key = $1`
	insertSQL = `INSERT INTO %s (key, version, nonce, data, checksum) VALUES ($1, $2::text::numeric, $3, $4, $5)
		ON CONFLICT (key) DO NOTHING`
	updateSQL = `UPDATE %s SET version = $2::text::numeric, nonce = $3, data = $4, checksum = $5
		WHERE key = $1 AND version = $6::text::numeric AND nonce = coalesce($7, nonce)`

	// beginSQL starts every transaction, so that it also holds behind a connection pooler.
	beginSQL = `SELECT pg_is_in_recovery()::text, current_setting('transaction_read_only'),
		set_config('synchronous_commit', 'on', true), set_config('statement_timeout', '5s', true)`
	// lockTimeoutSQL extends beginSQL, so that one locked row does not delay the other calls of a batch.
	lockTimeoutSQL = `, set_config('lock_timeout', '100ms', true)`
)

// tcpSettings make the server release a silent connection and its locks within 5 s. Otherwise those that members
// have abandoned use up its max_connections. They are sent with the login, because the first query may be lost.
var tcpSettings = map[string]string{
	"tcp_keepalives_idle": "2", "tcp_keepalives_interval": "1", "tcp_keepalives_count": "3", "tcp_user_timeout": "5000",
}

var (
	errStandby  = errs.Errorf(nil, "the server is a standby; use the address of the primary")
	errReadOnly = errs.Errorf(nil, "the database is read-only; check the server's disk space and settings")
)

// Store is an arbiter.Lister backed by one table. Call Close when done.
// A missing table is an error, not an empty store.
type Store struct {
	pool  atomic.Pointer[pgxpool.Pool]
	login *remote.Credential[*pgconn.Config]
	calls *remote.Caller
	table string // quoted

	reads, writes waitQueue // apart, so that reads still work if the server rejects writes

	fixedSize   int           // of the pool; 0 if it follows the server's limit
	used        chan struct{} // tells followLimit that a transaction has succeeded
	resizer     sync.WaitGroup
	stopResizer context.CancelFunc

	poolerAt atomic.Pointer[time.Time] // when the server last rejected a login as a pooler does with tcpSettings
}

var _ arbiter.Lister = (*Store)(nil)

// Close waits for the calls in flight and closes the connections.
func (s *Store) Close() {
	s.stopResizer()
	s.login.Close()
	s.resizer.Wait()
	s.pool.Load().Close()
	s.calls.Close()
}

// Health summarizes the store's recent calls.
func (s *Store) Health() arbiter.Health { return s.calls.Health() }

// Load implements arbiter.Store.
func (s *Store) Load(ctx context.Context, key string) (arbiter.Register, error) {
	read := s.statement(selectSQL, []byte(key), nil, nil)
	if _, err := s.calls.Do(ctx, s.sharedTransaction(&s.reads, key, read)); err != nil {
		return arbiter.Register{}, arbiter.Unreachable(key, err)
	}
	r, err := decode(key, read.result.Rows, nil)
	if errors.Is(err, arbiter.ErrNotRegister) {
		err = arbiter.Unreachable(key, err)
	}
	return r, err
}

// CompareAndSwap implements arbiter.Store.
func (s *Store) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if err := arbiter.Validate(key, w.Data); err != nil {
		return err
	}

	next := arbiter.Register{Version: cmp.Or(w.Version, from+1), Nonce: w.Nonce, Data: w.Data}
	checksum := []byte(remote.Checksum(key, next))
	sql := insertSQL
	args := [][]byte{
		[]byte(key), fmt.Append(nil, next.Version), w.Nonce[:], append([]byte{}, w.Data...), checksum,
	}
	if from > 0 {
		var replaces []byte // NULL
		if w.Replaces != (arbiter.Nonce{}) {
			replaces = w.Replaces[:]
		}
		sql, args = updateSQL, append(args, fmt.Append(nil, from), replaces)
	}

	// The read is a second statement so that it sees a concurrent write that the first waited for.
	write := s.statement(sql, args...)
	read := s.statement(selectSQL, []byte(key), checksum, w.Nonce[:])
	lost, err := s.calls.Do(ctx, s.sharedTransaction(&s.writes, key, write, read))
	switch {
	case err != nil:
		return remote.Failed(key, err, lost)
	case write.result.CommandTag.RowsAffected() > 0:
		return nil
	}

	found, err := decode(key, read.result.Rows, args[3])
	return remote.Resolve(key, from, w, found, err, lost)
}

// Erase implements arbiter.Eraser. It needs the DELETE privilege.
func (s *Store) Erase(ctx context.Context, key string) error {
	return s.calls.Admin(ctx, s.transaction(s.statement(`DELETE FROM %s WHERE key = $1`, []byte(key))))
}

// decode converts the result of selectSQL. omitted replaces data that it left out.
func decode(key string, rows [][][]byte, omitted []byte) (r arbiter.Register, _ error) {
	if len(rows) == 0 {
		return r, nil
	}

	row := rows[0]
	version, err := strconv.ParseUint(string(row[0]), 10, 64)
	if err != nil || version == 0 || len(rows) > 1 {
		return r, fmt.Errorf("row is %w: another program wrote it, so use a different table", arbiter.ErrNotRegister)
	}

	copy(r.Nonce[:], row[1])
	r.Version = arbiter.Version(version)
	r.Data = row[2]
	if r.Data == nil {
		r.Data = omitted
	}
	return remote.Verify(key, r, string(row[3]))
}

// statement is one part of a transaction. A nil argument is NULL.
type statement struct {
	sql    string
	args   [][]byte
	result *pgconn.Result // set when the transaction has committed
}

func (s *Store) statement(format string, args ...[]byte) *statement {
	return &statement{sql: fmt.Sprintf(format, s.table), args: args}
}

// transaction sends the statements together. They commit or fail as one.
func (s *Store) transaction(statements ...*statement) remote.Request {
	return s.sharedTransaction(new(waitQueue), "", statements...)
}

// sharedTransaction is like transaction, for statements on one key. If they must wait for a connection, they join
// others from q. The pool would otherwise allow only one call per connection and round trip.
func (s *Store) sharedTransaction(q *waitQueue, key string, statements ...*statement) remote.Request {
	return func(ctx context.Context) (remote.Outcome, error) {
		waiting, stop := context.WithCancel(ctx)
		defer stop()
		c := &call{ctx: ctx, key: key, statements: statements, stopWaiting: stop, done: make(chan response, 1)}
		q.add(c)
		if conn, err := s.pool.Load().Acquire(waiting); err != nil {
			if q.remove(c) {
				return s.connectFailed(err)
			}
		} else if b := q.takeBatch(c); b != nil {
			go b.run(func(ctx context.Context, all []*statement) response { return s.execute(ctx, conn, all) })
		} else {
			conn.Release()
		}
		select {
		case r := <-c.done:
			if r.shared && (r.outcome == remote.Rejected || r.outcome == remote.Retryable) {
				q = new(waitQueue) // retry alone
				return remote.Retryable, r.err
			}
			for i, result := range r.results {
				statements[i].result = result
			}
			return r.outcome, r.err
		case <-ctx.Done():
			return remote.Lost, ctx.Err()
		}
	}
}

// execute runs one transaction, which starts with beginSQL, in one round trip. It then releases or closes conn.
func (s *Store) execute(ctx context.Context, conn *pgxpool.Conn, statements []*statement) response {
	var messages pgconn.Batch
	binary := []int16{1}
	for _, st := range statements {
		messages.ExecParams(st.sql, st.args, nil, binary, binary)
	}

	results, err := conn.Conn().PgConn().ExecBatch(ctx, &messages).ReadAll()
	r := response{outcome: classify(err), err: err}
	switch {
	case len(results) > 0 && len(results[0].Rows) > 0 && string(results[0].Rows[0][0]) == "true":
		r.outcome = remote.Rejected
		r.err = errStandby
	case hasCode(err, codeReadOnly):
		r.err = errReadOnly
	case hasCode(err, codeNoTable):
		r.err = arbiter.ErrNoStore
	case err == nil:
		r.results = results
		if string(results[0].Rows[0][1]) == "on" {
			// A session stays read-only after its database has recovered. Do not wait for a write to find out.
			s.calls.Reconnect()
		}
		select {
		case s.used <- struct{}{}:
		default:
		}
	}
	if r.outcome == remote.Lost || r.err == errStandby {
		// The pool would wait for a clean close. After a failover, a new connection may find the primary.
		_ = conn.Hijack().PgConn().Conn().Close()
	} else {
		conn.Release()
	}
	return r
}

// classify maps the error of a transaction to an outcome. Only errors that are known to come before
// the commit count as not applied.
func classify(err error) remote.Outcome {
	switch {
	case err == nil:
		return remote.Succeeded
	case hasCode(err, "40001", "40P01", "55P03"): // serialization failure, deadlock, lock timeout
		return remote.Retryable
	// bad data, constraint, read-only, no schema, no table or access
	case hasCode(err, "22", "23", codeReadOnly, "3F", "42"):
		return remote.Rejected
	}
	return remote.Lost
}

// connectFailed classifies an error from the pool.
func (s *Store) connectFailed(err error) (remote.Outcome, error) {
	if response, ok := errors.AsType[*pgconn.PgError](err); ok {
		err = response
	} else if _, ok := errors.AsType[*pgconn.ConnectError](err); ok {
		err = errors.New(strings.Join(strings.Fields(err.Error()), " ")) // it has a line for each address
	}
	if hasCode(err, "08P01", "0A", "42704") { // protocol violation, unsupported feature, unknown parameter
		s.poolerAt.Store(new(time.Now()))
	}
	if hasCode(err, "28") { // invalid authorization
		return remote.Rejected, s.login.Rejected(err)
	}
	return remote.Retryable, err
}

// hasCode reports whether err is the server's, and its SQLSTATE starts with one of the prefixes.
func hasCode(err error, prefixes ...string) bool {
	e, ok := errors.AsType[*pgconn.PgError](err)
	return ok && slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(e.Code, prefix) })
}
