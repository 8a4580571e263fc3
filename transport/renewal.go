package transport

import (
	"context"
	"crypto/x509"
	"math/rand/v2"
	"net"
	"time"

	"github.com/coordd/coordd/internal/rpc/mux"
)

const (
	// renewalPoll is about how often a client with an open connection looks for a new certificate.
	renewalPoll = 5 * time.Second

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

// awaitRenewal waits until the member at addr accepts a certificate that follows presented. It returns false if
// ctx ends first. The trial keeps a certificate that members reject from costing a connection that works.
func awaitRenewal(ctx context.Context, t *TLS, n Network, addr string, presented *x509.Certificate) bool {
	for delay := renewalPoll; ; {
		select {
		case <-ctx.Done():
			return false
		case <-time.After(delay/2 + rand.N(delay)):
		}

		if t.Status().Leaf.Equal(presented) {
			continue
		}
		if shakeHands(ctx, t, n, addr) == nil {
			return true
		}
		delay = min(2*delay, 5*time.Minute)
	}
}

// closeBetweenCalls closes conn once l has no unary call, whose outcome would be unknown, or after drainTimeout.
// Sessions and watches resume on the next connection.
func (l *link) closeBetweenCalls(ctx context.Context, conn net.Conn) {
	ctx, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()

	for l.calls.Load() > 0 && ctx.Err() == nil {
		time.Sleep(drainPoll)
	}
	conn.Close()
}

// shakeHands opens a connection, and closes it once the member has accepted the certificate.
func shakeHands(ctx context.Context, t *TLS, n Network, addr string) error {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()

	conn, err := mux.Dial(ctx, n.Dial, addr, t.ClientConfig(), mux.ProtoGRPC)
	if err != nil {
		return err
	}
	defer conn.Close()

	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()

	_, err = conn.Read(make([]byte, 1)) // a gRPC server sends its settings first
	return err
}
