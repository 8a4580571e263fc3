package node_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/nodehook"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/stalltest"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

// The node acknowledges nothing, even after the write completes. Close returns while the write
// hangs.
func TestStalledDiskStopsNode(t *testing.T) {
	t.Parallel()
	gate := &stalltest.Gate{}
	store := raft.NewInmemStore()
	const electionTimeout = 500 * time.Millisecond
	cfg := node.Config{
		Name: "n1", InMemory: true, Listen: ports.Address(t), Bootstrap: true, ElectionTimeout: electionTimeout,
		Log: testLog(t),
	}
	nodehook.Set(&cfg, nodehook.Hooks{Storage: &nodehook.Storage{
		Logs: gate.Logs(store), Stable: gate.Stable(store), Snapshots: raft.NewInmemSnapshotStore(),
		Identity: identity.NewMemory(),
	}})
	n, err := node.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	serving(t, []*node.Node{n})
	c := client.New(n)
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()

	gate.Close()
	result := make(chan error, 1)
	brief, cancel := context.WithTimeout(ctx, 8*electionTimeout)
	defer cancel()
	go func() {
		_, err := c.Acquire(brief, "job")
		result <- err
	}()
	select {
	case <-n.Done():
	case <-ctx.Done():
		t.Fatal("the node kept running with a hung disk")
	}
	if !errors.Is(n.Err(), node.ErrDiskStalled) {
		t.Errorf("got %v, want %v", n.Err(), node.ErrDiskStalled)
	}
	if gate.Blocked() == 0 {
		t.Error("no write was blocked")
	}
	closing, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	if err := n.Close(closing); closing.Err() != nil {
		t.Errorf("Close did not return while the write hangs: %v", err)
	}
	gate.Open() // the late write completes
	if err := <-result; err == nil || errors.Is(err, leases.ErrHeld) {
		t.Errorf("acquire: got %v, want an indeterminate error", err)
	}
	gone, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	_ = c.Close(gone)
}

func TestConfirmRequiresMatchingIDAndTerm(t *testing.T) {
	t.Parallel()
	n := start(t, node.Config{Name: "n1", InMemory: true, Listen: ports.Address(t), Bootstrap: true})
	serving(t, []*node.Node{n})
	conn, err := transport.NewClientConn(n.Address(), nil, transport.TCP())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	s := n.Status()
	self, cluster, other := s.Members[0].ServerID, s.Cluster, leases.NewID()
	for _, c := range []struct {
		what string
		req  *peerv1.ConfirmRequest
		want bool
	}{
		{
			"matching ID and term", &peerv1.ConfirmRequest{
				Cluster: cluster[:], ServerId: self, Term: s.Term, Nonce: 7,
			}, true,
		},
		{
			"an earlier term", &peerv1.ConfirmRequest{Cluster: cluster[:], ServerId: self, Term: s.Term - 1, Nonce: 7},
			false,
		},
		{
			"a later term", &peerv1.ConfirmRequest{Cluster: cluster[:], ServerId: self, Term: s.Term + 1, Nonce: 7},
			false,
		},
		{
			"its predecessor", &peerv1.ConfirmRequest{
				Cluster: cluster[:], ServerId: "n1.0123456789abcdef", Term: s.Term, Nonce: 7,
			}, false,
		},
		{"another cluster", &peerv1.ConfirmRequest{Cluster: other[:], ServerId: self, Term: s.Term, Nonce: 7}, false},
	} {
		resp, err := peerv1.NewPeerClient(conn).Confirm(t.Context(), c.req)
		if err != nil || resp.GetConfirmed() != c.want || resp.GetNonce() != 7 {
			t.Errorf("%s: got %v, %v, want %v", c.what, resp, err, c.want)
		}
	}
}
