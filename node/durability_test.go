package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/state/topicsync"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/stalltest"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/disk/savefile"
	"github.com/coordd/coordd/node/internal/statesync"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// faultyFile is a checkpoint file whose writes can be blocked or failed.
type faultyFile struct {
	statesync.File
	gate stalltest.Gate
	err  atomic.Pointer[error]
}

func (f *faultyFile) Write(owner string, records []savefile.Record, entries ...topicsync.Entry) error {
	f.gate.Wait()
	if err := f.err.Load(); err != nil {
		return *err
	}
	return f.File.Write(owner, records, entries...)
}

func (f *faultyFile) failWrites(err error) {
	f.err.Store(&err)
	f.gate.Open()
}

func jobKey(name string) checkpoints.Key { return checkpoints.Key{Lease: "job", Name: name} }

// readKeys returns the owner and key names of a checkpoint file.
func readKeys(t *testing.T, dir string) (owner string, names []string) {
	t.Helper()
	f, content, err := savefile.Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	all := map[string]bool{}
	for _, r := range content.Records {
		all[r.Key.Name] = true
	}
	return content.Owner, slices.Sorted(maps.Keys(all))
}

// diskCluster has three persistent nodes at two sites. Tests can stall its disks or cut its power.
type diskCluster struct {
	t       *testing.T
	configs []Config
	nodes   []*Node
	files   []*faultyFile
	early   bool // acknowledge writes before they are on disk
	client  *client.Client
}

func newDiskCluster(t *testing.T, early bool) *diskCluster {
	p := &diskCluster{t: t, early: early, nodes: make([]*Node, 3), files: make([]*faultyFile, 3)}
	var addresses []string
	for i, site := range []string{"east", "east", "west"} {
		addresses = append(addresses, ports.Address(t))
		p.configs = append(p.configs, Config{
			Name: fmt.Sprintf("n%d", i+1), Site: site, DataDir: filepath.Join(t.TempDir(), "data"),
			Listen:    addresses[i],
			Bootstrap: true,
		})
	}
	for i := range p.configs {
		p.configs[i].Join = addresses
	}
	t.Cleanup(p.powerOff)
	p.start()
	return p
}

// start starts all nodes, and waits until they grant leases and are synced.
func (p *diskCluster) start() {
	p.t.Helper()
	for i := range p.configs {
		p.startNode(i)
	}
	p.client = client.New(p.nodes[0])
	p.await("leases are granted, and all are synced", func() bool {
		leader := false
		for _, n := range p.nodes {
			s := n.Status()
			leader = leader || s.Serving
			if !s.JobState.Synced || len(s.Members) != 3 ||
				slices.ContainsFunc(s.Members, func(m Member) bool { return !m.Voter }) {
				return false
			}
		}
		return leader
	})
}

func (p *diskCluster) startNode(i int) {
	p.t.Helper()
	n, err := New(p.configs[i])
	if err != nil {
		p.t.Fatal(err)
	}
	n.syncer.SetTestHooks(func(f statesync.File) statesync.File {
		p.files[i] = &faultyFile{File: f}
		return p.files[i]
	}, p.early)
	if err := n.Start(p.t.Context()); err != nil {
		p.t.Fatal(err)
	}
	p.nodes[i] = n
}

func (p *diskCluster) await(what string, is func() bool) {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.t.Context(), 30*time.Second)
	defer cancel()
	for c := clock.System(); !is(); {
		if clock.Wait(ctx, c, c.Now().Add(10*time.Millisecond)) != nil {
			p.t.Fatalf("not within 30 s: %s", what)
		}
	}
}

// powerOff stops all nodes at once, without further writes or replication.
func (p *diskCluster) powerOff() {
	power := errors.New("the power has failed")
	for i, n := range p.nodes {
		if n != nil {
			p.files[i].failWrites(power)
			n.local.fail(power)
		}
	}
	gone, cancel := context.WithCancel(context.Background())
	cancel()
	if p.client != nil {
		_ = p.client.Close(gone)
	}
	for i, n := range p.nodes {
		if n != nil {
			ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
			if err := n.Close(ctx); ctx.Err() != nil {
				p.t.Errorf("%s has not ended: %v", n.cfg.Name, err)
			}
			cancel()
			p.nodes[i] = nil
		}
	}
}

