// Package node implements an embeddable member of a coordd cluster. A node bootstraps or joins a
// Raft group and serves leases while it is the leader. With an arbiter, it also takes part in the
// authority protocol and serves leases in fallback mode.
//
// This package handles lifecycle, membership (membership_*.go), authority (authority_*.go) and the
// admin API (admin_*.go). Its internal packages serve leases (lessor), replicate checkpoints and
// topics (statesync) and run Raft (raftgroup).
package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/stall"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/transport/gateway"
	"github.com/coordd/coordd/transport/server"
)

// Fatal errors returned by Node.Err.
var (
	// ErrDiskStalled means that a disk write took too long. The write may still complete, so the
	// node cannot continue and the process should exit.
	ErrDiskStalled = stall.ErrStalled
	// ErrDiskFailed means that a disk write failed.
	ErrDiskFailed = stall.ErrFailed
	// ErrUnreadableOp means that the log contains an op from a newer release.
	ErrUnreadableOp = leases.ErrUnreadable
	// ErrRemoved means that this member was permanently removed from the cluster.
	ErrRemoved = errors.New("removed from the cluster")
)

// Node is a cluster member. It is safe for concurrent use.
type Node struct {
	cfg         Config
	log         *slog.Logger
	clock       clock.Clock
	book        *book
	fsm         *fsm.FSM
	folder      nodehook.IdentityStore
	locked      io.Closer  // nil without a data directory
	saves       sync.Mutex // serializes updateIdentity
	server      *server.Server
	metrics     *metrics
	service     *server.Service // backs the HTTP gateway
	http        *gateway.Server // nil if disabled
	httpAddress string
	admin       *grpc.Server // nil if disabled
	blank       bool         // started without a saved identity, so it may bootstrap
	knew        []string     // member addresses loaded at startup
	started     clock.Instant
	arbitration *arbitration // nil without an arbiter
	epochs      epochs
	shared      *shared
	journal     journal
	departed    departures
	raftEnded   chan struct{} // closed when the Raft listener stops

	ctx    context.Context // ends when the node stops
	cancel context.CancelCauseFunc
	loops  sync.WaitGroup
	joins  chan struct{} // semaphore that serializes membership changes
	fatal  chan struct{}
	closed sync.Once

	mu      sync.Mutex // guards what follows
	self    identity.Identity
	group   *group  // nil until the node belongs to a cluster
	leaving *group  // the previous group, until its shutdown completes
	serving *tenure // nil unless this node is serving
	doing   string  // see Status.State
	err     error
	hearing context.Context            // canceled and set to nil when the node is isolated
	forward map[string]*transport.Conn // connections to leaders, by address
}

// New validates cfg and returns a node that is not started yet. The error lists every problem.
func New(cfg Config) (*Node, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if cfg.Network == nil {
		cfg.Network = transport.TCP()
	}
	n := &Node{
		cfg: cfg, log: cfg.Log.With("node", cfg.Name), clock: cfg.Clock, fatal: make(chan struct{}), raftEnded: make(chan struct{}), joins: make(chan struct{}, 1),
		doing: "not started", forward: map[string]*transport.Conn{},
	}
	n.epochs.node, n.journal = n, journal{node: n, refused: map[string]clock.Instant{}}
	n.ctx, n.cancel = context.WithCancelCause(context.Background())
	n.fsm = fsm.New(cfg.hooks.Rules, n.die)
	n.shared = newShared(n)
	n.metrics = newMetrics(n.clock, n.Status)
	if cfg.Metrics != nil {
		if err := cfg.Metrics.Register(n.metrics); err != nil {
			return nil, fmt.Errorf("metrics: %w", err)
		}
	}
	return n, nil
}

// Start opens the listeners and starts the node. A node without a cluster bootstraps or joins one
// in the background; Status reports the progress. ctx applies only to the call. If Start fails, it
// releases all resources.
func (n *Node) Start(ctx context.Context) error {
	if err := n.start(ctx); err != nil {
		n.shut(err)
		return fmt.Errorf("node %s: %w", n.cfg.Name, err)
	}
	return nil
}

