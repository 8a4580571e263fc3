package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/remotetest"
)

// queueWrites starts maxBatch writes, and frees a connection when all wait for one. Each key gets two of them.
func queueWrites(t *testing.T, s *Store, data string) (writes []arbiter.Write, results []chan error) {
	var last *pgxpool.Conn
	for s.pool.Load().Stat().AcquiredConns() < maxConns {
		conn, err := s.pool.Load().Acquire(t.Context())
		must(t, err)
		defer conn.Release()
		last = conn
	}
	for i := range maxBatch {
		w, result := write(data), make(chan error, 1)
		writes, results = append(writes, w), append(results, result)
		go func() { result <- s.CompareAndSwap(t.Context(), keyOf(i), 0, w) }()
	}
	awaitQueue := func(done func([]*call) bool) {
		remotetest.Eventually(t, 10*time.Second, time.Second, func(context.Context) error {
			s.writes.mu.Lock()
			defer s.writes.mu.Unlock()
			if !done(s.writes.calls) {
				return fmt.Errorf("%d calls are waiting", len(s.writes.calls))
			}
			return nil
		})
	}
	awaitQueue(func(q []*call) bool { return len(q) == maxBatch && time.Since(q[maxBatch-1].began) >= batchAfter })
	last.Release()
	awaitQueue(func(q []*call) bool { return len(q) == 0 })
	return writes, results
}

func keyOf(i int) string { return fmt.Sprint("k", i/2) }

// checkWrite compares the result of a write with its register.
func checkWrite(t *testing.T, s *Store, key string, w arbiter.Write, result error) {
	t.Helper()
	r, err := s.Load(t.Context(), key)
	must(t, err)
	conflict, lost := errors.AsType[*arbiter.ConflictError](result)
	if won := r.Nonce == w.Nonce; won != (result == nil) || !won && (!lost || conflict.Found.Nonce != r.Nonce) {
		t.Errorf("write %v to %s: got %v, but the register has %v", w.Nonce, key, result, r.Nonce)
	}
}

func TestWaitingCallsShareATransactionIfTheyAreSmall(t *testing.T) {
	for size, want := range map[int]int{1: 1, maxBatchBytes / 2: maxBatch / 2} {
		s := createLocal(t)
		writes, results := queueWrites(t, s, strings.Repeat("x", size))
		for i, w := range writes {
			checkWrite(t, s, keyOf(i), w, <-results[i])
		}
		var got int
		must(t, s.pool.Load().QueryRow(t.Context(), "SELECT count(DISTINCT xmin::text) FROM "+s.table).Scan(&got))
		if got != want {
			t.Errorf("%d bytes: got %d transactions, want %d", size, got, want)
		}
	}
}

func TestBlockedCallDoesNotFailItsBatch(t *testing.T) {
	for _, sql := range []string{
		"ALTER TABLE %s ADD CHECK (key <> 'k0')", "BEGIN; INSERT INTO %s VALUES ('k0', 1, '', '', '')",
	} {
		s := createLocal(t)
		other, err := s.pool.Load().Acquire(t.Context())
		must(t, err)
		defer other.Release()
		_, err = other.Exec(t.Context(), fmt.Sprintf(sql, s.table))
		must(t, err)
		writes, results := queueWrites(t, s, "x")
		start := time.Now()
		for i := 2; i < maxBatch; i++ {
			checkWrite(t, s, keyOf(i), writes[i], <-results[i])
		}
		if took := time.Since(start); took > 4*time.Second {
			t.Errorf("%s: the other writes took %v, want less than the statement timeout", sql, took)
		}
	}
}

func TestBatchRunsInKeyOrderUntilAllCallsEnd(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var b batch
		for i, key := range []string{"b", "c", "a"} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Duration(i+1)*time.Second)
			defer cancel()
			b = append(b, &call{ctx: ctx, key: key, statements: []*statement{{sql: key}}, done: make(chan response, 1)})
		}
		start, order := time.Now(), ""
		b.run(func(ctx context.Context, statements []*statement) response {
			for _, st := range statements[1:] {
				order += st.sql
			}
			<-ctx.Done()
			return response{results: make([]*pgconn.Result, len(statements))}
		})
		if order != "abc" || time.Since(start) != 3*time.Second {
			t.Errorf("ran %q for %v, want abc for 3s", order, time.Since(start))
		}
	})
}
