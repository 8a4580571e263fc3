package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/node/internal/savefile"
	"github.com/coordd/coordd/transport/server"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// slowFile is a file whose writes wait for the test, and may fail. inner, if it is not nil,
// is written to then.
type slowFile struct {
	inner saveFile

	mu     sync.Mutex // guards what follows
	gate   chan struct{}
	fails  error
	writes []string
}

func newSlowFile(inner saveFile) *slowFile {
	s := &slowFile{inner: inner, gate: make(chan struct{})}
	close(s.gate)
	return s
}

// shut lets writes wait.
func (s *slowFile) shut() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.gate = make(chan struct{})
}

// open lets them go on. Where err is not nil nothing is written from now on.
func (s *slowFile) open(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fails = err
	select {
	case <-s.gate:
	default:
		close(s.gate)
	}
}

func (s *slowFile) Write(owner string, records []savefile.Record) error {
	s.mu.Lock()
	gate := s.gate
	s.mu.Unlock()
	<-gate
	s.mu.Lock()
	defer s.mu.Unlock()
	var names []string
	for _, r := range records {
		names = append(names, r.Key.Name)
	}
	slices.Sort(names)
	s.writes = append(s.writes, strings.Join(append(names, owner), " "))
	if s.fails != nil || s.inner == nil {
		return s.fails
	}
	return s.inner.Write(owner, records)
}

func (s *slowFile) Close() error {
	if s.inner == nil {
		return nil
	}
	return s.inner.Close()
}

// flushing is a flusher that runs, and what it ends with.
type flushing struct {
	*flusher
	mu    sync.Mutex // the links'
	file  *slowFile
	ends  chan error
	close func()
}

func newFlushing(size int) *flushing {
	f := &flushing{file: newSlowFile(nil), ends: make(chan error, 1)}
	f.flusher = newFlusher(func(err error) { f.ends <- err })
	f.lock = func(g func()) { f.mu.Lock(); defer f.mu.Unlock(); g() }
	f.state = func(checkpoints.Key) checkpoints.State {
		return checkpoints.State{Versions: []checkpoints.Version{{Value: checkpoints.Value{Data: make([]byte, size)}}}}
	}
	f.mount(f.file)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() { f.run(ctx); close(done) }()
	f.close = func() { cancel(); <-done }
	return f
}

func savedAs(name string) checkpoints.Key { return checkpoints.Key{Lease: "job", Name: name} }

// change changes keys, and returns when all is stored then.
func (f *flushing) change(names ...string) (stored <-chan struct{}) {
	f.lock(func() {
		for _, name := range names {
			f.changed(savedAs(name))
		}
		stored = f.stored()
	})
	return stored
}

func isDone(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return c == nil
	}
}

// What changes while something is written is written at once afterwards, and only then
// stored.
func TestGroupCommit(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFlushing(1)
		defer f.close()
		if c := f.change(); c != nil {
			t.Error("nothing has changed, and somebody waits")
		}
		f.file.shut()
		first := f.change("a")
		synctest.Wait()
		f.lock(func() { f.own("n1.1") })
		second := f.change("b", "c", "a")
		third := f.change("d")
		synctest.Wait()
		f.lock(func() {
			if a, b := f.storedKey(savedAs("a")), f.storedKey(savedAs("never")); a != second || b != nil {
				t.Error("a key waits for another write than the one that it is in")
			}
		})
		if isDone(first) || isDone(second) || third != second {
			t.Error("it is stored while the first write hangs")
		}
		f.file.open(nil)
		synctest.Wait()
		if !isDone(first) || !isDone(second) {
			t.Error("it is not stored after all was written")
		}
		if got := fmt.Sprintf("%q", f.file.writes); got != `["a " "a b c d n1.1"]` {
			t.Errorf("got the writes %s", got)
		}
		if c := f.change(); c != nil {
			t.Error("all is stored, and somebody waits")
		}
	})
}

// Many bytes go in parts, and the owner with the last.
func TestFlushInPortions(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFlushing(flushBytes / 2)
		defer f.close()
		f.lock(func() { f.own("n1.1") })
		stored := f.change("a", "b", "c", "d", "e")
		synctest.Wait()
		if !isDone(stored) {
			t.Error("it is not stored")
		}
		var owners, sizes []int
		for _, w := range f.file.writes {
			owners = append(owners, strings.Count(w, "n1.1"))
			sizes = append(sizes, len(strings.Fields(w)))
		}
		if got := fmt.Sprint(owners, sizes); got != "[0 0 1] [2 2 2]" {
			t.Errorf("owner and sizes of the writes: got %s", got)
		}
	})
}

// A write that fails or hangs ends the node, and nothing counts as stored.
func TestFlushFails(t *testing.T) {
	full := errors.New("no space left on device")
	for _, c := range []struct {
		name string
		harm func(*slowFile)
		want error
		in   time.Duration
	}{
		{"fails", func(s *slowFile) { s.open(full) }, ErrDiskFailed, 0},
		{"hangs", (*slowFile).shut, ErrDiskStalled, stallTime},
	} {
		t.Run(c.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := newFlushing(1)
				c.harm(f.file)
				began := time.Now()
				stored := f.change("a")
				err := <-f.ends
				if !errors.Is(err, c.want) || time.Since(began) != c.in {
					t.Errorf("got %v after %v, want %v after %v", err, time.Since(began), c.want, c.in)
				}
				if c.want == ErrDiskFailed && (!errors.Is(err, full) || !strings.Contains(err.Error(), "free space")) {
					t.Errorf("got %v, want the cause and what to do", err)
				}
				f.close()
				if err := f.flusher.close(); err != nil { // it does not hang
					t.Error(err)
				}
				f.file.open(nil)
				synctest.Wait()
				if isDone(stored) {
					t.Error("it counts as stored")
				}
			})
		})
	}
}

// What a machine says is held back until what it has taken is stored, all of it goes then at
// once, and other channels go on meanwhile.
func TestLinksHoldBack(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		var stored chan struct{} // guarded by the links' mu
		a := linkUp(t, f, "a.1", func(cfg *linksConfig) {
			cfg.stored = map[server.Channel]func() <-chan struct{}{server.Checkpoints: func() <-chan struct{} { return stored }}
		})
		b := linkUp(t, f, "b.1")
		defer func() { a.stop(); b.stop() }()
		acquaint(a, b)
		eventually(t, time.Second, "they are connected", allConnected(a, b))
		a.with(func() { stored = make(chan struct{}) })
		a.talk(100)
		time.Sleep(time.Second)
		if got := b.received("a.1"); got != 100 {
			t.Fatalf("b has received %d messages, want the 100 of the other channel", got)
		}
		a.sawEpoch(7)
		if got := <-b.heard; got != 7 {
			t.Errorf("b has heard of epoch %d, want 7", got)
		}
		a.with(func() {
			close(stored)
			stored = make(chan struct{}) // for what comes now
		})
		a.talk(150)
		time.Sleep(time.Second)
		if got := b.received("a.1"); got != 250 {
			t.Errorf("b has received %d messages, want those of before and the 150 of the other channel", got)
		}
		f.Partition([]string{"a"}, []string{"b"}) // what is held back ends with the stream
		eventually(t, 20*time.Second, "they notice", func() bool { return len(a.connected())+len(b.connected()) == 0 })
		f.HealAll()
		a.with(func() { stored = nil })
		eventually(t, 20*time.Second, "all comes in anew", func() bool { return b.received("a.1") == 300 })
	})
}

// keys is what a file of a data folder holds.
func keysOf(t *testing.T, dir string) (owner string, names []string) {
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
