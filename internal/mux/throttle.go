package mux

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// protoQueued in a ClientHello asks for queuedAlert if the handshake must wait. It is never negotiated.
const protoQueued = "coordd-queued"

// queuedAlert is the warning unrecognized_name, which crypto/tls ignores before the ServerHello. It lets a
// client tell a busy member from a load balancer whose backend is lost.
var queuedAlert = []byte{21, 3, 3, 0, 2, 1, 112}

// busyAlert is the fatal alert that stands for ErrBusy.
var busyAlert = []byte{21, 3, 3, 0, 2, 2, userCanceled}

const (
	// QueuedInterval is how often a server repeats that a handshake is queued.
	QueuedInterval = 2 * time.Second
	// firstQueuedAlert spares short waits the alert. A client dials again after 250 ms without one.
	firstQueuedAlert = 20 * time.Millisecond
	// maxQueuedAlerts is below the 16 records that crypto/tls ignores.
	maxQueuedAlerts = 8
	// maxNewWait limits the wait of a handshake with NoTicket.
	maxNewWait = time.Second
)

// reportQueued sends queuedAlert until stop is called. No alert follows the return of stop.
func reportQueued(conn net.Conn) (stop func()) {
	done := make(chan struct{})
	var sending sync.WaitGroup
	sending.Go(func() {
		delay := firstQueuedAlert
		for range maxQueuedAlerts {
			select {
			case <-time.After(delay):
			case <-done:
				return
			}
			conn.Write(queuedAlert) // the handshake sees any failure too
			delay = QueuedInterval
		}
	})
	return func() { close(done); sending.Wait() }
}

// OnQueued returns a connection, for use in a DialFunc, that calls f whenever the server reports that the
// handshake is queued.
func OnQueued(conn net.Conn, f func()) net.Conn { return &queuedConn{Conn: conn, queued: f} }

type queuedConn struct {
	net.Conn
	queued func()
	served atomic.Bool // the server has sent something else
}

func (c *queuedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	switch {
	case n == 0 || c.served.Load():
	case bytes.HasPrefix(p[:n], queuedAlert):
		c.queued()
	default:
		c.served.Store(true)
	}
	return n, err
}

// NewTLSListener is like tls.NewListener, but queues the handshakes as a Mux does. It modifies t.
func NewTLSListener(l net.Listener, t *tls.Config) net.Listener {
	throttleHandshakes(t)
	return tls.NewListener(throttledListener{l}, t)
}

type throttledListener struct{ net.Listener }

func (l throttledListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	// The HTTP server sees the client's certificate only after it has read a request.
	return &throttledConn{Conn: conn, freeReads: 2}, nil
}

// handshakeQueues has a queue for each of the client's flights. Under load, handing over a slot takes longer
// than the work, so one queue for both would halve the rate of handshakes.
type handshakeQueues struct{ hello, finish *fairQueue }

func newHandshakeQueues() handshakeQueues {
	return handshakeQueues{newFairQueue(0, quantum), newFairQueue(0, quantum)}
}

// throttleHandshakes makes the handshakes of t wait in a fairQueue. Otherwise, when all clients
// reconnect at once, every heartbeat and arbiter call would wait behind a thousand key exchanges. The
// listeners of one Gate share one queue for handshakes with a reconnect ticket, and one for the rest.
// Connections must be of type *throttledConn.
func throttleHandshakes(t *tls.Config) {
	own, next := sync.OnceValue(newHandshakeQueues), t.GetConfigForClient
	t.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		conn := hello.Conn.(*throttledConn)
		conn.handshake, conn.place = hello.Context(), place{source: sourceOf(conn.RemoteAddr())}
		if a, ok := conn.LocalAddr().(gatedAddr); ok {
			c := a.conn
			conn.queues, c.handshake, c.freeReads = c.gate.handshakes, conn.handshake, conn.freeReads
			if c.turn.end(); c.acceptTicket(hello.SupportedProtos) {
				conn.queues, conn.place = c.gate.reconnects, c.place(c.source)
			} else {
				conn.place = c.place(noBacklog)
			}
		} else {
			conn.queues = own()
		}
		context.AfterFunc(conn.handshake, func() { conn.turn.end() })
		stop := func() {}
		if slices.Contains(hello.SupportedProtos, protoQueued) {
			stop = reportQueued(conn.Conn)
		}
		err := conn.awaitFirstTurn(slices.Contains(hello.SupportedProtos, NoTicket))
		if stop(); err != nil {
			if errors.Is(err, ErrBusy) {
				conn.Conn.Write(busyAlert) // crypto/tls would only report an internal error
			}
			return nil, err
		}
		if _, err := conn.Conn.Write(nil); err != nil { // it was closed meanwhile
			return nil, err
		}
		if next != nil {
			return next(hello)
		}
		return nil, nil
	}
}

