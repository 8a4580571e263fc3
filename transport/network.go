package transport

import (
	"context"
	"net"

	"github.com/coordd/coordd/internal/hostaddr"
)

// Network creates the listeners and connections of a member or client. The default is [TCP]. Tests
// and drills substitute a network in which they can inject faults. A Network carries plain bytes,
// and its user adds TLS. Implementations must be safe for concurrent use.
type Network interface {
	// Listen listens on addr, which has the form "host:port".
	Listen(ctx context.Context, addr string) (net.Listener, error)
	// Dial connects to addr. It must resolve the host name on every call, because a member may
	// return at another IP address.
	Dial(ctx context.Context, addr string) (net.Conn, error)
}

// TCP returns the operating system's TCP network.
func TCP() Network { return tcp{} }

type tcp struct{}

func (tcp) Listen(ctx context.Context, addr string) (net.Listener, error) {
	return new(net.ListenConfig).Listen(ctx, "tcp", addr)
}

func (tcp) Dial(ctx context.Context, addr string) (net.Conn, error) {
	dial := hostaddr.Dialer(&net.Dialer{})
	return dial(ctx, "tcp", addr)
}
