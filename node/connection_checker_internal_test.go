package node

import (
	"crypto/x509"
	"errors"
	"net/url"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/mux"
)

func TestConnectionsThatWouldBeRejectedAreClosed(t *testing.T) {
	now := time.Now()
	past, future := now.Add(-time.Minute), now.Add(time.Hour)

	ca := &x509.Certificate{Raw: []byte("ca"), NotAfter: now.AddDate(10, 0, 0)}
	trusting, other := x509.NewCertPool(), x509.NewCertPool()
	trusting.AddCert(ca)

	client := func(end time.Time) *x509.Certificate { return &x509.Certificate{NotAfter: end} }
	member := func(end time.Time) *x509.Certificate {
		return &x509.Certificate{
			NotAfter: end, DNSNames: []string{"n1"}, URIs: []*url.URL{mux.MemberURI()},
			ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		}
	}

	for name, c := range map[string]struct {
		leaf          *x509.Certificate
		first, second *x509.CertPool // the CA file at each check
		now           time.Time
		want          error
	}{
		"valid":                       {client(future), trusting, trusting, now, nil},
		"expired":                     {client(past), trusting, trusting, now, errCertificateExpired},
		"expired member":              {member(past), trusting, trusting, now, nil},
		"CA removed":                  {client(future), other, other, now, errUntrustedCA},
		"member's CA removed":         {member(future), other, other, now, errUntrustedCA},
		"CA missing during a copy":    {client(future), trusting, other, now, nil},
		"time of day jumped ahead":    {client(future), trusting, trusting, now.AddDate(20, 0, 0), nil},
		"own clock ahead of the rest": {client(past), trusting, trusting, now.Add(-time.Hour), nil},
	} {
		open := []admission.CertifiedConn{{Chains: [][]*x509.Certificate{{c.leaf, ca}}, Opened: now.Add(-time.Hour)}}

		var checker connectionChecker
		checker.check(open, c.first, c.now)
		if got := checker.check(open, c.second, c.now)[c.leaf]; !errors.Is(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