func (n *Node) start(ctx context.Context) error {
	n.started = n.clock.Now()
	if err := n.identify(); err != nil {
		return err
	}
	if err := n.shared.restore(); err != nil {
		return err
	}
	if n.cfg.Arbiter != nil { // before any request can arrive
		n.arbitration = newArbitration(n)
	}
	if err := n.listen(ctx); err != nil {
		return err
	}
	if err := n.listenAdmin(); err != nil {
		return err
	}
	if err := n.listenHTTP(ctx); err != nil {
		return err
	}
	self := n.who()
	// With Join set, the other members may belong to a cluster that has not adopted the arbiter.
	arbitrated := n.arbitration != nil && (self.Arbitrated || self.Cluster.IsZero() && len(n.cfg.Join) == 0)
	if self.Cluster.IsZero() && len(n.cfg.Join)+len(n.knew) == 0 && !n.cfg.Bootstrap && !arbitrated {
		return &leases.InvalidError{Field: "join", Value: "no addresses", Want: "the addresses of other members, or bootstrap"}
	}
	if !self.Cluster.IsZero() {
		if err := n.discard(); err != nil {
			return err
		}
		if err := n.startGroup(); err != nil {
			return err
		}
	}
	n.loops.Go(func() { n.dispatch(n.server.Raft()) })
	if arbitrated {
		n.govern()
	} else {
		n.loops.Go(n.belong)
		if n.arbitration != nil {
			n.loops.Go(n.arbitration.await)
		}
	}
	n.loops.Go(n.greet)
	n.loops.Go(n.shared.run)
	n.loops.Go(func() { n.shared.flusher.run(n.ctx) })
	if n.shared.gossip != nil {
		n.loops.Go(n.shared.gossip.run)
	}
	n.loops.Go(func() {
		<-n.ctx.Done()
		if err := n.Err(); err != nil {
			n.log.Error("node stopped after a fatal error", "err", err)
		}
	})
	return nil
}

// loadIdentity loads the node's identity or creates a new one.
func (n *Node) identify() error {
	if err := n.openFolder(); err != nil {
		return err
	}
	self, known, err := n.folder.Load()
	if err != nil {
		return err
	}
	if !known {
		self = identity.New(n.cfg.Name)
	}
	if err := self.CheckName(n.cfg.Name); err != nil {
		return err
	}
	self.Starts++
	if known {
		if err := n.folder.Save(self); err != nil {
			return err
		}
	}
	n.self, n.blank = self, !known
	n.book = newBook(self.ServerID(), n.clock)
	for _, m := range self.Members {
		n.book.hint(m)
		n.knew = append(n.knew, m.Address)
	}
	return nil
}

func (n *Node) openFolder() error {
	switch {
	case n.cfg.hooks.Storage != nil:
		n.folder = n.cfg.hooks.Storage.Identity
	case n.cfg.InMemory:
		n.folder = identity.NewMemory()
	default:
		folder, err := identity.Open(n.cfg.DataDir, n.cfg.Name)
		if err != nil {
			return err
		}
		n.folder, n.locked = folder, folder
	}
	return nil
}

func (n *Node) listen(ctx context.Context) error {
	listener, err := n.cfg.Network.Listen(ctx, n.cfg.Listen)
	if err != nil {
		return fmt.Errorf("listen on %s: %w", n.cfg.Listen, err)
	}
	if n.cfg.Advertise == "" {
		n.cfg.Advertise = listener.Addr().String()
	}
	n.server = server.New(server.Config{
		Listener: listener, TLS: n.cfg.TLS, Log: n.log,
		Sessions: local{n}, Cluster: n, Checkpoints: n.Checkpoints(), Topics: n.Topics(), Reflection: n.cfg.Reflection, Status: n.answerStatus, Peer: &peer{node: n}, Drill: n.drills(), AcceptRaft: n.acceptRaft,
	})
	n.server.Start()
	return nil
}

func (n *Node) who() identity.Identity {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.self
}

// identityAndGroup returns a consistent pair of identity and Raft group.
func (n *Node) here() (identity.Identity, *group) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.self, n.group
}

