package pki_test

import (
	"crypto/tls"
	"errors"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// handshake returns the connection's state at the server and at the client.
func handshake(t *testing.T, server, client *transport.TLS, host string) (_, _ tls.ConnectionState) {
	t.Helper()
	a, b := net.Pipe()
	a.SetDeadline(time.Now().Add(10 * time.Second))
	config := client.Client.Clone()
	config.ServerName = host
	s, c := tls.Server(a, server.Server), tls.Client(b, config)
	done := make(chan error)
	go func() { err := s.Handshake(); a.Close(); done <- err }()
	if err := errors.Join(c.Handshake(), <-done); err != nil {
		t.Fatal(err)
	}
	return s.ConnectionState(), c.ConnectionState()
}

func TestFilesWorkInHandshakes(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "certs")
	load := func(f pki.Files) *transport.TLS {
		if mode := must(os.Stat(f.Key)).Mode(); mode != 0o600 {
			t.Errorf("%s has mode %v, want 0600", f.Key, mode)
		}
		return must(transport.LoadTLS(f.Cert, f.Key, f.CA))
	}
	ca := must(pki.CreateCA(dir, 2*time.Hour))
	load(ca)
	member := load(must(pki.Member(dir, "n1", time.Hour, "10.0.0.1", "n1.example.com")))
	client := load(must(pki.Client(dir, "billing", time.Hour)))

	for host, want := range map[string]bool{
		"10.0.0.1": true, "n1.example.com": true, "127.0.0.1": false, "localhost": false,
	} {
		if err := member.CheckMember(host); (err == nil) != want {
			t.Errorf("CheckMember(%q) = %v, want success: %v", host, err, want)
		}
	}
	caller, _ := handshake(t, member, member, "10.0.0.1")
	if err := mux.VerifyMember(caller.VerifiedChains); err != nil {
		t.Error(err)
	}
	caller, _ = handshake(t, member, client, "10.0.0.1")
	if mux.VerifyMember(caller.VerifiedChains) == nil {
		t.Error("the client was accepted as a member")
	}
	if got := caller.PeerCertificates[0].Subject.CommonName; got != "billing" {
		t.Errorf("got common name %q, want billing", got)
	}

	must(pki.Member(dir, "n1", 3*time.Hour))
	_, server := handshake(t, member, client, "n1.example.com")
	if got := server.PeerCertificates[0].NotAfter; !got.Equal(ca.Expires) {
		t.Errorf("the renewed certificate expires at %v, want %v like the CA", got, ca.Expires)
	}
}

func TestEphemeralMemberKeepsItsHosts(t *testing.T) {
	dir := t.TempDir()
	must(pki.CreateCA(dir, time.Hour))

	want := []string{"app.svc", pki.EphemeralHost}
	for i, f := range []pki.Files{
		must(pki.EphemeralMember(dir, "app", time.Hour, "app.svc")),
		must(pki.EphemeralMember(dir, "app", time.Hour)),
		must(pki.Member(dir, "app", time.Hour)),
	} {
		if !reflect.DeepEqual(f.Hosts, want) {
			t.Errorf("after %d renewals: got %q, want %q", i, f.Hosts, want)
		}
	}
}

func TestBadInputChangesNothing(t *testing.T) {
	dir, expired := t.TempDir(), t.TempDir()
	must(pki.CreateCA(dir, time.Hour))
	must(pki.CreateCA(expired, -time.Minute))
	must(pki.Client(dir, "billing", time.Hour))
	must(pki.Member(dir, "fixed", time.Hour, "10.0.0.1"))
	contents := func() map[string]string {
		files := map[string]string{}
		for _, path := range must(filepath.Glob(filepath.Join(dir, "..", "*", "*"))) {
			files[path] = string(must(os.ReadFile(path)))
		}
		return files
	}
	before := contents()
	rejected := func(_ pki.Files, err error) {
		t.Helper()
		if !errors.Is(err, leases.ErrInvalid) || !reflect.DeepEqual(contents(), before) {
			t.Fatalf("got %v, want ErrInvalid and unchanged files", err)
		}
	}
	rejected(pki.CreateCA(dir, time.Hour))
	rejected(pki.Client(t.TempDir(), "a", time.Hour))
	rejected(pki.Client(expired, "a", time.Hour))
	rejected(pki.Member(dir, "n1", time.Hour))
	rejected(pki.EphemeralMember(dir, "fixed", time.Hour))
	rejected(pki.Member(dir, "billing", time.Hour, "10.0.0.1"))
	for _, name := range []string{"", "ca", "CA", "../a", "a b", strings.Repeat("a", 65)} {
		rejected(pki.Client(dir, name, time.Hour))
	}
	for _, host := range []string{"", "n1:7420", "0.0.0.0", "::", "*.example.com", "10.0.0.256", "a..b"} {
		rejected(pki.Member(dir, "n1", time.Hour, host))
	}
}
