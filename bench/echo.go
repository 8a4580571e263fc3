package main

import (
	"context"
	"errors"
	"io"
	"net"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
)

// Echo sends each packet back.
type Echo struct {
	Base
	listener harness.Listener
}

// Start starts listening.
func (e *Echo) Start(_ None, addr *string) (err error) {
	*addr, err = e.listener.Listen(func(conn net.Conn) error {
		for b := make([]byte, harness.PacketSize); ; {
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

func (e *Echo) close() { e.listener.Close() }

// Streamer echoes messages on gRPC streams.
type Streamer struct {
	Base
	stop func()
}

// Start starts listening.
func (s *Streamer) Start(_ None, addr *string) (err error) {
	*addr, s.stop, err = harness.ServeEcho("127.0.0.1:0")
	return err
}

func (s *Streamer) close() {
	if s.stop != nil {
		s.stop()
	}
}

func receive(conn net.Conn, b []byte) error {
	_, err := io.ReadFull(conn, b)
	return err
}

// Replicator is a minimal replicated service. It forwards each packet to two Echo followers and
// responds after one replies. Each client gets its own goroutine and follower connections.
type Replicator struct {
	Base
	listener harness.Listener
}

// Start starts listening.
func (r *Replicator) Start(followers []string, addr *string) (err error) {
	*addr, err = r.listener.Listen(func(conn net.Conn) error { return replicate(conn, followers) })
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
	for b := make([]byte, harness.PacketSize); ; {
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

func (r *Replicator) close() { r.listener.Close() }

// pings is a target whose workers have a TCP connection each.
type pings struct {
	addr  string
	conns []net.Conn
}

func (p *pings) Worker(ctx context.Context, _ int) (harness.Worker, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", p.addr)
	if err != nil {
		return nil, err
	}
	p.conns = append(p.conns, conn)
	b := make([]byte, harness.PacketSize)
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

func (p *pings) Close() error {
	var errs []error
	for _, conn := range p.conns {
		errs = append(errs, conn.Close())
	}
	return errors.Join(errs...)
}
