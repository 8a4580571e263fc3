// Package subject is a node that drills are done to: its lives, and the faults between
// it and the others, and between it and the arbiter. A drill has several in its own
// process; coordd serve --enable-drills runs one, as a Service.
package subject

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/drill/links"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
)

// ArbiterFault is what becomes of a node's calls of the arbiter.
type ArbiterFault int

var ways = [...]string{"open", "cut", "throttled"}

func (w ArbiterFault) String() string { return ways[w] }

const (
	// NoFault: they are carried out.
	NoFault ArbiterFault = iota
	// Cut: none arrives.
	Cut
	// Throttled: nine of ten are refused, and the others are slow.
	Throttled
)

// MinFault and MaxFault bound for how long a fault lasts, by one call of a drill.
const (
	MinFault = time.Second
	MaxFault = 5 * time.Minute
)

// buryTimeout bounds what is left of a node that was killed.
const buryTimeout = 10 * time.Second

// Subject is one node, in one life after the other. It is safe for concurrent use.
type Subject struct {
	links *links.Network
	store arbiter.Store // nil: there is no arbiter

	mu     sync.Mutex  // guards what follows
	config node.Config // of the next life, but for network and arbiter
	node   *node.Node  // nil: there is no process
	faulty *faulty.Store
	way    ArbiterFault // in every life
	rand   *rand.Rand
	graves sync.WaitGroup // the closing of nodes that were killed
}

// New returns a subject without a life. The network of its nodes is the host of config's
// Name in net, and config's arbiter gets faults. chance is that of the arbiter's refusals.
func New(config node.Config, net *links.Network, chance *rand.Rand) *Subject {
	return &Subject{links: net, store: config.Arbiter, config: config, rand: chance}
}

// Start begins a life of the node, with what its configuration lets it remember. It
// listens where it listened before.
func (s *Subject) Start(ctx context.Context) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	config, way := s.config, faulty.New(s.store)
	config.Network = s.links.Host(config.Name)
	if s.store != nil {
		config.Arbiter = s.wayTo(way)
	}
	way.SetPlan(s.plan())
	n, err := node.New(config)
	if err != nil {
		return err
	}
	if err := n.Start(ctx); err != nil {
		return err
	}
	s.node, s.faulty = n, way
	if config.Advertise == "" {
		s.config.Listen = n.Address()
	}
	return nil
}

// Node returns the node of the present life; nil: there is none.
func (s *Subject) Node() *node.Node {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.node
}

// Kill ends the node as SIGKILL ends a process, its memory with it. What it has begun
// to send to the arbiter may still arrive, and nothing after that.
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
	s.graves.Go(func() { bury(n) })
}

// Wait waits until nothing is left of the nodes that were killed: no port, no lock.
func (s *Subject) Wait() { s.graves.Wait() }

// bury releases what a node that is cut off from everything still has.
func bury(n *node.Node) {
	ctx, cancel := context.WithTimeout(context.Background(), buryTimeout)
	defer cancel()
	_ = n.Close(ctx) // a dead process has nobody to tell
}

// SetArbiterFault sets what befalls the node's calls of the arbiter from now on.
func (s *Subject) SetArbiterFault(w ArbiterFault) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.way = w
	if s.node != nil {
		s.faulty.SetPlan(s.plan())
	}
}

// plan is called with mu held.
func (s *Subject) plan() faulty.Plan {
	switch s.way {
	case Cut:
		return cut
	case Throttled:
		return s.throttled
	default:
		return nil
	}
}

// cut is the plan of a node that is cut off from the arbiter.
func cut(faulty.Call) faulty.Fault { return faulty.Fault{Kind: faulty.Unreachable} }

// throttled is the plan of a node whose arbiter refuses most calls, and is slow with
// the others.
func (s *Subject) throttled(faulty.Call) faulty.Fault {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.rand.Float64() < 0.9 {
		return faulty.Fault{Kind: faulty.Throttled}
	}
	slow := 20*time.Millisecond + time.Duration(s.rand.Int64N(int64(200*time.Millisecond)))
	c := s.config.Clock
	if c == nil {
		c = clock.System()
	}
	return faulty.Fault{Before: faulty.Delay(c, slow)}
}
