package node

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/savefile"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// powered is three nodes with data folders, two of them at one site, whose disks can be made
// slow, and which all end at once when the power fails.
type powered struct {
	t       *testing.T
	configs []Config
	nodes   []*Node
	files   []*slowFile
	early   bool // they say that something is stored before it is
	client  *client.Client
}

func newPowered(t *testing.T, early bool) *powered {
	p := &powered{t: t, early: early, nodes: make([]*Node, 3), files: make([]*slowFile, 3)}
	var addresses []string
	for i, site := range []string{"east", "east", "west"} {
		addresses = append(addresses, unused(t))
		p.configs = append(p.configs, Config{
			Name: fmt.Sprintf("n%d", i+1), Site: site, DataDir: filepath.Join(t.TempDir(), "data"), Listen: addresses[i],
			Bootstrap: true, ElectionTimeout: 300 * time.Millisecond,
		})
	}
	for i := range p.configs {
		p.configs[i].Join = addresses
	}
	t.Cleanup(p.fail)
	p.start()
	return p
}

// unused is an address on loopback, below the ports that the system gives out by itself.
func unused(t *testing.T) string {
	t.Helper()
	for range 100 {
		address := fmt.Sprintf("127.0.0.1:%d", 10000+rand.IntN(20000))
		if l, err := net.Listen("tcp", address); err == nil {
			l.Close()
			return address
		}
	}
	t.Fatal("no free port found")
	return ""
}

// start starts all nodes, and waits until they grant leases and are synced.
func (p *powered) start() {
	p.t.Helper()
	for i, c := range p.configs {
		n, err := New(c)
		if err != nil {
			p.t.Fatal(err)
		}
		n.shared.flusher.early = p.early
		n.shared.flusher.before = func(f saveFile) saveFile {
			p.files[i] = newSlowFile(f)
			return p.files[i]
		}
		if err := n.Start(p.t.Context()); err != nil {
			p.t.Fatal(err)
		}
		p.nodes[i] = n
	}
	p.client = client.New(p.nodes[0])
	p.await("leases are granted, and all are synced", func() bool {
		leader := false
		for _, n := range p.nodes {
			s := n.Status()
			leader = leader || s.Serving
			if !s.StateSync.Synced || len(s.Members) != 3 || slices.ContainsFunc(s.Members, func(m Member) bool { return !m.Voter }) {
				return false
			}
		}
		return leader
	})
}

func (p *powered) await(what string, is func() bool) {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.t.Context(), 30*time.Second)
	defer cancel()
	for c := clock.System(); !is(); {
		if clock.Wait(ctx, c, c.Now().Add(10*time.Millisecond)) != nil {
			p.t.Fatalf("not within 30 s: %s", what)
		}
	}
}

