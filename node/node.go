package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/logqueue"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/disk/stall"
	"github.com/coordd/coordd/transport"
)

// Node has only the lifecycle and the public API. The work is done by the types that parts.go lists,
// and each file is named for its type. Internal packages serve leases (lessor), hold domains (domains),
// replicate checkpoints and topics (statesync), track members (directory) and run Raft (raftgroup).

// Fatal errors returned by Node.Err.
var (
	// ErrDiskStalled means that a disk write took too long. The write may still complete, so the
	// node cannot continue and the process should exit.
	ErrDiskStalled = stall.ErrStalled
	// ErrDiskFailed means that a disk write failed.
	ErrDiskFailed = stall.ErrFailed
	// ErrUnreadableOp means that the log contains an op from a newer release.
	ErrUnreadableOp = format.ErrUnreadable
	// ErrFeatureLevel means that this release does not support the feature level of its cluster.
	// Start returns it too.
	ErrFeatureLevel = version.ErrLevel
	// ErrRemoved means that this member was permanently removed from the cluster.
	ErrRemoved = authority.ErrRemoved
)

// Node is a cluster member. It is safe for concurrent use.
type Node struct {
	*env
	parts
	flushLog func(context.Context)
	closed   sync.Once
}

// New validates cfg and returns a node that is not started yet. The error lists every problem.
func New(cfg Config) (*Node, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if cfg.Network == nil {
		cfg.Network = transport.TCP()
	}

	log, flushLog := logqueue.Wrap(cfg.Log)
	e := &env{cfg: cfg, log: log.With("node", cfg.Name), clock: cfg.Clock, fatal: make(chan struct{}), state: stateNew}
	e.build = cmp.Or(cfg.hooks.Build, version.Current())
	e.ctx, e.cancel = context.WithCancelCause(context.Background())
	n := &Node{env: e, parts: newParts(e), flushLog: flushLog}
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
		n.abortStart(err)
		return fmt.Errorf("node %s: %w", n.cfg.Name, err)
	}
	return nil
}

func (n *Node) start(ctx context.Context) error {
	n.started = n.clock.Now()
	if err := n.local.loadIdentity(); err != nil {
		return err
	}
	if err := n.local.restoreCheckpoints(n.syncer); err != nil {
		return err
	}

	n.floors.load()
	if err := n.listeners.open(ctx); err != nil {
		return err
	}

	self := n.local.identity()
	// With Join set, the other members may belong to a cluster that has not adopted the arbiter.
	useArbiter := n.driver != nil && (self.HasArbiter || self.Cluster.IsZero() && len(n.cfg.Join) == 0)
	if self.Cluster.IsZero() && len(n.cfg.Join)+len(n.local.savedPeers) == 0 && !n.cfg.Bootstrap && !useArbiter {
		return leases.Invalidf(
			"Config.Join",
			"",
			"the other members' addresses, or Config.Bootstrap to create a cluster",
		)
	}
	if !self.Cluster.IsZero() {
		if err := n.local.discardLog(); err != nil {
			return err
		}
		if err := n.local.startGroup(); err != nil {
			return err
		}
	}

	n.loops.Go(func() { n.local.dispatchRaft(checkedListener{n.listeners.server.Raft(), n.links}) })
	if useArbiter {
		n.driver.enable()
	} else {
		n.loops.Go(n.joiner.bootstrapOrJoin)
		if n.driver != nil {
			n.loops.Go(n.driver.awaitAdoption)
		}
	}

	n.loops.Go(n.members.run)
	if n.cfg.Ephemeral {
		n.loops.Go(n.reconciler.run)
		n.loops.Go(n.syncMembers.followRoot)
	}

	n.loops.Go(n.links.run)
	n.loops.Go(n.failing.run)
	n.loops.Go(n.members.avoidSlowDisk)
	n.loops.Go(n.certificates.run)
	n.loops.Go(n.certificates.trackClients)
	n.loops.Go(n.domains.Run)
	if dir, onDisk := n.local.identities.(*identity.Dir); onDisk {
		n.loops.Go(dataDirWatcher{n.env, func() error { return dir.Touch(n.local.identity()) }}.run)
	}

	n.loops.Go(func() { n.cfg.policy().Run(n.ctx, n.log) })
	n.syncer.Run(&n.loops)
	n.loops.Go(func() {
		<-n.ctx.Done()
		if err := n.Err(); err != nil {
			n.log.Error("node stopped after a fatal error", "err", err)
		}
	})
	return nil
}

// readyPoll is the interval at which WaitReady checks the node.
const readyPoll = 20 * time.Millisecond

// WaitReady waits until a started node is a synced member, and leases can be acquired through it. It fails
// if the node stops or ctx ends. The error then says what the node was waiting for.
func (n *Node) WaitReady(ctx context.Context) error {
	for {
		err := n.health.checkUsable()
		switch {
		case err == nil:
			return nil
		case n.ctx.Err() != nil:
			return fmt.Errorf("node %s has stopped: %w", n.cfg.Name, context.Cause(n.ctx))
		case clock.Wait(ctx, n.clock, n.clock.Now().Add(readyPoll)) != nil:
			return fmt.Errorf("%w: %w", context.Cause(ctx), err)
		}
	}
}