// acquire takes the job's lease.
func (p *diskCluster) acquire() *client.Lease {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.t.Context(), 30*time.Second)
	defer cancel()
	l, err := p.client.Acquire(ctx, "job", client.WithTTL(3*time.Second))
	if err != nil {
		p.t.Fatal(err)
	}
	return l
}

// put saves a checkpoint of the job at a node.
func (p *diskCluster) put(
	at int, held *client.Lease, name string, want peers.Confirmation, within time.Duration,
) error {
	ctx, cancel := context.WithTimeout(p.t.Context(), within)
	defer cancel()
	_, err := p.nodes[at].Checkpoints().Put(ctx, checkpoints.Put{
		Key: jobKey(name), Token: held.Token(), Proof: held.Proof(), Writer: checkpoints.Writer{1}, N: 1,
		Data: []byte("value of " + name),
	}, want)
	return err
}

// hasValue reports whether a complete read on a node finds the checkpoint.
func (p *diskCluster) hasValue(at int, name string) bool {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.t.Context(), 20*time.Second)
	defer cancel()
	f, err := p.nodes[at].Checkpoints().Get(ctx, jobKey(name), checkpoints.ReadRequest{Complete: true})
	if err != nil || !f.Complete {
		p.t.Fatalf("a complete read of %s at %s: got %+v, %v", name, p.configs[at].Name, f, err)
	}
	w := f.View.Winner
	if w == nil || w.Value.Deleted {
		return false
	}
	if string(w.Value.Data) != "value of "+name {
		p.t.Errorf("%s is %q", name, w.Value.Data)
	}
	return true
}

// After a power failure, every member has all confirmed writes, including deletes.
func TestCheckpointsSurvivePowerFailure(t *testing.T) {
	t.Parallel()
	p := newDiskCluster(t, false)
	held := p.acquire()
	var names []string
	for i, want := range []peers.Confirmation{peers.TwoSites, peers.All, peers.Local} {
		for at := range p.nodes {
			name := fmt.Sprintf("k%d-%d", i, at)
			if err := p.put(at, held, name, want, 10*time.Second); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			names = append(names, name)
		}
	}
	gone := names[0]
	if err := p.delete(held, gone); err != nil {
		t.Fatal(err)
	}
	p.powerOff()
	for _, c := range p.configs {
		if owner, _ := readKeys(t, c.DataDir); identity.NameOf(owner) != c.Name {
			t.Errorf("the checkpoint file of %s is owned by %s", c.Name, owner)
		}
	}
	p.start()
	for at := range p.nodes {
		for _, name := range names {
			if got, want := p.hasValue(at, name), name != gone; got != want {
				t.Errorf("%s finds %s: %v, want %v", p.configs[at].Name, name, got, want)
			}
		}
	}
	if err := p.put(1, p.acquire(), "more", peers.TwoSites, 10*time.Second); err != nil {
		t.Errorf("put after restart: %v", err)
	}
}

// delete reads and then deletes a checkpoint.
func (p *diskCluster) delete(held *client.Lease, name string) error {
	ctx, cancel := context.WithTimeout(p.t.Context(), 10*time.Second)
	defer cancel()
	b := p.nodes[0].Checkpoints()
	f, err := b.Get(ctx, jobKey(name), checkpoints.ReadRequest{})
	if err != nil {
		return err
	}
	_, err = b.Put(ctx, checkpoints.Put{
		Key: jobKey(name), Token: held.Token(), Proof: held.Proof(), Writer: checkpoints.Writer{1}, N: f.View.N + 1,
		Delete: true, Context: f.View.Context, Read: held.Token(),
	}, peers.TwoSites)
	return err
}

func TestPublishWaitsForDisks(t *testing.T) {
	t.Parallel()
	p := newDiskCluster(t, false)
	publish := func(want peers.Confirmation) error {
		ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
		defer cancel()
		_, err := p.nodes[0].Topics().Publish(ctx, topics.Publish{Topic: "t"}, want)
		return err
	}
	p.files[2].gate.Close()
	if err := publish(peers.TwoSites); !errors.Is(err, peers.ErrUnconfirmed) &&
		!errors.Is(err, leases.ErrUnknownOutcome) {
		t.Errorf("the other site's disk hangs: got %v, want no confirmation", err)
	}
	p.files[0].gate.Close()
	if err := publish(peers.Local); !errors.Is(err, leases.ErrUnknownOutcome) {
		t.Errorf("the local disk hangs: got %v, want ErrUnknownOutcome", err)
	}
}