// fail ends all nodes at once: nothing is written any more, and nobody hands anything on.
func (p *powered) fail() {
	power := errors.New("the power has failed")
	for i, n := range p.nodes {
		if n != nil {
			p.files[i].open(power)
			n.die(power)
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
func (p *powered) acquire() tokens.Token {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.t.Context(), 30*time.Second)
	defer cancel()
	l, err := p.client.Acquire(ctx, "job", client.WithTTL(3*time.Second))
	if err != nil {
		p.t.Fatal(err)
	}
	return l.Token()
}

// put saves a checkpoint of the job at a node.
func (p *powered) put(at int, token tokens.Token, name string, want peers.Confirmation, within time.Duration) error {
	ctx, cancel := context.WithTimeout(p.t.Context(), within)
	defer cancel()
	_, err := p.nodes[at].Checkpoints().Put(ctx, checkpoints.Put{
		Key: savedAs(name), Token: token, Writer: checkpoints.Writer{1}, N: 1, Data: []byte("value of " + name),
	}, want)
	return err
}

// finds reads completely at a node, and reports whether a value is there.
func (p *powered) finds(at int, name string) bool {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.t.Context(), 20*time.Second)
	defer cancel()
	f, err := p.nodes[at].Checkpoints().Get(ctx, savedAs(name), checkpoints.ReadRequest{Complete: true})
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

// All members end at once: what was confirmed is there when they are back, at each of them,
// and what was deleted does not come back.
func TestBlackout(t *testing.T) {
	p := newPowered(t, false)
	token := p.acquire()
	var names []string
	for i, want := range []peers.Confirmation{peers.TwoSites, peers.All, peers.Local} {
		for at := range p.nodes {
			name := fmt.Sprintf("k%d-%d", i, at)
			if err := p.put(at, token, name, want, 10*time.Second); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			names = append(names, name)
		}
	}
	gone := names[0]
	if err := p.delete(token, gone); err != nil {
		t.Fatal(err)
	}
	p.fail()
	for _, c := range p.configs {
		if owner, _ := keysOf(t, c.DataDir); identity.NameOf(owner) != c.Name {
			t.Errorf("the checkpoints of %s are of %s", c.Name, owner)
		}
	}
	p.start()
	for at := range p.nodes {
		for _, name := range names {
			if got, want := p.finds(at, name), name != gone; got != want {
				t.Errorf("%s finds %s: %v, want %v", p.configs[at].Name, name, got, want)
			}
		}
	}
	if err := p.put(1, p.acquire(), "more", peers.TwoSites, 10*time.Second); err != nil {
		t.Errorf("after that: %v", err)
	}
}

// delete deletes a checkpoint, as one that has read it.
func (p *powered) delete(token tokens.Token, name string) error {
	ctx, cancel := context.WithTimeout(p.t.Context(), 10*time.Second)
	defer cancel()
	b := p.nodes[0].Checkpoints()
	f, err := b.Get(ctx, savedAs(name), checkpoints.ReadRequest{})
	if err != nil {
		return err
	}
	_, err = b.Put(ctx, checkpoints.Put{
		Key: savedAs(name), Token: token, Writer: checkpoints.Writer{1}, N: f.View.N + 1, Delete: true, Context: f.View.Context, Read: token,
	}, peers.TwoSites)
	return err
}

// A disk that hangs confirms nothing: not for the client that asks there, and not for
// another member. Without that rule what was confirmed is gone.
func TestNothingIsConfirmedBeforeItIsWritten(t *testing.T) {
	for _, c := range []struct {
		name  string
		slow  []int // nodes whose disks hang
		want  peers.Confirmation
		short error // how it ends
	}{
		{"the own disk", []int{0}, peers.Local, leases.ErrUnknownOutcome},
		{"the disks of all others", []int{1, 2}, peers.TwoSites, peers.ErrUnconfirmed},
		{"all disks", []int{0, 1, 2}, peers.TwoSites, leases.ErrUnknownOutcome},
	} {
		for _, early := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, early %v", c.name, early), func(t *testing.T) {
				p := newPowered(t, early)
				token := p.acquire()
				if err := p.put(0, token, "before", peers.All, 10*time.Second); err != nil {
					t.Fatal(err)
				}
				for _, i := range c.slow {
					p.files[i].shut()
				}
				err := p.put(0, token, "late", c.want, time.Second)
				if early {
					if err != nil {
						t.Errorf("got %v, want that it is confirmed all the same", err)
					}
				} else if !errors.Is(err, c.short) {
					t.Errorf("got %v, want %v", err, c.short)
				}
				if len(c.slow) < 3 {
					return
				}
				p.fail()
				p.start()
				if !p.finds(2, "before") {
					t.Error("what was confirmed is gone")
				}
				if p.finds(2, "late") {
					t.Error("what was never written is there: the test shows nothing")
				}
			})
		}
	}
}

