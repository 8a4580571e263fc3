package node

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/disk/boltstore"
	"github.com/coordd/coordd/node/internal/disk/savefile"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// crashRecorder copies the data directory before and after each identity change.
type crashRecorder struct {
	nodehook.IdentityStore
	t      *testing.T
	data   string
	copies []string // data directories
}

func (c *crashRecorder) Save(id identity.Identity) error {
	c.record()
	err := c.IdentityStore.Save(id)
	c.record()
	return err
}

func (c *crashRecorder) record() { c.copies = append(c.copies, copyDir(c.t, c.data, nil)) }

// copyDir copies a data directory and applies change to the copy.
func copyDir(t *testing.T, from string, change func(dir string) error) string {
	t.Helper()
	to := filepath.Join(t.TempDir(), "data")
	err := os.CopyFS(to, os.DirFS(from))
	if err == nil && change != nil {
		err = change(to)
	}
	if err != nil {
		t.Fatal(err)
	}
	return to
}

// populatedDir returns a member's data directory with a log, a snapshot, leases and a checkpoint.
func populatedDir(t *testing.T) (data string, self identity.Identity) {
	t.Helper()
	data = filepath.Join(t.TempDir(), "data")
	n := startSingle(t, data)
	populate(t, n)
	self = n.local.identity()
	shutDown(t, n)
	f, _, err := savefile.Open(data)
	if err != nil {
		t.Fatal(err)
	}
	d := vclock.Dot{Actor: vclock.NewActor(), Counter: 1}
	state := checkpoints.State{}.Write(vclock.Context{}, d,
		checkpoints.Value{Token: 1, Writer: checkpoints.Writer{1}, N: 1, Data: []byte("confirmed")})
	if err := errors.Join(f.Write(self.ServerID(), []savefile.Record{{Key: jobKey("job"), State: state}}),
		f.Close()); err != nil {
		t.Fatal(err)
	}
	return data, self
}

func newNode(t *testing.T, data string) *Node {
	t.Helper()
	n, err := New(Config{Name: "n1", DataDir: data, Listen: "127.0.0.1:0", Bootstrap: true})
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// recordRebootstrap moves a member to another group. It returns the new identity and five copies of
// the data directory: before and after setting Discard, before and after clearing it, and at the
// end.
func recordRebootstrap(t *testing.T, data string, form bool) (next identity.Identity, copies []string) {
	t.Helper()
	n := newNode(t, data)
	if err := errors.Join(n.local.loadIdentity(), n.local.restoreCheckpoints(n.syncer)); err != nil {
		t.Fatal(err)
	}
	c := &crashRecorder{IdentityStore: n.local.identities, t: t, data: data}
	n.local.identities = c
	if err := n.joiner.rebootstrap(n.local.identity().Cluster, leases.NewID(), form); err != nil {
		t.Fatal(err)
	}
	next = n.local.identity()
	shutDown(t, n)
	if len(c.copies) < 4 {
		t.Fatalf("the identity changed %d times, want 2", len(c.copies)/2)
	}
	return next, append(c.copies[:4:4], data)
}

// After a crash at any step, the node has either its old identity and log, or its new identity and
// an empty log. It always keeps its checkpoints and any vote cast under the new identity.
func TestRebootstrapIsCrashSafe(t *testing.T) {
	t.Parallel()
	data, old := populatedDir(t)
	log, snapshots := identity.LogFile, identity.SnapshotsDir
	without := func(names ...string) func(string) error {
		return func(dir string) (err error) {
			for _, name := range names {
				err = errors.Join(err, os.RemoveAll(filepath.Join(dir, name)))
			}
			return err
		}
	}
	holding := func(content string) func(string) error {
		return func(dir string) error {
			return errors.Join(without(snapshots)(dir), os.WriteFile(filepath.Join(dir, log), []byte(content), 0o600))
		}
	}
	voted := func(dir string) error {
		s, err := boltstore.Open(dir)
		if err != nil {
			return err
		}
		return errors.Join(s.Stable.SetUint64([]byte("CurrentTerm"), 7), s.Close())
	}
	for form, what := range map[bool]string{false: "joins", true: "forms"} {
		next, copies := recordRebootstrap(t, copyDir(t, data, nil), form)
		for _, crash := range []struct {
			name   string
			after  int // index of the directory copy
			change func(dir string) error
			old    bool
			term   uint64 // minimum term after the restart
		}{
			{"nothing was done", 0, nil, true, 0},
			{"the identity is saved", 1, nil, false, 0},
			{"the snapshots are gone", 1, without(snapshots), false, 0},
			{"the log is gone", 1, without(log), false, 0},
			{"both are gone", 1, without(snapshots, log), false, 0},
			{"the new log is empty", 1, holding(""), false, 0},
			{"the new log is truncated", 1, holding("half of a page"), false, 0},
			{"the new log exists", 2, nil, false, 0},
			{"Discard is cleared", 3, nil, false, 0},
			{"it has voted", 4, voted, false, 7},
		} {
			t.Run(what+", "+crash.name, func(t *testing.T) {
				want := next
				if crash.old {
					want = old
				}
				checkRestart(t, copyDir(t, copies[crash.after], crash.change), want, crash.old, crash.term)
			})
		}
	}
}

// checkRestart starts a node and checks its identity and data.
func checkRestart(t *testing.T, data string, want identity.Identity, old bool, term uint64) {
	t.Helper()
	n := newNode(t, data)
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	defer shutDown(t, n)
	got := n.local.identity()
	if got.ServerID() != want.ServerID() || got.Cluster != want.Cluster || got.Group != want.Group {
		t.Errorf("got %s in cluster %v and group %v, want %s, %v and %v", got.ServerID(), got.Cluster, got.Group,
			want.ServerID(), want.Cluster, want.Group)
	}
	if keys := n.CheckpointStatus().Keys; keys != 1 {
		t.Errorf("got %d checkpoints, want 1", keys)
	}
	g := n.local.raftGroup()
	if g == nil {
		t.Fatal("the node has no Raft group")
	}
	var held int
	n.fsm.View(func(t *table.Table) { held = t.Len() })
	if (held > 0) != old {
		t.Errorf("got %d leases, want the old log: %v", held, old)
	}
	if now := g.Raft.CurrentTerm(); now < term {
		t.Errorf("got term %d, want at least %d", now, term)
	}
	if !old && got.Discard {
		t.Error("Discard is still set")
	}
}
