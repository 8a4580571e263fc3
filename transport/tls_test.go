package transport_test

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// load issues a certificate and loads it.
func (a *testCA) load(name string, changes ...func(*x509.Certificate)) *transport.TLS {
	a.t.Helper()
	certFile, keyFile := a.issue(name, changes...)
	t, err := transport.LoadTLS(certFile, keyFile, a.caFile)
	if err != nil {
		a.t.Fatal(err)
	}
	return t
}

func withTLS(t *transport.TLS) func(*server.Config) {
	return func(cfg *server.Config) { cfg.TLS = t }
}

func TestMutualTLSCarriesGRPCAndRaft(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	ca := newTestCA(t)
	caller := make(chan string, 1)
	n := serve(t, &backend{}, withTLS(ca.load("n1")), func(cfg *server.Config) {
		cfg.Status = func(ctx context.Context, _ *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
			p, _ := peer.FromContext(ctx)
			caller <- p.AuthInfo.(credentials.TLSInfo).State.PeerCertificates[0].Subject.CommonName
			return &coorddv1.StatusResponse{Cluster: &coorddv1.ClusterStatus{Serving: true}}, nil
		}
	})
	mine := ca.load("client")
	c := dial(t, transport.DialConfig{Addrs: []string{n.addr}, TLS: mine})
	s, err := c.Open(ctx, leases.NewID(), "", nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.Acquire(ctx, acquireRequest("a")); err != nil {
		t.Errorf("Acquire: %v", err)
	}
	if _, err := c.Status(ctx, ""); err != nil {
		t.Fatalf("Status: %v", err)
	}
	if got := <-caller; got != "client" {
		t.Errorf("the handler sees the caller %q, want client", got)
	}
	conn, err := mux.DialRaft(ctx, transport.TCP().Dial, n.addr, mine.Client, mux.Hello{To: "n1", From: "n2"})
	if err != nil {
		t.Fatalf("DialRaft: %v", err)
	}
	defer conn.Close()
	accepted, err := n.Raft().Accept()
	if err != nil {
		t.Fatal(err)
	}
	go accepted.Write([]byte("hello"))
	b := make([]byte, 5)
	if _, err := conn.Read(b); err != nil || string(b) != "hello" {
		t.Errorf("over the Raft connection: got %q, %v", b, err)
	}
}

func TestTLSMismatchesAreExplained(t *testing.T) {
	ca, other := newTestCA(t), newTestCA(t)
	secure, plain := serve(t, &backend{}, withTLS(ca.load("n1"))).addr, serve(t, &backend{}).addr
	elsewhere := serve(t, &backend{}, withTLS(ca.load("n2", func(c *x509.Certificate) {
		c.IPAddresses, c.DNSNames = nil, []string{"n2.example"}
	}))).addr
	mine := ca.load("client")
	half := func(certs ...tls.Certificate) *transport.TLS {
		return &transport.TLS{Client: &tls.Config{RootCAs: mine.Client.RootCAs, Certificates: certs}}
	}
	foreign := other.load("outsider")
	foreign.Client.RootCAs = mine.Client.RootCAs // it trusts the server, not the other way round
	old := ca.load("old", func(c *x509.Certificate) { c.NotAfter = time.Now().Add(time.Hour) })
	expired, err := tls.LoadX509KeyPair(ca.issue("expired", func(c *x509.Certificate) {
		c.NotAfter = time.Now().Add(-time.Minute)
	}))
	if err != nil {
		t.Fatal(err)
	}
	old.Client.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return &expired, nil
	}

	for _, c := range []struct {
		name     string
		tls      *transport.TLS
		addr     string
		wantText string
	}{
		{"a plaintext client", nil, secure, "the server requires TLS, but the client uses plaintext"},
		{"a plaintext server", mine, plain, "the server uses plaintext, but the client requires TLS"},
		{"no certificate", half(), secure, "requires a client certificate issued by its CA"},
		{"no client config", &transport.TLS{}, secure, "was not issued by the configured CA"},
		{
			"a certificate of another CA", foreign, secure,
			"rejected the client certificate because another CA issued it",
		},
		{"a certificate that has expired", old, secure, "rejected the client certificate because it has expired"},
		{"a server of another CA", other.load("lost"), secure, "was not issued by the configured CA"},
		{"a server of another name", mine, elsewhere, "127.0.0.1"},
	} {
		t.Run(c.name, func(t *testing.T) {
			check := func(what string, err error) {
				t.Helper()
				if err == nil || !strings.Contains(err.Error(), c.wantText) || strings.Contains(err.Error(), "\n") ||
					strings.Contains(err.Error(), "rpc error") {
					t.Errorf("%s: got %v, want one line containing %q", what, err, c.wantText)
				}
			}
			ctx := timeout(t, 10*time.Second)
			conn := dial(t, transport.DialConfig{Addrs: []string{c.addr}, TLS: c.tls})
			_, err := conn.Open(ctx, leases.NewID(), "", nil)
			check("Open", err)
			advice := "; check the certificate, key and CA"
			if errors.Is(err, mux.ErrPlaintext) || errors.Is(err, mux.ErrTLSRequired) {
				advice = "; use TLS on both sides"
			}
			if err != nil && !strings.Contains(err.Error(), advice) {
				t.Errorf("Open: got %v, want the advice %q", err, advice)
			}
			if !errors.Is(err, leases.ErrUnavailable) {
				t.Errorf("Open: got %v, want unavailable", err)
			}
			oneDown := dial(t, transport.DialConfig{Addrs: []string{"127.0.0.1:1", c.addr}, TLS: c.tls})
			_, err = oneDown.Open(ctx, leases.NewID(), "", nil)
			if err == nil || !strings.Contains(err.Error(), advice) {
				t.Errorf("with a node down: got %v, want the advice %q", err, advice)
			}
			_, err = conn.Status(ctx, "")
			check("Status", err)
			_, err = coorddv1.NewCoorddClient(clientConn(t, c.addr, c.tls)).Status(ctx, &coorddv1.StatusRequest{})
			check("a unary call", err)
			var client *tls.Config
			if c.tls != nil {
				if client = c.tls.Client; client == nil {
					client = &tls.Config{}
				}
			}
			raft, err := mux.DialRaft(ctx, transport.TCP().Dial, c.addr, client, mux.Hello{})
			check("DialRaft", err)
			if err == nil {
				raft.Close()
			}
		})
	}
	for _, addr := range []string{secure, plain} {
		var t1 *transport.TLS
		if addr == secure {
			t1 = mine
		}
		if _, err := dial(t, transport.DialConfig{Addrs: []string{addr}, TLS: t1}).Open(timeout(t, 10*time.Second),
			leases.NewID(), "", nil); err != nil {
			t.Errorf("the server afterwards: %v", err)
		}
	}
}

