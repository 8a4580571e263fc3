package transport_test

import (
	"crypto/x509/pkix"
	"testing"

	"github.com/coordd/coordd/transport"
)

func TestCADigestsDifferOnlyForOtherRoots(t *testing.T) {
	old, next := newTestCA(t), newTestCA(t)
	oldRoot, nextRoot := old.sign(old.cert, old.key), next.sign(next.cert, next.key)

	old.cert.NotAfter = old.cert.NotAfter.AddDate(1, 0, 0)
	renewedRoot := old.sign(old.cert, old.key)

	site := newTestCA(t)
	site.cert.Subject = pkix.Name{CommonName: "site"}
	intermediate := old.sign(site.cert, site.key)
	site.chain = [][]byte{intermediate}

	status := func(issuer *testCA, trusted ...[]byte) transport.CertificateStatus {
		issuer.caFile = issuer.write("trusted.pem", "CERTIFICATE", trusted...)
		return issuer.load("n1").Status()
	}
	base := status(old, oldRoot, nextRoot)

	for _, c := range []struct {
		name                string
		got                 transport.CertificateStatus
		sameTrust, sameRoot bool
	}{
		{"another order", status(old, nextRoot, oldRoot), true, true},
		{"renewed root", status(old, oldRoot, renewedRoot, nextRoot), true, true},
		{"intermediate", status(site, oldRoot, nextRoot), true, true},
		{"intermediate in the CA file", status(site, intermediate, oldRoot, nextRoot), true, true},
		{"before start", status(old, oldRoot), false, true},
		{"after switch", status(next, oldRoot, nextRoot), true, false},
		{"after finish", status(next, nextRoot), false, false},
	} {
		if same := c.got.TrustedCAs == base.TrustedCAs; same != c.sameTrust {
			t.Errorf("%s: same trusted CAs: got %v, want %v", c.name, same, c.sameTrust)
		}
		if same := c.got.RootCA == base.RootCA; same != c.sameRoot {
			t.Errorf("%s: same root CA: got %v, want %v", c.name, same, c.sameRoot)
		}
	}

	if got := status(site, intermediate).RootCA; got != "" {
		t.Errorf("without the root in the CA file: got the root %q, want none", got)
	}
}
