package node

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/node/internal/boltstore"
	"github.com/coordd/coordd/node/internal/savefile"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// cuts keeps what a power cut before and after each change of the identity would leave of
// a data folder.
type cuts struct {
	nodehook.IdentityStore
	t    *testing.T
	data string
	left []string // data folders
}

func (c *cuts) Save(id identity.Identity) error {
	c.cut()
	err := c.IdentityStore.Save(id)
	c.cut()
	return err
}

func (c *cuts) cut() { c.left = append(c.left, copied(c.t, c.data, nil)) }

// copied copies a data folder, and changes the copy.
func copied(t *testing.T, from string, change func(dir string) error) string {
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

// former is the data folder of a member: a log, a snapshot, leases, and one checkpoint.
func former(t *testing.T) (data string, self identity.Identity) {
	t.Helper()
	data = filepath.Join(t.TempDir(), "data")
	n := alone(t, data)
	fill(t, n)
	self = n.who()
	shutDown(t, n)
	f, _, err := savefile.Open(data)
	if err != nil {
		t.Fatal(err)
	}
	d := vclock.Dot{Actor: vclock.NewActor(), Counter: 1}
	state := checkpoints.State{}.Write(vclock.Context{}, d, checkpoints.Value{Token: 1, Writer: checkpoints.Writer{1}, N: 1, Data: []byte("confirmed")})
	if err := errors.Join(f.Write(self.ServerID(), []savefile.Record{{Key: savedAs("job"), State: state}}), f.Close()); err != nil {
		t.Fatal(err)
	}
	return data, self
}

// life is a node over a data folder, which founds no cluster.
func life(t *testing.T, data string) *Node {
	t.Helper()
	n, err := New(Config{Name: "n1", DataDir: data, Listen: "127.0.0.1:0", Bootstrap: true, ElectionTimeout: 500 * time.Millisecond})
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// regrouped lets a member pass to another group, and returns who it is then, and what cuts
// would leave: before and after the identity is changed, before and after it says that
// the log was discarded, and at the end.
func regrouped(t *testing.T, data string, form bool) (next identity.Identity, left []string) {
	t.Helper()
	n := life(t, data)
	if err := errors.Join(n.identify(), n.shared.restore()); err != nil {
		t.Fatal(err)
	}
	n.arbitration = newArbitration(n)
	c := &cuts{IdentityStore: n.folder, t: t, data: data}
	n.folder = c
	if err := n.regroup(n.who().Cluster, leases.NewID(), form); err != nil {
		t.Fatal(err)
	}
	next = n.who()
	shutDown(t, n)
	if len(c.left) < 4 {
		t.Fatalf("the identity was changed %d times, want two: to discard the log, and once that is done", len(c.left)/2)
	}
	return next, append(c.left[:4:4], data)
}

// The power is cut between any two steps of a node that passes to another group. Started
// again it is who it was, with its log, or who it is to be, with an empty one, and has
// its checkpoints in any case; and what it has promised as the new one it keeps.
func TestPowerCutWhileRegrouping(t *testing.T) {
	data, old := former(t)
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
		s, err := boltstore.Open(dir, hclog.NewNullLogger())
		if err != nil {
			return err
		}
		return errors.Join(s.Stable.SetUint64([]byte("CurrentTerm"), 7), s.Close())
	}
	for form, what := range map[bool]string{false: "joins", true: "forms"} {
		next, left := regrouped(t, copied(t, data, nil), form)
		for _, cut := range []struct {
			name   string
			after  int // an element of left
			change func(dir string) error
			old    bool
			term   uint64 // that it has promised to be in
		}{
			{"nothing was done", 0, nil, true, 0},
			{"the identity is saved", 1, nil, false, 0},
			{"the snapshots are gone", 1, without(snapshots), false, 0},
			{"the log is gone", 1, without(log), false, 0},
			{"both are gone", 1, without(snapshots, log), false, 0},
			{"the new log is empty", 1, holding(""), false, 0},
			{"the new log is cut off", 1, holding("half of a page"), false, 0},
			{"the new log is there", 2, nil, false, 0},
			{"the identity says so", 3, nil, false, 0},
			{"it has voted", 4, voted, false, 7},
		} {
			t.Run(what+", "+cut.name, func(t *testing.T) {
				want := next
				if cut.old {
					want = old
				}
				wakes(t, copied(t, left[cut.after], cut.change), want, cut.old, cut.term)
			})
		}
	}
}

// wakes starts a node over a data folder, and checks who it is and what it knows.
func wakes(t *testing.T, data string, want identity.Identity, old bool, term uint64) {
	t.Helper()
	n := life(t, data)
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	defer shutDown(t, n)
	got := n.who()
	if got.ServerID() != want.ServerID() || got.Cluster != want.Cluster || got.Group != want.Group {
		t.Errorf("it is %s of cluster %v and group %v, want %s, %v and %v", got.ServerID(), got.Cluster, got.Group, want.ServerID(), want.Cluster, want.Group)
	}
	if keys := n.CheckpointStatus().Keys; keys != 1 {
		t.Errorf("it has %d checkpoints, want the one that was confirmed", keys)
	}
	g := n.member()
	if g == nil {
		t.Fatal("it takes part in no group")
	}
	var held int
	n.fsm.View(func(t *table.Table) { held = t.Len() })
	if (held > 0) != old {
		t.Errorf("it has %d leases of the former group's log: its own is that one %v", held, old)
	}
	if now := g.raft.CurrentTerm(); now < term {
		t.Errorf("it is in term %d, and was in %d", now, term)
	}
	if !old && got.Discard {
		t.Error("its log is to be discarded at the next start")
	}
}
