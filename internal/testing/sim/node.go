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

// node is a simulated cluster member. It drives an authority.Machine.
type node struct {
	process
	s    *Sim
	id   int
	name string
	rng  *rand.Rand
	skew skewedClock

	up      bool
	machine *authority.Machine
	cluster leases.ID // persisted with the log
	server  *server   // nil if the node is in no Raft group

	// End times of the faults between this node and the arbiter.
	arbiterCut, responsesCut, throttled, readOnly, writesLost, slow Time

	root           authority.Root // the machine's copy
	version        arbiter.Version
	wake           Time // the machine's next timer
	driveScheduled bool

	lessor    *lessor       // nil until the node first serves as leader
	unanimous bool          // unanimity last extended the window
	batched   [classes]Time // when the latest pending proposal reaches the log
	fallback  *fallbackLessor
	delegate  *delegate // the latest one since the node started, or nil
}

// latency returns a random message delay, usually a few milliseconds.
func (n *node) latency() time.Duration { return latency(n.rng) }

func latency(rng *rand.Rand) time.Duration {
	d := 300*time.Microsecond + time.Duration(rng.Int64N(int64(4*time.Millisecond)))
	if rng.IntN(64) == 0 {
		d *= 30
	}
	return d
}

// proposalDelay returns how long an op takes to reach the log. Occasional long delays model a
// goroutine that is not scheduled.
func (n *node) proposalDelay() time.Duration {
	if n.chance(n.s.p.SlowBatch) {
		return time.Duration(n.rng.Int64N(int64(n.s.p.LateBy)))
	}
	return n.latency() / 4
}

// timeout returns the time limit for one arbiter request.
func (n *node) timeout() time.Duration { return n.s.lease / 4 }

func (n *node) chance(p float64) bool { return p > 0 && n.rng.Float64() < p }

func (n *node) clock() clock.Instant { return n.skew.at(n.s.now) }

// linked reports whether messages from a currently reach b.
func (s *Sim) linked(a, b *node) bool { return a == b || s.cut[a.id][b.id] <= s.now }

// start starts the node. If its data was wiped, it becomes a new incarnation.
func (n *node) start() {
	s := n.s
	n.generation++
	n.up = true
	n.pausedUntil = [classes]Time{}
	n.parked = [classes][]parked{}
	n.machine = authority.New(authority.Config{
		Name:             n.name,
		Cluster:          n.cluster,
		Ephemeral:        s.p.Ephemeral,
		RebootstrapAfter: s.rebootstrapAfter,
		Rules:            s.rules,
		ElectionTimeout:  cmp.Or(s.p.ElectionTimeout, s.lease/5),
		Nonce:            func() [16]byte { return nonce(n.rng) },

		// The keys are distinct, so only the root's key works everywhere.
		ProofKey: proof.Key{1, byte(n.id), byte(n.generation)},
	})

	n.root = authority.Root{}
	n.version = 0
	n.wake = 0
	n.driveScheduled = false
	n.lessor = nil
	n.batched = [classes]Time{}
	n.fallback = newFallbackLessor(n)
	if n.server != nil {
		n.server.restart()
	}

	s.after(n.latency(), &n.process, raftLoop, n.tick)
	n.drive()
}

// crash stops the node and optionally wipes its data.
func (n *node) crash(wipe bool) {
	n.generation++
	n.up = false
	n.lessor = nil
	n.delegate = nil
	v := n.server
	if v == nil {
		return
	}

	v.isLeader = false
	v.proposals = nil
	if wipe {
		v.gone = true
		n.server = nil
		n.cluster = leases.ID{}
	}
}

func nonce(rng *rand.Rand) (b [16]byte) {
	for i, w := 0, rng.Uint64(); i < 8; i++ {
		b[i] = byte(w >> (8 * i))
	}
	for i, w := 0, rng.Uint64(); i < 8; i++ {
		b[8+i] = byte(w >> (8 * i))
	}
	return b
}

// tick runs Raft's periodic work.
func (n *node) tick() {
	if v := n.server; v != nil {
		v.tick()
	}
	s := n.s
	s.after(s.heartbeat/2+time.Duration(n.rng.Int64N(int64(s.heartbeat))), &n.process, raftLoop, n.tick)
}

// after schedules do on the node's driver.
func (n *node) after(d time.Duration, do func()) { n.s.after(d, &n.process, driver, do) }
