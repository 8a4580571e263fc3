package server

import (
	"context"
	"crypto/x509"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/coordd/coordd/internal/errs"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/leases"
)

// peerAuthenticator checks that each peer message comes from the member that it names, so handlers
// never inspect certificates.
type peerAuthenticator struct {
	plaintext bool
	addressOf func(serverID string) string // may be nil
}

func (a peerAuthenticator) exempt(method string) bool { return a.plaintext || !isPeerMethod(method) }

func (a peerAuthenticator) unary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
) (any, error) {
	if !a.exempt(info.FullMethod) {
		if err := a.verify(ctx, req); err != nil {
			return nil, err
		}
	}
	return handle(ctx, req)
}

func (a peerAuthenticator) stream(
	srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler,
) error {
	if !a.exempt(info.FullMethod) {
		stream = verifiedStream{stream, a}
	}
	return handle(srv, stream)
}

// verify requires a member certificate. If msg names its sender, the certificate must also be valid
// for the sender's address.
func (a peerAuthenticator) verify(ctx context.Context, msg any) error {
	chains := verifiedChains(ctx)
	err := mux.VerifyMember(chains)
	if address := a.senderAddress(msg); err == nil && address != "" {
		host, _, _ := net.SplitHostPort(address) // a malformed address matches no host
		err = mux.VerifyHost(chains[0][0], host)
	}
	if err != nil {
		return notMemberError(err)
	}
	return nil
}

// verifiedChains returns nil if the caller sent no certificate.
func verifiedChains(ctx context.Context) [][]*x509.Certificate {
	caller, ok := peer.FromContext(ctx)
	if !ok {
		return nil
	}
	info, _ := caller.AuthInfo.(credentials.TLSInfo)
	return info.State.VerifiedChains
}

func notMemberError(cause error) error {
	return errs.Errorf(leases.ErrDenied, "invalid certificate (%v); make this call with a member's own certificate",
		cause)
}

// senderAddress returns "" if msg names no sender, or an unknown one, which the handlers reject.
func (a peerAuthenticator) senderAddress(msg any) string {
	var id string
	switch m := msg.(type) {
	case interface{ GetSelf() *peerv1.Node }:
		return m.GetSelf().GetAddress()
	case interface{ GetForwardedBy() string }:
		id = m.GetForwardedBy()
	case *peerv1.StreamFrame:
		id = m.GetHandshake().GetFrom()
	}
	if id == "" || a.addressOf == nil {
		return ""
	}
	return a.addressOf(id)
}

// verifiedStream verifies the sender of each message.
type verifiedStream struct {
	grpc.ServerStream
	auth peerAuthenticator
}

func (s verifiedStream) RecvMsg(msg any) error {
	if err := s.ServerStream.RecvMsg(msg); err != nil {
		return err
	}
	return s.auth.verify(s.Context(), msg)
}
