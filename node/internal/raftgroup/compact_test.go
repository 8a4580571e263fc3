package raftgroup

import (
	"context"
	"errors"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/node/internal/disk/boltstore"
)

func TestLogIsLimitedByBytes(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const perSegment = 16
		keepTrailing := func(c *Config) { c.Configure = func(c *raft.Config) *raft.Config { return c } }
		b, _ := startServer(t, "b", boltstore.Memory(), nil, keepTrailing)
		a, _ := startServer(t, "a", boltstore.Memory(), b, keepTrailing)
		time.Sleep(3 * time.Second)
		must(t, a.Raft.AddVoter("b", "b", 0, 0).Error())
		data := make([]byte, minSegmentBytes/perSegment)
		for i := range 6 * perSegment {
			must(t, a.Raft.Apply(data, 0).Error())
			synctest.Wait()
			for _, g := range []*Group{a, b} {
				first, err := g.cfg.Storage.Logs.FirstIndex()
				must(t, err)
				kept := int(g.Raft.LastIndex() - first + 1)
				if least, most := min(i, retainedSegments*perSegment),
					(retainedSegments+1)*perSegment+3; kept < least || kept > most {
					t.Fatalf("%s keeps %d of %d entries, want %d to %d", g.cfg.ServerID, kept, i+1, least, most)
				}
			}
		}
	})
}

func TestSegmentsGrowWithTheSnapshot(t *testing.T) {
	s := trackedSnapshots{boltstore.Memory().Snapshots, &configurations{}, newSegmenter()}
	for _, size := range []int64{2 * minSegmentBytes, 1} {
		sink, err := s.Create(1, 1, 1, raft.Configuration{}, 1, nil)
		must(t, err)
		_, err = sink.Write(make([]byte, size))
		must(t, errors.Join(err, sink.Close()))
		if got, want := s.segments.size.Load(), max(size, minSegmentBytes); got != want {
			t.Errorf("got segments of %d bytes, want %d", got, want)
		}
	}
}

// hungSnapshots blocks like the store on disk, whose List waits for a write in progress.
type hungSnapshots struct {
	raft.SnapshotStore
	writing atomic.Bool
	resume  chan struct{}
}

func (s *hungSnapshots) Create(
	raft.SnapshotVersion, uint64, uint64, raft.Configuration, uint64, raft.Transport,
) (raft.SnapshotSink, error) {
	s.writing.Store(true)
	<-s.resume
	return nil, errors.New("the disk failed")
}

func (s *hungSnapshots) List() ([]*raft.SnapshotMeta, error) {
	if s.writing.Load() {
		<-s.resume
	}
	return s.SnapshotStore.List()
}

func TestCloseHonorsContextDuringHungSnapshot(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		storage := boltstore.Memory()
		snapshots := &hungSnapshots{SnapshotStore: storage.Snapshots, resume: make(chan struct{})}
		storage.Snapshots = snapshots
		a, _ := startServer(t, "a", storage, nil)
		time.Sleep(3 * time.Second)
		must(t, a.Raft.Apply(nil, 0).Error())
		must(t, a.Raft.Apply(make([]byte, minSegmentBytes), 0).Error())
		synctest.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		began := time.Now()
		time.AfterFunc(time.Minute, func() { close(snapshots.resume) })
		if err := a.Close(ctx); err == nil || time.Since(began) != time.Second {
			t.Errorf("got %v after %v, want a timeout after 1s", err, time.Since(began))
		}
	})
}

type resultFSM struct{ emptyFSM }

func (resultFSM) Apply(*raft.Log) any { return new([1024]byte) }

func TestLogDoesNotRetainResults(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		a, _ := startServer(t, "a", boltstore.Memory(), nil, func(c *Config) { c.FSM = resultFSM{} })
		time.Sleep(3 * time.Second)
		apply := func() weak.Pointer[[1024]byte] {
			f := a.Raft.Apply(nil, 0)
			must(t, f.Error())
			return weak.Make(f.Response().(*[1024]byte))
		}
		first := apply()
		apply() // Raft's goroutines may still refer to the latest entry
		runtime.GC()
		if first.Value() != nil {
			t.Error("the result of an earlier entry is still reachable")
		}
	})
}

type slowFSM struct{ emptyFSM }

func (slowFSM) Apply(*raft.Log) any { <-time.After(time.Second); return nil }

func TestFuturesCompleteAfterClose(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		a, stop := startServer(t, "a", boltstore.Memory(), nil, func(c *Config) { c.FSM = slowFSM{} })
		time.Sleep(3 * time.Second)
		var last raft.ApplyFuture
		for range 50 { // committed one by one, and queued for the FSM
			last = a.Apply(nil, 0)
			synctest.Wait()
		}
		stop()
		if err := last.Error(); !errors.Is(err, raft.ErrRaftShutdown) {
			t.Errorf("got %v, want %v", err, raft.ErrRaftShutdown)
		}
	})
}
