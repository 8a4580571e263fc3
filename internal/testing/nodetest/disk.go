package nodetest

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/internal/state/memsnapshot"
)

// disk is a node's in-memory storage. It survives crashes.
type disk struct {
	store     *raft.InmemStore
	snapshots *memsnapshot.Store
	identity  *identity.Memory
	archive   *logArchive
	slowdown  atomic.Int64 // a time.Duration that every write takes in addition
}

func newDisk() *disk {
	return &disk{
		store: raft.NewInmemStore(), snapshots: new(memsnapshot.Store), identity: identity.NewMemory(),
		archive: &logArchive{entries: map[uint64]*raft.Log{}},
	}
}

// mount returns the storage for one run of the node. Writes block while g is closed.
func (d *disk) mount(g *gate, logWrite time.Duration) *nodehook.Storage {
	m := &mounted{InmemStore: d.store, gate: g, archive: d.archive, delay: logWrite, slowdown: &d.slowdown}
	s := &nodehook.Storage{Logs: m, Stable: m, Snapshots: d.snapshots, Identity: d.identity}
	s.Wipe = func() error {
		d.store, d.snapshots = raft.NewInmemStore(), new(memsnapshot.Store)
		m = &mounted{InmemStore: d.store, gate: g, archive: d.archive, delay: logWrite, slowdown: &d.slowdown}
		s.Logs = m
		s.Stable = m
		s.Snapshots = d.snapshots
		return nil
	}
	return s
}

type mounted struct {
	*raft.InmemStore
	gate     *gate
	archive  *logArchive
	delay    time.Duration // of StoreLogs
	slowdown *atomic.Int64 // see disk.slowdown
}

// write calls f after the disk's delays.
func (m *mounted) write(f func() error) error {
	time.Sleep(time.Duration(m.slowdown.Load()))
	return m.gate.pass(f)
}

func (m *mounted) StoreLog(l *raft.Log) error { return m.StoreLogs([]*raft.Log{l}) }

func (m *mounted) StoreLogs(l []*raft.Log) error {
	time.Sleep(m.delay)
	return m.write(func() error {
		m.archive.add(l)
		return m.InmemStore.StoreLogs(l)
	})
}

func (m *mounted) DeleteRange(first, last uint64) error {
	return m.write(func() error { return m.InmemStore.DeleteRange(first, last) })
}

func (m *mounted) Set(key, value []byte) error {
	return m.write(func() error { return m.InmemStore.Set(key, value) })
}

func (m *mounted) SetUint64(key []byte, value uint64) error {
	return m.write(func() error { return m.InmemStore.SetUint64(key, value) })
}

// proposals wraps a leader's log so that a test can block proposals.
type proposals struct {
	fsm.Log
	gate    *gate
	cluster *Cluster
}

func (p *proposals) Apply(entry []byte, timeout time.Duration) (f raft.ApplyFuture) {
	p.cluster.proposed(entry)
	err := p.gate.pass(func() error { f = p.Log.Apply(entry, timeout); return nil })
	if err != nil {
		return failed{err}
	}
	return f
}

// failed is the future of an entry that never reached the log.
type failed struct{ err error }

func (f failed) Error() error { return f.err }
func (failed) Response() any  { return nil }
func (failed) Index() uint64  { return 0 }

// gate blocks a node's disk writes or proposals while it is closed, and fails them after a crash.
type gate struct {
	mu      sync.Mutex // guards the fields below
	dead    bool
	closed  int // calls of close not yet matched by open
	changed chan struct{}
}

func newGate() *gate { return &gate{changed: make(chan struct{})} }

var errDead = errors.New("node has crashed")

// pass calls f as soon as the gate is open.
func (g *gate) pass(f func() error) error {
	for {
		g.mu.Lock()
		dead := g.dead
		closed := g.closed > 0
		changed := g.changed
		g.mu.Unlock()
		switch {
		case dead:
			return errDead
		case !closed:
			return f()
		}
		<-changed
	}
}

func (g *gate) set(change func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	change()
	close(g.changed)
	g.changed = make(chan struct{})
}

func (g *gate) close()   { g.set(func() { g.closed++ }) }
func (g *gate) open()    { g.set(func() { g.closed = max(g.closed-1, 0) }) }
func (g *gate) openAll() { g.set(func() { g.closed = 0 }) }
func (g *gate) kill()    { g.set(func() { g.dead = true }) }
