package mux

import (
	"cmp"
	"errors"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/logqueue"
)

// silentAfter is how soon a client is expected to send its first byte.
const silentAfter = 250 * time.Millisecond

// Gate limits the unauthenticated connections of a process's listeners. It always accepts, because a
// member waits in the kernel's queue like anyone else, and makes room by closing earlier connections.
// It is safe for concurrent use.
type Gate struct {
	limit int
	log   *slog.Logger // throttled

	mu      sync.Mutex // guards the fields below
	pending map[*gatedConn]struct{}
	evicted uint64
}

// NewGate returns a Gate that keeps at most limit unauthenticated connections.
func NewGate(limit int, log *slog.Logger) *Gate {
	return &Gate{limit: limit, log: logqueue.Throttle(log, 1, 10*time.Second, nil), pending: map[*gatedConn]struct{}{}}
}

// Listener returns a listener whose connections count towards the limit until Authenticated is called.
func (g *Gate) Listener(l net.Listener) net.Listener { return gatedListener{l, g} }

// Stats returns the number of unauthenticated connections, and how many were closed to make room.
func (g *Gate) Stats() (pending int, evicted uint64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.pending), g.evicted
}

// Authenticated exempts a connection from the limit of its Gate, if it has one. It takes the
// connection's LocalAddr, because TLS, gRPC and net/http all pass that on.
func Authenticated(local net.Addr) {
	if a, ok := local.(gatedAddr); ok && !a.conn.authenticated.Swap(true) {
		a.conn.gate.remove(a.conn)
	}
}

func (g *Gate) remove(c *gatedConn) {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.pending, c)
}

// add returns the connections to close to make room for c. They come in batches, to amortize sorting.
func (g *Gate) add(c *gatedConn) (evict []*gatedConn) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if len(g.pending) >= g.limit {
		evict = g.evictionOrder()[:1+g.limit/16]
		for _, old := range evict {
			delete(g.pending, old)
		}
		g.evicted += uint64(len(evict))
	}
	g.pending[c] = struct{}{}
	return evict
}

// evictionOrder puts silent connections first, and then the oldest of the sources that have the most.
// A source thus keeps its handshakes, however slow, while it has no more than an equal share.
func (g *Gate) evictionOrder() []*gatedConn {
	conns := slices.SortedFunc(maps.Keys(g.pending), func(a, b *gatedConn) int { return b.opened.Compare(a.opened) })
	count, rank := map[string]int{}, make(map[*gatedConn]int, len(conns))
	for _, c := range conns {
		count[c.source]++
		if rank[c] = count[c.source]; !c.heard.Load() && time.Since(c.opened) > silentAfter {
			rank[c] += g.limit
		}
	}
	slices.SortFunc(conns, func(a, b *gatedConn) int { return cmp.Or(rank[b]-rank[a], a.opened.Compare(b.opened)) })
	return conns
}

type gatedListener struct {
	net.Listener
	gate *Gate
}

func (l gatedListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c := &gatedConn{Conn: conn, gate: l.gate, source: sourceOf(conn.RemoteAddr()), opened: time.Now()}
	if evict := l.gate.add(c); len(evict) > 0 {
		l.gate.log.Warn("too many unauthenticated connections; closing some", "limit", l.gate.limit,
			"source", evict[0].source)
		for _, old := range evict {
			old.Close()
		}
	}
	return c, nil
}

// sourceOf returns the host of addr. For IPv6 it returns the /64 network, which one host often owns.
func sourceOf(addr net.Addr) string {
	host, _, _ := net.SplitHostPort(addr.String())
	if ip, err := netip.ParseAddr(host); err == nil && ip.Is6() {
		return netip.PrefixFrom(ip, 64).Masked().String()
	}
	return host
}

type gatedConn struct {
	net.Conn
	gate                 *Gate
	source               string
	opened               time.Time
	heard, authenticated atomic.Bool
}

type gatedAddr struct {
	net.Addr
	conn *gatedConn
}

func (c *gatedConn) LocalAddr() net.Addr { return gatedAddr{c.Conn.LocalAddr(), c} }

func (c *gatedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.heard.CompareAndSwap(false, n > 0)
	return n, err
}

// CloseWrite lets the Mux and net/http deliver a rejection before they close.
func (c *gatedConn) CloseWrite() error {
	if conn, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return conn.CloseWrite()
	}
	return errors.ErrUnsupported
}

func (c *gatedConn) Close() error {
	c.gate.remove(c)
	return c.Conn.Close()
}
