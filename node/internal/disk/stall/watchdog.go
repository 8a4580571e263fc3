// Package stall stops a node whose disk hangs. Raft sends heartbeats and writes from different
// goroutines, so a leader with a hung disk would otherwise stay leader without committing anything.
package stall

import (
	"errors"
	"runtime"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// Watchdog puts a time limit on writes to a Raft node's log and stable stores. The first write that
// times out or fails is fatal. No further write starts, although the hung one may still complete.
// All later calls return the same *WriteError, with two exceptions:
//
//   - GetLog still reads entries that the fatal write did not affect, because Raft panics if it
//     cannot read a committed entry.
//   - Set and SetUint64 call runtime.Goexit, because Raft panics if it cannot save its term. The
//     deferred calls of Raft's main loop still run, so Raft steps down, stops its heartbeats and
//     can shut down.
//
// Code that creates or bootstraps Raft on monitored stores must therefore use Run.
//
// Time during which the process is stopped or suspended does not count. Reads have no limit. A
// Watchdog is safe for concurrent use and serializes writes.
type Watchdog struct {
	logs    raft.LogStore
	stable  raft.StableStore
	limit   time.Duration
	onFatal func(error)

	// sem is held during a write. It is never released after a fatal write or Close.
	sem    chan struct{}
	start  sync.Once         // starts the writer goroutine
	writes chan func() error // closed by the last holder of sem
	done   chan error        // buffered, to hold the result of a late write

	ended chan struct{} // closed once the fields below are set
	fatal write
	err   error
}

// New returns a watchdog for two stores, which may be the same. After a fatal write it calls onFatal
// once in a new goroutine. The caller must close the watchdog.
func New(logs raft.LogStore, stable raft.StableStore, limit time.Duration, onFatal func(error)) *Watchdog {
	return &Watchdog{
		logs: logs, stable: stable, limit: limit, onFatal: onFatal,
		sem: make(chan struct{}, 1), writes: make(chan func() error), done: make(chan error, 1),
		ended: make(chan struct{}),
	}
}

// Logs is the monitored log store.
func (g *Watchdog) Logs() raft.LogStore { return &logStore{g, g.logs} }

// Stable is the monitored stable store.
func (g *Watchdog) Stable() raft.StableStore { return &stableStore{g, g.stable} }

// Err is nil until a write was fatal or the watchdog was closed.
func (g *Watchdog) Err() error {
	select {
	case <-g.ended:
		return g.err
	default:
		return nil
	}
}

// Close stops the watchdog after Raft has shut down. It does not close the stores. It returns an error
// if a write is still hung, in which case closing the stores would hang too.
func (g *Watchdog) Close() error {
	select {
	case <-g.ended:
	case g.sem <- struct{}{}:
		g.end(write{}, ErrClosed)
	}
	if completed := len(g.done) > 0; errors.Is(g.err, ErrStalled) && !completed {
		return g.err
	}
	return nil
}

func (g *Watchdog) do(w write, store func() error) error {
	select {
	case <-g.ended:
		return g.err
	case g.sem <- struct{}{}:
	}

	g.start.Do(func() { go g.work() })
	g.writes <- store
	if completed, err := Await(g.done, g.limit); !completed || err != nil {
		g.end(w, &WriteError{Write: w.String(), Limit: g.limit, Cause: err})
		go g.onFatal(g.err) // it could hang if it logs to the same disk
		return g.err
	}

	<-g.sem
	return nil
}

// work performs the writes.
func (g *Watchdog) work() {
	for store := range g.writes {
		g.done <- store()
	}
}

// ticks is the number of steps in which the limit is measured. A stopped process loses at most two
// steps, however long it was stopped.
const ticks = 8

// starvedFactor extends the limit while goroutines wait for a CPU. A write waits again after each system
// call, so overload would look like a hung disk, and would stop the node when it is needed most.
const starvedFactor = 4

// Await waits for a write's result on done, and returns false after limit, or later if the process is short
// of CPU. It uses runtime timers because they stop during suspend.
func Await(done <-chan error, limit time.Duration) (completed bool, err error) {
	return await(done, limit, runtime.Gosched)
}

func await(done <-chan error, limit time.Duration, yield func()) (completed bool, err error) {
	step := max(limit/ticks, 1)
	tick := time.NewTicker(step)
	defer tick.Stop()
	for left := ticks * starvedFactor; left > 0; {
		select {
		case err := <-done:
			return true, err
		case due := <-tick.C:
			yield()
			if time.Since(due) > step/4 {
				left--
			} else {
				left -= starvedFactor
			}
		}
	}

	select {
	case err := <-done:
		return true, err
	default:
		return false, nil
	}
}

// end runs only once, because its caller holds sem and never releases it.
func (g *Watchdog) end(w write, err error) {
	g.fatal = w
	g.err = err
	close(g.ended)
	close(g.writes)
}

type logStore struct {
	*Watchdog
	store raft.LogStore
}

func (s *logStore) StoreLog(log *raft.Log) error { return s.StoreLogs([]*raft.Log{log}) }

func (s *logStore) StoreLogs(logs []*raft.Log) error {
	if len(logs) == 0 {
		return s.Err()
	}
	w := write{verb: "storing", first: logs[0].Index, last: logs[len(logs)-1].Index}
	return s.do(w, func() error { return s.store.StoreLogs(logs) })
}

func (s *logStore) DeleteRange(first, last uint64) error {
	w := write{verb: "deleting", first: first, last: last}
	return s.do(w, func() error { return s.store.DeleteRange(first, last) })
}

func (s *logStore) GetLog(index uint64, log *raft.Log) error {
	if err := s.Err(); err != nil && s.fatal.affects(index) {
		return err
	}
	return s.store.GetLog(index, log)
}

func (s *logStore) FirstIndex() (uint64, error) {
	if err := s.Err(); err != nil {
		return 0, err
	}
	return s.store.FirstIndex()
}

func (s *logStore) LastIndex() (uint64, error) {
	if err := s.Err(); err != nil {
		return 0, err
	}
	return s.store.LastIndex()
}

// IsMonotonic implements raft.MonotonicLogStore by delegating to the wrapped store.
func (s *logStore) IsMonotonic() bool {
	m, ok := s.store.(raft.MonotonicLogStore)
	return ok && m.IsMonotonic()
}

type stableStore struct {
	*Watchdog
	store raft.StableStore
}

func (s *stableStore) Set(key, value []byte) error {
	s.save(key, func() error { return s.store.Set(key, value) })
	return nil
}

func (s *stableStore) SetUint64(key []byte, value uint64) error {
	s.save(key, func() error { return s.store.SetUint64(key, value) })
	return nil
}

// save returns only if the write has succeeded.
func (s *stableStore) save(key []byte, store func() error) {
	if err := s.do(write{verb: "saving", key: string(key)}, store); err != nil {
		runtime.Goexit()
	}
}

func (s *stableStore) Get(key []byte) ([]byte, error) {
	if err := s.Err(); err != nil {
		return nil, err
	}
	return s.store.Get(key)
}

func (s *stableStore) GetUint64(key []byte) (uint64, error) {
	if err := s.Err(); err != nil {
		return 0, err
	}
	return s.store.GetUint64(key)
}
