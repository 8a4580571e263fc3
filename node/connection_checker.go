package node

import (
	"crypto/x509"
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/pki/certexpiry"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/mux"
)

var (
	errUntrustedCA        = errors.New("its CA is no longer in the CA file")
	errCertificateExpired = errors.New("it has expired")
)

// connectionChecker finds the open connections that a member would no longer accept. Left open, they would
// hide until the next failover that the other side cannot connect. It is not safe for concurrent use.
type connectionChecker struct {
	failed map[*x509.Certificate]bool // at the last check
}

// check returns the certificates of the connections to close, with the causes. now is the cluster's time of day.
// A connection must fail twice in a row, because the CA file may be in the middle of a copy.
func (c *connectionChecker) check(
	open []admission.CertifiedConn, roots *x509.CertPool, now time.Time,
) map[*x509.Certificate]error {
	failed := map[*x509.Certificate]bool{}
	rejected := map[*x509.Certificate]error{}
	for _, conn := range open {
		err := checkConnection(conn, roots, now)
		if err == nil {
			continue
		}

		leaf := conn.Chains[0][0]
		failed[leaf] = true
		if c.failed[leaf] {
			rejected[leaf] = err
		}
	}

	c.failed = failed
	return rejected
}

// checkConnection does not verify the signatures again, which would be too slow for all connections.
func checkConnection(conn admission.CertifiedConn, roots *x509.CertPool, now time.Time) error {
	trusted := slices.DeleteFunc(slices.Clone(conn.Chains), func(chain []*x509.Certificate) bool {
		root := chain[len(chain)-1]
		_, err := root.Verify(x509.VerifyOptions{
			Roots: roots, CurrentTime: root.NotBefore, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
		})
		return err != nil
	})
	if len(trusted) == 0 {
		return errUntrustedCA
	}

	// A member whose certificate expires needs its connections to hand over. See stepDown.
	if mux.IsMember(trusted) {
		return nil
	}

	// A member without peers has no other clock to compare with, so the monotonic clock must agree too.
	end := certexpiry.First(trusted).NotAfter
	if now.After(end) && time.Since(conn.Opened) > end.Sub(conn.Opened) {
		return errCertificateExpired
	}
	return nil
}
