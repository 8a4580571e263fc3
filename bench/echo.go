package main

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"time"
)

// packetSize is the size in bytes of a request or response in the baseline scenarios.
const packetSize = 64

// listener serves TCP connections on loopback.
type listener struct {
	net.Listener
	run sync.WaitGroup

	mu     sync.Mutex // guards the fields below
	conns  map[net.Conn]struct{}
	closed bool
}

// listen calls serve in a new goroutine for each accepted connection.
func (l *listener) listen(serve func(net.Conn) error) (addr string, err error) {
	if l.Listener, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
		return "", err
	}
	l.conns = map[net.Conn]struct{}{}
	l.run.Go(func() {
		for {
			conn, err := l.Accept()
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
	return l.Addr().String(), nil
}

func (l *listener) track(conn net.Conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.closed {
		l.conns[conn] = struct{}{}
	}
	return !l.closed
}

func (l *listener) drop(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	conn.Close()
	delete(l.conns, conn)
}

func (l *listener) close() {
	if l.Listener == nil {
		return
	}
	l.Listener.Close()
	l.mu.Lock()
	l.closed = true
	for conn := range l.conns {
		conn.Close()
	}
	l.mu.Unlock()
	l.run.Wait()
}

// Echo sends each packet back.
type Echo struct {
	Base
	listener listener
}

// Start starts listening.
func (e *Echo) Start(_ None, addr *string) (err error) {
	*addr, err = e.listener.listen(func(conn net.Conn) error {
		for b := make([]byte, packetSize); ; {
			if err := receive(conn, b); err != nil {
				return err
			}
			if _, err := conn.Write(b); err != nil {
				return err
			}
		}
	})
	return err
}

func (e *Echo) close() { e.listener.close() }

func receive(conn net.Conn, b []byte) error {
	_, err := io.ReadFull(conn, b)
	return err
}

// Replicator is a minimal replicated service. It forwards each packet to two Echo followers and
// responds after one replies. Each client gets its own goroutine and follower connections.
type Replicator struct {
	Base
	listener listener
}

// Start starts listening.
func (r *Replicator) Start(followers []string, addr *string) (err error) {
	*addr, err = r.listener.listen(func(conn net.Conn) error { return replicate(conn, followers) })
	return err
}

func replicate(conn net.Conn, followers []string) error {
	var others []net.Conn
	for _, addr := range followers {
		other, err := net.Dial("tcp", addr)
		if err != nil {
			return err
		}
		defer other.Close()
		others = append(others, other)
	}
	for b := make([]byte, packetSize); ; {
		if err := receive(conn, b); err != nil {
			return err
		}
		for _, other := range others {
			if _, err := other.Write(b); err != nil {
				return err
			}
		}
		if err := receive(others[0], b); err != nil {
			return err
		}
		if _, err := conn.Write(b); err != nil {
			return err
		}
		for _, other := range others[1:] { // these replies have usually arrived by now
			if err := receive(other, b); err != nil {
				return err
			}
		}
	}
}

func (r *Replicator) close() { r.listener.close() }

// pings is a target whose workers have a TCP connection each.
type pings struct {
	addr  string
	conns []net.Conn
}

func (p *pings) worker(ctx context.Context, _ int) (worker, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", p.addr)
	if err != nil {
		return nil, err
	}
	p.conns = append(p.conns, conn)
	b := make([]byte, packetSize)
	ping := func() error {
		if _, err := conn.Write(b); err != nil {
			return err
		}
		return receive(conn, b)
	}
	return func(context.Context) (time.Duration, error) {
		began := time.Now()
		if err := ping(); err != nil {
			return 0, err
		}
		took := time.Since(began)
		return took, ping()
	}, nil
}

func (p *pings) close() error {
	var errs []error
	for _, conn := range p.conns {
		errs = append(errs, conn.Close())
	}
	return errors.Join(errs...)
}
