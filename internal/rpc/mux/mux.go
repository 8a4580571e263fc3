// Package mux lets gRPC and Raft share one port. It routes TLS connections by ALPN and plaintext
// connections by their first bytes. A Raft connection starts with a [Hello].
package mux

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"runtime/debug"
	"sync"
	"syscall"
	"time"

	"github.com/coordd/coordd/internal/logqueue"
	"github.com/coordd/coordd/internal/rpc/admission"
)

// ALPN protocol names.
const (
	ProtoGRPC = "h2"
	ProtoRaft = raftFamily + "2" // change the version with any change to the encoding of Raft's RPCs
)

const (
	raftFamily = "coordd-raft/"
	// grpcPreface starts every HTTP/2 connection.
	grpcPreface = "PRI * HTTP/2.0"
	// raftPreface starts a plaintext Raft connection.
	raftPreface = ProtoRaft + "\n"

	// acceptTimeout limits the time to identify a connection and deliver it to its route. It is long,
	// because handshakes are slow when all clients reconnect at once.
	acceptTimeout = 30 * time.Second
	// openTimeout limits DialRaft.
	openTimeout = 5 * time.Second
	// A rejected connection is drained within these limits. Closing it with unread data would reset
	// it before the peer could read the reason.
	lingerTime  = 500 * time.Millisecond
	lingerBytes = 64 << 10
)

// Assert that the prefaces have equal length, so that detection never reads into the Hello.
var _ = [1]struct{}{}[len(grpcPreface)-len(raftPreface)]

var errRaftVersion = errors.New("this member supports only " + ProtoRaft + ": " + sameRelease)

var (
	tlsHandshake = []byte{0x16, 0x03}
	// tlsAlert is a fatal protocol_version alert, sent to plaintext clients of a TLS port.
	tlsAlert = []byte{0x15, 0x03, 0x03, 0x00, 0x02, 0x02, 0x46}
	// plaintextNotice is sent to TLS clients of a plaintext port. Dial sees an invalid TLS record.
	plaintextNotice = []byte("coordd: this port uses plaintext, not TLS\n")
)

// Config configures a Mux. Listener and AcceptRaft are required.
type Config struct {
	Listener net.Listener // the Mux takes ownership; only an admission.Gate limits its connections
	// TLS is nil for plaintext. The Mux always enforces TLS 1.3 and verifies client certificates.
	TLS *tls.Config
	// OptionalCert admits gRPC connections without a client certificate.
	OptionalCert bool
	// AcceptRaft accepts or rejects a Raft connection. The dialer receives the error's text. It is
	// called concurrently and must not block.
	AcceptRaft func(Hello) error
	Log        *slog.Logger // nil: silent
}

// Mux splits the connections of one listener into two routes.
type Mux struct {
	cfg        Config
	grpc, raft *route
	log        *slog.Logger // throttled
	done       chan struct{}
	running    sync.WaitGroup

	mu     sync.Mutex            // guards the fields below
	closed bool                  // done is closed
	conns  map[net.Conn]struct{} // undelivered and Raft connections, for Close
}

// New returns a Mux. Call Start to accept connections.
func New(cfg Config) *Mux {
	cfg.Log = cmp.Or(cfg.Log, slog.New(slog.DiscardHandler))
	if cfg.TLS != nil {
		cfg.TLS = cfg.TLS.Clone()
		cfg.TLS.MinVersion = tls.VersionTLS13
		cfg.TLS.ClientAuth = tls.RequireAndVerifyClientCert
		if cfg.OptionalCert {
			cfg.TLS.ClientAuth = tls.VerifyClientCertIfGiven
		}
		cfg.TLS.NextProtos = []string{ProtoGRPC, ProtoRaft}
		admission.QueueHandshakes(cfg.TLS)
	}
	return &Mux{
		cfg:   cfg,
		grpc:  newRoute(cfg.Listener.Addr()),
		raft:  newRoute(cfg.Listener.Addr()),
		log:   logqueue.Throttle(cfg.Log, 1, time.Second, nil),
		done:  make(chan struct{}),
		conns: make(map[net.Conn]struct{}),
	}
}

