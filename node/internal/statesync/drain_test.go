package statesync

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// threeMembers is a member of the cluster of a, b and c.
type threeMembers struct{ *fakeNode }

func (threeMembers) Members() []peers.Member {
	return []peers.Member{{ID: "a.1", Name: "a"}, {ID: "b.1", Name: "b"}, {ID: "c.1", Name: "c"}}
}

func (threeMembers) AddressOf(id string) string { return hostOf(id) + ":7420" }

func startEphemeral(t *testing.T, f *memnet.Fabric, name string) *Syncer {
	n := &fakeNode{name: name}
	cfg := testConfig(t, n)
	cfg.Ephemeral = true
	cfg.Membership = threeMembers{n}
	cfg.Network = f.Host(name)
	cfg.Clock = clock.NewRuntime()
	cfg.Gossip = nil
	cfg.MaxTopics, cfg.MaxTopicBytes = 1, 1<<30
	s := New(t.Context(), cfg)

	listener, err := cfg.Network.Listen(t.Context(), name+":7420")
	must(t, err)
	srv := server.New(server.Config{
		Listener: listener, Peer: &streamPeer{links: s.links},
		AcceptRaft: func(mux.Hello) error { return errors.ErrUnsupported },
	})
	srv.Start()

	var running sync.WaitGroup
	s.Run(&running)
	t.Cleanup(func() {
		_ = s.Close(context.Background())
		_ = srv.Close(context.Background())
		running.Wait()
	})
	return s
}

func TestEphemeralMemberDrainsToSlowPeer(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		a, _, c := startEphemeral(t, f, "a"), startEphemeral(t, f, "b"), startEphemeral(t, f, "c")
		eventually(t, time.Minute, "a is synced", a.Synced)
		f.Delay("a", "c", 400*time.Millisecond, 0)
		f.Delay("b", "c", 400*time.Millisecond, 0)

		put := checkpoints.Put{Key: jobKey("k"), Token: 1, Writer: checkpoints.Writer{1}, N: 1}
		_, err := a.Checkpoints().Put(t.Context(), put, peers.TwoSites)
		must(t, err)
		_, err = a.Topics().Publish(t.Context(), topics.Publish{Topic: "t"}, peers.TwoSites)
		must(t, err)

		a.Drain(t.Context())
		if got := c.Status(); got.Checkpoints.Keys != 1 || got.Messages != 1 {
			t.Errorf("c has %d checkpoints and %d messages, want one of each", got.Checkpoints.Keys, got.Messages)
		}
	})
}

func TestEphemeralMemberWaitsBrieflyForDeadPeer(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		a, _, _ := startEphemeral(t, f, "a"), startEphemeral(t, f, "b"), startEphemeral(t, f, "c")
		time.Sleep(10 * time.Second)
		f.Crash("c")

		start := time.Now()
		a.Drain(t.Context())
		if got := time.Since(start); got < reconnectTimeout || got > reconnectTimeout+tickInterval {
			t.Errorf("Drain took %v, want about %v", got, reconnectTimeout)
		}
	})
}
