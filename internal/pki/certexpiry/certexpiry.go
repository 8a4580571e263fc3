// Package certexpiry decides when a certificate expires soon, and tracks the certificates that clients use.
package certexpiry

import (
	"crypto/x509"
	"slices"
	"time"
)

// notice is how long before its expiry a long-lived certificate is reported.
const notice = 30 * 24 * time.Hour

// WarnAt returns from when cert expires soon: 30 days before its end, or in its last quarter if that is
// shorter. Short-lived certificates are usually renewed when a third of their lifetime remains.
func WarnAt(cert *x509.Certificate) time.Time {
	lifetime := cert.NotAfter.Sub(cert.NotBefore)
	return cert.NotAfter.Add(-min(notice, lifetime/4))
}

// First returns the certificate that expires first in the longest-lived of chains, none of which may be empty.
// A CA wins a tie with what it has issued, because a renewal would not help then.
func First(chains [][]*x509.Certificate) *x509.Certificate {
	var best *x509.Certificate
	for _, chain := range chains {
		first := chain[len(chain)-1]
		for _, cert := range slices.Backward(chain) {
			if cert.NotAfter.Before(first.NotAfter) {
				first = cert
			}
		}

		if best == nil || first.NotAfter.After(best.NotAfter) {
			best = first
		}
	}

	return best
}
