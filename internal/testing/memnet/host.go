package memnet

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"syscall"
	"time"
)

// backlog is the length of the accept queue. Dials block while it is full.
const backlog = 128

// The ephemeral port range.
const (
	firstPort = 49152
	maxPort   = 65535
)

// Host implements transport.Network for one host. It is safe for concurrent use.
type Host struct {
	f    *Fabric
	name string

	// The fabric's lock guards these.
	listeners map[int]*listener
	port      int // the next ephemeral port
	paused    bool
	dead      bool // set by Crash
}

func (f *Fabric) newHost(name string) *Host {
	return &Host{f: f, name: name, listeners: map[int]*listener{}, port: firstPort}
}

// Name is the host's name.
func (h *Host) Name() string { return h.name }

// Listen listens on ":port", optionally prefixed by the host's own name. Port 0 selects a free one.
func (h *Host) Listen(_ context.Context, address string) (net.Listener, error) {
	l, err := h.listen(address)
	if err != nil {
		return nil, &net.OpError{Op: "listen", Net: "memnet", Addr: addr(address), Err: err}
	}
	return l, nil
}

func (h *Host) listen(address string) (*listener, error) {
	name, port, err := split(address)
	if err != nil {
		return nil, err
	}
	if name != "" && name != h.name {
		return nil, fmt.Errorf("%w on host %s", syscall.EADDRNOTAVAIL, h.name)
	}

	h.f.mu.Lock()
	defer h.f.mu.Unlock()
	h.waitWhilePaused()
	if h.dead {
		return nil, errCrashed
	}
	if port == 0 {
		port = h.freePort()
	}
	if h.listeners[port] != nil {
		return nil, syscall.EADDRINUSE
	}

	l := &listener{host: h, port: port}
	h.listeners[port] = l
	return l, nil
}

// Dial connects to "host:port". Over a cut link it waits until ctx ends.
func (h *Host) Dial(ctx context.Context, address string) (net.Conn, error) {
	c, err := h.dial(ctx, address)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: "memnet", Addr: addr(address), Err: err}
	}
	return c, nil
}

func (h *Host) dial(ctx context.Context, address string) (*conn, error) {
	name, port, err := split(address)
	if err != nil {
		return nil, err
	}

	f := h.f
	f.mu.Lock()
	defer f.mu.Unlock()
	f.stats.Dials++
	out := f.link(direction{h.name, name})
	back := f.link(direction{name, h.name})
	connectedAt := time.Now().Add(f.latency(out, 0) + f.latency(back, 0))
	for {
		h.waitWhilePaused()
		target := f.hosts[name]
		now := time.Now()
		switch {
		case h.dead:
			return nil, errCrashed
		case ctx.Err() != nil:
			return nil, context.Cause(ctx)
		case target == nil:
			return nil, &net.DNSError{Err: "no such host in this fabric", Name: name, IsNotFound: true}
		case out.refuse:
			return nil, syscall.ECONNREFUSED
		case out.cut || back.cut || out.filter:
			f.wait(ctx.Done(), time.Time{}, &f.changed)
			continue
		case now.Before(connectedAt):
			f.wait(ctx.Done(), connectedAt, &f.changed)
			continue
		}
		l := target.listeners[port]
		if l == nil {
			return nil, syscall.ECONNREFUSED
		}
		if len(l.waiting) < backlog {
			return l.connect(h), nil
		}
		f.wait(ctx.Done(), time.Time{}, &f.changed, &l.changed)
	}
}

// The methods below are called with the fabric's lock held.

func (h *Host) waitWhilePaused() {
	for h.paused {
		h.f.wait(nil, time.Time{}, &h.f.changed)
	}
}

// freePort returns an ephemeral port without a listener.
func (h *Host) freePort() int {
	for {
		port := h.port
		h.port++
		if h.port > maxPort {
			h.port = firstPort
		}
		if h.listeners[port] == nil {
			return port
		}
	}
}

func (h *Host) crash() {
	h.dead = true
	h.paused = false
	for _, l := range h.listeners {
		l.end(errCrashed)
	}
	for c := range h.f.conns {
		if c.host == h {
			c.reset()
		}
	}
}

var errCrashed = fmt.Errorf("the host has crashed: %w", net.ErrClosed)

func split(address string) (name string, port int, err error) {
	name, p, err := net.SplitHostPort(address)
	if err != nil {
		return "", 0, err
	}
	if port, err = strconv.Atoi(p); err != nil || port < 0 || port > maxPort {
		return "", 0, &net.AddrError{Err: "port: want 0 to 65535", Addr: address}
	}
	return name, port, nil
}

// listener is a port that a host listens on. The fabric's lock guards its fields.
type listener struct {
	host *Host
	port int

	waiting []*conn // connected, not accepted yet
	dead    error   // nil while it is open
	changed signal  // fires when waiting or dead changes
}

// connect makes a connection from h and queues its other end for Accept.
func (l *listener) connect(h *Host) *conn {
	from := addr(net.JoinHostPort(h.name, strconv.Itoa(h.freePort())))
	ours, theirs := h.f.pair(h, l.host, from, l.addr())
	l.waiting = append(l.waiting, theirs)
	l.changed.fire()
	return ours
}

// Accept returns the next connection.
func (l *listener) Accept() (net.Conn, error) {
	f := l.host.f
	f.mu.Lock()
	defer f.mu.Unlock()
	for {
		l.host.waitWhilePaused()
		if l.dead != nil {
			return nil, &net.OpError{Op: "accept", Net: "memnet", Addr: l.addr(), Err: l.dead}
		}
		if len(l.waiting) > 0 {
			c := l.waiting[0]
			l.waiting = l.waiting[1:]
			l.changed.fire()
			return c, nil
		}
		f.wait(nil, time.Time{}, &f.changed, &l.changed)
	}
}

// Close ends the listener and resets the connections that wait for Accept.
func (l *listener) Close() error {
	l.host.f.mu.Lock()
	defer l.host.f.mu.Unlock()
	l.host.waitWhilePaused()
	l.end(net.ErrClosed)
	return nil
}

// end is called with the fabric's lock held.
func (l *listener) end(err error) {
	if l.dead != nil {
		return
	}
	l.dead = err
	delete(l.host.listeners, l.port)
	for _, c := range l.waiting {
		c.reset()
	}
	l.waiting = nil
	l.changed.fire()
}

// Addr is "host:port".
func (l *listener) Addr() net.Addr { return l.addr() }

func (l *listener) addr() addr {
	return addr(net.JoinHostPort(l.host.name, strconv.Itoa(l.port)))
}