// A node with a hung disk confirms nothing, for clients or for peers. With the rule disabled, a
// confirmed write is lost.
func TestNothingIsConfirmedBeforeItIsWritten(t *testing.T) {
	tier.Require(t, tier.Integration)
	t.Parallel()
	for _, c := range []struct {
		name    string
		slow    []int // nodes whose disks hang
		want    peers.Confirmation
		wantErr error
	}{
		{"local disk", []int{0}, peers.Local, leases.ErrUnknownOutcome},
		{"peer disks", []int{1, 2}, peers.TwoSites, peers.ErrUnconfirmed},
		{"all disks", []int{0, 1, 2}, peers.TwoSites, leases.ErrUnknownOutcome},
	} {
		for _, early := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, early %v", c.name, early), func(t *testing.T) {
				t.Parallel()
				p := newDiskCluster(t, early)
				held := p.acquire()
				if err := p.put(0, held, "before", peers.All, 10*time.Second); err != nil {
					t.Fatal(err)
				}
				for _, i := range c.slow {
					p.files[i].gate.Close()
				}
				err := p.put(0, held, "late", c.want, time.Second)
				if early {
					if err != nil {
						t.Errorf("got %v, want a premature confirmation", err)
					}
				} else if !errors.Is(err, c.wantErr) {
					t.Errorf("got %v, want %v", err, c.wantErr)
				}
				if len(c.slow) < 3 {
					return
				}
				p.powerOff()
				p.start()
				if !p.hasValue(2, "before") {
					t.Error("a confirmed checkpoint was lost")
				}
				if p.hasValue(2, "late") {
					t.Error("the blocked write survived, so the fault had no effect")
				}
			})
		}
	}
}

func TestFullDiskStopsNode(t *testing.T) {
	t.Parallel()
	p := newDiskCluster(t, false)
	held := p.acquire()
	full := errors.New("no space left on device")
	p.files[0].failWrites(full)
	if err := p.put(0, held, "k", peers.TwoSites, 5*time.Second); !errors.Is(err, leases.ErrUnknownOutcome) {
		t.Errorf("got %v, want %v", err, leases.ErrUnknownOutcome)
	}
	<-p.nodes[0].Done()
	if err := p.nodes[0].Err(); !errors.Is(err, ErrDiskFailed) || !errors.Is(err, full) {
		t.Errorf("got %v, want %v", err, ErrDiskFailed)
	}
}

func TestNodeWithoutClusterDropsCheckpoints(t *testing.T) {
	t.Parallel()
	data, _ := populatedDir(t)
	if err := errors.Join(os.Remove(filepath.Join(data, identity.LogFile)),
		os.Remove(filepath.Join(data, "identity.json")),
		os.RemoveAll(filepath.Join(data, identity.SnapshotsDir))); err != nil {
		t.Fatal(err)
	}
	n := newNode(t, data)
	if err := errors.Join(n.local.loadIdentity(), n.local.restoreCheckpoints(n.syncer)); err != nil {
		t.Fatal(err)
	}
	inMemory := n.CheckpointStatus().Keys
	shutDown(t, n)
	if _, onDisk := readKeys(t, data); inMemory != 0 || len(onDisk) != 0 {
		t.Errorf("got %d checkpoints in memory and %v on disk, want none", inMemory, onDisk)
	}
}

func TestTwoOfThreeDisksAreReady(t *testing.T) {
	p := newDiskCluster(t, false)
	if err := p.put(0, p.acquire(), "saved", peers.All, 10*time.Second); err != nil {
		t.Fatal(err)
	}
	p.powerOff()
	for _, i := range []int{1, 2} {
		p.startNode(i)
	}
	p.await("both are ready", func() bool {
		return len(p.nodes[1].syncer.InitialUnsynced())+len(p.nodes[2].syncer.InitialUnsynced()) == 0
	})
	if !p.hasValue(1, "saved") || !p.hasValue(2, "saved") {
		t.Error("the checkpoint is missing")
	}
}
