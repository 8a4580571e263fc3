// Package transport connects to a coordd cluster over gRPC. A Conn finds the serving node and
// implements leases.Backend. Most programs use package client and need only LoadTLS from here.
package transport

import (
	"context"
	"net"

	"github.com/coordd/coordd/internal/hostaddr"
)

// Network creates listeners and connections. Implementations must be safe for concurrent use.
type Network interface {
	// Listen listens on addr, which has the form "host:port".
	Listen(ctx context.Context, addr string) (net.Listener, error)
	// Dial connects to addr. It must resolve the host name on every call.
	Dial(ctx context.Context, addr string) (net.Conn, error)
}

// TCP returns the operating system's TCP network.
func TCP() Network { return tcp{} }

type tcp struct{}

func (tcp) Listen(ctx context.Context, addr string) (net.Listener, error) {
	return new(net.ListenConfig).Listen(ctx, "tcp", addr)
}

func (tcp) Dial(ctx context.Context, addr string) (net.Conn, error) {
	return hostaddr.Dialer(&net.Dialer{})(ctx, "tcp", addr)
}
