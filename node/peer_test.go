package node

import (
	"context"
	"errors"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/coordd/coordd/internal/identity"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases"
)

// Hello must report either a cluster or the intent to bootstrap one. If it reported neither during
// a bootstrap, the caller would create a second cluster (N1).
func TestHelloIsConsistentDuringBootstrap(t *testing.T) {
	n, err := New(Config{Name: "n1", InMemory: true, Listen: "127.0.0.1:1", Advertise: "127.0.0.1:1", Bootstrap: true})
	if err != nil {
		t.Fatal(err)
	}
	defer n.Close(t.Context())
	if err := n.local.loadIdentity(); err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	wg.Go(func() { // repeat the transition
		for i := 0; ctx.Err() == nil; i++ {
			if err := n.local.updateIdentity(func(self *identity.Identity) {
				self.Cluster = leases.ID{byte(i % 2)}
			}); err != nil {
				t.Error(err)
				return
			}
		}
	})
	srv, req := n.peers, &peerv1.HelloRequest{Self: n.prober.nodeInfo()}
	for range 50_000 {
		resp, err := srv.Hello(ctx, req)
		if err != nil {
			t.Fatal(err)
		}
		if has := len(resp.GetCluster()) > 0; has == resp.GetBootstrap() {
			t.Fatalf("has cluster: %v, will bootstrap: %v; want exactly one", has, resp.GetBootstrap())
		}
	}
}

// A member outside the Raft group may forward a Break in a domain. Nothing else may come with it, and
// no member may forward a forced failback.
func TestForwardedAdminRequestIsLimited(t *testing.T) {
	t.Parallel()
	n := startSingle(t, filepath.Join(t.TempDir(), "data"))
	defer shutDown(t, n)
	const outsider = "n9.0123456789abcdef"
	n.dir.Hint(identity.Member{ServerID: outsider, Address: "127.0.0.1:1"})
	inDomain := &adminv1.BreakRequest{Name: "@jobs/x", Token: 1}
	for _, c := range []struct {
		req  *peerv1.AdminRequest
		want string
	}{
		{&peerv1.AdminRequest{Break: inDomain, Remove: &adminv1.RemoveRequest{Name: "n1"}}, "several operations"},
		{
			&peerv1.AdminRequest{Break: inDomain, TransferLeadership: &adminv1.TransferLeadershipRequest{To: "n1"}},
			"several operations",
		},
		{&peerv1.AdminRequest{Handover: &adminv1.HandoverRequest{To: "raft", Force: true}}, "forced failback"},
	} {
		c.req.ForwardedBy = outsider
		_, err := n.peers.Admin(t.Context(), c.req)
		if !errors.Is(err, leases.ErrInvalid) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%v: got %v, want an error about %s", c.req, err, c.want)
		}
	}
}
