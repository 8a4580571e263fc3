// Package raftgroup runs a hashicorp/raft instance with guarded storage and a transport that
// addresses peers by server ID.
package raftgroup

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"reflect"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/disk/boltstore"
	"github.com/coordd/coordd/node/internal/disk/stall"
)

// Config configures a Group. All fields except Bootstrap, Observer and Rules are required.
type Config struct {
	ServerID        string
	Bootstrap       bool // initialize an empty log with this server as the only voter
	ElectionTimeout time.Duration
	FSM             raft.FSM
	Storage         boltstore.Storage // closed by the group
	Dial            func(serverID string, timeout time.Duration) (net.Conn, error)
	ListenerClosed  <-chan struct{} // closed when no more connections will be offered
	Log             *slog.Logger
	Fail            func(error)                     // called after a fatal disk error
	Configure       func(*raft.Config) *raft.Config // test hook
	Observer        Observer
	Rules           rules.Set
}

// Group is a running Raft instance. It is safe for concurrent use.
type Group struct {
	Raft *raft.Raft

	cfg       Config
	shutdown  func() raft.Future // memoized, because only Raft's first shutdown future waits
	transport *transport
	watchdog  *stall.Watchdog
	log       *overlappedLog // has no pending write if the storage is in memory
	streams   *streamLayer
	configs   configurations
	segments  *segmenter
	loops     sync.WaitGroup
	barriers  sync.WaitGroup // in flight
	closeOnce sync.Once      // closes the transport and the storage
	closeErr  error
	ctx       context.Context
	stop      context.CancelFunc
	stopped   chan struct{} // closed when ctx ends

	mu      sync.Mutex // guards the fields below
	changed chan struct{}
	closing bool // no more barriers may start
}

const (
	snapshotInterval  = 10 * time.Second
	snapshotThreshold = 8192
	trailingLogs      = 10240
	cachedEntries     = 512 // log entries cached for replication
)

// Start starts Raft. The caller must call Close and then CloseConns.
func Start(ctx context.Context, cfg Config) (*Group, error) {
	if cfg.Observer == nil {
		cfg.Observer = noObserver{}
	}

	g := &Group{cfg: cfg, changed: make(chan struct{}), streams: newStreamLayer(ctx, cfg), segments: newSegmenter()}
	g.watchdog = stall.New(cfg.Storage.Logs, cfg.Storage.Stable, 2*cfg.ElectionTimeout, cfg.Fail)
	g.log = &overlappedLog{LogStore: timedLog{g.watchdog.Logs(), cfg.Observer}, needsFollower: g.needsFollower}
	logs, err := g.logStore()
	if err != nil {
		return nil, errors.Join(err, g.closeStorage())
	}

	notify := make(chan bool, 1)
	g.ctx, g.stop = context.WithCancel(ctx)
	g.stopped = make(chan struct{})
	context.AfterFunc(g.ctx, func() { close(g.stopped) })
	g.transport = newTransport(raft.NetworkTransportConfig{
		Stream: g.streams, MaxPool: 3, Timeout: max(4*cfg.ElectionTimeout, 2*time.Second),
		Logger: NewLogger(cfg.Log), MsgpackUseNewTimeFormat: true,
	})
	if cfg.Rules.On(rules.LeaderStored) {
		g.transport.awaitStored = g.log.awaitStored
	}

	err = g.watchdog.Run(func() (err error) {
		if cfg.Bootstrap {
			if err := g.bootstrapLog(logs); err != nil {
				return err
			}
		}
		if err := g.configs.load(logs, cfg.Storage.Snapshots); err != nil {
			return err
		}
		store := checkedStore{
			trackedLog{logs, &g.configs, g.segments},
			trackedSnapshots{cfg.Storage.Snapshots, &g.configs, g.segments},
			cfg.Fail,
		}
		stable := orderedStable{g.watchdog.Stable(), g.log}
		g.Raft, err = raft.NewRaft(g.raftConfig(notify), cfg.FSM, store, stable, store, g.transport)
		return err
	})
	if err != nil {
		g.stop()
		return nil, errors.Join(fmt.Errorf("start Raft: %w", err), g.transport.Close(), g.closeStorage())
	}

	g.transport.group.Store(g)
	g.shutdown = sync.OnceValue(g.Raft.Shutdown)
	g.loops.Go(func() { g.watchLeadership(notify) })
	g.loops.Go(g.compactLoop)
	return g, nil
}

// logStore guards and caches a log on disk. For a log in memory, passing each write to the
// watchdog's goroutine would cost more than the write.
func (g *Group) logStore() (raft.LogStore, error) {
	if g.cfg.Storage.InMemory {
		return g.cfg.Storage.Logs, nil
	}
	return raft.NewLogCache(cachedEntries, g.log)
}

// needsFollower reports whether this node is the leader and cannot commit alone. Raft's main loop
// calls it for commands, which arrive only after Start has set g.Raft. That loop also changes the
// configuration, so Servers returns the voters that Raft will count.
func (g *Group) needsFollower() bool {
	return g.Raft.State() == raft.Leader && Voters(g.Servers()) > 1
}

// Context returns a context that ends with Start's context or on Close.
func (g *Group) Context() context.Context { return g.ctx }