// A disk that is full ends the node, and its clients are told that nobody knows.
func TestFullDiskEndsTheNode(t *testing.T) {
	p := newPowered(t, false)
	token := p.acquire()
	full := errors.New("no space left on device")
	p.files[0].open(full)
	if err := p.put(0, token, "k", peers.TwoSites, 5*time.Second); !errors.Is(err, leases.ErrUnknownOutcome) {
		t.Errorf("got %v, want %v", err, leases.ErrUnknownOutcome)
	}
	<-p.nodes[0].Done()
	if err := p.nodes[0].Err(); !errors.Is(err, ErrDiskFailed) || !errors.Is(err, full) {
		t.Errorf("got %v, want %v", err, ErrDiskFailed)
	}
}

// restored is a node that was not started, over a data folder with one checkpoint that some
// owner has written.
func restored(t *testing.T, owner func(self string) string, cluster leases.ID) (n *Node, self string) {
	t.Helper()
	dir := t.TempDir()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	folder, err := identity.Open(dir, "n1")
	must(err)
	id := identity.New("n1")
	id.Cluster, id.Group, self = cluster, cluster, id.ServerID()
	must(folder.Save(id))
	must(folder.Close())
	must(os.WriteFile(filepath.Join(dir, identity.LogFile), []byte("a log"), 0o600))
	f, _, err := savefile.Open(dir)
	must(err)
	d := vclock.Dot{Actor: vclock.NewActor(), Counter: 1}
	value := checkpoints.Value{Token: 1, Writer: checkpoints.Writer{1}, N: 1, Data: []byte("old")}
	state := checkpoints.State{}.Write(vclock.Context{}, d, value)
	must(f.Write(owner(self), []savefile.Record{{Key: savedAs("old"), State: state}}))
	must(f.Close())
	n, err = New(Config{Name: "n1", DataDir: dir, Listen: "127.0.0.1:0", Bootstrap: true})
	must(err)
	must(n.identify())
	must(n.shared.restore())
	t.Cleanup(func() { must(errors.Join(n.shared.flusher.close(), n.locked.Close())) })
	return n, self
}

// What becomes of the checkpoints in a data folder: they go with the membership, also where
// the process has ended before it was told so, or before it has written it.
func TestCheckpointsOfTheFolder(t *testing.T) {
	itself := func(self string) string { return self }
	before := func(string) string { return "n1.0123456789abcdef" }
	other := peers.Member{ID: "n2.1", Name: "n2"}
	cluster := leases.ID{1}
	for _, c := range []struct {
		name    string
		owner   func(self string) string
		cluster leases.ID
		told    []bool // whether it is among the members that it is told of
		keeps   bool
	}{
		{"a restart", itself, cluster, []bool{true}, true},
		{"not told of itself yet", itself, cluster, []bool{false}, true},
		{"told of itself later", itself, cluster, []bool{false, true}, true},
		{"under another id", before, cluster, []bool{true}, true},
		{"removed before its end", before, cluster, []bool{false}, false},
		{"removed before its end, and back", before, cluster, []bool{false, true}, false},
		{"of no cluster", itself, leases.ID{}, nil, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			n, self := restored(t, c.owner, c.cluster)
			s := n.shared
			s.links.quietly(func() { s.take(self, nil) }) // nobody is known yet
			for _, is := range c.told {
				all := []peers.Member{other}
				if is {
					all = append([]peers.Member{{ID: self, Name: "n1"}}, other)
				}
				s.links.quietly(func() { s.take(self, all) })
			}
			if has := n.CheckpointStatus().Keys > 0; has != c.keeps {
				t.Errorf("it has them: %v, want %v", has, c.keeps)
			}
			if len(s.flusher.wake) > 0 {
				<-s.flusher.wake
				if err := s.flusher.flush(); err != nil {
					t.Fatal(err)
				}
			}
			if err := s.flusher.close(); err != nil {
				t.Fatal(err)
			}
			owner, names := keysOf(t, n.cfg.DataDir)
			if has := len(names) > 0; has != c.keeps {
				t.Errorf("the folder has them: %v, want %v", has, c.keeps)
			}
			if c.name == "under another id" && owner != self {
				t.Errorf("the folder is of %s, want %s", owner, self)
			}
		})
	}
}
