package mux

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/admission"
)

// ErrTLS means that the TLS settings or certificates of the two sides do not fit. A timeout or a broken
// connection does not match it.
var ErrTLS = errors.New("TLS mismatch")

// Dial, or the connection's first read, returns these errors if only one side uses TLS.
var (
	ErrTLSRequired = errs.Errorf(ErrTLS, "the server requires TLS, but the client uses plaintext")
	ErrPlaintext   = errs.Errorf(ErrTLS, "the server uses plaintext, but the client requires TLS")
)

const sameRelease = "run the same release on all members"

// DialFunc connects to an address.
type DialFunc func(ctx context.Context, addr string) (net.Conn, error)

// Dial connects to the mux at addr. Unless t is nil, it negotiates proto over TLS and verifies the
// server against t.ServerName or else addr's host (see VerifyHost). Some rejections arrive only with the
// first read, which then returns a descriptive error. Closing the connection never blocks.
func Dial(ctx context.Context, dial DialFunc, addr string, t *tls.Config, proto string) (net.Conn, error) {
	raw, err := dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	if t == nil {
		return &dialedConn{Conn: raw, plaintext: true}, nil
	}

	verifier := &serverVerifier{config: t}
	callerVerifies := t.InsecureSkipVerify
	t = t.Clone()
	t.MinVersion = tls.VersionTLS13
	t.NextProtos = append([]string{proto}, admission.ClientProtocols(ctx, raw)...)
	if t.ServerName == "" {
		if t.ServerName, _, err = net.SplitHostPort(addr); err != nil {
			raw.Close()
			return nil, fmt.Errorf("no host name to verify the certificate against: %w", err)
		}
		if !callerVerifies {
			verifier.install(t)
		}
	}

	tc := tls.Client(raw, t)
	if err := tc.HandshakeContext(ctx); err != nil {
		raw.Close()
		return nil, explain(err)
	}

	chains := verifier.chains
	if chains == nil { // the verifier was not installed
		chains = tc.ConnectionState().VerifiedChains
	}
	if err := VerifyMember(chains); err != nil && !callerVerifies {
		raw.Close()
		return nil, errs.Errorf(errors.Join(ErrTLS, err), "the server's certificate is %v", err)
	}
	if err := admission.Verified(raw.LocalAddr(), chains); err != nil {
		return nil, errs.Errorf(ErrTLS, "%v", err)
	}
	if got := tc.ConnectionState().NegotiatedProtocol; got != proto {
		raw.Close()
		return nil, fmt.Errorf("the server does not support protocol %q", proto)
	}
	return &dialedConn{Conn: tlsConn{tc, raw}}, nil
}

// Ping returns nil if a Mux responds on conn, a new connection to addr, before ctx ends. It leaves conn unusable.
//
// Ping only starts a TLS handshake, which also passes a proxy that routes by server name. A Mux responds to that
// at once, even if its handshakes are queued or it uses plaintext. t may be nil.
func Ping(ctx context.Context, conn net.Conn, addr string, t *tls.Config) error {
	dial := func(context.Context, string) (net.Conn, error) {
		return admission.OnQueued(pingConn{conn}, func() {}), nil
	}
	t = cmp.Or(t, &tls.Config{ServerName: "coordd"}) // without TLS, addr need not have a host name
	switch _, err := Dial(ctx, dial, addr, t, ProtoGRPC); {
	case errors.Is(err, errResponded):
		return nil
	case ctx.Err() != nil:
		return errors.New("the connection was accepted, but got no response")
	default:
		return errors.New("the connection was accepted, but ended without a member's response")
	}
}

var errResponded = errors.New("the server responded")

// pingConn fails at its first read, with errResponded if that returns the start of a Mux's response.
type pingConn struct{ net.Conn }

func (c pingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	for _, response := range [][]byte{tlsHandshake, admission.QueuedAlert, plaintextNotice} {
		if n > 0 && bytes.HasPrefix(response, p[:min(n, len(response))]) {
			return 0, errResponded
		}
	}
	return 0, cmp.Or(err, io.EOF) // a proxy may report an error of its own
}

