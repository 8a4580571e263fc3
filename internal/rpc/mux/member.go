package mux

import (
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"slices"
)

// MemberURI returns the subjectAltName that marks a member certificate. Hosts and key usages are not
// enough, because a web server's certificate from the same CA has them too.
func MemberURI() *url.URL { return &url.URL{Scheme: "coordd", Host: "member"} }

// IsMember reports whether the verified chains of a TLS connection belong to a member certificate.
// Any other certificate is a client's.
func IsMember(chains [][]*x509.Certificate) bool { return VerifyMember(chains) == nil }

// VerifyMember returns nil if the verified chains of a TLS connection belong to a member
// certificate: one that names MemberURI and a host, and lists the extended key usage serverAuth.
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
	if !slices.ContainsFunc(leaf.URIs, func(u *url.URL) bool { return *u == *MemberURI() }) {
		return fmt.Errorf("not a member certificate: its subjectAltName lacks the URI %s", MemberURI())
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
