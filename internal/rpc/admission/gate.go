// Package admission decides which connections, clients and calls a member serves, delays or refuses, so
// that holders keep their leases under load. See docs/design/admission.md.
//
// Many functions identify a connection by its LocalAddr. They do nothing if it did not pass a [Gate].
package admission

import (
	"cmp"
	"context"
	"crypto/x509"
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
	"github.com/coordd/coordd/internal/protocol/quotas"
)

// Gate limits the unauthenticated connections of a process's listeners. It always accepts, because a
// member waits in the kernel's queue like anyone else, and makes room by closing earlier connections.
// It also limits their CPU time, and closes the connections of revoked certificates. It is safe for
// concurrent use.
type Gate struct {
	// Total is the number of connections that the rules' quotas divide. Certified returns the quota of a
	// certificate, and whether it has any rights. Secret returns the cluster's key for reconnect tickets,
	// or nil. OnCertified, if set, is called once for each of CertifiedConns, and must not block. They must
	// not change after the first connection.
	Total       int
	Certified   func([][]*x509.Certificate) (_ *quotas.Quota, known bool)
	Secret      func() []byte
	OnCertified func(CertifiedConn)
	Clients     ClientLimit

	limit        int
	checkRevoked func(*x509.Certificate) error
	log          *slog.Logger    // throttled
	handshakes   handshakeQueues // see QueueHandshakes
	reconnects   handshakeQueues // likewise
	anonymous    *fairQueue      // for all other reads and requests of connections that have shown no credentials
	busyRules    *fairQueue      // for rules: reads beyond freeBytes or before a token, and pages
	memory       memoryGuard

	mu        sync.Mutex // guards the fields below
	pending   map[*gatedConn]struct{}
	certs     map[*gatedConn]*x509.Certificate // of the other side
	certified map[*gatedConn]CertifiedConn
	evicted   uint64

	trusted atomic.Int64 // open connections that are authenticated
}

// NewGate returns a Gate that keeps at most limit unauthenticated connections. checkRevoked must not block.
func NewGate(limit int, checkRevoked func(*x509.Certificate) error, log *slog.Logger) *Gate {
	g := &Gate{
		limit:        limit,
		checkRevoked: checkRevoked,
		log:          logqueue.Throttle(log, 1, 10*time.Second, nil),
		Certified:    func([][]*x509.Certificate) (*quotas.Quota, bool) { return nil, true },
		pending:      map[*gatedConn]struct{}{},
		certs:        map[*gatedConn]*x509.Certificate{},
		certified:    map[*gatedConn]CertifiedConn{},
		Clients: ClientLimit{
			here:      map[*gatedConn]struct{}{},
			byRule:    RuleClients{},
			Capacity:  func(int) Capacity { return Capacity{} },
			OnRefusal: func() {},
		},
		Secret:     func() []byte { return nil },
		handshakes: newHandshakeQueues(),
		reconnects: newHandshakeQueues(),
		anonymous:  newFairQueue(maxTurn, quantum),
		busyRules:  newFairQueue(maxTurn, shortQuantum),
	}
	return g
}

// Listener returns a listener whose connections count towards the limit until Authenticated is called.
func (g *Gate) Listener(l net.Listener) net.Listener { return gatedListener{l, g} }

// Dialed makes an outgoing connection subject to revocation, for use in a mux.DialFunc. The connection
// presents the members' reconnect ticket.
func (g *Gate) Dialed(conn net.Conn) net.Conn {
	c := g.newConn(conn)
	c.endAnonymous(nil)
	return c
}

func (g *Gate) newConn(conn net.Conn) *gatedConn {
	c := &gatedConn{Conn: conn, gate: g, opened: time.Now(), freeReads: freeReads}
	c.anonymous, c.endAnonymous = context.WithCancelCause(context.Background())
	return c
}

// CloseRevoked closes the connections whose certificates are now revoked, and returns their number.
func (g *Gate) CloseRevoked() int {
	return g.CloseIf(func(cert *x509.Certificate) bool { return g.checkRevoked(cert) != nil })
}

