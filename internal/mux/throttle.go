package mux

import (
	"context"
	"crypto/tls"
	"net"
	"runtime"
	"slices"
	"sync/atomic"
)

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

func newHandshakeSlots() chan struct{} { return make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2)) }

// throttleHandshakes makes the handshakes of t take turns on half of the CPUs. Otherwise, when all
// clients reconnect at once, every heartbeat and arbiter call would wait behind a thousand key
// exchanges. Raft connections skip the queue. The listeners of one Gate share it. Connections must be
// of type *throttledConn.
func throttleHandshakes(t *tls.Config) {
	own, next := newHandshakeSlots(), t.GetConfigForClient
	t.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if !slices.Contains(hello.SupportedProtos, ProtoRaft) {
			conn, slots := hello.Conn.(*throttledConn), own
			if a, ok := conn.LocalAddr().(gatedAddr); ok {
				slots = a.conn.gate.handshakes
			}
			select {
			case slots <- struct{}{}:
				conn.slots.Store(&slots)
			case <-hello.Context().Done():
				return nil, context.Cause(hello.Context())
			}
			if _, err := conn.Conn.Write(nil); err != nil { // it was closed meanwhile
				return nil, err
			}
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
	slots atomic.Pointer[chan struct{}] // nil without a slot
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
		<-*slots
	}
}