func TestServerNameIsTheDialedHost(t *testing.T) {
	ca := newTestCA(t)
	n := newNetwork()
	n.point("n2.example:7420",
		serve(t, &backend{}, withTLS(ca.load("n2", func(c *x509.Certificate) {
			c.IPAddresses, c.DNSNames = nil, []string{"n2.example"}
		}))).addr)
	c := dial(t, transport.DialConfig{Addrs: []string{"n2.example:7420"}, TLS: ca.load("client"), Network: n})
	if _, err := c.Open(timeout(t, 10*time.Second), leases.NewID(), "", nil); err != nil {
		t.Errorf("by its DNS name: %v", err)
	}
}

func TestEphemeralCertificateSkipsOnlyTheHostCheck(t *testing.T) {
	ca, other := newTestCA(t), newTestCA(t)
	constrained := newTestCA(t)
	constrained.cert.Subject.CommonName = "constrained"
	constrained.cert.PermittedDNSDomains = []string{"example.com"}
	constrained.chain = [][]byte{ca.sign(constrained.cert, constrained.key)}

	for _, tt := range []struct {
		want   string
		issuer *testCA
		change func(server *x509.Certificate, client *tls.Config)
	}{
		{"<nil>", ca, func(*x509.Certificate, *tls.Config) {}},
		{"not issued by the configured CA", other, func(*x509.Certificate, *tls.Config) {}},
		{"not permitted", constrained, func(*x509.Certificate, *tls.Config) {}},
		{"lacks the URI", ca, func(s *x509.Certificate, _ *tls.Config) { s.URIs = nil }},
		{"key usage", ca, func(s *x509.Certificate, _ *tls.Config) { s.ExtKeyUsage = s.ExtKeyUsage[:1] }},
		{"127.0.0.1", ca, func(s *x509.Certificate, _ *tls.Config) { s.DNSNames[0] = "*.coordd.invalid" }},
		{"not n1.example", ca, func(_ *x509.Certificate, c *tls.Config) { c.ServerName = "n1.example" }},
		{"expired", ca, func(s *x509.Certificate, c *tls.Config) {
			c.Time = func() time.Time { return s.NotAfter.Add(time.Minute) }
		}},
		{"refused 1 chain", ca, func(_ *x509.Certificate, c *tls.Config) {
			c.VerifyConnection = func(s tls.ConnectionState) error {
				return fmt.Errorf("refused %d chain", len(s.VerifiedChains))
			}
		}},
		{"refused 1 certificate with 1 chain", ca, func(_ *x509.Certificate, c *tls.Config) {
			c.VerifyPeerCertificate = func(raw [][]byte, chains [][]*x509.Certificate) error {
				return fmt.Errorf("refused %d certificate with %d chain", len(raw), len(chains))
			}
		}},
	} {
		client := ca.load("client").Client
		n := serve(t, &backend{}, withTLS(tt.issuer.load("app", func(c *x509.Certificate) {
			c.IPAddresses, c.DNSNames = nil, []string{mux.EphemeralHost}
			tt.change(c, client)
		})))

		conn, err := mux.Dial(timeout(t, 10*time.Second), transport.TCP().Dial, n.addr, client, mux.ProtoGRPC)
		if err == nil {
			conn.Close()
		}
		if !strings.Contains(fmt.Sprint(err), tt.want) {
			t.Errorf("got %v, want %q", err, tt.want)
		}
	}
}