// CloseIf closes the connections whose peer has a matching certificate, and returns their number.
func (g *Gate) CloseIf(match func(*x509.Certificate) bool) (closed int) {
	g.mu.Lock()
	certs := maps.Clone(g.certs)
	g.mu.Unlock()
	for c, cert := range certs {
		if match(cert) {
			c.Close()
			closed++
		}
	}
	return closed
}

// CertifiedConn is an accepted connection whose certificate has rights.
type CertifiedConn struct {
	Chains [][]*x509.Certificate // verified
	Source string                // the remote host, or its /64 network for IPv6
	Opened time.Time
}

// CertifiedConns returns those that are open.
func (g *Gate) CertifiedConns() []CertifiedConn {
	g.mu.Lock()
	defer g.mu.Unlock()

	return slices.Collect(maps.Values(g.certified))
}

func (g *Gate) addCertified(c *gatedConn, chains [][]*x509.Certificate) {
	conn := CertifiedConn{Chains: chains, Source: c.source, Opened: c.opened}

	g.mu.Lock()
	_, repeated := g.certified[c] // HTTP verifies each request
	if !c.closed.Load() {
		g.certified[c] = conn
	}
	g.mu.Unlock()

	if !repeated && g.OnCertified != nil {
		g.OnCertified(conn)
	}
}

// Stats returns the number of unauthenticated connections, and how many were closed to make room.
func (g *Gate) Stats() (pending int, evicted uint64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.pending), g.evicted
}

// ReconnectTime returns how long the authenticated connections need to be made again.
func (g *Gate) ReconnectTime() time.Duration {
	return time.Duration(max(0, g.trusted.Load()-freeReconnects)) * reconnectCost
}

// ReconnectTime returns the ReconnectTime of a connection's Gate, or 0 if it has none.
func ReconnectTime(local net.Addr) time.Duration {
	if a, ok := local.(gatedAddr); ok {
		return a.conn.gate.ReconnectTime()
	}
	return 0
}

// Authenticated exempts a connection from the limit of its Gate, if it has one and quota has room. It
// takes the connection's LocalAddr, because TLS, gRPC and net/http all pass that on.
func Authenticated(local net.Addr, quota *quotas.Quota) {
	a, ok := local.(gatedAddr)
	if !ok || a.conn.authenticated.Load() {
		return
	}

	c := a.conn
	g := a.conn.gate
	c.rule.CompareAndSwap(nil, quota)
	c.endAnonymous(nil) // even beyond its quota
	c.turn.end()
	g.mu.Lock()
	defer g.mu.Unlock()
	if _, pending := g.pending[c]; pending && quota.CheckRoom(quotas.CountConnections, g.Total) == nil {
		c.quota = quota
		quota.Add(quotas.CountConnections, 1)
		c.authenticated.Store(true)
		g.trusted.Add(1)
		delete(g.pending, c)
	}
}

// Verified records the verified chains, if any, of the connection with the given LocalAddr, which makes it
// authenticated if they have rights. If the certificate is revoked, it closes the connection and returns the reason.
func Verified(local net.Addr, chains [][]*x509.Certificate) error {
	a, ok := local.(gatedAddr)
	if !ok || len(chains) == 0 {
		return nil
	}

	c := a.conn
	g := a.conn.gate
	quota, known := g.Certified(chains)
	if known {
		Authenticated(local, quota)
	}

	g.mu.Lock()
	if !c.closed.Load() {
		g.certs[c] = chains[0][0] // before the check, or a concurrent CloseRevoked could miss it
	}

	g.mu.Unlock()
	if err := g.checkRevoked(chains[0][0]); err != nil {
		c.Close()
		return err
	}

	if accepted := c.source != ""; known && accepted {
		g.addCertified(c, chains)
	}
	return nil
}

func (g *Gate) remove(c *gatedConn) {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.pending, c)
	delete(g.certs, c)
	delete(g.certified, c)
	c.quota.Add(quotas.CountConnections, -1)
	c.quota = nil
	if c.authenticated.Swap(false) {
		g.trusted.Add(-1)
	}
}

