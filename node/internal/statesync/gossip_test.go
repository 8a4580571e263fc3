package statesync

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/gossip"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/transport/server"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// waitFor waits for a condition in real time.
func waitFor(t *testing.T, what string, condition func() bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	for c := clock.System(); !condition(); {
		if err := clock.Wait(ctx, c, c.Now().Add(10*time.Millisecond)); err != nil {
			t.Fatalf("not in 60 s: %s", what)
		}
	}
}

// putAndDrop saves a checkpoint and discards the resulting messages.
func putAndDrop(t *testing.T, s *Syncer, key string) {
	t.Helper()
	others := s.links.connected()
	s.links.update(func() {
		p := checkpoints.Put{Key: checkpoints.Key{Lease: "job", Name: key}, Token: tokens.New(1, 1), Writer: checkpoints.Writer{1}, N: 1, Data: []byte("state")}
		s.checkpoints.Put(p, 0, peers.Local, func(_ peers.Receipt, err error) {
			if err != nil {
				t.Error(err)
			}
		})
		for _, id := range others {
			for more := true; more; {
				_, more = s.checkpoints.Next(id)
			}
		}
	})
}

// runSyncer runs a Syncer on loopback until the test ends.
func runSyncer(t *testing.T, n *fakeNode) *Syncer {
	t.Helper()
	s := newSyncer(t, n)
	listener, err := transport.TCP().Listen(t.Context(), n.addresses[n.name+".1"])
	must(t, err)
	srv := server.New(server.Config{
		Listener: listener, Peer: &streamPeer{links: s.links},
		AcceptRaft: func(mux.Hello) error { return errors.New("no Raft") },
	})
	srv.Start()
	var running sync.WaitGroup
	s.Run(&running)
	t.Cleanup(func() {
		must(t, errors.Join(s.Close(context.Background()), srv.Close(context.Background())))
		running.Wait()
	})
	waitFor(t, "gossip starts", func() bool { return s.GossipAddress() != "" })
	return s
}

func TestHashMismatchTriggersSync(t *testing.T) {
	before := goleak.IgnoreCurrent()
	// An in-flight memberlist probe ends only when its timer fires.
	t.Cleanup(func() { waitFor(t, "all goroutines stop", func() bool { return goleak.Find(before) == nil }) })
	addresses := map[string]string{"n1.1": ports.Address(t), "n2.1": ports.Address(t)}
	a := runSyncer(t, &fakeNode{name: "n1", addresses: addresses})
	b := runSyncer(t, &fakeNode{name: "n2", addresses: addresses, seeds: []string{a.GossipAddress()}})
	waitFor(t, "both are connected", func() bool { return a.Status().Connected == 1 && len(a.GossipMembers()) == 2 })
	// Repeat, because a periodic sync sometimes comes first.
	for i := 0; a.Status().Gossip.Hints+b.Status().Gossip.Hints == 0; i++ {
		if i == 10 {
			t.Fatal("gossip triggered no sync for 10 dropped checkpoints")
		}
		putAndDrop(t, a, fmt.Sprint("k", i))
		waitFor(t, "both have the checkpoint", func() bool { return a.hash() != 0 && a.hash() == b.hash() })
	}
}

func TestGossipIgnoresNonMembers(t *testing.T) {
	n := &fakeNode{name: "n1"}
	g := newSyncer(t, n).gossip
	g.members = []gossip.Hint{
		{Name: "n2", ServerID: "n2.1", Address: "10.0.0.2:2"},
		{Name: "n4", ServerID: "n4.1", Address: "10.0.0.4:4"}, // not a member
		{Name: "n5", ServerID: "n2.1", Address: "10.0.0.5:5"}, // another member's ID
	}
	g.processHints(1, n.Members())
	if want := []identity.Member{{ServerID: "n2.1", Address: "10.0.0.2:2"}}; !slices.Equal(n.hints, want) {
		t.Errorf("got hints %v, want %v", n.hints, want)
	}
}
