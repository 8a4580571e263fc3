package postgres

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/remotetest"
)

func TestWaitingCallsShareATransaction(t *testing.T) {
	s := createLocal(t)
	var release func()
	for range maxConns {
		conn, err := s.pool.Acquire(t.Context())
		must(t, err)
		release = conn.Release
		defer release()
	}
	// Two writes compete for each key.
	writes, results := make([]arbiter.Write, maxBatch), make([]error, maxBatch)
	key := func(i int) string { return fmt.Sprint("k", i/2) }
	var calls sync.WaitGroup
	for i := range writes {
		writes[i] = write(fmt.Sprint(i))
		calls.Go(func() { results[i] = s.CompareAndSwap(t.Context(), key(i), 0, writes[i]) })
	}
	remotetest.Eventually(t, 10*time.Second, time.Second, func(context.Context) error {
		s.writes.mu.Lock()
		defer s.writes.mu.Unlock()
		if q := s.writes.calls; len(q) < maxBatch || time.Since(q[maxBatch-1].began) < batchAfter {
			return errors.New("the calls are not waiting yet")
		}
		return nil
	})
	release()
	calls.Wait()
	for i, err := range results {
		r, loadErr := s.Load(t.Context(), key(i))
		must(t, loadErr)
		conflict, lost := errors.AsType[*arbiter.ConflictError](err)
		if won := r.Nonce == writes[i].Nonce; won != (err == nil) ||
			!won && (!lost || conflict.Found.Nonce != r.Nonce) {
			t.Errorf("write %d: got %v, but the register has %q", i, err, r.Data)
		}
	}
	var transactions int
	must(t, s.pool.QueryRow(t.Context(), "SELECT count(DISTINCT xmin::text) FROM "+s.table).Scan(&transactions))
	if transactions != 1 {
		t.Errorf("got %d transactions, want 1", transactions)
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
			for _, st := range statements {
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