// Abort starts shutting Raft down without waiting. Raft's own goroutines may call it.
func (g *Group) Abort() { g.shutdown() }

func (g *Group) raftConfig(notify chan<- bool) *raft.Config {
	c := raft.DefaultConfig()
	c.LocalID = raft.ServerID(g.cfg.ServerID)
	c.ElectionTimeout = g.cfg.ElectionTimeout
	// The library needs up to three of these to notice a crash, and an election needs a majority to have noticed.
	c.HeartbeatTimeout = g.cfg.ElectionTimeout / 2
	c.LeaderLeaseTimeout = g.leaderLease()
	c.CommitTimeout = min(50*time.Millisecond, g.cfg.ElectionTimeout/10)
	c.SnapshotInterval = snapshotInterval
	c.SnapshotThreshold = snapshotThreshold
	c.TrailingLogs = trailingLogs
	c.ShutdownOnRemove = false
	c.NotifyCh = notify
	c.Logger = NewLogger(g.cfg.Log)
	c.NoLegacyTelemetry = true
	return g.cfg.Configure(c)
}

// bootstrapLog initializes an empty log with this node as the only voter.
func (g *Group) bootstrapLog(logs raft.LogStore) error {
	exists, err := raft.HasExistingState(logs, g.watchdog.Stable(), g.cfg.Storage.Snapshots)
	if err != nil || exists {
		return err
	}
	id := g.cfg.ServerID
	initial := raft.Configuration{Servers: []raft.Server{{ID: raft.ServerID(id), Address: raft.ServerAddress(id)}}}
	return raft.BootstrapCluster(g.raftConfig(nil), logs, g.watchdog.Stable(), g.cfg.Storage.Snapshots,
		g.transport, initial)
}

// watchLeadership consumes Raft's notifications so that Raft never blocks on them.
func (g *Group) watchLeadership(notify <-chan bool) {
	var elected time.Time
	for {
		select {
		case leading := <-notify:
			if leading {
				elected = time.Now()
			} else {
				g.reportQuorumLoss(elected)
			}

			g.mu.Lock()
			close(g.changed)
			g.changed = make(chan struct{})
			g.mu.Unlock()
		case <-g.ctx.Done():
			return
		}
	}
}

// LeadershipChanged returns a channel that is closed at the next leadership change. Changes
// coalesce, so callers must compare both state and term.
func (g *Group) LeadershipChanged() <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.changed
}

// Leads reports whether this node considers itself the leader of term.
func (g *Group) Leads(term uint64) bool {
	return g.Raft.State() == raft.Leader && g.Raft.CurrentTerm() == term
}

// StepDown transfers leadership if this node is the leader. It uses at most half of ctx's time.
func (g *Group) StepDown(ctx context.Context) {
	if g.Raft.State() != raft.Leader || Voters(g.Servers()) < 2 {
		return
	}
	ctx, cancel := await.Half(ctx)
	defer cancel()
	if err := await.Future(ctx, g.Raft.LeadershipTransfer()); err != nil {
		g.cfg.Log.Warn("failed to transfer leadership", "err", err)
	}
}

// Apply is Raft.Apply, but its future fails with raft.ErrRaftShutdown once the group has stopped.
//
// After Shutdown, Raft never completes an entry that the FSM has not reached. Its futures have a
// field for this case, but Raft does not set it here, and their type is not exported.
func (g *Group) Apply(entry []byte, timeout time.Duration) raft.ApplyFuture {
	future := g.Raft.Apply(entry, timeout)
	if f := reflect.Indirect(reflect.ValueOf(future)).FieldByName("ShutdownCh"); f.CanSet() {
		f.Set(reflect.ValueOf(g.stopped)) // only future.Error reads it
	}
	return future
}

// Barrier waits until all entries in the leader's log have been applied.
func (g *Group) Barrier(ctx context.Context) error {
	done := make(chan error, 1)
	if !g.goBarrier(func() { done <- g.Raft.Barrier(0).Error() }) {
		return raft.ErrRaftShutdown
	}
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// goBarrier runs f in a goroutine that Close waits for. It returns false once Close has started.
func (g *Group) goBarrier(f func()) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closing {
		return false
	}
	g.barriers.Go(f)
	return true
}

// Close shuts down Raft and then closes the storage. It can be called again after a timeout.
func (g *Group) Close(ctx context.Context) error {
	g.mu.Lock()
	g.closing = true
	g.mu.Unlock()
	// After Shutdown, Raft never completes a barrier that the FSM has not reached.
	barrierCtx, cancel := context.WithTimeout(ctx, 2*g.cfg.ElectionTimeout)
	_ = await.Group(barrierCtx, &g.barriers, "barriers")
	cancel()
	err := await.Future(ctx, g.shutdown())
	if err == nil {
		err = g.log.awaitIdle(ctx)
	}

	g.stop()
	g.loops.Wait()
	if err != nil {
		return fmt.Errorf("timed out waiting for Raft to shut down: %w", err)
	}

	g.closeOnce.Do(func() { g.closeErr = errors.Join(g.transport.Close(), g.closeStorage()) })
	return g.closeErr
}

// closeStorage closes the storage after Raft has stopped, unless a hung write would block it.
func (g *Group) closeStorage() error {
	if g.watchdog.Close() != nil {
		return nil
	}
	return g.cfg.Storage.Close()
}
