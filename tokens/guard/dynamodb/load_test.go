package dynamodb

import (
	"net/http"
	"sync/atomic"
	"testing"
)

// conflicting fails the first transactional reads with a conflict, and counts plain reads.
type conflicting struct {
	next             http.RoundTripper
	conflicts, plain atomic.Int64
}

func (c *conflicting) RoundTrip(r *http.Request) (*http.Response, error) {
	switch operation(r) {
	case "GetItem":
		c.plain.Add(1)
	case "TransactGetItems":
		if c.conflicts.Add(-1) >= 0 {
			return respond(r, http.StatusBadRequest, object{
				"__type":              "com.amazonaws.dynamodb.v20120810#TransactionCanceledException",
				"CancellationReasons": []object{{"Code": "TransactionConflict"}},
			})
		}
	}
	return c.next.RoundTrip(r)
}

// With a shared fence, GetItem could return data that a running transaction is about to replace.
func TestReadsWaitForTransactions(t *testing.T) {
	l := newLocal(t)
	c := &conflicting{next: newTransport(t)}
	g := New(newClient(l.endpoint, c, false), l.table, "s")
	ctx := withToken(t, "s", 7)
	if err := g.Claim(ctx); err != nil {
		t.Fatal(err)
	}
	c.plain.Store(0) // ignore the reads of the fence
	if err := g.Put(ctx, "k", []byte("a")); err != nil {
		t.Fatal(err)
	}
	c.conflicts.Store(8)
	got, err := g.Get(ctx, "k")
	if string(got) != "a" || err != nil || c.conflicts.Load() >= 0 {
		t.Errorf("got %q, %v, %d conflicts left; want the data after all conflicts", got, err, c.conflicts.Load()+1)
	}
	if n := c.plain.Load(); n != 0 {
		t.Errorf("%d items were read without a transaction", n)
	}
}
