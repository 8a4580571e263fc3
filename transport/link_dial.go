package transport

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/wire"
)

// A link is a gRPC connection to one address (link.go). This file creates links, and makes the TCP
// and TLS connections that gRPC asks for. It does the TLS handshake itself, because a member's port
// serves both gRPC and Raft and chooses between them in the handshake. Each step is recorded in the
// link, so that its users can tell a busy member from a lost one, and report the cause of a failure.

const (
	// After a failed dial, gRPC dials again with a delay that grows between these limits.
	backoffBase  = 100 * time.Millisecond
	backoffLimit = 3 * time.Second
	// idleTimeout is how long a Conn keeps a connection that has no calls.
	idleTimeout = time.Minute
	// handshakeTimeout limits a whole dial. It is long, because when all clients reconnect at once,
	// starting again would only add to the member's queue.
	handshakeTimeout = 15 * time.Second
)

// NewClientConn returns a gRPC connection to the node at addr, for use with the generated clients in
// transport/api. It connects on first use. A nil t means plaintext, and n is usually [TCP]. The caller
// must close the connection.
//
// Unary calls fail with leases.ErrUnavailable if the request was never sent, with the node's error if
// it responded, and with leases.ErrUnknownOutcome otherwise. Streams return gRPC status errors.
func NewClientConn(addr string, t *TLS, n Network) (*grpc.ClientConn, error) {
	l, err := newLink(addr, linkConfig{
		tls:        t,
		network:    n,
		retryDelay: backoffBase,
		ticket:     new(atomic.Pointer[string]),
	})
	if err != nil {
		return nil, err
	}
	return l.cc, nil
}

type linkConfig struct {
	tls        *TLS // nil: plaintext
	network    Network
	idle       time.Duration           // how long an unused connection stays open; 0: forever
	retryDelay time.Duration           // the first delay before gRPC repeats a failed dial
	ticket     *atomic.Pointer[string] // see Conn.ticket
}

// newLink returns a link that connects on demand.
func newLink(addr string, cfg linkConfig) (*link, error) {
	l := &link{addr: addr, key: addr, created: time.Now()}
	dialer := &linkDialer{linkConfig: cfg, link: l}

	opts := []grpc.DialOption{
		grpc.WithContextDialer(dialer.dial),
		grpc.WithTransportCredentials(insecure.NewCredentials()), // the dialer adds TLS
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: cfg.retryDelay, Multiplier: 1.6, Jitter: 0.2, MaxDelay: max(cfg.retryDelay, backoffLimit),
			},
			MinConnectTimeout: handshakeTimeout,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: wire.ClientPing, Timeout: wire.PingTimeout, PermitWithoutStream: true,
		}),
		grpc.WithUserAgent(wire.UserAgent),
		grpc.WithIdleTimeout(cfg.idle),
		grpc.WithDisableServiceConfig(),
		grpc.WithMaxHeaderListSize(wire.MaxHeaders),
		grpc.WithStaticStreamWindowSize(wire.StreamWindow),
		grpc.WithStaticConnWindowSize(wire.ConnWindow),
		grpc.WithDefaultCallOptions(
			grpc.MaxCallRecvMsgSize(wire.MaxResponse),
			grpc.MaxCallSendMsgSize(wire.MaxRequest),
			grpc.ForceCodecV2(wire.Codec{}),
		),
		grpc.WithChainUnaryInterceptor(l.unary),
	}
	if cfg.tls != nil && cfg.tls.Token != nil {
		opts = append(opts, grpc.WithPerRPCCredentials(&bearerToken{token: cfg.tls.Token}))
	}

	cc, err := grpc.NewClient("passthrough:///"+dialAddr(addr), opts...)
	if err != nil {
		return nil, fmt.Errorf("address %q: %w", addr, err)
	}

	l.cc = cc
	return l, nil
}

// linkDialer makes the connections of one link.
type linkDialer struct {
	linkConfig
	link *link
}

// dial returns a connection that is ready for HTTP/2. gRPC calls it whenever the link needs one.
func (d *linkDialer) dial(ctx context.Context, _ string) (net.Conn, error) {
	// gRPC extends a dial's timeout to its backoff, which may be minutes.
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()

	l := d.link
	l.dials.Add(1)
	l.accepted.Store(false)
	l.queuedAt.Store(nil)
	l.certName.Store(new(d.tls.commonName()))
	l.unansweredSince.CompareAndSwap(nil, new(time.Now()))

	if ticket := d.ticket.Load(); ticket != nil {
		ctx = admission.WithTicket(ctx, *ticket)
	}

	addr := dialAddr(l.addr)
	presented := d.tls.clientCertificate()
	conn, err := mux.Dial(ctx, d.connect, addr, d.tls.ClientConfig(), mux.ProtoGRPC)
	if err != nil {
		l.lastErr.Store(&err)
		if l.onRefused != nil && l.refused() {
			l.onRefused()
		}
		return nil, err
	}
	l.conn.Store(&conn)

	// Replace the connection once the client has a new certificate. See renewal.go.
	whileOpen, onClose := context.WithCancel(context.Background())
	if presented != nil {
		go func() {
			if awaitRenewal(whileOpen, d.tls, d.network, addr, presented) {
				l.closeBetweenCalls(whileOpen, conn)
			}
		}()
	}

	return &linkConn{Conn: conn, link: l, onClose: onClose}, nil
}

// connect makes the TCP connection of a dial.
func (d *linkDialer) connect(ctx context.Context, addr string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, wire.ConnectTimeout)
	defer cancel()

	conn, err := d.network.Dial(ctx, addr)
	d.link.accepted.Store(err == nil)
	if err != nil {
		return nil, err
	}
	if d.tls == nil {
		return conn, nil
	}

	// A busy member queues TLS handshakes, and says so at intervals.
	return admission.OnQueued(conn, func() { d.link.queuedAt.Store(new(time.Now())) }), nil
}

// linkConn is a connection that records its reads in its link.
type linkConn struct {
	net.Conn
	link    *link
	hasRead atomic.Bool // a read has returned data or an error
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

	hasResult := n > 0 || err != nil
	if hasResult && !c.hasRead.Load() {
		c.hasRead.Store(true)
		c.recordFirstRead(p[:n], err)
	}
	return n, err
}

// recordFirstRead records whether the dial has really succeeded. A server rejects a client
// certificate, or plaintext, only after the client has finished its side of the handshake.
func (c *linkConn) recordFirstRead(data []byte, err error) {
	l := c.link
	if err != nil {
		l.lastErr.Store(&err)
		return
	}

	// An HTTP/2 server begins with a SETTINGS frame. A frame's type follows three bytes of length.
	const typeOffset, settingsType = 3, 4
	switch {
	case bytes.HasPrefix(data, []byte("HTTP/")):
		l.lastErr.Store(new(errors.New("not a coordd node's gRPC port: it responded with HTTP/1.1")))
	case len(data) > typeOffset && data[typeOffset] != settingsType:
		l.lastErr.Store(new(errors.New("not a coordd node")))
	default:
		l.lastErr.Store(nil)
		l.unansweredSince.Store(nil)
	}
}