func TestMissingServerConfigDoesNotAllowPlaintext(t *testing.T) {
	n := serve(t, &backend{}, withTLS(&transport.TLS{}))
	if _, err := dial(t, transport.DialConfig{Addrs: []string{n.addr}}).Open(timeout(t, 10*time.Second),
		leases.NewID(), "", nil); err == nil {
		t.Error("a server without TLS.Server accepted plaintext")
	}
}

func TestLoadTLSErrorsNameTheFile(t *testing.T) {
	ca := newTestCA(t)
	cert, key := ca.issue("n1")
	_, otherKey := ca.issue("n2")
	expired, expiredKey := ca.issue("n3", func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) })
	early, earlyKey := ca.issue("n4", func(c *x509.Certificate) { c.NotBefore = time.Now().Add(time.Minute) })
	garbage := ca.write("garbage.pem", "CERTIFICATE", []byte("?"))
	oldCA := newTestCA(t)
	oldCA.cert.NotAfter = time.Now().Add(-time.Minute)
	oldCA.cert.Subject = pkix.Name{CommonName: "old CA"}
	oldFile := oldCA.write("old.pem", "CERTIFICATE", oldCA.sign(oldCA.cert, oldCA.key))
	for _, c := range []struct {
		name          string
		cert, key, ca string
		wantText      []string
	}{
		{"no certificate given", "", key, ca.caFile, []string{"no certificate file"}},
		{"no key given", cert, "", ca.caFile, []string{"no key file"}},
		{"no CA given", cert, key, "", []string{"no CA file"}},
		{"no certificate there", "/nowhere/c", key, ca.caFile, []string{"certificate", "/nowhere/c", "no such file"}},
		{"no key there", cert, "/nowhere/k", ca.caFile, []string{"key", "/nowhere/k", "no such file"}},
		{"no CA there", cert, key, "/nowhere/ca", []string{"CA", "/nowhere/ca", "no such file"}},
		{"a key for a certificate", key, key, ca.caFile, []string{key}},
		{
			"a key that does not fit", cert, otherKey, ca.caFile,
			[]string{cert, otherKey, "does not match", "; use a PEM"},
		},
		{"a certificate that has expired", expired, expiredKey, ca.caFile, []string{expired, "expired on", "n3"}},
		{"a certificate that is not yet valid", early, earlyKey, ca.caFile, []string{early, "not valid before"}},
		{"a key for a CA", cert, key, key, []string{key, "no certificate in PEM form"}},
		{"garbage for a CA", cert, key, garbage, []string{garbage}},
		{"a CA that has expired", cert, key, oldFile, []string{oldFile, "expired on", "old CA"}},
	} {
		_, err := transport.LoadTLS(c.cert, c.key, c.ca)
		if err == nil {
			t.Errorf("%s: no error", c.name)
			continue
		}
		for _, s := range c.wantText {
			if !strings.Contains(err.Error(), s) {
				t.Errorf("%s: got %q, want it to contain %q", c.name, err, s)
			}
		}
	}
}

