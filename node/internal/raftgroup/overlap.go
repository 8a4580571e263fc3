package raftgroup

import (
	"context"
	"math"
	"slices"
	"sync"

	"github.com/hashicorp/raft"
)

// overlappedLog lets a leader write commands to its disk while it replicates them (N10, and section
// 10.2.1 of Ongaro's thesis). Raft counts the leader's copy as soon as StoreLogs returns. That is
// safe only because:
//
//   - the transport holds back each follower's acknowledgement until that copy is on disk,
//   - with two or more voters, nothing commits without such an acknowledgement, and
//   - a configuration, term or vote is saved only after the pending write. A node therefore has its
//     whole log on disk when it becomes the only voter, votes, or follows another leader.
//
// It is safe for concurrent use, except that calls of StoreLogs must not overlap.
type overlappedLog struct {
	raft.LogStore             // must limit the time of a write, and fail all writes after an error
	needsFollower func() bool // whether this node leads, and cannot commit alone; must not block

	mu     sync.Mutex    // guards latest; never held during I/O
	latest *pendingWrite // may be nil or complete; all earlier writes have succeeded
}

type pendingWrite struct {
	first uint64        // index of the first entry
	done  chan struct{} // closed once err is set
	err   error
}

func (l *overlappedLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

func (l *overlappedLog) StoreLogs(entries []*raft.Log) error {
	if err := l.flush(); err != nil || l.startWrite(entries) {
		return err
	}
	return l.LogStore.StoreLogs(entries)
}

// startWrite stores entries in the background, if that is safe.
func (l *overlappedLog) startWrite(entries []*raft.Log) (started bool) {
	if len(entries) == 0 || slices.ContainsFunc(entries, func(e *raft.Log) bool { return e.Type != raft.LogCommand }) {
		return false
	}

	// A heartbeat can depose the leader and save a term in another goroutine. With the lock, either
	// this call sees the new state, or that one sees this write.
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.needsFollower() {
		return false
	}

	w := &pendingWrite{first: entries[0].Index, done: make(chan struct{})}
	l.latest = w
	go func() {
		w.err = l.LogStore.StoreLogs(entries)
		close(w.done)
	}()
	return true
}

func (l *overlappedLog) latestWrite() *pendingWrite {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.latest
}

// awaitStored waits until the entries up to index are on disk, or their write has failed.
func (l *overlappedLog) awaitStored(index uint64) error {
	w := l.latestWrite()
	if w == nil || index < w.first {
		return nil
	}
	<-w.done
	return w.err
}

func (l *overlappedLog) flush() error { return l.awaitStored(math.MaxUint64) }

// awaitIdle waits until no write is pending. It fails only if ctx ends first.
func (l *overlappedLog) awaitIdle(ctx context.Context) error {
	w := l.latestWrite()
	if w == nil {
		return nil
	}
	select {
	case <-w.done:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (l *overlappedLog) GetLog(index uint64, entry *raft.Log) error {
	if err := l.awaitStored(index); err != nil {
		return err
	}
	return l.LogStore.GetLog(index, entry)
}

func (l *overlappedLog) LastIndex() (uint64, error) {
	if err := l.flush(); err != nil {
		return 0, err
	}
	return l.LogStore.LastIndex()
}

func (l *overlappedLog) DeleteRange(first, last uint64) error {
	if err := l.awaitStored(last); err != nil {
		return err
	}
	return l.LogStore.DeleteRange(first, last)
}

// orderedStable saves a term or vote only after the log's pending write. It ignores that write's
// error, on which Raft would panic: the watchdog then rejects this write too.
type orderedStable struct {
	raft.StableStore
	log *overlappedLog
}

func (s orderedStable) Set(key, value []byte) error {
	_ = s.log.flush()
	return s.StableStore.Set(key, value)
}

func (s orderedStable) SetUint64(key []byte, value uint64) error {
	_ = s.log.flush()
	return s.StableStore.SetUint64(key, value)
}
