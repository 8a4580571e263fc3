package links

import (
	"context"
	"errors"
	"net"
	"os"
	"time"
)

var errKilled = errors.New("this host was killed")

// Host is one host's view of the network. It implements transport.Network until it is killed.
type Host struct {
	n    *Network
	name string

	// Guarded by Network.mu.
	listeners map[*listener]struct{}
	dead      bool
}

// Listen listens on a local TCP address.
func (h *Host) Listen(ctx context.Context, address string) (net.Listener, error) {
	inner, err := new(net.ListenConfig).Listen(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}

	h.n.mu.Lock()
	defer h.n.mu.Unlock()
	if h.dead {
		_ = inner.Close()
		return nil, errKilled
	}

	l := &listener{Listener: inner, host: h}
	h.listeners[l] = struct{}{}
	h.n.hostByAddr[inner.Addr().String()] = h.name
	return l, nil
}

// Dial connects to an address. On a cut link it blocks until the link is healed or ctx ends.
func (h *Host) Dial(ctx context.Context, address string) (net.Conn, error) {
	n := h.n
	to := ""
	never := func() time.Time { return time.Time{} }
	err := n.await(ctx, never, func() (bool, error) {
		if h.dead {
			return false, errKilled
		}
		to = n.hostAt(address)
		return !n.blocked(h.name, to), nil
	})
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Err: err}
	}

	inner, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return h.track(inner, to)
}

// track registers a connection, or resets it if the host is dead. to is the dialed host, or empty
// for an accepted connection.
func (h *Host) track(inner net.Conn, to string) (*conn, error) {
	n := h.n
	n.mu.Lock()
	defer n.mu.Unlock()
	c := &conn{Conn: inner, host: h, to: to}
	n.conns[c] = struct{}{}
	if h.dead {
		c.reset()
		return nil, errKilled
	}
	return c, nil
}

// listener tracks accepted connections so that Kill can reset them.
type listener struct {
	net.Listener
	host *Host
}

func (l *listener) Accept() (net.Conn, error) {
	inner, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return l.host.track(inner, "")
}

func (l *listener) Close() error {
	l.host.n.mu.Lock()
	delete(l.host.listeners, l)
	l.host.n.mu.Unlock()
	return l.Listener.Close()
}

// waitForChange blocks until changed is closed, ctx ends or the deadline at (if not zero) passes.
func waitForChange(ctx context.Context, at time.Time, changed <-chan struct{}) error {
	var alarm <-chan time.Time
	if !at.IsZero() {
		alarm = time.After(time.Until(at))
	}
	select {
	case <-changed:
		return nil
	case <-alarm:
		return os.ErrDeadlineExceeded
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
