package main

// This file simulates the loss of a site. A real program needs none of it.

import (
	"context"
	"net"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/transport"
)

// network is the TCP network of a site. It closes all connections and refuses new ones when up ends.
type network struct{ up context.Context }

func (n network) Listen(ctx context.Context, addr string) (net.Listener, error) {
	l, err := transport.TCP().Listen(ctx, addr)
	if err != nil {
		return nil, err
	}
	return listener{l, n}, nil
}

func (n network) Dial(ctx context.Context, addr string) (net.Conn, error) {
	return n.closeInOutage(transport.TCP().Dial(ctx, addr))
}

func (n network) closeInOutage(conn net.Conn, err error) (net.Conn, error) {
	switch {
	case err != nil:
	case n.up.Err() != nil:
		conn.Close()
	default:
		context.AfterFunc(n.up, func() { conn.Close() })
	}
	return conn, err
}

type listener struct {
	net.Listener
	network network
}

func (l listener) Accept() (net.Conn, error) { return l.network.closeInOutage(l.Listener.Accept()) }

// store is an arbiter store that is unreachable once up ends.
type store struct {
	arbiter.Lister
	up context.Context
}

func (s store) Load(ctx context.Context, key string) (arbiter.Register, error) {
	if err := s.up.Err(); err != nil {
		return arbiter.Register{}, arbiter.Unreachable(key, err)
	}
	return s.Lister.Load(ctx, key)
}

func (s store) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if err := s.up.Err(); err != nil {
		return arbiter.Unreachable(key, err)
	}
	return s.Lister.CompareAndSwap(ctx, key, from, w)
}
