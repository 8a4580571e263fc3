package node

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
)

// blockingSnapshots blocks Create until the test releases it.
type blockingSnapshots struct {
	raft.SnapshotStore
	reached, release chan struct{}
}

func (s *blockingSnapshots) Create(
	version raft.SnapshotVersion, index, term uint64, configuration raft.Configuration, configurationIndex uint64,
	trans raft.Transport,
) (raft.SnapshotSink, error) {
	close(s.reached)
	<-s.release
	return s.SnapshotStore.Create(version, index, term, configuration, configurationIndex, trans)
}

// Raft panics if its log is closed while it is still running.
func TestFailedNodeClosesStorageAfterRaft(t *testing.T) {
	t.Parallel()
	store := raft.NewInmemStore()
	snapshots := &blockingSnapshots{raft.NewInmemSnapshotStore(), make(chan struct{}), make(chan struct{})}
	n, err := New(Config{
		Name: "n1", InMemory: true, Listen: ports.Address(t), Bootstrap: true,
		hooks: nodehook.Hooks{
			Storage: &nodehook.Storage{
				Logs: store, Stable: store, Snapshots: snapshots, Identity: identity.NewMemory(),
			},
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	for c := clock.System(); !n.Status().Serving; {
		if clock.Wait(ctx, c, c.Now().Add(10*time.Millisecond)) != nil {
			t.Fatal("the node does not serve")
		}
	}
	g := n.local.raftGroup()
	g.Raft.Snapshot() // blocks Raft's shutdown
	select {
	case <-snapshots.reached:
	case <-ctx.Done():
		t.Fatal("no snapshot started")
	}
	n.local.fail(errors.New("injected failure"))
	short, stop := context.WithTimeout(ctx, 500*time.Millisecond)
	defer stop()
	if err := n.Close(short); err == nil || !strings.Contains(err.Error(), "waiting for Raft to shut down") {
		t.Errorf("got %v, want a Raft shutdown timeout", err)
	}
	close(snapshots.release)
	if err := g.Close(ctx); err != nil {
		t.Errorf("second close: %v", err)
	}
	if err := await.Group(ctx, &n.loops, "background tasks"); err != nil {
		t.Error(err)
	}
}
