package transport

import (
	"context"
	"crypto/x509"
	"math/rand/v2"
	"net"
	"time"

	"github.com/coordd/coordd/internal/rpc/mux"
)

// This file is about the renewal of a client's certificate, not of leases. A member sees the
// certificate only in the TLS handshake, and counts it as in use for as long as the connection lasts:
// it warns of its expiry, and closes the connection once it has expired. So a client that has a new
// certificate closes its connections itself, and gRPC dials again.
//
// Each connection with a client certificate has a goroutine that calls awaitRenewal and then
// closeBetweenCalls. That takes a few seconds. If a member rejects the old certificate sooner,
// hasOldName replaces the connection at once.

const (
	// renewalPoll is about how often a client with an open connection looks for a new certificate. The
	// interval doubles, up to maxRenewalPoll, each time that a trial of the new one fails.
	renewalPoll    = 5 * time.Second
	maxRenewalPoll = 5 * time.Minute

	// drainTimeout is how long calls can keep a connection with the previous certificate open.
	drainTimeout = 30 * time.Second
	drainPoll    = 10 * time.Millisecond
)

// clientCertificate returns the certificate from LoadTLS, or nil if there is none or it is a member's.
func (t *TLS) clientCertificate() *x509.Certificate {
	leaf := t.Status().Leaf
	if leaf == nil || mux.IsMember([][]*x509.Certificate{{leaf}}) {
		return nil
	}
	return leaf
}

// awaitRenewal waits until t has another certificate than presented, and the member at addr accepts
// it. It returns false if ctx ends first.
func awaitRenewal(ctx context.Context, t *TLS, n Network, addr string, presented *x509.Certificate) bool {
	delay := renewalPoll
	for {
		// The jitter spreads the handshakes of clients that share a certificate.
		select {
		case <-ctx.Done():
			return false
		case <-time.After(delay/2 + rand.N(delay)):
		}

		if t.Status().Leaf.Equal(presented) {
			continue
		}

		// The trial keeps a certificate that members reject from costing a connection that works.
		if err := tryHandshake(ctx, t, n, addr); err == nil {
			return true
		}
		delay = min(2*delay, maxRenewalPoll)
	}
}

// tryHandshake opens a connection, and closes it once the member has accepted the certificate.
func tryHandshake(ctx context.Context, t *TLS, n Network, addr string) error {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()

	conn, err := mux.Dial(ctx, n.Dial, addr, t.ClientConfig(), mux.ProtoGRPC)
	if err != nil {
		return err
	}
	defer conn.Close()

	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()

	// In TLS 1.3, a rejection arrives only after the handshake. Otherwise a gRPC server sends its settings.
	_, err = conn.Read(make([]byte, 1))
	return err
}

// closeBetweenCalls closes conn once l has no unary call, whose outcome would be unknown, or after
// drainTimeout. Sessions and watches resume on the next connection.
//
// It polls on purpose. A signal from the last call would close the connection just when that caller
// is most likely to be sending its next one.
func (l *link) closeBetweenCalls(ctx context.Context, conn net.Conn) {
	ctx, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()

	for l.calls.Load() > 0 && ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-time.After(drainPoll):
		}
	}
	conn.Close()
}

// hasOldName reports whether the client's certificate has another name than when l connected. The
// member then applies the policy rules of the old name, so its denial on l is not final.
func (c *Conn) hasOldName(l *link) bool {
	name := l.certName.Load()
	return name != nil && *name != c.cfg.TLS.commonName()
}