// CheckReady returns nil if a started node passes the check at /readyz, so that a rolling restart may go on to the
// next member. Otherwise the error gives the reason. Unlike WaitReady, it also requires a usable arbiter.
func (n *Node) CheckReady(ctx context.Context) error { return n.health.ready(ctx) }

// Status returns this node's view.
func (n *Node) Status() Status { return n.reporter.status() }

// Address returns the advertised address. It is valid after Start.
func (n *Node) Address() string { return n.cfg.Advertise }

// Site returns Config.Site. It is also the default site of the node's in-process clients.
func (n *Node) Site() string { return n.cfg.Site }

// Done returns a channel that is closed after a fatal error. The caller must still call Close.
func (n *Node) Done() <-chan struct{} { return n.fatal }

// Err returns the fatal error, or nil until Done is closed.
func (n *Node) Err() error { return n.fatalErr() }

// Close hands over its domains and leadership if possible, and releases all resources. It returns no
// later than the end of ctx, even if a disk write hangs. An ephemeral node leaves the cluster, and any
// other remains a member. Close is idempotent.
//
// After it has handed over leadership, a node with many clients disconnects them gradually, which takes CloseDelay.
// It does so faster if necessary to keep 8 s of ctx's time, or half of that time if that is less.
func (n *Node) Close(ctx context.Context) (err error) {
	n.closed.Do(func() {
		n.stopping.Store(true)
		if n.cfg.Ephemeral {
			n.leaver.announce()
		}

		if n.Err() == nil {
			half, cancel := await.Half(ctx)
			_ = n.domains.Close(half) // each domain logs its own failure
			cancel()
			n.drainClients(ctx)
		}
		if g := n.local.raftGroup(); g != nil && n.Err() == nil {
			half, cancel := await.Half(ctx)
			n.syncer.Drain(half)
			cancel()

			if n.cfg.Ephemeral {
				n.leaver.leave(ctx)
			} else {
				g.StepDown(ctx)
			}
		}
		err = n.release(ctx)
	})
	return err
}

// drainClients disconnects many clients gradually. A leader steps down first. Otherwise the drained clients would
// return to it through other members, and their sessions would all end together when it stops.
func (n *Node) drainClients(ctx context.Context) {
	// A change of leader ends all sessions. Their connections do not count as clients until they have new ones.
	clients := n.gate.Clients.Current()
	if n.listeners.drainTime(clients) == 0 {
		return
	}

	n.stepDown(ctx)
	n.listeners.drain(ctx, clients)
}

// stepDownTimeouts limits stepDown, in election timeouts. It allows for a promotion and a transfer.
const stepDownTimeouts = 3

// stepDown tries to pass on the leadership, within the time that ctx has for a drain. If the node still leads
// after the drain, Close tries again.
func (n *Node) stepDown(ctx context.Context) {
	g := n.local.leadingGroup()
	if g == nil {
		return
	}

	timeout := limitDrainTime(ctx, stepDownTimeouts*n.cfg.ElectionTimeout)
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	if n.cfg.Ephemeral {
		n.leaver.stepDown(ctx, g)
	} else {
		g.StepDown(ctx)
	}
}

// CloseDelay returns how long Close would now take to drain the clients. It is 0 with up to 100 TLS
// clients, and at most 20 s. Add it to the timeout of Close.
func (n *Node) CloseDelay() time.Duration { return n.listeners.drainTime(n.gate.Clients.Current()) }

func (n *Node) abortStart(reason error) {
	n.closed.Do(func() {
		n.cancel(reason)
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		_ = n.release(ctx)
	})
}

func (n *Node) release(ctx context.Context) error {
	defer n.flushLog(ctx)
	errs := []error{n.listeners.closeService(ctx)}
	n.cancel(leases.ErrClosed)
	if n.cfg.Metrics != nil {
		n.cfg.Metrics.Unregister(n.metrics)
	}

	g := n.local.lastGroup()
	errs = append(errs, n.dir.StopForwarding(), n.listeners.closeOperatorListeners(ctx))
	if g != nil {
		errs = append(errs, g.Close(ctx))
	}
	if n.listeners.server != nil {
		errs = append(errs, n.listeners.server.Close(ctx))
	}
	if g != nil {
		errs = append(errs, g.CloseConns(ctx))
	}

	errs = append(errs, n.domains.Close(ctx), n.syncer.Close(ctx))
	errs = append(errs, await.Group(ctx, &n.loops, "background tasks"))
	errs = append(errs, n.syncer.CloseFile())
	n.dir.Close()
	err := errors.Join(errs...)
	return errors.Join(err, n.local.closeDataDir(ctx, g != nil && n.Err() == nil && err == nil))
}

// HTTPAddress returns the HTTP listen address after Start, or "" if HTTP is disabled.
func (n *Node) HTTPAddress() string {
	return n.listeners.httpAddress
}
