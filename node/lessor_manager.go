package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/lessor"
)

// lessorManager runs a lessor whenever this node may grant leases: in a leader's term, in an authority
// window of such a term, or in a fallback epoch.
type lessorManager struct {
	*env
	local   *localMember
	driver  *authorityDriver
	quorum  *quorumChecker
	journal *journal

	mu      sync.Mutex     // guards serving
	serving *lessor.Lessor // nil unless this node is serving
}

// active returns the lessor, or nil if the node is not serving.
func (mgr *lessorManager) active() *lessor.Lessor {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	return mgr.serving
}

func (mgr *lessorManager) lessorConfig(term uint64, log *slog.Logger) lessor.Config {
	return lessor.Config{
		Node: mgr.cfg.Name, Term: term, Clock: mgr.clock, Rules: mgr.cfg.hooks.Rules, Metrics: mgr.metrics.lessor,
		Log: log, ProofKey: mgr.proofKey(),
		Limits: lessor.Limits{
			TTL: mgr.cfg.MaxTTL, Inflight: mgr.cfg.MaxInflightAcquires, Waiters: mgr.cfg.MaxWaiters,
			WaitersPerName: mgr.cfg.MaxWaitersPerName, Leases: mgr.cfg.MaxLeases,
		},
	}
}

// activate routes client requests to a lessor, unless ctx has ended.
func (mgr *lessorManager) activate(ctx context.Context, le *lessor.Lessor) {
	mgr.mu.Lock()
	ended := ctx.Err() != nil
	if !ended {
		mgr.serving = le
		mgr.storeState(stateServing)
	}
	mgr.mu.Unlock()
	if !ended && le.Term() != 0 { // fallback mode has its own line
		mgr.log.Info("serving", "term", le.Term())
	}
}

// deactivate undoes activate.
func (mgr *lessorManager) deactivate(le *lessor.Lessor) {
	mgr.mu.Lock()
	defer mgr.mu.Unlock()
	if mgr.serving == le {
		mgr.serving = nil
	}
}

// startLessor starts and activates a lessor. Call the returned function after ctx has ended, to
// deactivate the lessor and wait for its goroutines.
func (mgr *lessorManager) startLessor(ctx context.Context, le *lessor.Lessor) (end func()) {
	var running sync.WaitGroup
	le.Init(ctx)
	le.Run(ctx, &running)
	mgr.activate(ctx, le)
	return func() {
		mgr.deactivate(le)
		running.Wait()
	}
}

// require returns the active lessor, or an error that explains why there is none.
func (mgr *lessorManager) require() (*lessor.Lessor, error) {
	if le := mgr.active(); le != nil {
		return le, nil
	}
	return nil, mgr.notServing()
}

// notServing explains why this node is not serving, and names the leader if it is known.
func (mgr *lessorManager) notServing() error {
	g := mgr.local.raftGroup()
	state := mgr.currentState()
	fatal := mgr.fatalErr()
	switch {
	case fatal != nil:
		return errs.Errorf(leases.ErrUnavailable, "%s has stopped: %v", mgr.cfg.Name, fatal)
	case mgr.ctx.Err() != nil:
		return &leases.UnavailableError{Reason: mgr.cfg.Name + " is stopping"}
	case g == nil:
		return &leases.UnavailableError{Reason: mgr.cfg.Name + " is " + state}
	}

	_, id := g.Raft.LeaderWithID()
	leading := string(id) == mgr.local.identity().ServerID() || g.Raft.State() == raft.Leader
	if mgr.driver.inUse() {
		if err := mgr.driver.notRaftError(); err != nil {
			return err
		}
	}

	switch {
	case id == "":
		return fmt.Errorf("%w: %s has no leader", leases.ErrNoQuorum, mgr.cfg.Name)
	case leading:
		return &leases.UnavailableError{Reason: mgr.cfg.Name + " is " + state}
	default:
		return &leases.NotLeaderError{Node: mgr.cfg.Name, Leader: mgr.local.addressOf(string(id))}
	}
}

// checkLocal returns why this node cannot grant leases itself, or nil. It does no I/O. An error
// that matches leases.ErrGrace means that renewals and reclaims still work.
func (mgr *lessorManager) checkLocal() (err error) {
	le := mgr.active()
	if le == nil || mgr.ctx.Err() != nil {
		return mgr.notServing()
	}
	if !mgr.driver.inUse() {
		return nil
	}

	rootErr := mgr.driver.err()
	writeErr := mgr.driver.writes.Err()
	mgr.driver.view(func(m *authority.Machine, now clock.Instant) {
		epoch, fallback := m.FallbackEpoch()
		window, _ := m.Window(now, le.Term())
		switch {
		case window > 0:
		case rootErr != nil:
			err = errs.Errorf(leases.ErrUnavailable, "%v", rootErr)
		case !fallback:
			err = &leases.UnavailableError{Reason: mgr.cfg.Name + " has no open authority window"}
		case !m.ArbiterReachable(now):
			err = &leases.UnavailableError{Reason: mgr.cfg.Name + " is in fallback mode and cannot reach the arbiter"}
		case writeErr != nil:
			err = errs.Errorf(leases.ErrUnavailable, "%s is in fallback mode and its %v", mgr.cfg.Name, writeErr)
		case m.GraceRemaining(now) > 0:
			err = &leases.GraceError{Epoch: epoch, Remaining: m.GraceRemaining(now)}
		}
	})
	return err
}

// acceptingEpoch returns the root register's epoch (1 without an arbiter) if this node grants
// leases or redirects to a leader, and 0 otherwise.
func (mgr *lessorManager) acceptingEpoch() uint32 {
	root, _ := mgr.driver.root() // first, so that a new epoch is never paired with an old result
	if err := mgr.checkLocal(); err != nil && !errors.Is(err, leases.ErrNotLeader) {
		return 0
	}
	return max(root.Epoch, 1)
}

// proofKey returns the cluster's proof key, or zero if the node has not found its cluster. The root
// register comes first, because a new node may serve in fallback mode before it saves an identity.
func (mgr *lessorManager) proofKey() proof.Key {
	if root, known := mgr.driver.root(); known {
		return root.ProofKey
	}
	return mgr.local.identity().ProofKey
}