// GRPC returns the listener for HTTP/2 connections, which the caller must close. With TLS they have
// completed the handshake and have a ConnectionState method. Closing the listener does not affect
// Raft.
func (m *Mux) GRPC() net.Listener { return m.grpc }

// Raft returns the listener for accepted Raft connections. Close closes those connections, because
// Raft reads without a deadline.
func (m *Mux) Raft() net.Listener { return m.raft }

// Start accepts connections in the background. It must be called at most once.
func (m *Mux) Start() { m.running.Go(m.accept) }

// Close closes the listeners and all connections except those delivered to gRPC, and waits for its
// goroutines. It is idempotent and may be called without Start.
func (m *Mux) Close() error {
	err := m.stop()
	m.running.Wait()
	return err
}

func (m *Mux) stop() error {
	m.mu.Lock()
	if m.closed {
		m.mu.Unlock()
		return nil
	}

	m.closed = true
	close(m.done)
	conns := m.conns
	m.conns = nil
	m.mu.Unlock()

	err := m.cfg.Listener.Close()
	m.grpc.Close()
	m.raft.Close()
	for c := range conns {
		c.Close()
	}
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

// track registers c for Close. It returns false if the Mux is already closed.
func (m *Mux) track(c net.Conn) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return false
	}
	m.conns[c] = struct{}{}
	return true
}

func (m *Mux) untrack(c net.Conn) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.conns, c)
}

func (m *Mux) accept() {
	const shortest, longest = 5 * time.Millisecond, time.Second
	pause := shortest
	for {
		conn, err := m.cfg.Listener.Accept()
		if err == nil {
			pause = shortest
			m.running.Go(func() { m.open(conn) })
			continue
		}
		if errors.Is(err, net.ErrClosed) {
			m.stop()
			return
		}
		// Assume a temporary error, such as too many open files.
		m.log.Warn("cannot accept connections", "err", err, "retry_in", pause)
		select {
		case <-time.After(pause):
			pause = min(2*pause, longest)
		case <-m.done:
			return
		}
	}
}

// open delivers conn to its route or closes it.
func (m *Mux) open(conn net.Conn) {
	if !m.track(conn) {
		conn.Close()
		return
	}

	ctx, cancel := context.WithTimeout(context.Background(), acceptTimeout)
	defer cancel()
	conn.SetDeadline(time.Now().Add(acceptTimeout))
	defer func() {
		if p := recover(); p != nil {
			m.cfg.Log.Error("opening a connection panicked", "remote", conn.RemoteAddr(), "panic", p,
				"stack", string(debug.Stack()))
			m.untrack(conn)
			conn.Close()
		}
	}()
	if m.cfg.TLS != nil {
		m.openTLS(ctx, conn)
	} else {
		m.openPlain(ctx, conn)
	}
}

func (m *Mux) openTLS(ctx context.Context, conn net.Conn) {
	tc := tls.Server(admission.HandshakeConn(conn), m.cfg.TLS)
	if err := tc.HandshakeContext(ctx); err != nil {
		var notTLS tls.RecordHeaderError
		switch {
		case errors.As(err, &notTLS) && notTLS.Conn != nil:
			m.log.Debug("rejected plaintext connection on a TLS port", "remote", conn.RemoteAddr())
			conn.Write(tlsAlert)
		case errors.Is(err, io.EOF), errors.Is(err, net.ErrClosed), errors.Is(err, syscall.ECONNRESET): // a probe
			m.log.Debug("connection ended before its TLS handshake", "remote", conn.RemoteAddr())
		case errors.Is(err, admission.ErrBusy):
			m.log.Warn("too busy for new clients; if this lasts, give the member more CPU", "remote", conn.RemoteAddr())
		default:
			m.log.Warn("TLS handshake failed", "remote", conn.RemoteAddr(), "err", err)
		}
		m.reject(conn)
		return
	}
	if admission.Verified(conn.LocalAddr(), tc.ConnectionState().VerifiedChains) != nil {
		m.reject(conn)
		return
	}

	switch proto := tc.ConnectionState().NegotiatedProtocol; proto {
	case ProtoGRPC:
		m.toGRPC(ctx, conn, tlsConn{tc, conn})
	case ProtoRaft:
		if err := VerifyMember(tc.ConnectionState().VerifiedChains); err != nil {
			m.log.Warn("raft connection rejected", "remote", conn.RemoteAddr(), "err", err)
			writeResponse(tc, err)
			m.reject(conn)
			return
		}
		m.toRaft(ctx, conn, tlsConn{tc, conn})
	default:
		m.log.Debug("connection closed: no protocol negotiated", "remote", conn.RemoteAddr())
		m.reject(conn)
	}
}

