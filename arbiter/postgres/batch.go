package postgres

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/coordd/coordd/arbiter/internal/remote"
)

const (
	// A batch has at most maxBatch calls with maxBatchBytes of arguments, so that it fits TCP's initial window.
	// The server locks each row as its statement arrives, and must not wait a round trip for the rest.
	maxBatch, maxBatchBytes = 8, 8 << 10
	// batchAfter is how long a call waits for a connection of its own. In a batch, it shares the others' delays.
	batchAfter = 10 * time.Millisecond
)

// call is one try of a request, which may share its transaction with others.
type call struct {
	ctx        context.Context
	key        string
	statements []*statement

	began       time.Time
	stopWaiting context.CancelFunc // for a connection
	done        chan response      // has room for the one response
}

func (c *call) size() (n int) {
	for _, st := range c.statements {
		for _, arg := range st.args {
			n += len(arg)
		}
	}
	return n
}

// response is the result of some statements. results has one entry for each if err is nil.
type response struct {
	results []*pgconn.Result
	outcome remote.Outcome
	err     error
	shared  bool // with other calls, which may have caused err
}

// waitQueue holds the calls that wait for a connection. It is safe for concurrent use.
type waitQueue struct {
	mu    sync.Mutex // guards calls; innermost lock
	calls []*call    // oldest first
}

func (q *waitQueue) add(c *call) {
	q.mu.Lock()
	defer q.mu.Unlock()
	c.began = time.Now()
	q.calls = append(q.calls, c)
}

// remove returns false if c is already part of a batch.
func (q *waitQueue) remove(c *call) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	i := slices.Index(q.calls, c)
	if i >= 0 {
		q.calls = slices.Delete(q.calls, i, i+1)
	}
	return i >= 0
}

// takeBatch removes c and the calls that have waited longest. It returns nil if c is already part of a batch.
func (q *waitQueue) takeBatch(c *call) batch {
	if !q.remove(c) {
		return nil
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	b := batch{c}
	size := c.size()
	q.calls = slices.DeleteFunc(q.calls, func(next *call) bool {
		if len(b) == maxBatch || time.Since(next.began) < batchAfter || size+next.size() > maxBatchBytes {
			return false
		}
		next.stopWaiting()
		b, size = append(b, next), size+next.size()
		return true
	})
	return b
}

// batch is the calls of one transaction. Pipelined transactions would be independent of each other, but not
// every connection pooler supports them.
type batch []*call

// run executes all statements with exec, and sends each call its response. It gives up when all calls have.
func (b batch) run(exec func(context.Context, []*statement) response) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	// All members lock rows in the same order, so their batches cannot deadlock.
	slices.SortStableFunc(b, func(x, y *call) int { return cmp.Compare(x.key, y.key) })
	var ended atomic.Int32
	shared := len(b) > 1
	statements := []*statement{{sql: beginSQL}}
	if shared {
		statements[0].sql += lockTimeoutSQL
	}

	for _, c := range b {
		statements = append(statements, c.statements...)
		defer context.AfterFunc(c.ctx, func() {
			if int(ended.Add(1)) == len(b) {
				cancel()
			}
		})()
	}

	all := exec(ctx, statements)
	all.shared = shared
	if all.err == nil {
		all.results = all.results[1:]
	}

	for _, c := range b {
		own := all
		if n := len(c.statements); all.err == nil {
			own.results, all.results = all.results[:n], all.results[n:]
		}
		c.done <- own
	}
}
