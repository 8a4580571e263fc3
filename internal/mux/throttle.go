package mux

import (
	"bytes"
	"context"
	"crypto/tls"
	"hash/maphash"
	"net"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
)

// protoQueued in a ClientHello asks for queuedAlert if the handshake must wait. It is never negotiated.
const protoQueued = "coordd-queued"

// queuedAlert is the warning unrecognized_name, which crypto/tls ignores before the ServerHello. It lets a
// client tell a busy member from a load balancer whose backend is lost.
var queuedAlert = []byte{21, 3, 3, 0, 2, 1, 112}

const (
	// QueuedInterval is how often a server repeats that a handshake is queued.
	QueuedInterval = 2 * time.Second
	// firstQueuedAlert spares short waits the alert. A client dials again after 250 ms without one.
	firstQueuedAlert = 20 * time.Millisecond
	// maxQueuedAlerts is below the 16 records that crypto/tls ignores.
	maxQueuedAlerts = 8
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
	return &throttledConn{Conn: conn}, nil
}

// fairQueue hands out slots for half of the CPUs. Sources take turns, so a flood delays only its own.
// They are hashed (McKenney, "Stochastic Fairness Queueing", 1990). It is safe for concurrent use.
type fairQueue struct {
	slots *semaphore.Weighted
	seed  maphash.Seed
	turns [1024]chan struct{} // each is held while its source waits for a slot
}

func newFairQueue() *fairQueue {
	q := &fairQueue{slots: semaphore.NewWeighted(int64(max(1, runtime.GOMAXPROCS(0)/2))), seed: maphash.MakeSeed()}
	for i := range q.turns {
		q.turns[i] = make(chan struct{}, 1)
	}
	return q
}

// enter takes a slot, which the caller must release. It fails if ctx ends first.
func (q *fairQueue) enter(ctx context.Context, source string) error {
	turn := q.turns[maphash.String(q.seed, source)%uint64(len(q.turns))]
	turn <- struct{}{} // the calls ahead have earlier deadlines
	defer func() { <-turn }()
	return q.slots.Acquire(ctx, 1)
}

// throttleHandshakes makes the handshakes of t wait in a fairQueue. Otherwise, when all clients
// reconnect at once, every heartbeat and arbiter call would wait behind a thousand key exchanges. Raft
// connections have their own queue, and the listeners of one Gate share the other. Connections must be
// of type *throttledConn.
func throttleHandshakes(t *tls.Config) {
	own, raft, next := newFairQueue(), newFairQueue(), t.GetConfigForClient
	t.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		conn, q := hello.Conn.(*throttledConn), own
		if slices.Contains(hello.SupportedProtos, ProtoRaft) {
			q = raft
		} else if a, ok := conn.LocalAddr().(gatedAddr); ok {
			q = a.conn.gate.handshakes
		}
		stop := func() {}
		if slices.Contains(hello.SupportedProtos, protoQueued) {
			stop = reportQueued(conn.Conn)
		}
		err := q.enter(hello.Context(), sourceOf(conn.RemoteAddr()))
		if stop(); err != nil {
			return nil, err
		}
		conn.slots.Store(q.slots)
		if _, err := conn.Conn.Write(nil); err != nil { // it was closed meanwhile
			return nil, err
		}
		if next != nil {
			return next(hello)
		}
		return nil, nil
	}
}

// throttledConn holds a slot from the ClientHello until the server's response. It never does so
// while it waits for the network, so a slow client delays nobody.
type throttledConn struct {
	net.Conn
	slots atomic.Pointer[semaphore.Weighted] // nil without a slot
}

func (c *throttledConn) Write(p []byte) (int, error) {
	c.release()
	return c.Conn.Write(p)
}

func (c *throttledConn) Close() error {
	c.release()
	return c.Conn.Close()
}

func (c *throttledConn) release() {
	if slots := c.slots.Swap(nil); slots != nil {
		slots.Release(1)
	}
}
