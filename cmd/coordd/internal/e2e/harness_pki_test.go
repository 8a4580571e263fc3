package e2e

import (
	"net/http"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/transport"
)

// certAuthority issues certificates for 127.0.0.1 into a temporary directory.
type certAuthority struct {
	t   *testing.T
	dir string
}

func newCertAuthority(t *testing.T) *certAuthority {
	t.Helper()
	a := &certAuthority{t: t, dir: t.TempDir()}
	if _, err := pki.CreateCA(a.dir, time.Hour); err != nil {
		t.Fatal(err)
	}
	return a
}

// certFiles holds the paths for --cert, --key and --ca.
type certFiles struct{ cert, key, ca string }

// issue writes a certificate for both client and server use.
func (a *certAuthority) issue(name string) certFiles {
	a.t.Helper()
	return a.issueFor(name, time.Hour)
}

func (a *certAuthority) issueFor(name string, lifetime time.Duration) certFiles {
	a.t.Helper()
	f, err := pki.Member(a.dir, name, lifetime, "127.0.0.1")
	if err != nil {
		a.t.Fatal(err)
	}
	return certFiles{f.Cert, f.Key, f.CA}
}

func (f certFiles) load(t *testing.T) *transport.TLS {
	t.Helper()
	tls, err := transport.LoadTLS(f.cert, f.key, f.ca)
	if err != nil {
		t.Fatal(err)
	}
	return tls
}

func (f certFiles) flags() []string { return []string{"--cert", f.cert, "--key", f.key, "--ca", f.ca} }

// forAll is a clusterConfig.memberCert that gives every member this certificate.
func (f certFiles) forAll(string) certFiles { return f }

// httpsClient returns a client that reuses its connections.
func httpsClient(t *testing.T, tls *transport.TLS) *http.Client {
	c := &http.Client{
		Timeout: time.Minute, Transport: &http.Transport{TLSClientConfig: tls.Client, MaxIdleConnsPerHost: 64},
	}
	t.Cleanup(c.CloseIdleConnections)
	return c
}
