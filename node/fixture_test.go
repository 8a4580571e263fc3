package node

import (
	"bytes"
	"context"
	"flag"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

var writeFixture = flag.Bool("write-fixture", false, "create testdata/0.1.0 if it is missing")

// fixture is a single-node data directory from release 0.1.0, with a snapshot and later log
// entries. Later releases must be able to read it.
const fixture = "testdata/0.1.0"

// startSingle starts a single-node cluster and waits until it serves.
func startSingle(t *testing.T, data string) *Node {
	t.Helper()
	n, err := New(Config{Name: "n1", DataDir: data, Listen: "127.0.0.1:0", Bootstrap: true, FirstEpoch: 3})
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	for c := n.clock; !n.Status().Serving || n.watches.context() == nil; {
		if err := clock.Wait(ctx, c, c.Now().Add(5*time.Millisecond)); err != nil {
			t.Fatalf("the node does not serve: %v", err)
		}
	}
	return n
}

func shutDown(t *testing.T, n *Node) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	if err := n.Close(ctx); err != nil {
		t.Fatal(err)
	}
}

func encodedTable(t *testing.T, n *Node) []byte {
	t.Helper()
	var b bytes.Buffer
	n.fsm.View(func(t *table.Table) { _, _ = t.Snapshot().WriteTo(&b) })
	return b.Bytes()
}

// populate acquires and releases leases before and after a snapshot.
func populate(t *testing.T, n *Node) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	c := client.New(n, client.WithOwner(leases.Owner{Label: "fixture", Site: "aws", Host: "host", PID: 7}))
	take := func(name string) *client.Lease {
		l, err := c.Acquire(ctx, name, client.WithTTL(leases.MaxTTL), client.WithAttributes([]byte("of "+name)))
		if err != nil {
			t.Fatal(err)
		}
		return l
	}
	release := func(l *client.Lease) {
		if err := l.Release(ctx); err != nil {
			t.Fatal(err)
		}
	}
	take("kept")
	take("kept too")
	release(take("released"))
	if err := n.local.group.Raft.Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
	take("after the snapshot")
	release(take("released"))
	gone, cancel := context.WithCancel(ctx)
	cancel()
	_ = c.Close(gone) // its leases stay in the table
}

func TestRestartRestoresTheTable(t *testing.T) {
	t.Parallel()
	data := filepath.Join(t.TempDir(), "data")
	n := startSingle(t, data)
	populate(t, n)
	before := encodedTable(t, n)
	shutDown(t, n)
	snapshots, err := filepath.Glob(filepath.Join(data, "snapshots", "*"))
	if err != nil || len(snapshots) != 1 {
		t.Fatalf("snapshots: got %v, %v, want one", snapshots, err)
	}
	n = startSingle(t, data)
	defer shutDown(t, n)
	if after := encodedTable(t, n); !bytes.Equal(after, before) {
		t.Errorf("the table after a restart differs:\n got %x\nwant %x", after, before)
	}
}

func TestFixtureIsRead(t *testing.T) {
	t.Parallel()
	if _, err := os.Stat(fixture); os.IsNotExist(err) && *writeFixture {
		data := filepath.Join(t.TempDir(), "data")
		n := startSingle(t, data)
		populate(t, n)
		want := encodedTable(t, n)
		shutDown(t, n)
		if err := os.Remove(filepath.Join(data, AdminSocketName)); err != nil && !os.IsNotExist(err) {
			t.Fatal(err)
		}
		if err := os.CopyFS(fixture, os.DirFS(data)); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(fixture, "table"), want, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(filepath.Join(fixture, "table"))
	if err != nil {
		t.Fatal(err)
	}
	data := filepath.Join(t.TempDir(), "data")
	if err := os.CopyFS(data, os.DirFS(fixture)); err != nil {
		t.Fatal(err)
	}
	n := startSingle(t, data)
	defer shutDown(t, n)
	got := encodedTable(t, n)
	if bytes.Equal(got, want) {
		return
	}
	// A later release may encode the table differently, so compare after re-encoding.
	old, err := table.Read(rules.Set{}, bytes.NewReader(want))
	if err != nil {
		t.Fatal(err)
	}
	var again bytes.Buffer
	if _, err := old.Snapshot().WriteTo(io.Writer(&again)); err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(got, again.Bytes()) {
		t.Errorf("the 0.1.0 data restores to a different table:\n got %x\nwant %x", got, again.Bytes())
	}
}
