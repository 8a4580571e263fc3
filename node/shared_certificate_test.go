package node_test

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/pki"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

// The certificate names no member's address.
func TestEphemeralMembersShareACertificate(t *testing.T) {
	t.Parallel()
	s := &secured{t: t, dir: t.TempDir()}
	must(pki.CreateCA(s.dir, time.Hour))
	shared := loadFiles(must(pki.Member(s.dir, "app", time.Hour, "app.svc", mux.EphemeralHost)))

	cfg := node.Config{
		Ephemeral: true, Arbiter: setup.Memory(setup.Settings{}), TLS: shared,
		Listen: "127.0.0.1:0", HTTP: "127.0.0.1:0",
	}
	for range 2 {
		n := start(t, cfg)
		if err := n.WaitReady(timeout(t)); err != nil {
			t.Fatal(err)
		}
		s.nodes = append(s.nodes, n)
	}

	job, follower := s.cert("job"), s.follower()
	for name, network := range map[string]transport.Network{
		"redirected": transport.TCP(),
		"forwarded":  onlyAddress{transport.TCP(), follower.Address()},
	} {
		lease, err := s.dial(job, follower, client.WithNetwork(network)).Acquire(timeout(t), name)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		lease.Release(timeout(t))
	}

	web := s.cert("web")
	web.Client.ServerName = "app.svc"
	if resp := s.http(web, follower, "POST", "/v1/acquire", `{"name": "http"}`); resp.StatusCode != http.StatusOK {
		t.Errorf("HTTPS by the Service's name: got %s", resp.Status)
	}

	_, err := peerv1.NewPeerClient(s.grpc(job, follower)).Join(timeout(t), &peerv1.JoinRequest{})
	if !errors.Is(err, leases.ErrDenied) {
		t.Errorf("joining with a client's certificate: got %v, want a denial", err)
	}

	renewed := must(pki.Member(s.dir, "app", time.Minute))
	eventually(t, "the renewal is loaded", func() bool { return shared.Status().NotAfter.Equal(renewed.Expires) })

	must(pki.Member(s.dir, "app", time.Hour, "app.svc"))
	eventually(t, "a certificate for only the Service is refused", func() bool {
		return shared.Status().ReloadErr != nil
	})
}

func TestFixedMembersRefuseTheEphemeralCertificate(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, ` [{subjects: ["cert:job"], names: ["*"], verbs: [acquire]}]`)
	shared := loadFiles(must(pki.Member(s.dir, "app", time.Hour, "127.0.0.1", mux.EphemeralHost)))

	_, err := node.New(node.Config{Name: "n2", InMemory: true, Listen: "127.0.0.1:0", TLS: shared})
	if !strings.Contains(fmt.Sprint(err), "only for ephemeral members") {
		t.Errorf("as its own: got %v, want a refusal", err)
	}

	_, err = peerv1.NewPeerClient(s.grpc(shared, s.nodes[0])).Hello(timeout(t), &peerv1.HelloRequest{})
	if !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("as a peer's: got %v, want a closed connection", err)
	}
}
