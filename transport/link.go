package transport

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

const (
	backoffBase  = 100 * time.Millisecond
	backoffLimit = 3 * time.Second
	idleTimeout  = time.Minute
	// maxLinkUsers limits the sessions and calls that share a link. It is well below the server's
	// limit on streams, at which a renewal would queue behind waiting acquires.
	maxLinkUsers = 512
)

// NewClientConn returns a gRPC connection to the node at addr, which connects on first use. Unary
// calls fail with leases.ErrUnavailable if the request was never sent, with the node's error if it
// responded, and with leases.ErrUnknownOutcome otherwise. The caller must close it.
func NewClientConn(addr string, t *TLS, n Network) (*grpc.ClientConn, error) {
	l, err := newLink(addr, t, n, 0, backoffBase, new(atomic.Pointer[string]))
	if err != nil {
		return nil, err
	}
	return l.cc, nil
}

// link is a gRPC connection that records its last connect error, which gRPC's messages obscure.
type link struct {
	addr, key    string // key is addr, unless the link is only for sessions
	cc           *grpc.ClientConn
	conn         atomic.Pointer[net.Conn] // from the latest dial
	lastErr      atomic.Pointer[error]
	name         atomic.Pointer[string] // in the client's certificate at the latest dial
	dials        atomic.Uint64
	verifiedDial atomic.Uint64 // value of dials when the cluster ID was last verified
	created      time.Time
	accepted     atomic.Bool  // the latest dial has reached its handshake
	broken       atomic.Bool  // the other side has closed the latest connection
	lastRead     atomic.Int64 // the link's age when the node last sent data
	reads        atomic.Int64 // how often it has done so
	calls        atomic.Int64 // unary ones in progress
	timeouts     atomic.Int64 // consecutive visits of searches that timed out while it was connected
	rejected     atomic.Bool  // a search or reopen has had an error from the node
	// queuedAt is when the member last reported that the latest dial's handshake is queued, or nil.
	queuedAt atomic.Pointer[time.Time]
	// unansweredSince is the start of the first dial since the node last sent data, or nil.
	unansweredSince atomic.Pointer[time.Time]
	replacement     atomic.Pointer[link] // see Conn.rebalance
	onRefused       func()               // called by a dial that fails with admission.ErrBusy; set before the first

	refs, sessions int // its users, and the sessions among them; guarded by Conn.mu
}

// newLink returns a link that disconnects after the idle time (0: never) and reconnects on demand.
// After a failed dial, it dials again on its own, first after retryDelay.
func newLink(
	addr string, t *TLS, n Network, idle, retryDelay time.Duration, ticket *atomic.Pointer[string],
) (*link, error) {
	l := &link{addr: addr, key: addr, created: time.Now()}
	connect := func(ctx context.Context, addr string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, wire.ConnectTimeout)
		defer cancel()
		conn, err := n.Dial(ctx, addr)
		l.accepted.Store(err == nil)
		if err != nil || t == nil {
			return conn, err
		}
		return admission.OnQueued(conn, func() { l.queuedAt.Store(new(time.Now())) }), nil
	}

	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		// gRPC extends a dial's timeout to its backoff, which may be minutes.
		ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
		defer cancel()

		l.dials.Add(1)
		l.accepted.Store(false)
		l.queuedAt.Store(nil)
		l.name.Store(new(t.commonName()))
		l.unansweredSince.CompareAndSwap(nil, new(time.Now()))
		if latest := ticket.Load(); latest != nil {
			ctx = admission.WithTicket(ctx, *latest)
		}
		presented := t.clientCertificate()
		conn, err := mux.Dial(ctx, connect, dialAddr(addr), t.ClientConfig(), mux.ProtoGRPC)
		if err != nil {
			l.lastErr.Store(&err)
			if l.onRefused != nil && l.refused() {
				l.onRefused()
			}
			return nil, err
		}
		l.conn.Store(&conn)

		open, onClose := context.WithCancel(context.Background())
		if presented != nil {
			// Members count a certificate as in use while a connection that was opened with it lasts.
			go func() {
				if awaitRenewal(open, t, n, dialAddr(addr), presented) {
					l.closeBetweenCalls(open, conn)
				}
			}()
		}
		return &linkConn{Conn: conn, link: l, onClose: onClose}, nil
	}

	var opts []grpc.DialOption
	if t != nil && t.Token != nil {
		opts = append(opts, grpc.WithPerRPCCredentials(&bearerToken{token: t.Token}))
	}

	cc, err := grpc.NewClient("passthrough:///"+dialAddr(addr), append(opts,
		grpc.WithContextDialer(dial),
		// The dialer performs the TLS handshake.
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: retryDelay, Multiplier: 1.6, Jitter: 0.2, MaxDelay: max(retryDelay, backoffLimit),
			},
			MinConnectTimeout: handshakeTimeout,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: wire.ClientPing, Timeout: wire.PingTimeout, PermitWithoutStream: true,
		}),
		grpc.WithUserAgent(wire.UserAgent),
		grpc.WithIdleTimeout(idle),
		grpc.WithDisableServiceConfig(),
		grpc.WithMaxHeaderListSize(wire.MaxHeaders),
		grpc.WithStaticStreamWindowSize(wire.StreamWindow),
		grpc.WithStaticConnWindowSize(wire.ConnWindow),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(wire.MaxResponse),
			grpc.MaxCallSendMsgSize(wire.MaxRequest), grpc.ForceCodecV2(wire.Codec{})),
		grpc.WithChainUnaryInterceptor(l.unary),
	)...)
	if err != nil {
		return nil, fmt.Errorf("address %q: %w", addr, err)
	}

	l.cc = cc
	return l, nil
}

