package statesync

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

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/state/topicsync"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/node/internal/disk/savefile"
	"github.com/coordd/coordd/node/internal/disk/stall"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// slowFile records writes, and can block or fail them.
type slowFile struct {
	mu     sync.Mutex // guards the fields below
	gate   chan struct{}
	fails  error
	writes []string
}

func newSlowFile() *slowFile {
	s := &slowFile{gate: make(chan struct{})}
	close(s.gate)
	return s
}

// block blocks writes.
func (s *slowFile) block() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.gate = make(chan struct{})
}

// open unblocks writes and makes them return err.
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

func (s *slowFile) Write(owner string, records []savefile.Record, _ ...topicsync.Entry) error {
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
	return s.fails
}

func (s *slowFile) Close() error { return nil }

// testFlusher is a running flusher.
type testFlusher struct {
	*flusher
	mu    sync.Mutex // stands in for linkSet.mu
	file  *slowFile
	ends  chan error
	close func()
}

func newTestFlusher(size int) *testFlusher {
	f := &testFlusher{file: newSlowFile(), ends: make(chan error, 1)}
	f.flusher = newFlusher(func(err error) { f.ends <- err })
	f.lock = func(g func()) { f.mu.Lock(); defer f.mu.Unlock(); g() }
	f.state = func(checkpoints.Key) checkpoints.State {
		return checkpoints.State{Versions: []checkpoints.Version{{Value: checkpoints.Value{Data: make([]byte, size)}}}}
	}
	f.setFile(f.file)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() { f.run(ctx); close(done) }()
	f.close = func() { cancel(); <-done }
	return f
}

func jobKey(name string) checkpoints.Key { return checkpoints.Key{Lease: "job", Name: name} }

// change marks keys as dirty and returns the channel from stored.
func (f *testFlusher) change(names ...string) (stored <-chan struct{}) {
	f.lock(func() {
		for _, name := range names {
			f.changed(jobKey(name))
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

// Changes made during a write go into one following write.
func TestGroupCommit(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newTestFlusher(1)
		defer f.close()
		if c := f.change(); c != nil {
			t.Error("stored is not nil without changes")
		}
		f.file.block()
		first := f.change("a")
		synctest.Wait()
		f.lock(func() { f.setOwner("n1.1") })
		second := f.change("b", "c", "a")
		third := f.change("d")
		synctest.Wait()
		f.lock(func() {
			if a, b := f.storedKey(jobKey("a")), f.storedKey(jobKey("never")); a != second || b != nil {
				t.Error("a key waits for the wrong batch")
			}
		})
		if isDone(first) || isDone(second) || third != second {
			t.Error("reported as stored while the first write hangs")
		}
		f.file.open(nil)
		synctest.Wait()
		if !isDone(first) || !isDone(second) {
			t.Error("not reported as stored after the writes")
		}
		if got := fmt.Sprintf("%q", f.file.writes); got != `["a " "a b c d n1.1"]` {
			t.Errorf("got the writes %s", got)
		}
		if c := f.change(); c != nil {
			t.Error("stored is not nil after all writes")
		}
	})
}

func TestLargeFlushIsChunkedWithOwnerLast(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newTestFlusher(flushBytes / 2)
		defer f.close()
		f.lock(func() { f.setOwner("n1.1") })
		stored := f.change("a", "b", "c", "d", "e")
		synctest.Wait()
		if !isDone(stored) {
			t.Error("not reported as stored")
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

func TestFailedFlushIsFatal(t *testing.T) {
	full := errors.New("no space left on device")
	for _, c := range []struct {
		name  string
		fault func(*slowFile)
		want  error
		in    time.Duration
	}{
		{"fails", func(s *slowFile) { s.open(full) }, stall.ErrFailed, 0},
		{"hangs", (*slowFile).block, stall.ErrStalled, stallTimeout},
	} {
		t.Run(c.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := newTestFlusher(1)
				c.fault(f.file)
				began := time.Now()
				stored := f.change("a")
				err := <-f.ends
				if !errors.Is(err, c.want) || time.Since(began) != c.in {
					t.Errorf("got %v after %v, want %v after %v", err, time.Since(began), c.want, c.in)
				}
				if c.want == stall.ErrFailed &&
					(!errors.Is(err, full) || !strings.Contains(err.Error(), "free space")) {
					t.Errorf("got %v, want the cause and what to do", err)
				}
				f.close()
				if err := f.flusher.close(); err != nil { // it does not hang
					t.Error(err)
				}
				f.file.open(nil)
				synctest.Wait()
				if isDone(stored) {
					t.Error("a failed write was reported as stored")
				}
			})
		})
	}
}

// A persistent replica's messages wait for the disk. Other channels and epochs do not.
func TestMessagesWaitForDisk(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		var stored chan struct{} // guarded by the links' mu
		a := startPeer(t, f, "a.1", func(cfg *linkConfig) {
			cfg.stored = map[server.Channel]func() <-chan struct{}{
				server.Checkpoints: func() <-chan struct{} { return stored },
			}
		})
		b := startPeer(t, f, "b.1")
		defer func() { a.stop(); b.stop() }()
		makeMembers(a, b)
		eventually(t, time.Second, "they are connected", allConnected(a, b))
		a.update(func() { stored = make(chan struct{}) })
		a.setSendCount(100)
		time.Sleep(time.Second)
		if got := b.received("a.1"); got != 100 {
			t.Fatalf("b has received %d messages, want the 100 of the other channel", got)
		}
		a.sawEpoch(7)
		if got := <-b.epochs; got != 7 {
			t.Errorf("b received epoch %d, want 7", got)
		}
		a.update(func() {
			close(stored)
			stored = make(chan struct{}) // blocks later messages
		})
		a.setSendCount(150)
		time.Sleep(time.Second)
		if got := b.received("a.1"); got != 250 {
			t.Errorf("b received %d messages, want the first 100 and 150 from the other channel", got)
		}
		f.Partition([]string{"a"}, []string{"b"}) // drops the waiting messages
		eventually(t, 20*time.Second, "the stream closes", func() bool {
			return len(a.connected())+len(b.connected()) == 0
		})
		f.HealAll()
		a.update(func() { stored = nil })
		eventually(t, 20*time.Second, "all messages are resent", func() bool { return b.received("a.1") == 300 })
	})
}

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
