package sqlguard

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/coordd/coordd/tokens"
)

// fake is a PostgreSQL driver that models one fence and its commit markers.
type fake struct {
	mu      sync.Mutex // guards the fields below
	fence   tokens.Token
	markers map[string]string // write IDs by slot
	sent    []string          // one keyword per statement
	ids     int64             // last transaction ID

	// fail returns the error to inject for a statement, if any.
	fail func(query string) error
	// commit holds the results of the next COMMITs. Later ones succeed.
	commit []commit
}

// commit is the scripted result of a COMMIT.
type commit struct {
	err     error
	saved   bool
	raiseTo tokens.Token // a claim that follows at once and removes all markers
}

func (f *fake) open(t testing.TB) *Guard {
	f.markers = map[string]string{}
	db := sql.OpenDB(f)
	t.Cleanup(func() { _ = db.Close() })
	return New(db, PostgreSQL, "s")
}

func (f *fake) Connect(context.Context) (driver.Conn, error) { return &fakeConn{fake: f}, nil }
func (f *fake) Driver() driver.Driver                        { return nil }

// log returns the keywords of the statements received.
func (f *fake) log() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return strings.Join(f.sent, " ")
}

// fakeConn holds the current transaction's ID (0 for none) and pending marker (slot and write ID).
type fakeConn struct {
	*fake
	id      int64
	pending []string
}

func (c *fakeConn) Prepare(string) (driver.Stmt, error) {
	return nil, errors.New("Prepare is not supported")
}
func (c *fakeConn) Close() error              { return nil }
func (c *fakeConn) Begin() (driver.Tx, error) { return nil, errors.New("use BeginTx") }

func (c *fakeConn) BeginTx(context.Context, driver.TxOptions) (driver.Tx, error) {
	c.begin()
	return c, c.record("BEGIN", "BEGIN")
}

func (c *fakeConn) begin() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ids++
	c.id, c.pending = c.ids, nil
}

// record logs a statement and returns the error to inject.
func (f *fake) record(word, query string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.sent = append(f.sent, word)
	if f.fail != nil {
		return f.fail(query)
	}
	return nil
}

func (c *fakeConn) ExecContext(_ context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	word := strings.Fields(query)[0]
	isMarker := strings.HasPrefix(query, "INSERT INTO coordd_fence_write ") &&
		strings.Contains(query, "txid_current_if_assigned() = $5::bigint")
	isClaim := strings.Contains(query, "coordd_claim(")
	switch {
	case isMarker:
		word = "MARKER"
	case isClaim:
		word = "CLAIM"
	}
	if err := c.record(word, query); err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case query == "COMMIT", query == "ROLLBACK":
		c.id = 0
	case isMarker && args[4].Value.(int64) != c.id:
		return driver.RowsAffected(0), nil
	case isMarker:
		c.pending = []string{args[2].Value.(string), args[3].Value.(string)}
	case isClaim:
		c.fence = max(c.fence, tokens.Token(args[1].Value.(int64)))
	}
	return driver.RowsAffected(1), nil
}

func (c *fakeConn) QueryContext(_ context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	word := "READ"
	switch {
	case strings.Contains(query, "coordd_guard("):
		word = "SHARE"
	case strings.HasSuffix(query, "FOR UPDATE OF f"):
		word = "LOCK"
	}
	if err := c.record(word, query); err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case strings.Contains(query, "FROM coordd_fence_write"):
		id, found := c.markers[args[2].Value.(string)]
		return &fakeRow{values: []driver.Value{id}, none: !found}, nil
	case word == "SHARE" && int64(c.fence) > args[1].Value.(int64):
		return nil, detailedError{stateStale, c.fence.String()}
	case word == "SHARE" && int64(c.fence) < args[1].Value.(int64):
		return nil, detailedError{stateUnclaimed, c.fence.String()}
	case word == "SHARE":
		return &fakeRow{values: []driver.Value{c.id}}, nil
	}
	return &fakeRow{values: []driver.Value{int64(c.fence)}, none: c.fence == 0}, nil
}

func (c *fakeConn) Commit() error {
	if err := c.record("COMMIT", "COMMIT"); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	result := commit{saved: true}
	if len(c.commit) > 0 {
		result, c.fake.commit = c.commit[0], c.commit[1:]
	}
	if result.saved && c.pending != nil {
		c.markers[c.pending[0]] = c.pending[1]
	}
	if result.raiseTo != 0 {
		c.fence = result.raiseTo
		clear(c.markers)
	}
	return result.err
}

func (c *fakeConn) Rollback() error { return c.record("ROLLBACK", "ROLLBACK") }

type detailedError struct {
	pgError
	Detail string
}

// fakeRow is a result with at most one row.
type fakeRow struct {
	values []driver.Value
	none   bool
}

func (r *fakeRow) Columns() []string { return make([]string, len(r.values)) }
func (r *fakeRow) Close() error      { return nil }
func (r *fakeRow) Next(into []driver.Value) error {
	if r.none {
		return io.EOF
	}
	copy(into, r.values)
	r.none = true
	return nil
}

func (f *fake) sentTimes(word string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(slices.DeleteFunc(slices.Clone(f.sent), func(w string) bool { return w != word }))
}
