package node

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
)

// streamLayer is Raft's network. Its addresses are server IDs, which are resolved on each dial.
type streams struct {
	node   *Node
	id     string
	open   sync.WaitGroup // accepted connections that Raft still reads from
	queue  chan net.Conn  // connections waiting for Accept
	closed chan struct{}
	close  func()

	mu    sync.Mutex // guards what follows
	ended bool       // once set, nothing is added to open
	taken map[*accepted]struct{}
}

var _ raft.StreamLayer = (*streams)(nil)

func newStreams(n *Node, id string) *streams {
	s := &streams{node: n, id: id, queue: make(chan net.Conn), closed: make(chan struct{}), taken: map[*accepted]struct{}{}}
	s.close = sync.OnceFunc(func() { close(s.closed) })
	return s
}

// Offer passes an incoming connection to Raft. It returns false if the group is closed.
func (s *streams) offer(conn net.Conn) bool {
	select {
	case s.queue <- conn:
		return true
	case <-s.closed:
		return false
	}
}

// Close implements net.Listener. The node's port stays open.
func (s *streams) Close() error {
	s.close()
	return nil
}

// Addr returns the server ID. Raft records votes by address, and a new incarnation must not be
// mistaken for its predecessor.
func (s *streams) Addr() net.Addr { return serverAddr(s.id) }

// Accept implements net.Listener.
func (s *streams) Accept() (net.Conn, error) {
	var conn net.Conn
	select {
	case conn = <-s.queue:
	case <-s.closed:
		return nil, net.ErrClosed
	case <-s.node.raftEnded:
		return nil, net.ErrClosed
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		return nil, errors.Join(net.ErrClosed, conn.Close())
	}
	s.open.Add(1)
	c := &accepted{Conn: conn, streams: s}
	c.done = sync.OnceFunc(func() { s.left(c) })
	s.taken[c] = struct{}{}
	return c, nil
}

// untrack records that Raft has closed a connection.
func (s *streams) left(c *accepted) {
	s.mu.Lock()
	delete(s.taken, c)
	s.mu.Unlock()
	s.open.Done()
}

// CloseConns closes all incoming connections and waits for Raft's readers, which would otherwise
// run until the peers disconnect. Call it after Close.
func (s *streams) drain(ctx context.Context) error {
	s.mu.Lock()
	s.ended = true
	for c := range s.taken {
		_ = c.Conn.Close()
	}
	s.mu.Unlock()
	return wait(ctx, &s.open, "Raft connections")
}

func (s *streams) ending() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ended || s.node.ctx.Err() != nil
}

// trackedConn reports its Close, which is the last action of Raft's reader goroutine.
type accepted struct {
	net.Conn
	streams *streams
	done    func()
}

// Read turns errors during shutdown into io.EOF, so that Raft does not log them.
func (c *accepted) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if err != nil && c.streams.ending() {
		err = io.EOF
	}
	return n, err
}

func (c *accepted) Close() error {
	defer c.done()
	return c.Conn.Close()
}

// dialRaft connects to a server. The handshake names the recipient, so any other node rejects it
// (S18).
func (s *streams) Dial(id raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	e, ok := s.node.book.get(string(id))
	if !ok {
		return nil, fmt.Errorf("the address of %s is not known yet", id)
	}
	ctx, cancel := context.WithTimeout(s.node.ctx, min(timeout, 2*s.node.cfg.ElectionTimeout))
	defer cancel()
	self := s.node.who()
	opening := mux.Hello{Cluster: self.Cluster, Group: self.Group, To: string(id), From: s.id}
	return mux.DialRaft(ctx, s.node.cfg.Network.Dial, e.address, s.node.clientTLS(), opening)
}

// clientTLS returns nil if the node uses plaintext.
func (n *Node) clientTLS() *tls.Config {
	switch {
	case n.cfg.TLS == nil:
		return nil
	case n.cfg.TLS.Client == nil:
		return &tls.Config{MinVersion: tls.VersionTLS13} // fail the handshake rather than use plaintext
	}
	return n.cfg.TLS.Client
}

// acceptRaft rejects connections meant for another server. Raft's own messages name no recipient.
func (n *Node) acceptRaft(h mux.Hello) error {
	self, g := n.here()
	switch {
	case g == nil:
		return &leases.UnavailableError{Reason: n.cfg.Name + " has no Raft group yet"}
	case !n.cfg.hooks.Rules.On(rules.Identity):
		return nil
	case h.Cluster != self.Cluster:
		return &leases.WrongClusterError{Want: h.Cluster, Got: self.Cluster}
	case h.Group != self.Group || h.To != self.ServerID():
		return fmt.Errorf("this is %s, not %s", self.ServerID(), h.To)
	}
	return nil
}

type serverAddr string

func (serverAddr) Network() string  { return "coordd" }
func (a serverAddr) String() string { return string(a) }
