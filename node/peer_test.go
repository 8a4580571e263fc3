package node

import (
	"context"
	"sync"
	"testing"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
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
