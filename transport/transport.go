// Package transport is coordd's wire: the gRPC server of a node and the
// connection of a client to a cluster, TLS, and the one table of errors. Both
// ends are about package leases' Backend: a Server serves one, a Conn is one.
package transport

import (
	"context"
	"net"

	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/transport/internal/wire"
)

// Network is where nodes and clients reach each other. Implementations are
// safe for concurrent use.
type Network interface {
	// Listen begins to listen on addr, "host:port".
	Listen(ctx context.Context, addr string) (net.Listener, error)
	// Dial connects to addr, "host:port", within ctx. It resolves a name anew
	// at each call.
	Dial(ctx context.Context, addr string) (net.Conn, error)
}

// TCP is the network of this machine.
func TCP() Network { return tcp{} }

type tcp struct{}

func (tcp) Listen(ctx context.Context, addr string) (net.Listener, error) {
	return new(net.ListenConfig).Listen(ctx, "tcp", addr)
}

func (tcp) Dial(ctx context.Context, addr string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

// FromGRPC converts an error from a generated gRPC client to the error that the node returned, for
// use with errors.Is and errors.As. A broken connection matches leases.ErrUnknownOutcome.
func FromGRPC(err error) error { return wire.FromGRPC(err) }

// FromStatus returns the error that a status in a session stream carries, or nil for success.
func FromStatus(s *coorddv1.Status) error { return wire.FromStatus(s) }
