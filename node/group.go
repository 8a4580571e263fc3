package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/raftlog"
)

// group is this node's part in the Raft group of its cluster.
type group struct {
	raft      *raft.Raft
	shutdown  func() raft.Future // shuts Raft down; of its own futures only the first waits for the end
	transport *raft.NetworkTransport
	storage   storage
	streams   *streams
	loops     sync.WaitGroup
	barriers  sync.WaitGroup  // that have not been answered
	patience  time.Duration   // how long that may take
	running   sync.WaitGroup  // the node's loops that belong to this group
	ended     sync.Once       // guards that transport and storage are closed once
	endErr    error           // of that
	ctx       context.Context // ends with the group
	stop      context.CancelFunc
	joined    atomic.Bool // a configuration has named this node, now or before; only ever set

	mu      sync.Mutex // guards what follows
	changed chan struct{}
	closing bool          // no barrier is begun any more
	settled []raft.Server // see committed
	redo    func()        // ends what serves in the present term, so that it begins anew; nil: nothing does
}

const (
	snapshotInterval  = 10 * time.Second
	snapshotThreshold = 8192
	trailingLogs      = 10240
	cachedEntries     = 512 // log entries cached for replication
)

// startGroup starts Raft under the node's identity.
func (n *Node) startGroup() error {
	self := n.who()
	kept, err := n.openStorage()
	if err != nil {
		return err
	}
	notify := make(chan bool, 1)
	g := &group{storage: kept, changed: make(chan struct{}), patience: 2 * n.cfg.ElectionTimeout}
	g.ctx, g.stop = context.WithCancel(n.ctx)
	g.streams = newStreams(n, self.ServerID())
	g.transport = raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream: g.streams, MaxPool: 3,
		// Disable pipelining. If the response decoder sees a newer term, the sender can block
		// forever and hang Shutdown (hashicorp/raft issue 612). Group commit makes it unnecessary
		// anyway.
		MaxRPCsInFlight: 1,
		Timeout:         max(4*n.cfg.ElectionTimeout, 2*time.Second), Logger: raftlog.New(n.log), MsgpackUseNewTimeFormat: true,
	})
	err = kept.guard.Run(func() (err error) {
		if self.Founding {
			if err := n.bootstrap(kept, g.transport); err != nil {
				return err
			}
		}
		g.raft, err = raft.NewRaft(n.raftConfig(notify), measuredFSM{n.fsm, n.metrics}, kept.logs, kept.stable, kept.snapshots, g.transport)
		return err
	})
	if err != nil {
		g.stop()
		return errors.Join(fmt.Errorf("start Raft: %w", err), g.transport.Close(), kept.release())
	}
	g.shutdown = sync.OnceValue(g.raft.Shutdown)
	g.joined.Store(g.raft.LastIndex() > 0) // only members receive the log
	g.loops.Go(func() { g.drain(notify) })
	if self.Founding { // from now on, a lost log leads to a new incarnation, not a second bootstrap
		if err := n.become(func(self *identity.Identity) { self.Founding = false }); err != nil {
			return errors.Join(err, g.close(n.ctx))
		}
	}
	n.mu.Lock()
	ended := n.ctx.Err() // Close and fail cancel ctx before they read n.group
	if ended == nil {
		n.group = g
	}
	n.mu.Unlock()
	if ended != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(n.ctx), 5*time.Second)
		defer cancel()
		return errors.Join(leases.ErrClosed, g.close(ctx), g.streams.drain(ctx))
	}
	g.running.Add(2)
	n.loops.Go(func() { defer g.running.Done(); n.lead(g) })
	n.loops.Go(func() { defer g.running.Done(); n.attend(g) })
	return nil
}

func (n *Node) raftConfig(notify chan<- bool) *raft.Config {
	c := raft.DefaultConfig()
	c.LocalID = raft.ServerID(n.who().ServerID())
	c.HeartbeatTimeout, c.ElectionTimeout = n.cfg.ElectionTimeout, n.cfg.ElectionTimeout
	c.LeaderLeaseTimeout = n.cfg.ElectionTimeout / 2
	c.CommitTimeout = min(50*time.Millisecond, n.cfg.ElectionTimeout/10)
	c.SnapshotInterval, c.SnapshotThreshold, c.TrailingLogs = snapshotInterval, snapshotThreshold, trailingLogs
	c.ShutdownOnRemove = false
	c.NotifyCh = notify
	c.Logger = raftlog.New(n.log)
	c.NoLegacyTelemetry = true
	return n.cfg.hooks.Configure(c)
}