func TestCertificatesAreReloaded(t *testing.T) {
	ca := newTestCA(t)
	certFile, keyFile := ca.issue("n1")
	loaded, err := transport.LoadTLS(certFile, keyFile, ca.caFile)
	if err != nil {
		t.Fatal(err)
	}
	subject := func() string {
		t.Helper()
		server, err := loaded.Server.GetCertificate(nil)
		if err != nil {
			t.Fatal(err)
		}
		client, err := loaded.Client.GetClientCertificate(nil)
		if err != nil || client != server {
			t.Errorf("the client config has another certificate: %v", err)
		}
		return server.Leaf.Subject.CommonName
	}
	replace := func(file string, with []byte) {
		t.Helper()
		// Rename, so that no reader sees a partial file.
		if err := os.WriteFile(file+".new", with, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := os.Rename(file+".new", file); err != nil {
			t.Fatal(err)
		}
	}
	read := func(file string) []byte {
		b, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	if got := subject(); got != "n1" {
		t.Errorf("got %q, want n1", got)
	}
	newCert, newKey := ca.issue("a longer name")
	replace(certFile, read(newCert))
	if got := subject(); got != "n1" {
		t.Errorf("with a certificate that does not fit the key: got %q, want the old one", got)
	}
	replace(keyFile, read(newKey))
	if got := subject(); got != "a longer name" {
		t.Errorf("with both files new: got %q, want the new one", got)
	}
	if err := os.Remove(certFile); err != nil {
		t.Fatal(err)
	}
	if got := subject(); got != "a longer name" {
		t.Errorf("with no file: got %q, want the last good one", got)
	}
}

// A read of a named pipe hangs like one of a lost network mount.
func TestHungCredentialFilesDelayNoCall(t *testing.T) {
	ca := newTestCA(t)
	certFile, keyFile := ca.issue("n1")
	tokenFile := filepath.Join(t.TempDir(), "token")
	writeErr := os.WriteFile(tokenFile, []byte("a.b.c"), 0o600)
	withCert, certErr := transport.LoadTLS(certFile, keyFile, ca.caFile)
	withToken, tokenErr := transport.LoadTokenTLS(tokenFile, ca.caFile)
	if err := errors.Join(writeErr, certErr, tokenErr); err != nil {
		t.Fatal(err)
	}
	for _, file := range []string{certFile, tokenFile} {
		if err := errors.Join(os.Remove(file), syscall.Mkfifo(file, 0o600)); err != nil {
			t.Fatal(err)
		}
		pipe, err := os.OpenFile(file, os.O_RDWR, 0)
		if err != nil {
			t.Fatal(err)
		}
		defer pipe.Close()
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for range 1000 { // only the first calls wait
			cert, certErr := withCert.Client.GetClientCertificate(nil)
			token, tokenErr := withToken.Token()
			if cert == nil || token != "a.b.c" || certErr != nil || tokenErr != nil {
				t.Errorf("got %q, %v and %v, want the last credentials", token, certErr, tokenErr)
				return
			}
		}
	}()
	within(t, "the calls", done)
}

func TestCAIsReloaded(t *testing.T) {
	old, next := newTestCA(t), newTestCA(t)
	oldPEM, oldErr := os.ReadFile(old.caFile)
	nextPEM, nextErr := os.ReadFile(next.caFile)
	replace := func(file string, text []byte) {
		err := errors.Join(oldErr, nextErr, os.WriteFile(file+".new", text, 0o600), os.Rename(file+".new", file))
		if err != nil {
			t.Fatal(err)
		}
	}
	connect := func(from *transport.TLS, addr string) error {
		conn, err := mux.Dial(
			timeout(t, 10*time.Second),
			transport.TCP().Dial,
			addr,
			from.ClientConfig(),
			mux.ProtoGRPC,
		)
		if err != nil {
			return err
		}
		defer conn.Close()

		_, err = conn.Read(make([]byte, 1))
		return err
	}
	await := func(what string, from *transport.TLS, addr string, want error) {
		t.Helper()
		for deadline := time.Now().Add(10 * time.Second); ; time.Sleep(10 * time.Millisecond) {
			err := connect(from, addr)
			if errors.Is(err, want) {
				return
			}
			if time.Now().After(deadline) {
				t.Fatalf("%s: got %v, want %v", what, err, want)
			}
		}
	}

	addr, client := serve(t, &backend{}, withTLS(old.load("n1"))).addr, next.load("client")
	await("without trust", client, addr, transport.ErrTLS)

	replace(next.caFile, append(nextPEM, oldPEM...))
	await("if only the client trusts both", client, addr, transport.ErrTLS)

	replace(old.caFile, append(oldPEM, nextPEM...))
	await("if both trust both", client, addr, nil)

	replace(old.caFile, []byte("damaged"))
	await("with a damaged file", client, addr, nil)

	replace(old.caFile, append(oldPEM, nextPEM[:len(nextPEM)/2]...))
	if _, err := transport.LoadTokenTLS(next.caFile, old.caFile); !strings.Contains(fmt.Sprint(err), "incomplete") {
		t.Errorf("with a half-copied file: got %v, want it refused", err)
	}
	await("with a half-copied file", client, addr, nil)

	replace(old.caFile, oldPEM)
	await("after the trust has ended", client, addr, transport.ErrTLS)
}

func TestUnreadableCertificateIsTriedAgain(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		ca := newTestCA(t)
		certFile, keyFile := ca.issue("n1")
		loaded, err := transport.LoadTLS(certFile, keyFile, ca.caFile)
		if err = errors.Join(err, os.Remove(keyFile), os.Mkdir(keyFile, 0o700)); err != nil {
			t.Fatal(err)
		}
		first := loaded.Status().ReloadErr
		time.Sleep(2 * time.Second)
		if again := loaded.Status().ReloadErr; first == nil || again == first {
			t.Errorf("got %v and then %v, want the errors of two reads", first, again)
		}
	})
}

