// Package subject wraps a node so that a drill can kill it, restart it and inject network and
// arbiter faults. A local drill runs several Subjects. coordd serve --enable-drills runs a Service.
package subject

import (
	"cmp"
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/cmd/coordd/internal/drill/links"
	"github.com/coordd/coordd/internal/faulty"
	drillv1 "github.com/coordd/coordd/internal/rpc/api/coordd/drill/v1"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
)

// ArbiterFault is a fault that affects a node's calls to the arbiter.
type ArbiterFault int

var faultNames = [...]string{"none", "cut", "throttled"}

func (f ArbiterFault) String() string { return faultNames[f] }

const (
	// NoFault lets all calls through.
	NoFault = ArbiterFault(drillv1.ArbiterFault_ARBITER_FAULT_UNSPECIFIED)
	// Cut fails all calls.
	Cut = ArbiterFault(drillv1.ArbiterFault_ARBITER_FAULT_CUT)
	// Throttled rejects 90% of calls and delays the rest.
	Throttled = ArbiterFault(drillv1.ArbiterFault_ARBITER_FAULT_THROTTLED)
)

// MinFault and MaxFault limit the duration of a fault set by one request.
const (
	MinFault = time.Second
	MaxFault = 5 * time.Minute
)

// closeTimeout limits the shutdown of a node.
const closeTimeout = 10 * time.Second

// Subject is a restartable node with injectable faults. It is safe for concurrent use.
type Subject struct {
	links *links.Network
	store arbiter.Store // nil without an arbiter

	mu      sync.Mutex  // guards the fields below
	config  node.Config // for the next start, which replaces Network and Arbiter
	node    *node.Node  // nil while the node is down
	faulty  *faulty.Store
	fault   ArbiterFault // persists across restarts
	rand    *rand.Rand
	closing sync.WaitGroup // cleanup of killed nodes
}

// New returns a subject that is not started. Its node uses the host config.Name in net. rng selects
// the calls to throttle.
func New(config node.Config, net *links.Network, rng *rand.Rand) *Subject {
	return &Subject{links: net, store: config.Arbiter, config: config, rand: rng}
}

// Start starts a new node. After a Kill, it listens on the same address as before.
func (s *Subject) Start(ctx context.Context) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	config := s.config
	store := faulty.New(s.store)
	config.Network = s.links.Host(config.Name)
	if s.store != nil {
		config.Arbiter = s.withHealth(store)
	}

	store.SetPlan(s.plan())
	n, err := node.New(config)
	if err != nil {
		return err
	}
	if err := n.Start(ctx); err != nil {
		return err
	}

	s.node = n
	s.faulty = store
	if config.Advertise == "" {
		s.config.Listen = n.Address()
	}
	return nil
}

// Node returns the running node, or nil.
func (s *Subject) Node() *node.Node {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.node
}

// Kill simulates SIGKILL. Arbiter calls already in flight may still arrive, but no later ones do.
func (s *Subject) Kill() {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := s.node
	if n == nil {
		return
	}
	s.node = nil
	s.faulty.SetPlan(cut)
	s.links.Kill(s.config.Name)
	s.closing.Go(func() { closeKilled(n) })
}

// Stop shuts the node down gracefully, as SIGTERM does.
func (s *Subject) Stop(ctx context.Context) error {
	n := s.Node()
	if n == nil {
		return nil
	}
	defer s.Kill()
	ctx, cancel := context.WithTimeout(ctx, closeTimeout)
	defer cancel()
	return n.Close(ctx)
}

// Wait blocks until all killed nodes have released their ports and file locks.
func (s *Subject) Wait() { s.closing.Wait() }

func closeKilled(n *node.Node) {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	_ = n.Close(ctx) // a killed process reports no errors
}

// SetArbiterFault sets the fault for subsequent arbiter calls.
func (s *Subject) SetArbiterFault(w ArbiterFault) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fault = w
	if s.node != nil {
		s.faulty.SetPlan(s.plan())
	}
}

// plan requires mu.
func (s *Subject) plan() faulty.Plan {
	switch s.fault {
	case Cut:
		return cut
	case Throttled:
		return s.throttled
	default:
		return nil
	}
}

func cut(faulty.Call) faulty.Fault { return faulty.Fault{Kind: faulty.Unreachable} }

func (s *Subject) throttled(faulty.Call) faulty.Fault {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.rand.Float64() < 0.9 {
		return faulty.Fault{Kind: faulty.Throttled}
	}
	slow := 20*time.Millisecond + time.Duration(s.rand.Int64N(int64(200*time.Millisecond)))
	return faulty.Fault{Before: faulty.Delay(cmp.Or(s.config.Clock, clock.System()), slow)}
}