// newLink returns a link with the settings of c.
func (c *Conn) newLink(addr string) (*link, error) {
	// An advertised address may never be reachable from here, so it is dialed only on demand: a call
	// replaces a link that has failed.
	retryDelay := backoffBase
	if c.isAdvertised(addr) {
		retryDelay = 2 * idleTimeout // the link becomes idle first
	}

	l, err := newLink(addr, c.cfg.TLS, c.cfg.Network, idleTimeout, retryDelay, &c.ticket)
	if err == nil {
		l.onRefused = func() { c.recordRefusal(addr) }
	}
	return l, err
}

// close closes the socket first. If its buffer is full, gRPC would wait 5s to send a GOAWAY.
func (l *link) close() {
	if next := l.replacement.Swap(nil); next != nil {
		next.close()
	}
	if conn := l.conn.Load(); conn != nil {
		(*conn).Close()
	}
	l.cc.Close()
}

func (l *link) unary(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	l.calls.Add(1)
	defer l.calls.Add(-1)

	var to peer.Peer // stays empty if the request was never sent
	err := invoke(ctx, method, req, reply, cc, append(slices.Clip(opts), grpc.Peer(&to))...)
	switch {
	case err == nil:
		return nil
	case to.Addr == nil:
		return l.connectError(ctx, err)
	}
	if st := status.Convert(err); contextDone(ctx) && len(st.Details()) == 0 &&
		(st.Code() == codes.DeadlineExceeded || st.Code() == codes.Canceled) {
		// the cause names the timeout
		return fmt.Errorf("%w: %s", leases.ErrUnknownOutcome, wire.DescribeCause(context.Cause(ctx)))
	}
	return wire.FromGRPC(err)
}

// connectError converts the error of a request that had no effect. It returns the node's error if
// there is one, and one that matches leases.ErrUnavailable otherwise.
func (l *link) connectError(ctx context.Context, err error) error {
	st := status.Convert(err)
	for _, d := range st.Details() {
		if _, ok := d.(*coorddv1.Status); ok {
			return wire.FromGRPC(err)
		}
	}

	reason := st.Message()
	switch failed := l.lastErr.Load(); {
	case failed != nil && errors.Is(*failed, mux.ErrTLS):
		return errs.Errorf(errors.Join(leases.ErrUnavailable, *failed), "%v", *failed)
	case failed != nil && errors.Is(*failed, syscall.ECONNREFUSED):
		return errs.Errorf(errors.Join(leases.ErrUnavailable, syscall.ECONNREFUSED), "%v", withoutAddresses(*failed))
	case failed != nil:
		return errs.Errorf(leases.ErrUnavailable, "%v", withoutAddresses(*failed))
	case contextDone(ctx):
		reason = wire.DescribeCause(context.Cause(ctx))
	}
	return &leases.UnavailableError{Reason: wire.Truncate(reason, wire.MaxReason)}
}

// contextDone reports whether ctx is done. A node can notice the deadline before the local timer
// fires, so it waits for an overdue timer. Otherwise the timeout would be blamed on the next node.
func contextDone(ctx context.Context) bool {
	if end, hasDeadline := ctx.Deadline(); hasDeadline && time.Until(end) <= 0 {
		<-ctx.Done()
	}
	return ctx.Err() != nil
}

// withoutAddresses omits the addresses from a network error, because the caller reports them.
func withoutAddresses(err error) error {
	if op, ok := err.(*net.OpError); ok {
		err = op.Err
	}
	if call, ok := err.(*os.SyscallError); ok && call.Syscall == "connect" {
		err = call.Err
	}
	if err == io.EOF {
		return errors.New("the server closed the connection")
	}
	return err
}

// linkConn records in the link the time of its latest read and the result of its first. A server
// rejects a client certificate, or plaintext, only after the client has finished its handshake.
type linkConn struct {
	net.Conn
	link    *link
	read    atomic.Bool
	onClose func()
}

func (c *linkConn) Close() error {
	c.onClose()
	return c.Conn.Close()
}