func (m *Mux) openPlain(ctx context.Context, conn net.Conn) {
	head, err := readPreface(conn)
	switch {
	case string(head) == grpcPreface:
		admission.Authenticated(conn.LocalAddr(), nil) // plaintext has no credentials
		m.toGRPC(ctx, conn, &replayConn{Conn: conn, head: head})
	case string(head) == raftPreface:
		m.toRaft(ctx, conn, conn)
	case bytes.HasPrefix(head, []byte(raftFamily)) && !hasPrefix(raftPreface, head):
		m.log.Warn("raft connection rejected", "remote", conn.RemoteAddr(), "protocol", string(head),
			"err", errRaftVersion)
		writeResponse(conn, errRaftVersion)
		m.reject(conn)
	case bytes.HasPrefix(head, tlsHandshake):
		m.log.Debug("rejected TLS connection on a plaintext port", "remote", conn.RemoteAddr())
		conn.Write(plaintextNotice)
		m.reject(conn)
	default:
		m.log.Debug("connection closed: neither gRPC nor Raft", "remote", conn.RemoteAddr(), "first", head, "err", err)
		m.reject(conn)
	}
}

// readPreface reads a whole preface, or stops as soon as the bytes cannot be one.
func readPreface(conn net.Conn) ([]byte, error) {
	head := make([]byte, 0, len(grpcPreface))
	for len(head) < cap(head) {
		n, err := conn.Read(head[len(head):cap(head)])
		head = head[:len(head)+n]
		if !hasPrefix(grpcPreface, head) && !hasPrefix(raftPreface, head) && len(head) >= len(tlsHandshake) {
			return head, nil
		}
		if err != nil {
			return head, err
		}
	}
	return head, nil
}

func hasPrefix(s string, p []byte) bool { return len(p) <= len(s) && s[:len(p)] == string(p) }

func (m *Mux) toGRPC(ctx context.Context, raw, conn net.Conn) {
	raw.SetDeadline(time.Time{})
	// gRPC now owns the connection.
	m.untrack(raw)
	if !m.grpc.deliver(ctx, conn) {
		raw.Close()
	}
}

func (m *Mux) toRaft(ctx context.Context, raw, conn net.Conn) {
	hello, err := readHello(conn)
	if err != nil {
		m.log.Debug("raft connection closed: no hello", "remote", raw.RemoteAddr(), "err", err)
		m.reject(raw)
		return
	}
	if err := m.cfg.AcceptRaft(hello); err != nil {
		// This is routine while members change groups, and the caller logs the response.
		m.log.Debug("raft connection rejected", "remote", raw.RemoteAddr(), "from", hello.From,
			"to", hello.To, "err", err)
		writeResponse(conn, err)
		m.reject(raw)
		return
	}
	if err := writeResponse(conn, nil); err != nil {
		m.reject(raw)
		return
	}

	raw.SetDeadline(time.Time{})
	admission.Authenticated(raw.LocalAddr(), nil)
	if !m.raft.deliver(ctx, &trackedConn{Conn: conn, raw: raw, mux: m, from: hello.From}) {
		m.untrack(raw)
		raw.Close()
	}
}

// reject closes conn after giving the peer time to read the reason.
func (m *Mux) reject(conn net.Conn) {
	if c, ok := conn.(interface{ CloseWrite() error }); ok && c.CloseWrite() == nil {
		conn.SetReadDeadline(time.Now().Add(lingerTime))
		io.CopyN(io.Discard, conn, lingerBytes)
	}
	m.untrack(conn)
	conn.Close()
}