// add returns the connections to close to make room for c. They come in batches, to amortize sorting.
func (g *Gate) add(c *gatedConn) (evict []*gatedConn) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if len(g.pending) >= g.limit {
		evict = g.evictionOrder()[:1+g.limit/evictedPart]
		for _, old := range evict {
			delete(g.pending, old)
		}
		g.evicted += uint64(len(evict))
	}
	g.pending[c] = struct{}{}
	return evict
}

// evictionOrder puts silent connections first, and then the oldest of the sources that have the most.
// A source thus keeps its handshakes, however slow, while it has no more than an equal share. The
// connections with one group's tickets go last, up to a quarter of the limit.
func (g *Gate) evictionOrder() []*gatedConn {
	conns := slices.SortedFunc(maps.Keys(g.pending), func(a, b *gatedConn) int { return b.opened.Compare(a.opened) })
	count := map[string]int{}
	rank := make(map[*gatedConn]int, len(conns))
	for _, c := range conns {
		source := cmp.Or(c.ticket, c.source)
		count[source]++
		switch rank[c] = count[source]; {
		case c.ticket != "":
			rank[c] -= g.limit / ticketPart
		case c.silent() && time.Since(c.opened) > silentAfter:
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

	c := l.gate.newConn(conn)
	c.source = sourceOf(conn.RemoteAddr())
	l.gate.memory.track(c)
	if evict := l.gate.add(c); len(evict) > 0 {
		l.gate.log.Warn("too many unauthenticated connections; closing some", "limit", l.gate.limit,
			"source", evict[0].source)
		for _, old := range evict {
			old.Close()
		}
	}
	return c, nil
}

type gatedConn struct {
	net.Conn
	gate   *Gate
	source string
	ticket string // the group in its ticket, or ""; the ClientHello sets it under Gate.mu
	opened time.Time
	quota  *quotas.Quota // that counts it; guarded by Gate.mu
	client clientState

	anonymous    context.Context // ends when it shows credentials, or with net.ErrClosed
	endAnonymous context.CancelCauseFunc
	turn         heldTurn        // from one read to the next
	handshake    context.Context // that of a throttledConn; used only by the reader
	freeReads    int             // that are left outside a handshake; used only by the reader

	rule     atomic.Pointer[quotas.Quota] // set by Authenticated, even beyond the rule's connections
	received atomic.Int64                 // bytes that memoryGuard has counted
	admitted atomic.Bool                  // ClientLimit has counted it, or it has a reconnect ticket
	failures failureCount
	calls    [quotas.CallKinds]atomic.Int64 // in progress, up to OwnCalls

	heard, reading, answered, authenticated, closed atomic.Bool
}

// silent reports whether c has yet to send a whole first message, such as a ClientHello.
func (c *gatedConn) silent() bool { return !c.heard.Load() || c.reading.Load() && !c.answered.Load() }

type gatedAddr struct {
	net.Addr
	conn *gatedConn
}

func (c *gatedConn) LocalAddr() net.Addr { return gatedAddr{c.Conn.LocalAddr(), c} }

func (c *gatedConn) Write(p []byte) (int, error) {
	c.answered.Store(true)
	return c.Conn.Write(p)
}

// CloseWrite lets package mux and net/http deliver a rejection before they close.
func (c *gatedConn) CloseWrite() error {
	if conn, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return conn.CloseWrite()
	}
	return errors.ErrUnsupported
}

func (c *gatedConn) Close() error {
	c.closed.Store(true)
	c.endAnonymous(net.ErrClosed)
	c.turn.end()
	c.gate.remove(c)
	_ = CountClient(c.LocalAddr(), false) // which now ends its count
	c.gate.memory.forget(c)
	return c.Conn.Close()
}

// sourceOf returns the host of addr. For IPv6 it returns the /64 network, which one host often owns.
func sourceOf(addr net.Addr) string {
	host, _, _ := net.SplitHostPort(addr.String())
	if ip, err := netip.ParseAddr(host); err == nil && ip.Is6() {
		return netip.PrefixFrom(ip, 64).Masked().String()
	}
	return host
}

// place returns where c waits until it has shown credentials.
func (c *gatedConn) place(backlog string) place { return place{cmp.Or(c.ticket, c.source), backlog} }
