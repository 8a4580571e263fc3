package mux

import (
	"context"
	"crypto/tls"
	"net"
	"sync"
)

// route is a listener that yields the connections of one protocol.
type route struct {
	addr  net.Addr
	conns chan net.Conn
	close func()
	done  chan struct{}
}

func newRoute(addr net.Addr) *route {
	r := &route{addr: addr, conns: make(chan net.Conn), done: make(chan struct{})}
	r.close = sync.OnceFunc(func() { close(r.done) })
	return r
}

// Accept returns net.ErrClosed once the route or its Mux is closed.
func (r *route) Accept() (net.Conn, error) {
	select {
	case c := <-r.conns:
		return c, nil
	case <-r.done:
		return nil, &net.OpError{Op: "accept", Net: r.addr.Network(), Addr: r.addr, Err: net.ErrClosed}
	}
}

func (r *route) Close() error   { r.close(); return nil }
func (r *route) Addr() net.Addr { return r.addr }

// deliver reports whether c was accepted.
func (r *route) deliver(ctx context.Context, c net.Conn) bool {
	select {
	case r.conns <- c:
		return true
	case <-r.done:
	case <-ctx.Done():
	}
	return false
}

// tlsConn has a non-blocking Close. tls.Conn.Close sends close_notify first, which takes up to 5s
// if the peer is not reading.
type tlsConn struct {
	*tls.Conn
	raw net.Conn
}

func (c tlsConn) Close() error { return c.raw.Close() }

// replayConn first returns the bytes that protocol detection consumed.
type replayConn struct {
	net.Conn
	head []byte // used only by the single reader
}

func (c *replayConn) Read(p []byte) (int, error) {
	if len(c.head) > 0 {
		n := copy(p, c.head)
		c.head = c.head[n:]
		return n, nil
	}
	return c.Conn.Read(p)
}

// trackedConn removes itself from its Mux when it is closed.
type trackedConn struct {
	net.Conn
	raw  net.Conn
	mux  *Mux
	from string
}

// RaftPeer returns the server ID of the member that opened a connection from Mux.Raft.
func RaftPeer(conn net.Conn) string { return conn.(*trackedConn).from }

func (c *trackedConn) Close() error {
	c.mux.untrack(c.raw)
	return c.raw.Close()
}