func (c *linkConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.link.lastRead.Store(int64(time.Since(c.link.created)))
		c.link.reads.Add(1)
	}

	c.link.broken.Store(err != nil && !errors.Is(err, net.ErrClosed))
	if !c.read.Load() && (n > 0 || err != nil) {
		c.read.Store(true)
		const settings = 4 // the type of an HTTP/2 server's first frame
		switch {
		case err != nil:
			c.link.lastErr.Store(&err)
		case bytes.HasPrefix(p[:n], []byte("HTTP/")):
			c.link.lastErr.Store(new(errors.New("not a coordd node's gRPC port: it responded with HTTP/1.1")))
		case n > 3 && p[3] != settings:
			c.link.lastErr.Store(new(errors.New("not a coordd node")))
		default:
			c.link.lastErr.Store(nil)
			c.link.unansweredSince.Store(nil)
		}
	}
	return n, err
}

// acquireLink returns the link to addr. The caller must call releaseLink.
func (c *Conn) acquireLink(addr string) (*link, error) { return c.acquireLinkAt(addr, addr) }

// acquireSessionLink returns a second link to l's address if l has many other calls, or else nil. A member
// pauses a connection whose calls it must refuse, which would stall renewals. The caller must call releaseLink.
func (c *Conn) acquireSessionLink(l *link) *link {
	c.mu.Lock()
	crowded := !c.cfg.Direct && l.refs-l.sessions > 2*admission.OwnCalls // half may be sessions that are opening
	c.mu.Unlock()
	if !crowded {
		return nil
	}
	second, _ := c.acquireLinkAt(l.addr, "sessions at "+l.addr)
	return second
}

func (c *Conn) acquireLinkAt(addr, key string) (*link, error) {
	var stale *link
	defer func() { // after unlocking
		if stale != nil {
			stale.close()
		}
	}()

	c.mu.Lock()
	defer c.mu.Unlock()
	l := c.links[key]
	if next := l.takeReplacement(); next != nil || l == nil || l.refs >= maxLinkUsers || l.refs == 0 && l.stale() {
		if next == nil {
			var err error
			if next, err = c.newLink(addr); err != nil {
				return nil, errs.Errorf(leases.ErrUnavailable, "%v", err)
			}
			if l != nil {
				next.unansweredSince.Store(l.unansweredSince.Load())
			}
		}
		if l != nil && l.refs == 0 {
			stale = l
		}
		l, c.links[key], next.key = next, next, key
	}

	l.refs++
	c.active[l] = true
	return l, nil
}

// takeReplacement returns l's replacement if that has connected. l may be nil.
func (l *link) takeReplacement() *link {
	if l != nil {
		if next := l.replacement.Load(); next != nil && next.ready() {
			return l.replacement.Swap(nil)
		}
	}
	return nil
}

// Disconnect breaks the connections to addr that are in use, as a network failure would. It is for
// callers that know that a node is hung. Later calls connect again.
func (c *Conn) Disconnect(addr string) {
	c.mu.Lock()
	active := slices.Collect(maps.Keys(c.active))
	c.mu.Unlock()
	for _, l := range active {
		if conn := l.conn.Load(); conn != nil && dialAddr(l.addr) == addr {
			(*conn).Close()
		}
	}
}

// releaseLink drops a reference to l. If discard is true, l is not reused. Otherwise idle links to
// known addresses stay open, because all clients search repeatedly during an election and each
// new connection costs a handshake.
func (c *Conn) releaseLink(l *link, discard bool) {
	c.mu.Lock()
	l.refs--
	unused := l.refs == 0
	if unused {
		delete(c.active, l)
	}

	current := c.links[l.key] == l
	if current && (discard || unused && !c.knows(l.addr)) {
		delete(c.links, l.key)
		current = false
	}

	c.mu.Unlock()
	if unused && !current {
		l.close()
	}
}

// abandoned reports whether the node has sent nothing since the client gave up a session there. See sessionEnded.
func (l *link) abandoned() bool { return l.lastRead.Load() < 0 }

// suspect reports whether a timeout may be the fault of l, because it has been quiet or may lead
// through a load balancer. Otherwise the node is just busy, and a new handshake would add to that. With many
// clients, that is also the likely cause of the first timeout behind a balancer.
func (c *Conn) suspect(l *link) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	quiet := time.Since(l.created)-time.Duration(l.lastRead.Load()) >= redialAfter
	return quiet || c.mayBalance(l.addr) && (c.reconnect.estimate == 0 || l.timeouts.Load() != 1)
}

// hasOldName reports whether the client's certificate has another name than when l connected. Members then
// apply the wrong policy rules. A mere renewal is left to awaitRenewal.
func (c *Conn) hasOldName(l *link) bool {
	name := l.name.Load()
	return name != nil && *name != c.cfg.TLS.commonName()
}

// needsRedial reports whether l should be replaced. A new link resolves the host name again and
// skips gRPC's backoff. A dial in progress continues, in case the network is just slow.
func (l *link) needsRedial(suspect bool) bool {
	state := l.cc.GetState()
	return state != connectivity.Connecting && (suspect || state != connectivity.Ready && state != connectivity.Idle)
}
