package admission

import (
	"context"
	"errors"
	"net"
	"time"
)

// Read waits for a turn before it returns data, if the connection is anonymous or its rule sends much. That
// bounds the work for whatever the data is, such as TLS key updates or HTTP/2 frames.
func (c *gatedConn) Read(p []byte) (int, error) {
	c.turn.end()
	c.reading.Store(true)
	n, err := c.Conn.Read(p)
	c.reading.Store(false)
	c.heard.CompareAndSwap(false, n > 0)
	c.limitMemory(n)
	free := c.handshake != nil && c.handshake.Err() == nil
	if !free && c.freeReads > 0 {
		free = true
		c.freeReads = c.freeReads - 1
	}
	if n > 0 && !free && c.anonymous.Err() == nil {
		if err := c.awaitTurn(&c.turn, c.source); err != nil {
			return 0, err
		}
	} else if rule := c.rule.Load(); n > 0 && rule != nil && rule.Received.Add(time.Now(), int64(n)) > freeBytes {
		p := place{source: rule.ID, backlog: c.readBacklog(n)}
		leave, _ := c.gate.busyRules.enter(context.Background(), p) // every turn ends soon
		c.turn.leave.Store(&leave)
	}
	return n, err
}

// readBacklog returns the backlog for a read of n bytes. With only one for each rule, a holder's read would wait for
// one on every busy connection. Readers and refused clients can have many more connections than holders.
func (c *gatedConn) readBacklog(n int) string {
	name := c.source
	if n <= smallRead {
		name += " small"
	}
	if c.admitted.Load() {
		name += " admitted"
	}
	return name
}

// requestTurn is the turn of one request. A nil *requestTurn is its context key.
type requestTurn struct {
	heldTurn
	conn *gatedConn
}

// AwaitTurn delays a request on the connection with the given LocalAddr, unless that has shown credentials.
// The caller must call leave, which is idempotent, when it has authenticated or answered the request. It
// returns net.ErrClosed if the connection closes first.
func AwaitTurn(ctx context.Context, local net.Addr) (_ context.Context, leave func(), err error) {
	a, ok := local.(gatedAddr)
	if !ok || a.conn.authenticated.Load() {
		return ctx, func() {}, nil
	}
	a.conn.turn.end() // of the read that delivered the request
	t := &requestTurn{conn: a.conn}
	err = t.conn.awaitTurn(&t.heldTurn, noBacklog)
	return context.WithValue(ctx, (*requestTurn)(nil), t), func() { t.end() }, err
}

// AwaitRuleTurn delays a request that no quota counts, such as one for metrics, if its connection has shown
// credentials. Rules share the time for such requests. The caller must call leave. It fails if ctx ends first.
func AwaitRuleTurn(ctx context.Context, local net.Addr) (leave func(), err error) {
	a, ok := local.(gatedAddr)
	if !ok || a.conn.anonymous.Err() == nil {
		return func() {}, nil
	}
	a.conn.turn.end()
	source := "pages" // apart from the rule's reads, which may be renewals
	if q := a.conn.rule.Load(); q != nil {
		source += q.ID
	}
	return a.conn.gate.busyRules.enter(ctx, place{source: source, backlog: a.conn.source})
}

// PauseTurn lets other requests run while one with a context from AwaitTurn waits for something else.
func PauseTurn(ctx context.Context) (resume func() error) {
	if t, ok := ctx.Value((*requestTurn)(nil)).(*requestTurn); ok && t.end() {
		return func() error { return t.conn.awaitTurn(&t.heldTurn, noBacklog) }
	}
	return func() error { return nil }
}

// awaitTurn takes no turn once c has shown credentials.
func (c *gatedConn) awaitTurn(t *heldTurn, backlog string) error {
	queue := c.gate.busyRules
	if c.ticket == "" {
		queue = c.gate.anonymous
	}
	leave, err := queue.enter(c.anonymous, c.place(backlog))
	if err == nil {
		t.leave.Store(&leave)
	} else if errors.Is(context.Cause(c.anonymous), net.ErrClosed) {
		return net.ErrClosed
	}
	return nil
}