func TestMemberKeepsItsCertificateIfPeersWouldRejectTheNewOne(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		ca, other, intermediate := newTestCA(t), newTestCA(t), newTestCA(t)
		ca.cert.MaxPathLenZero, intermediate.cert.Subject.CommonName = true, "intermediate"
		ca.write("ca.pem", "CERTIFICATE", ca.sign(ca.cert, ca.key))
		intermediate.chain = [][]byte{ca.sign(intermediate.cert, intermediate.key)}
		certFile, keyFile := ca.issue("n1")
		loaded, err := transport.LoadTLS(certFile, keyFile, ca.caFile)
		if err = cmp.Or(err, loaded.CheckMember("127.0.0.1")); err != nil {
			t.Fatal(err)
		}
		for _, tt := range []struct {
			want   string
			ca     *testCA
			change func(*x509.Certificate)
		}{
			{"unknown authority", other, func(*x509.Certificate) {}},
			{"too many intermediates", intermediate, func(*x509.Certificate) {}},
			{"not 127.0.0.1", ca, func(c *x509.Certificate) { c.IPAddresses[0] = net.IPv6loopback }},
			{"clientAuth", ca, func(c *x509.Certificate) { c.ExtKeyUsage = c.ExtKeyUsage[1:] }},
			{"expired on", ca, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) }},
			{"not valid before", ca, func(c *x509.Certificate) { c.NotBefore = time.Now().Add(time.Minute) }},
		} {
			newCert, newKey := tt.ca.issue("new", tt.change)
			if err := errors.Join(os.Rename(newCert, certFile), os.Rename(newKey, keyFile)); err != nil {
				t.Fatal(err)
			}
			s := loaded.Status()
			if s.Leaf.Subject.CommonName != "n1" || s.Err != nil ||
				!strings.Contains(fmt.Sprint(s.ReloadErr), tt.want) {
				t.Errorf("%s: uses %v with %v, and the reload returned %v", tt.want, s.Leaf.Subject, s.Err, s.ReloadErr)
			}
		}
		time.Sleep(2 * time.Minute)
		if s := loaded.Status(); s.Leaf.Subject.CommonName != "new" || s.ReloadErr != nil {
			t.Errorf("once the new one is valid: uses %v, and the reload returned %v", s.Leaf.Subject, s.ReloadErr)
		}
	})
}

func TestCertificateIsLoadedOnceItsIssuerIsValid(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		ca, issuer := newTestCA(t), newTestCA(t)
		issuer.cert.Subject.CommonName, issuer.cert.NotBefore = "issuer", time.Now().Add(time.Minute)
		issuer.chain = [][]byte{ca.sign(issuer.cert, issuer.key)}
		certFile, keyFile := ca.issue("old")
		newCert, newKey := issuer.issue("new")
		loaded, err := transport.LoadTLS(certFile, keyFile, ca.caFile)
		if err := errors.Join(err, os.Rename(newCert, certFile), os.Rename(newKey, keyFile)); err != nil {
			t.Fatal(err)
		}
		for _, want := range []string{"old", "new"} {
			if s := loaded.Status(); s.Leaf.Subject.CommonName != want {
				t.Errorf("uses %v after %v, want %s", s.Leaf.Subject, s.ReloadErr, want)
			}
			time.Sleep(2 * time.Minute)
		}
	})
}
