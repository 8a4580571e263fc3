package transport

import (
	"context"
	"crypto/x509"
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/internal/rpc/mux"
)

// renewalPoll is about how often a client with an open connection looks for a new certificate.
const renewalPoll = 5 * time.Second

// clientCertificate returns the certificate from LoadTLS, or nil if there is none or it is a member's.
func (t *TLS) clientCertificate() *x509.Certificate {
	leaf := t.Status().Leaf
	if leaf == nil || mux.VerifyMember([][]*x509.Certificate{{leaf}}) == nil {
		return nil
	}

	return leaf
}

// presentRenewals shows the member at addr each certificate that follows presented, until ctx ends. Otherwise the
// member would warn of the one that a long-lived connection was opened with. That connection stays open, because
// members might reject the new certificate.
func presentRenewals(ctx context.Context, t *TLS, n Network, addr string, presented *x509.Certificate) {
	for delay := renewalPoll; ; {
		select {
		case <-ctx.Done():
			return
		case <-time.After(delay/2 + rand.N(delay)):
		}

		current := t.Status().Leaf
		switch {
		case current.Equal(presented):
		case shakeHands(ctx, t, n, addr) == nil:
			presented, delay = current, renewalPoll
		default:
			delay = min(2*delay, 5*time.Minute)
		}
	}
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
