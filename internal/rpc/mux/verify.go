package mux

import (
	"crypto/tls"
	"crypto/x509"
	"slices"
)

// EphemeralHost is the DNS name that makes a member certificate valid at any address. Unlike a URI, it is
// subject to a CA's constraints on hosts, and any HTTPS client can verify it. It never resolves (RFC 6761).
const EphemeralHost = "ephemeral.coordd.invalid"

// IsEphemeral reports whether cert, which may be nil, lists EphemeralHost. A wildcard does not count.
func IsEphemeral(cert *x509.Certificate) bool {
	return cert != nil && slices.Contains(cert.DNSNames, EphemeralHost)
}

// VerifyHost returns nil if a member with the certificate may be at host. It does not replace VerifyMember.
func VerifyHost(cert *x509.Certificate, host string) error {
	if IsEphemeral(cert) {
		return nil
	}
	return cert.VerifyHostname(host)
}

// serverVerifier verifies the server of one connection as crypto/tls would, but with VerifyHost.
// crypto/tls cannot skip only its check of the host.
type serverVerifier struct {
	config *tls.Config // the caller's
	host   string
	chains [][]*x509.Certificate // set by a successful handshake
}

// install replaces the verification of t, which is a copy of v.config with the dialed host as its ServerName.
func (v *serverVerifier) install(t *tls.Config) {
	v.host = t.ServerName
	t.InsecureSkipVerify = true
	t.VerifyPeerCertificate = nil
	t.VerifyConnection = v.verify // also called for resumed sessions
}

func (v *serverVerifier) verify(state tls.ConnectionState) (err error) {
	v.chains, err = v.buildChains(state.PeerCertificates)
	if err != nil {
		return &tls.CertificateVerificationError{UnverifiedCertificates: state.PeerCertificates, Err: err}
	}

	if check := v.config.VerifyPeerCertificate; check != nil {
		var raw [][]byte
		for _, cert := range state.PeerCertificates {
			raw = append(raw, cert.Raw)
		}
		if err := check(raw, v.chains); err != nil {
			return err
		}
	}

	if check := v.config.VerifyConnection; check != nil {
		state.VerifiedChains = v.chains
		return check(state)
	}
	return nil
}

// buildChains verifies the server's certificates. crypto/tls has already rejected an empty list.
func (v *serverVerifier) buildChains(presented []*x509.Certificate) ([][]*x509.Certificate, error) {
	opts := x509.VerifyOptions{Roots: v.config.RootCAs, Intermediates: x509.NewCertPool()}
	if v.config.Time != nil {
		opts.CurrentTime = v.config.Time()
	}

	for _, cert := range presented[1:] {
		opts.Intermediates.AddCert(cert)
	}

	chains, err := presented[0].Verify(opts)
	if err != nil {
		return nil, err
	}
	if err := VerifyHost(presented[0], v.host); err != nil {
		return nil, err
	}
	return chains, nil
}
