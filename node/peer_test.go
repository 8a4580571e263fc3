package node

import (
	"context"
	"sync"
	"testing"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

// A founder says that it will found a cluster, or that it has. Who is told neither, in the
// moment of founding, founds a second one (N1).
func TestHelloWhileFounding(t *testing.T) {
	n, err := New(Config{Name: "n1", InMemory: true, Listen: "127.0.0.1:1", Advertise: "127.0.0.1:1", Bootstrap: true})
	if err != nil {
		t.Fatal(err)
	}
	defer n.Close(t.Context())
	if err := n.identify(); err != nil {
		t.Fatal(err)
	}
	var founder sync.WaitGroup
	defer founder.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	founder.Go(func() { // that moment, again and again
		for i := 0; ctx.Err() == nil; i++ {
			if err := n.become(func(self *identity.Identity) { self.Cluster = leases.ID{byte(i % 2)} }); err != nil {
				t.Error(err)
				return
			}
		}
	})
	asked, req := &peer{node: n}, &peerv1.HelloRequest{Self: n.introduction()}
	for range 50_000 {
		resp, err := asked.Hello(ctx, req)
		if err != nil {
			t.Fatal(err)
		}
		if has := len(resp.GetCluster()) > 0; has == resp.GetBootstrap() {
			t.Fatalf("got a cluster: %v, founds one: %v; want one of the two", has, resp.GetBootstrap())
		}
	}
}
