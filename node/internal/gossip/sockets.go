package gossip

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"
)

// bindTries applies to port 0, because a port that is free for TCP may be in use for UDP.
const bindTries = 10

// errCut is returned for a connection that a test has blocked.
var errCut = errors.New("cut")

// sockets wraps memberlist's transport to close all open connections at shutdown, so that pending
// exchanges end immediately.
type sockets struct {
	*memberlist.NetTransport
	allow   func(address string) bool // optional traffic filter for tests
	streams chan net.Conn
	ctx     context.Context // ends at Shutdown
	end     context.CancelFunc
	closed  atomic.Bool
	running sync.WaitGroup
}

var _ memberlist.NodeAwareTransport = (*sockets)(nil)

func openSockets(bind netip.AddrPort, logger *log.Logger, allow func(string) bool) (*sockets, error) {
	tries := 1
	if bind.Port() == 0 {
		tries = bindTries
	}

	var err error
	for range tries {
		var inner *memberlist.NetTransport
		inner, err = memberlist.NewNetTransport(&memberlist.NetTransportConfig{
			BindAddrs: []string{bind.Addr().String()}, BindPort: int(bind.Port()), Logger: logger,
		})
		if err == nil {
			s := &sockets{NetTransport: inner, allow: allow, streams: make(chan net.Conn)}
			s.ctx, s.end = context.WithCancel(context.Background())
			s.running.Go(s.pump)
			return s, nil
		}
	}
	return nil, fmt.Errorf("listen for gossip on %v: %w", bind, err)
}

// pump tracks accepted connections and passes them to memberlist.
func (s *sockets) pump() {
	for {
		select {
		case conn := <-s.NetTransport.StreamCh():
			select {
			case s.streams <- s.track(conn):
			case <-s.ctx.Done():
			}
		case <-s.ctx.Done():
			return
		}
	}
}

// StreamCh yields accepted connections.
func (s *sockets) StreamCh() <-chan net.Conn { return s.streams }

// WriteToAddress sends a packet.
func (s *sockets) WriteToAddress(b []byte, to memberlist.Address) (time.Time, error) {
	if s.allow != nil && !s.allow(to.Addr) {
		return time.Now(), nil // simulate packet loss
	}
	return s.NetTransport.WriteToAddress(b, to)
}

// DialAddressTimeout opens a connection.
func (s *sockets) DialAddressTimeout(to memberlist.Address, timeout time.Duration) (net.Conn, error) {
	if s.allow != nil && !s.allow(to.Addr) {
		return nil, errCut
	}
	d := net.Dialer{Timeout: timeout}
	conn, err := d.DialContext(s.ctx, "tcp", to.Addr)
	if err != nil {
		return nil, err
	}
	return s.track(conn), nil
}

// Shutdown closes all sockets and waits for their goroutines. It is idempotent.
func (s *sockets) Shutdown() error {
	if s.closed.Swap(true) {
		return nil
	}
	s.end()
	s.running.Wait()
	stopped := make(chan struct{})
	s.running.Go(func() { s.drain(stopped) })
	err := s.NetTransport.Shutdown()
	close(stopped)
	s.running.Wait()
	return err
}

// drain discards incoming traffic until stopped is closed. The listeners would block otherwise.
func (s *sockets) drain(stopped <-chan struct{}) {
	for {
		select {
		case conn := <-s.NetTransport.StreamCh():
			conn.Close()
		case <-s.PacketCh():
		case <-stopped:
			return
		}
	}
}

// track makes Shutdown close conn, even if Shutdown has already run.
func (s *sockets) track(conn net.Conn) net.Conn {
	return &stream{conn, context.AfterFunc(s.ctx, func() { conn.Close() })}
}

// stream is a connection that Shutdown closes.
type stream struct {
	net.Conn
	untrack func() bool
}

// Close closes the connection.
func (c *stream) Close() error {
	c.untrack()
	return c.Conn.Close()
}