// throttledConn holds a slot from the ClientHello to the end of the handshake, which includes the
// verification of the client's certificates. It never does so while it waits for the network, so a slow
// client delays nobody.
type throttledConn struct {
	net.Conn
	freeReads int // after the handshake
	// The handshake sets these at the ClientHello. Its context ends with it.
	queues    handshakeQueues
	place     place
	handshake context.Context
	turn      heldTurn
}

const (
	// maxHandshakeRead limits what crypto/tls reads ahead. Such data needs no turn after the handshake.
	maxHandshakeRead = 2 << 10
	// maxRetryRequest is longer than a HelloRetryRequest, and shorter than a ServerHello with its messages.
	maxRetryRequest = 128
)

func (c *throttledConn) Read(p []byte) (int, error) {
	c.turn.end()
	if c.handshake == nil || c.handshake.Err() != nil {
		return c.Conn.Read(p)
	}
	n, err := c.Conn.Read(p[:min(len(p), maxHandshakeRead)])
	if err != nil {
		return n, err
	}
	if err := c.awaitTurn(c.queues.finish); err != nil {
		return 0, err
	}
	return n, nil
}

// Write takes a slot again after a HelloRetryRequest, because the second ClientHello may already be here.
func (c *throttledConn) Write(p []byte) (int, error) {
	held := c.turn.end()
	n, err := c.Conn.Write(p)
	if held && err == nil && n <= maxRetryRequest && c.handshake.Err() == nil {
		err = c.awaitTurn(c.queues.finish)
	}
	return n, err
}

// awaitFirstTurn waits for the key exchange. New clients have their own backlog, because others without a ticket
// may be holders. Their wait is short, because a queued connection costs CPU too.
func (c *throttledConn) awaitFirstTurn(isNew bool) error {
	if !isNew {
		return c.awaitTurn(c.queues.hello)
	}
	ctx, cancel := context.WithTimeout(c.handshake, maxNewWait)
	defer cancel()
	p := c.place
	p.backlog += NoTicket
	if c.holdTurn(c.queues.hello.enter(ctx, p)) != nil {
		if a, ok := c.LocalAddr().(gatedAddr); ok {
			a.conn.gate.Clients.OnRefusal()
		}
		return ErrBusy
	}
	return nil
}

func (c *throttledConn) awaitTurn(q *fairQueue) error {
	return c.holdTurn(q.enter(c.handshake, c.place))
}

func (c *throttledConn) holdTurn(leave func(), err error) error {
	if err != nil {
		return err
	}
	if c.turn.leave.Store(&leave); c.handshake.Err() != nil { // it timed out meanwhile
		c.turn.end()
	}
	return c.handshake.Err()
}

const (
	// maxTurn is about the time to parse a TLS record that is full of HTTP/2 requests.
	maxTurn = 10 * time.Millisecond
	// freeReads are enough for a first message. They cost no more than accepting the connection.
	freeReads = 4
	// freeBytes per rule and second are enough for the renewals of thousands of HTTP clients with tokens.
	freeBytes = 1 << 20
	// smallRead is enough for one renewal with a token.
	smallRead = 2 << 10
)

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
	if c.ticket.group == "" {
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
