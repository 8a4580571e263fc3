package harness

import (
	"net"
	"sync"
)

// Listener serves TCP connections on loopback. The zero value is ready to use.
type Listener struct {
	socket net.Listener
	run    sync.WaitGroup

	mu     sync.Mutex // guards the fields below
	conns  map[net.Conn]struct{}
	closed bool
}

// Listen calls serve in a new goroutine for each accepted connection.
func (l *Listener) Listen(serve func(net.Conn) error) (addr string, err error) {
	if l.socket, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
		return "", err
	}
	l.conns = map[net.Conn]struct{}{}
	l.run.Go(func() {
		for {
			conn, err := l.socket.Accept()
			if err != nil {
				return
			}
			if !l.track(conn) {
				conn.Close()
				return
			}
			l.run.Go(func() {
				_ = serve(conn) // always returns an error when the connection closes
				l.drop(conn)
			})
		}
	})
	return l.socket.Addr().String(), nil
}

func (l *Listener) track(conn net.Conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.closed {
		l.conns[conn] = struct{}{}
	}
	return !l.closed
}

func (l *Listener) drop(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	conn.Close()
	delete(l.conns, conn)
}

// Close closes all connections and waits for their goroutines.
func (l *Listener) Close() {
	if l.socket == nil {
		return
	}
	l.socket.Close()
	l.mu.Lock()
	l.closed = true
	for conn := range l.conns {
		conn.Close()
	}
	l.mu.Unlock()
	l.run.Wait()
}
