package transport_test

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/transport"
)

func TestStatusUsesTheEarliestExpiryInTheChain(t *testing.T) {
	const soon, late = 10 * time.Minute, 24 * time.Hour
	for _, c := range []struct {
		name           string
		roots          []time.Duration // versions of the root, with the same key
		issuing, leaf  time.Duration
		first, restart string // the subject that expires first, and the error of a later LoadTLS
	}{
		{"leaf", []time.Duration{late}, late, soon, "CN=n1", "CN=n1"},
		{"issuing CA", []time.Duration{late}, soon, late, "CN=issuing", "CN=issuing"},
		{"trusted CA", []time.Duration{soon}, late, late, "CN=test CA", "CN=test CA"},
		{"renewed CA", []time.Duration{time.Minute, late}, soon, late, "CN=issuing", "expired"},
		{"CA of the other side", nil, soon, late, "CN=issuing", "CN=issuing"},
	} {
		t.Run(c.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				start, root, unrelated := time.Now(), newTestCA(t), newTestCA(t)
				write := func(file string, ders ...[]byte) string {
					data, _ := os.ReadFile(file)
					for _, der := range ders {
						data = slices.Concat(data, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
					}
					if err := os.WriteFile(file, data, 0o600); err != nil {
						t.Fatal(err)
					}
					return file
				}
				unrelated.cert.Subject = pkix.Name{CommonName: "unrelated"}
				caFile := write(filepath.Join(root.dir, "trusted.pem"), unrelated.sign(unrelated.cert, unrelated.key))
				for _, lifetime := range c.roots {
					root.cert.NotAfter = start.Add(lifetime)
					write(caFile, root.sign(root.cert, root.key))
				}
				issuing := newTestCA(t)
				issuing.cert.Subject, issuing.cert.NotAfter = pkix.Name{CommonName: "issuing"}, start.Add(c.issuing)
				certFile, keyFile := issuing.issue("n1", func(x *x509.Certificate) { x.NotAfter = start.Add(c.leaf) })
				write(certFile, root.sign(issuing.cert, issuing.key))

				loaded, err := transport.LoadTLS(certFile, keyFile, caFile)
				if err != nil {
					t.Fatal(err)
				}
				time.Sleep(soon - time.Second)
				if s := loaded.Status(); s.Err != nil || !s.NotAfter.Equal(start.Add(soon)) {
					t.Errorf("before the expiry: got %v and %v, want %v", s.NotAfter, s.Err, start.Add(soon))
				}
				time.Sleep(2 * time.Second)
				if err := loaded.Status().Err; err == nil || !strings.Contains(err.Error(), c.first+`" expired`) {
					t.Errorf("after the expiry: got %v, want it to name %s", err, c.first)
				}
				_, err = transport.LoadTLS(certFile, keyFile, caFile)
				if err == nil || !strings.Contains(err.Error(), c.restart) {
					t.Errorf("LoadTLS after the expiry: got %v, want %q", err, c.restart)
				}
			})
		})
	}
}