// bootstrap initializes an empty log with this node as the only voter.
func (n *Node) bootstrap(s storage, t raft.Transport) error {
	exists, err := raft.HasExistingState(s.logs, s.stable, s.snapshots)
	if err != nil || exists {
		return err
	}
	id := n.who().ServerID()
	founder := raft.Configuration{Servers: []raft.Server{{ID: raft.ServerID(id), Address: raft.ServerAddress(id)}}}
	return raft.BootstrapCluster(n.raftConfig(nil), s.logs, s.stable, s.snapshots, t, founder)
}

// watchLeadership consumes Raft's notifications so that Raft never blocks on them.
func (g *group) drain(notify <-chan bool) {
	for {
		select {
		case <-notify:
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
func (g *group) change() <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.changed
}

// restartServing makes a leader restart serving within its current term.
func (g *group) again() {
	g.mu.Lock()
	redo := g.redo
	g.mu.Unlock()
	if redo != nil {
		redo()
	}
}

func (g *group) serves(redo func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.redo = redo
}

// Leads reports whether this node considers itself the leader of term.
func (g *group) leads(term uint64) bool {
	return g.raft.State() == raft.Leader && g.raft.CurrentTerm() == term
}

// Servers returns the latest known configuration, committed or not.
func (g *group) servers() []raft.Server {
	f := g.raft.GetConfiguration()
	if f.Error() != nil {
		return nil
	}
	return f.Configuration().Servers
}

// oneVoter reports whether nobody votes but one.
func (g *group) oneVoter() bool {
	voters := 0
	for _, s := range g.servers() {
		if s.Suffrage == raft.Voter {
			voters++
		}
	}
	return voters == 1
}

// Committed returns the latest configuration that this node has seen committed, or nil.
func (g *group) committed() []raft.Server {
	f := g.raft.GetConfiguration()
	g.mu.Lock()
	defer g.mu.Unlock()
	if f.Error() == nil && f.Index() <= g.raft.CommitIndex() {
		g.settled = f.Configuration().Servers
	}
	return g.settled
}

func (g *group) server(id string) (raft.Server, bool) { return serverOf(g.servers(), id) }

// Find returns the server with the given ID.
func serverOf(servers []raft.Server, id string) (raft.Server, bool) {
	i := slices.IndexFunc(servers, func(s raft.Server) bool { return string(s.ID) == id })
	if i < 0 {
		return raft.Server{}, false
	}
	return servers[i], true
}

func voters(servers []raft.Server) int {
	n := 0
	for _, s := range servers {
		if s.Suffrage == raft.Voter {
			n++
		}
	}
	return n
}

// StepDown transfers leadership if this node is the leader. It uses at most half of ctx's time.
func (g *group) handOver(ctx context.Context, log *slog.Logger) {
	if g.raft.State() != raft.Leader || voters(g.servers()) < 2 {
		return
	}
	if end, ok := ctx.Deadline(); ok {
		half, cancel := context.WithTimeout(ctx, time.Until(end)/2)
		defer cancel()
		ctx = half
	}
	if err := await(ctx, g.raft.LeadershipTransfer()); err != nil {
		log.Warn("failed to transfer leadership", "err", err)
	}
}

// Barrier waits until all entries in the leader's log have been applied.
func (g *group) barrier(ctx context.Context) error {
	done := make(chan error, 1)
	if !g.await(func() { done <- g.raft.Barrier(0).Error() }) {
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
func (g *group) await(f func()) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closing {
		return false
	}
	g.barriers.Go(f)
	return true
}

// Close shuts down Raft and then closes the storage. It can be called again after a timeout.
func (g *group) close(ctx context.Context) error {
	g.mu.Lock()
	g.closing = true
	g.mu.Unlock()
	// After Shutdown, Raft never completes a barrier that the FSM has not reached.
	soon, cancel := context.WithTimeout(ctx, g.patience)
	_ = wait(soon, &g.barriers, "barriers")
	cancel()
	err := await(ctx, g.shutdown())
	g.stop()
	g.loops.Wait()
	if err != nil {
		return fmt.Errorf("timed out waiting for Raft to shut down: %w", err)
	}
	g.ended.Do(func() { g.endErr = errors.Join(g.transport.Close(), g.storage.release()) })
	return g.endErr
}

// Future waits for f until ctx ends. No other goroutine may wait for f.
func await(ctx context.Context, f raft.Future) error {
	done := make(chan error, 1)
	go func() { done <- f.Error() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
