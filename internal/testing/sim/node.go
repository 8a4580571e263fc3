package sim

import (
	"cmp"
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// node is a simulated cluster member. This file holds its state and what a crash does to it.
//
// At its center is the production authority.Machine, which decides whether and how the node may grant
// leases: as the Raft leader, through the arbiter's registers in fallback mode, or not at all. The
// arbiter is an external store, and its root register records that decision for the cluster. The
// machine does no I/O. The node does that for it; see driver.go.
//
// The same node value lasts for the whole run. A restart replaces what a real process would have
// kept in memory.
type node struct {
	process
	arbiterFaults

	sim  *Sim
	id   int // index in Sim.nodes
	name string
	rng  *rand.Rand
	skew skewedClock
	up   bool

	// State on disk, which survives a crash unless the node is wiped.
	cluster leases.ID // zero until the node learns its cluster
	server  *server   // nil if the node is in no Raft group

	machine        *authority.Machine // nil until the first start
	root           authority.Root     // the machine's copy of the root register
	version        arbiter.Version    // version of root
	wake           Time               // when the machine's timer fires; none is set unless it is in the future
	driveScheduled bool
	unanimous      bool // it leads by the others' promises not to take over; only for Counts

	quorumLosses []Time // when it stepped down as leader for lack of a majority, since its start

	// lastProposal is when the latest proposal of each part reaches the log. Later ones queue
	// behind it.
	lastProposal [numParts]Time

	// The three ways to serve requests.
	lessor   *lessor         // the latest one as Raft leader, which may have stopped, or nil
	fallback *fallbackLessor // idle outside fallback mode
	delegate *delegate       // the latest one since the node started, or nil
}

// start starts the node with whatever is on its disk.
func (n *node) start() {
	s := n.sim

	n.generation++
	n.up = true
	n.pausedUntil = [numParts]Time{}
	n.parked = [numParts][]parkedEvent{}

	n.machine = authority.New(authority.Config{
		Name:             n.name,
		Cluster:          n.cluster,
		Ephemeral:        s.profile.Ephemeral,
		RebootstrapAfter: s.rebootstrapAfter,
		Rules:            s.rules,
		ElectionTimeout:  cmp.Or(s.profile.ElectionTimeout, s.lease/5),
		Nonce:            func() [16]byte { return nonce(n.rng) },

		// Every start has a different key. Proofs, the signatures that come with grants, thus verify
		// on other nodes only if all use the key from the root register, as they should.
		ProofKey: proof.Key{1, byte(n.id), byte(n.generation)},
	})
	n.root = authority.Root{}
	n.version = 0
	n.wake = 0
	n.driveScheduled = false

	n.quorumLosses = nil
	n.lessor = nil
	n.lastProposal = [numParts]Time{}
	n.fallback = newFallbackLessor(n)
	if n.server != nil {
		n.server.restart()
	}

	s.after(n.latency(), &n.process, raftLoop, n.tick)
	n.drive()
}

// crash stops the node, and drops its pending events. With wipe, it also loses its disk.
func (n *node) crash(wipe bool) {
	n.generation++
	n.up = false
	n.lessor = nil
	n.delegate = nil

	if srv := n.server; srv != nil {
		srv.isLeader = false
		srv.proposals = nil
	}
	if wipe {
		n.wipeDisk()
	}
}

// wipeDisk discards the node's Raft state, and the cluster ID that is stored with it. The node can
// join a group again only as a new server.
func (n *node) wipeDisk() {
	if n.server == nil {
		return
	}

	n.server.gone = true
	n.server = nil
	n.cluster = leases.ID{}
}

// tick runs Raft's periodic work, and schedules itself again.
func (n *node) tick() {
	if n.server != nil {
		n.server.tick()
	}

	s := n.sim
	interval := s.heartbeat/2 + randomDuration(n.rng, s.heartbeat)
	s.after(interval, &n.process, raftLoop, n.tick)
}

// active reports whether the node is up and its driver is not paused.
func (n *node) active() bool { return n.up && !n.paused(driver, n.sim.now) }

// clock reads the node's own clock.
func (n *node) clock() clock.Instant { return n.skew.at(n.sim.now) }

// after schedules do on the node's driver. A pause postpones the call, and a crash cancels it.
func (n *node) after(delay time.Duration, do func()) { n.sim.after(delay, &n.process, driver, do) }

// at is like after, but takes a true time.
func (n *node) at(t Time, do func()) { n.sim.at(t, &n.process, driver, do) }

func (n *node) chance(probability float64) bool { return chance(n.rng, probability) }

func (n *node) latency() time.Duration { return latency(n.rng) }

// longDelay returns a random delay for a message or write that a fault holds up.
func (n *node) longDelay() time.Duration { return randomDuration(n.rng, n.sim.profile.LateBy) }

// workDelay returns how long local work takes, such as passing an op to the log. Occasional long
// delays model a goroutine that is not scheduled.
func (n *node) workDelay() time.Duration {
	if n.chance(n.sim.profile.SlowBatch) {
		return n.longDelay()
	}
	return n.latency() / 4
}

// arbiterTimeout returns the time limit for one request to the arbiter.
func (n *node) arbiterTimeout() time.Duration { return n.sim.lease / 4 }

// writeNonce returns a nonce, by which the node can recognize its write to a register.
func (n *node) writeNonce() arbiter.Nonce { return nonce(n.rng) }

// linked reports whether the network currently carries messages from one node to another.
func (s *Sim) linked(from, to *node) bool { return from == to || s.cut[from.id][to.id] <= s.now }
