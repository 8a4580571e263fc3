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
	"github.com/coordd/coordd/leases/clock"
)

// heldSnapshots is a store whose snapshots begin when the test says so.
type heldSnapshots struct {
	raft.SnapshotStore
	reached, release chan struct{}
}

func (s *heldSnapshots) Create(version raft.SnapshotVersion, index, term uint64, configuration raft.Configuration, configurationIndex uint64, trans raft.Transport) (raft.SnapshotSink, error) {
	close(s.reached)
	<-s.release
	return s.SnapshotStore.Create(version, index, term, configuration, configurationIndex, trans)
}

// A node that has died closes its storage only after Raft has ended, which would panic
// over a log that is closed under it.
func TestDeadNodeWaitsForRaft(t *testing.T) {
	store := raft.NewInmemStore()
	snapshots := &heldSnapshots{raft.NewInmemSnapshotStore(), make(chan struct{}), make(chan struct{})}
	n, err := New(Config{
		Name: "n1", InMemory: true, Listen: unused(t), Bootstrap: true, ElectionTimeout: 300 * time.Millisecond,
		hooks: nodehook.Hooks{Storage: &nodehook.Storage{Logs: store, Stable: store, Snapshots: snapshots, Identity: identity.NewMemory()}},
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
	g := n.member()
	g.raft.Snapshot() // Raft does not end while one is being begun
	select {
	case <-snapshots.reached:
	case <-ctx.Done():
		t.Fatal("no snapshot is begun")
	}
	n.die(errors.New("the test says so"))
	short, stop := context.WithTimeout(ctx, 500*time.Millisecond)
	defer stop()
	if err := n.Close(short); err == nil || !strings.Contains(err.Error(), "the Raft group was not left in time") {
		t.Errorf("got %v, want that Raft has not ended yet", err)
	}
	close(snapshots.release)
	if err := g.close(ctx); err != nil {
		t.Errorf("got %v, want that Raft has ended", err)
	}
	if err := wait(ctx, &n.loops, "the node's loops"); err != nil {
		t.Error(err)
	}
}
