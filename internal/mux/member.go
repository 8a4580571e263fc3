package mux

import (
	"crypto/x509"
	"errors"
	"slices"
)

// VerifyMember returns nil if the verified chains of a TLS connection belong to a member
// certificate: one that names a host and lists the extended key usage serverAuth. crypto/x509 also
// accepts a missing or "any" usage, which would make a carelessly issued client a member.
func VerifyMember(chains [][]*x509.Certificate) error {
	if len(chains) == 0 {
		return errors.New("not a member certificate: it was not verified")
	}
	leaf := chains[0][0]
	if !slices.Contains(leaf.ExtKeyUsage, x509.ExtKeyUsageServerAuth) {
		return errors.New("not a member certificate: it lacks the extended key usage serverAuth")
	}
	if len(leaf.DNSNames)+len(leaf.IPAddresses) == 0 {
		return errors.New("not a member certificate: its subjectAltName has no host")
	}
	// The handshake checks the issuers of a caller's certificate only for clientAuth.
	for _, chain := range chains {
		if !slices.ContainsFunc(chain[1:], forbidsServerAuth) {
			return nil
		}
	}
	return errors.New("not a member certificate: its CA may not issue serverAuth certificates")
}

func forbidsServerAuth(ca *x509.Certificate) bool {
	usages := ca.ExtKeyUsage
	return len(usages) > 0 && !slices.Contains(usages, x509.ExtKeyUsageServerAuth) &&
		!slices.Contains(usages, x509.ExtKeyUsageAny)
}
