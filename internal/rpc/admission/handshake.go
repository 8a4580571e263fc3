package admission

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

// ErrBusy means that a server had no time for a handshake with NoTicket.
var ErrBusy = errors.New("the server is too busy for new clients")

// protoQueued in a ClientHello asks for QueuedAlert if the handshake must wait. It is never negotiated.
const protoQueued = "coordd-queued"

// QueuedAlert is the warning unrecognized_name, which crypto/tls ignores before the ServerHello. It lets a
// client tell a busy member from a load balancer whose backend is lost.
var QueuedAlert = []byte{21, 3, 3, 0, 2, 1, 112}

// BusyAlertCode is the TLS alert user_canceled, which stands for ErrBusy.
const BusyAlertCode = 90

var busyAlert = []byte{21, 3, 3, 0, 2, 2, BusyAlertCode}

// reportQueued sends QueuedAlert until stop is called. No alert follows the return of stop.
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
			conn.Write(QueuedAlert) // the handshake sees any failure too
			delay = QueuedInterval
		}
	})
	return func() { close(done); sending.Wait() }
}

// OnQueued returns a connection, for use in a mux.DialFunc, that calls f whenever the server reports that the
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
	case bytes.HasPrefix(p[:n], QueuedAlert):
		c.queued()
	default:
		c.served.Store(true)
	}
	return n, err
}

// ClientProtocols returns the ALPN protocols that a new connection adds to its ClientHello,
// as requested with OnQueued, WithTicket and Gate.Dialed.
func ClientProtocols(ctx context.Context, conn net.Conn) (protos []string) {
	if _, ok := conn.(*queuedConn); ok {
		protos = append(protos, protoQueued)
	}
	if ticket := ticketToPresent(ctx, conn); ticket != "" {
		protos = append(protos, ticket)
	}
	return protos
}

// NewTLSListener is like tls.NewListener, but calls QueueHandshakes. It modifies t.
func NewTLSListener(l net.Listener, t *tls.Config) net.Listener {
	QueueHandshakes(t)
	return tls.NewListener(throttledListener{l}, t)
}

type throttledListener struct{ net.Listener }

func (l throttledListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &throttledConn{Conn: conn, freeReads: freeHTTPReads}, nil
}

// handshakeQueues has a queue for each of the client's flights. Under load, handing over a slot takes longer
// than the work, so one queue for both would halve the rate of handshakes.
type handshakeQueues struct{ hello, finish *fairQueue }

func newHandshakeQueues() handshakeQueues {
	return handshakeQueues{newFairQueue(0, quantum), newFairQueue(0, quantum)}
}

// QueueHandshakes makes the handshakes of t wait in a fairQueue. Otherwise, when all clients
// reconnect at once, every heartbeat and arbiter call would wait behind a thousand key exchanges. The
// listeners of one Gate share one queue for handshakes with a reconnect ticket, and one for the rest.
// Connections must come from HandshakeConn.
func QueueHandshakes(t *tls.Config) {
	own := sync.OnceValue(newHandshakeQueues)
	next := t.GetConfigForClient
	t.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		conn := hello.Conn.(*throttledConn)
		conn.handshake, conn.place = hello.Context(), place{source: sourceOf(conn.RemoteAddr())}
		if a, ok := conn.LocalAddr().(gatedAddr); ok {
			c := a.conn
			conn.queues = c.gate.handshakes
			c.handshake = conn.handshake
			c.freeReads = conn.freeReads
			c.turn.end()
			if c.acceptTicket(hello.SupportedProtos) {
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
		stop()
		if err != nil {
			if errors.Is(err, ErrBusy) {
				conn.Conn.Write(busyAlert) // crypto/tls would only report an internal error
			}
			return nil, err
		}
		if _, err := conn.Conn.Write(nil); err != nil { // it was closed meanwhile
			return nil, err
		}
		if next == nil {
			return nil, nil
		}

		chosen, err := next(hello)
		if chosen == nil || err != nil {
			return nil, err
		}
		return withRequirements(chosen, t), nil
	}
}

// withRequirements returns a copy of chosen, a result of GetConfigForClient, that keeps the protocols and the
// checks of the listener's config. Otherwise it would accept revoked certificates.
func withRequirements(chosen, listener *tls.Config) *tls.Config {
	config := chosen.Clone()
	config.MinVersion = listener.MinVersion
	config.ClientAuth = listener.ClientAuth
	config.NextProtos = listener.NextProtos

	config.VerifyConnection = func(state tls.ConnectionState) error {
		for _, verify := range []func(tls.ConnectionState) error{listener.VerifyConnection, chosen.VerifyConnection} {
			if verify == nil {
				continue
			}
			if err := verify(state); err != nil {
				return err
			}
		}
		return nil
	}

	return config
}

// HandshakeConn prepares conn for tls.Server with a config that was given to QueueHandshakes.
func HandshakeConn(conn net.Conn) net.Conn { return &throttledConn{Conn: conn} }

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
	c.turn.leave.Store(&leave)
	if c.handshake.Err() != nil { // it timed out meanwhile
		c.turn.end()
	}
	return c.handshake.Err()
}
