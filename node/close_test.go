package node_test

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/goleak"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// blockingStore blocks its first read until the test releases it.
type blockingStore struct {
	*raft.InmemStore
	once    sync.Once
	reached chan struct{}
	release chan struct{}
}

func (s *blockingStore) GetUint64(key []byte) (uint64, error) {
	s.once.Do(func() { close(s.reached); <-s.release })
	return s.InmemStore.GetUint64(key)
}

// Closing a node during bootstrap must stop Raft, which would otherwise keep voting.
func TestCloseWhileTheGroupStarts(t *testing.T) {
	before := goleak.IgnoreCurrent()
	store := &blockingStore{
		InmemStore: raft.NewInmemStore(), reached: make(chan struct{}), release: make(chan struct{}),
	}
	cfg := node.Config{
		Name: "n1", Listen: "127.0.0.1:0", Bootstrap: true, ElectionTimeout: node.MinElectionTimeout, Log: testLog(t),
	}
	nodehook.Set(&cfg,
		nodehook.Hooks{
			Storage: &nodehook.Storage{
				Logs: store, Stable: store, Snapshots: raft.NewInmemSnapshotStore(), Identity: identity.NewMemory(),
			},
		})
	n, err := node.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	<-store.reached
	closed := make(chan error)
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		closed <- n.Close(ctx)
	}()
	eventually(t, "the node is being closed", func() bool {
		_, err := n.Open(t.Context(), leases.NewID(), "", nil)
		return errors.Is(err, leases.ErrClosed)
	})
	close(store.release)
	if err := <-closed; err != nil {
		t.Errorf("close: %v", err)
	}
	if err := goleak.Find(before); err != nil {
		t.Error(err)
	}
}

func TestClosedNodeFailsClientImmediately(t *testing.T) {
	t.Parallel()
	n := start(t, node.Config{Name: "n1", InMemory: true, Listen: ports.Address(t), Bootstrap: true})
	serving(t, []*node.Node{n})
	stop(t, n)
	c := client.New(n)
	defer c.Close(t.Context())
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	if _, err := c.Acquire(ctx, "job"); !errors.Is(err, leases.ErrClosed) || ctx.Err() != nil {
		t.Errorf("got %v, want %v at once", err, leases.ErrClosed)
	}
}