// updateIdentity persists a change to the identity before making it visible.
func (n *Node) become(change func(*identity.Identity)) error {
	n.saves.Lock()
	defer n.saves.Unlock()
	self := n.who()
	change(&self)
	if err := n.folder.Save(self); err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.self = self
	return nil
}

// raftGroup returns the Raft group, or nil if the node has none.
func (n *Node) member() *group {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.group
}

// activeLessor returns the lessor, or nil if the node is not serving.
func (n *Node) leads() *tenure {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.serving
}

// setState sets Status.State and logs changes.
func (n *Node) say(doing string) {
	n.mu.Lock()
	changed := n.doing != doing
	n.doing = doing
	n.mu.Unlock()
	if changed {
		n.log.Info(doing)
	}
}

// Address returns the advertised address. It is valid after Start.
func (n *Node) Address() string { return n.cfg.Advertise }

// Done returns a channel that is closed after a fatal error. The caller must still call Close.
func (n *Node) Done() <-chan struct{} { return n.fatal }

// Err returns the fatal error, or nil until Done is closed.
func (n *Node) Err() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.err
}

// fail stops the node permanently. Any goroutine may call it, including Raft's. It neither blocks
// nor logs, because the log output may be on a stalled disk.
func (n *Node) die(err error) {
	n.mu.Lock()
	first := n.err == nil
	if first {
		n.err = err
		close(n.fatal)
		n.cancel(err)
	}
	g := n.group
	n.mu.Unlock()
	if first && g != nil {
		g.shutdown() // does not wait, because this may be Raft's own goroutine
	}
}

// Close transfers leadership if possible and releases all resources. It returns no later than the
// end of ctx, even if a disk write hangs. The node remains a cluster member. Close is idempotent.
func (n *Node) Close(ctx context.Context) (err error) {
	n.closed.Do(func() {
		if g := n.member(); g != nil && n.Err() == nil {
			n.shared.depart(ctx)
			g.handOver(ctx, n.log)
		}
		err = n.release(ctx)
	})
	return err
}

func (n *Node) shut(why error) {
	n.closed.Do(func() {
		n.cancel(why)
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		_ = n.release(ctx)
	})
}

func (n *Node) release(ctx context.Context) error {
	var errs []error
	if n.service != nil { // first, because it needs a running node to withdraw abandoned acquires
		errs = append(errs, n.service.Close(ctx))
	}
	n.cancel(leases.ErrClosed)
	if n.cfg.Metrics != nil {
		n.cfg.Metrics.Unregister(n.metrics)
	}
	stalled := errors.Is(n.Err(), ErrDiskStalled)
	n.mu.Lock()
	g, forward := cmp.Or(n.group, n.leaving), n.forward
	n.forward = nil
	n.mu.Unlock()
	for _, c := range forward {
		errs = append(errs, c.Close())
	}
	if n.http != nil {
		errs = append(errs, n.http.Close(ctx))
	}
	if n.admin != nil {
		var stopping sync.WaitGroup
		stopping.Go(n.admin.Stop)
		errs = append(errs, wait(ctx, &stopping, "admin requests"))
	}
	if g != nil {
		errs = append(errs, g.close(ctx))
	}
	if n.server != nil {
		errs = append(errs, n.server.Close(ctx))
	}
	if g != nil {
		errs = append(errs, g.streams.drain(ctx))
	}
	if n.shared != nil {
		errs = append(errs, n.shared.gossip.close(ctx), n.shared.links.close(ctx))
	}
	errs = append(errs, wait(ctx, &n.loops, "background tasks"))
	if n.shared != nil {
		errs = append(errs, n.shared.flusher.close())
	}
	if n.book != nil {
		n.book.close()
	}
	if n.locked != nil && !stalled { // after a stall, keep the lock until the process exits
		errs = append(errs, n.locked.Close())
	}
	return errors.Join(errs...)
}

// Group waits for group until ctx ends. what names the goroutines in the error.
func wait(ctx context.Context, group *sync.WaitGroup, what string) error {
	done := make(chan struct{})
	go func() { group.Wait(); close(done) }()
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("timed out waiting for %s to stop: %w", what, context.Cause(ctx))
	}
}
