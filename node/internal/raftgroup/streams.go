package raftgroup

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/node/internal/await"
)

// streamLayer is Raft's network. Its addresses are server IDs, which are resolved on each dial.
type streamLayer struct {
	ctx    context.Context // ends when the node stops
	cfg    Config
	open   sync.WaitGroup // accepted connections that Raft still reads from
	queue  chan net.Conn  // connections waiting for Accept
	closed chan struct{}
	close  func()

	mu    sync.Mutex // guards the fields below
	ended bool       // once set, nothing is added to open
	conns map[*trackedConn]struct{}
}

var _ raft.StreamLayer = (*streamLayer)(nil)

func newStreamLayer(ctx context.Context, cfg Config) *streamLayer {
	s := &streamLayer{
		ctx: ctx, cfg: cfg, queue: make(chan net.Conn), closed: make(chan struct{}), conns: map[*trackedConn]struct{}{},
	}
	s.close = sync.OnceFunc(func() { close(s.closed) })
	return s
}

// Offer passes an incoming connection to Raft. It returns false if the group is closed.
func (g *Group) Offer(conn net.Conn) bool {
	s := g.streams
	select {
	case s.queue <- conn:
		return true
	case <-s.closed:
		return false
	}
}

// Close implements net.Listener. The node's port stays open.
func (s *streamLayer) Close() error {
	s.close()
	return nil
}

// Addr returns the server ID. Raft records votes by address, and a new incarnation must not be
// mistaken for its predecessor.
func (s *streamLayer) Addr() net.Addr { return serverAddr(s.cfg.ServerID) }

// Dial implements raft.StreamLayer.
func (s *streamLayer) Dial(id raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	return s.cfg.Dial(string(id), timeout)
}

// Accept implements net.Listener.
func (s *streamLayer) Accept() (net.Conn, error) {
	var conn net.Conn
	select {
	case conn = <-s.queue:
	case <-s.closed:
		return nil, net.ErrClosed
	case <-s.cfg.ListenerClosed:
		return nil, net.ErrClosed
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		return nil, errors.Join(net.ErrClosed, conn.Close())
	}

	s.open.Add(1)
	c := &trackedConn{Conn: conn, streams: s}
	c.done = sync.OnceFunc(func() { s.untrack(c) })
	s.conns[c] = struct{}{}
	return c, nil
}

// untrack records that Raft has closed a connection.
func (s *streamLayer) untrack(c *trackedConn) {
	s.mu.Lock()
	delete(s.conns, c)
	s.mu.Unlock()
	s.open.Done()
}

// CloseConns closes all incoming connections and waits for Raft's readers, which would otherwise
// run until the peers disconnect. Call it after Close.
func (g *Group) CloseConns(ctx context.Context) error {
	s := g.streams
	s.mu.Lock()
	s.ended = true
	for c := range s.conns {
		_ = c.Conn.Close()
	}
	s.mu.Unlock()
	return await.Group(ctx, &s.open, "Raft connections")
}

// CloseIdleConns empties Raft's connection pool, which would otherwise keep those of removed servers forever.
// Call it only on a leader, because incoming connections also close after their next request.
func (g *Group) CloseIdleConns() { g.transport.CloseStreams() }

func (s *streamLayer) closing() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ended || s.ctx.Err() != nil
}

// trackedConn reports its Close, which is the last action of Raft's reader goroutine.
type trackedConn struct {
	net.Conn
	streams *streamLayer
	done    func()
}

// Read turns errors during shutdown into io.EOF, so that Raft does not log them.
func (c *trackedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if err != nil && c.streams.closing() {
		err = io.EOF
	}
	return n, err
}

func (c *trackedConn) Close() error {
	defer c.done()
	return c.Conn.Close()
}

type serverAddr string

func (serverAddr) Network() string  { return "coordd" }
func (a serverAddr) String() string { return string(a) }