// DialRaft opens a Raft connection within 5s. It returns a *RejectedError if the server rejects h.
func DialRaft(ctx context.Context, dial DialFunc, addr string, t *tls.Config, h Hello) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, openTimeout)
	defer cancel()
	conn, err := Dial(ctx, dial, addr, t, ProtoRaft)
	if err != nil {
		return nil, fmt.Errorf("raft connection to %s: %w", addr, err)
	}

	// Interrupt blocked I/O when ctx is done.
	stop := context.AfterFunc(ctx, func() { conn.SetDeadline(time.Unix(1, 0)) })
	err = sendHello(conn, t == nil, h)
	if !stop() {
		err = fmt.Errorf("no response to the handshake: %w", context.Cause(ctx))
	}
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("raft connection to %s: %w", addr, err)
	}
	return conn, nil
}

func sendHello(conn net.Conn, plaintext bool, h Hello) error {
	body, err := h.encode()
	if err != nil {
		return err
	}

	var b []byte
	if plaintext {
		b = append(b, raftPreface...)
	}
	if _, err := conn.Write(appendFrame(b, body)); err != nil {
		return err
	}

	err = readResponse(conn)
	if errors.Is(err, io.EOF) {
		return fmt.Errorf("the server closed the connection after the handshake and may not support %s: %w",
			ProtoRaft, err)
	}
	return err
}

// dialedConn checks its first read for a rejection.
type dialedConn struct {
	net.Conn
	plaintext bool
	checked   atomic.Bool
}

func (c *dialedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.checked.Load() || n == 0 && err == nil {
		return n, err
	}

	c.checked.Store(true)
	switch {
	// A valid first frame starts with a length whose high byte is too small to look like an alert.
	case n > 0 && c.plaintext && p[0] == tlsAlert[0]:
		return 0, ErrTLSRequired
	case n == 0 && !c.plaintext && !errors.Is(err, io.EOF):
		return 0, explain(err)
	}
	return n, err
}

// explain describes a TLS handshake error for users.
func explain(err error) error {
	var (
		notTLS    tls.RecordHeaderError
		untrusted x509.UnknownAuthorityError
		invalid   x509.CertificateInvalidError
		rejected  *tls.CertificateVerificationError
		op        *net.OpError
	)

	switch {
	case errors.As(err, &notTLS):
		return ErrPlaintext
	case errors.As(err, &untrusted):
		return errs.Errorf(ErrTLS, "the server's certificate was not issued by the configured CA")
	case errors.As(err, &invalid) && invalid.Reason == x509.Expired && time.Now().After(invalid.Cert.NotAfter):
		return errs.Errorf(ErrTLS, "the server's certificate %q expired on %s",
			invalid.Cert.Subject, invalid.Cert.NotAfter.UTC().Format(time.RFC3339))
	case errors.As(err, &rejected):
		return errs.Errorf(errors.Join(ErrTLS, err), "%v", err)
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return errors.New("TLS handshake timed out")
	case errors.Is(err, io.EOF):
		return fmt.Errorf("the server closed the connection during the TLS handshake and may not use TLS, "+
			"or is a load balancer without a live member: %w", err)
	// crypto/tls does not export its alert type, which is an integer.
	case errors.As(err, &op) && op.Op == "remote error" && reflect.ValueOf(op.Err).CanUint():
		alert := reflect.ValueOf(op.Err).Uint()
		if reason, ok := certificateAlerts[alert]; ok {
			return errs.Errorf(ErrTLS, "the server %s", reason)
		}
		if alert == admission.BusyAlertCode {
			return admission.ErrBusy
		}
		if alert == noApplicationProtocol {
			return errs.Errorf(err, "the server does not support this release's protocols; "+
				"use its --listen port, not its HTTPS port, and "+sameRelease)
		}
		return fmt.Errorf("the server rejected the TLS handshake (%w)", err)
	}
	return err
}

// noApplicationProtocol and certificateAlerts are TLS alerts, from RFC 8446, section 6.
const noApplicationProtocol = 120

var certificateAlerts = map[uint64]string{
	42:  "rejected the client certificate, which may be revoked",
	45:  "rejected the client certificate because it has expired",
	48:  "rejected the client certificate because another CA issued it",
	116: "requires a client certificate issued by its CA, because it has no policy for tokens",
}
