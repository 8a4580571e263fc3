// Package sim is a deterministic simulator for docs/design/protocol.md. It runs the production
// state machines (authority.Machine, fallback.Shard, fallback.Rewrite, survey.Tally, table.Table,
// delegation.Machine and holder.Holder) and simulates Raft, the lessor, the network, the arbiter and
// the clocks. Nodes and clients crash, pause and lose data. Messages are dropped, delayed and
// duplicated. A run uses one goroutine and depends only on its Config.
package sim

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

// Indexes in leaseNames. The names before probe are ordinary.
const (
	probe     = iota + 3 // reserved for the liveness probe
	domain               // held by nodes
	delegated            // a name in the domain
	names
)

var (
	leaseNames = [names]string{"x", "y", "z", "probe", "@d", "@d/x"}
	nodeNames  = [...]string{"n0", "n1", "n2", "n3"}
)

func nameIndex(name string) int {
	for i, n := range leaseNames {
		if n == name {
			return i
		}
	}
	panic("sim: no such lease: " + name)
}

// Config describes a run.
type Config struct {
	Seed    uint64
	Profile *Profile
	Rules   rules.Set
	Steps   []Step     // nil generates a schedule from Seed
	Script  func(*Sim) // optional; called at the start to schedule more events
	Length  Time       // minimum duration of the fault phase
	Tracing bool
	Only    string // if set, check only this invariant
}

// Sim is one run.
type Sim struct {
	rules rules.Set
	p     Profile
	now   Time
	queue queue

	lease, heartbeat, rebootstrapAfter, leaderLease time.Duration
	params                                          authority.Params

	nodes   []*node
	clients []*client
	groups  []*group
	arbiter store
	root    authority.Root // current value of the root register
	listed  uint32         // bit set of the nodes that have been candidates; stands in for root.Members

	cut          [len(nodeNames)][len(nodeNames)]Time // when each directed link recovers
	clientCut    [maxClients][len(nodeNames)]Time
	responsesCut [len(nodeNames)][maxClients]Time
	fences       [names]fence
	issued       []*attempt // attempts that have held a lease

	delayedWrites int                                   // writes held back by a script
	delayPromise  func(from *node, deliver func()) bool // optional script hook
	delayLogRead  func(at *node, finish func()) bool    // optional script hook
	delayResult   func(deliver func()) bool             // optional script hook
	counts        Counts
	violation     *Violation
	healed        bool
	live          bool // the cluster recovered after the faults ended
	tracing       bool
	asserted      string // see Config.Only
	lines         []string
}

const maxClients = 4 // the last is the liveness probe

// Result is the outcome of a run.
type Result struct {
	Violation *Violation // nil if the run passed
	Counts    Counts
	Steps     []Step
	Trace     []string
}

// Run executes a schedule, ends all faults and checks that the cluster recovers. It stops at the
// first violation.
func Run(cfg Config) Result {
	s := newSim(cfg)
	steps := cfg.Steps
	if steps == nil {
		steps = s.generate(cfg.Seed)
	}

	end := cfg.Length
	for _, step := range steps {
		end = max(end, step.At)
		s.at(step.At, nil, driver, func() { s.apply(step) })
	}
	if cfg.Script != nil {
		cfg.Script(s)
	}

	s.play(end + s.lease)
	if s.violation == nil {
		s.heal()
		limit := s.recoveryLimit()
		if f := s.root.Failback; f != (authority.FailbackState{}) { // the current attempt may fail too
			limit += authority.FailbackBackoff(f.Failures + 1)
		}
		s.play(s.now + limit)
		if !s.live {
			s.violate("live", "cluster did not recover within %v after the faults ended", limit)
		}
	}
	return Result{Violation: s.violation, Counts: s.counts, Steps: steps, Trace: s.lines}
}

// play runs events until end, a violation or recovery.
func (s *Sim) play(end Time) {
	for s.violation == nil && !s.live && s.step(end) {
	}
	s.now = max(s.now, end)
}

// newSim creates the clients and nodes and schedules the nodes' starts.
func newSim(cfg Config) *Sim {
	rng := rand.New(rand.NewPCG(cfg.Seed, 1))
	s := &Sim{rules: cfg.Rules, p: *cfg.Profile, tracing: cfg.Tracing, asserted: cfg.Only}
	p := &s.p
	if p.Randomize {
		p.randomize(rng)
	}

	s.lease = pick(rng, p.Leases)
	s.heartbeat = s.lease / 10
	s.rebootstrapAfter = 2 * s.lease
	s.leaderLease = 4 * s.heartbeat
	if rng.IntN(3) == 0 {
		s.leaderLease = time.Hour // leaders do not notice the loss of their quorum
	}

	p.LateBy = time.Duration(p.Lateness * float64(s.lease))
	s.params = authority.Params{
		LeaseMs: s.lease.Milliseconds(), MaxClockDrift: leases.MaxClockDrift, Hash: leases.ShardHash,
		Shards:     leases.Shards{Count: 2, Bytes: leases.MinShardBytes},
		MinGraceMs: (s.lease * 3 / 2).Milliseconds(),
	}

	s.arbiter = store{s: s, regs: make([]arbiter.Register, s.heartbeatKey(len(nodeNames)))}
	for key := range 1 + s.params.Shards.Count {
		s.arbiter.regs[key] = arbiter.Register{Version: 1, Nonce: arbiter.Nonce{1}}
	}

	s.arbiter.regs[rootKey].Data = authority.Root{Cluster: leases.ID{1}, Params: s.params}.Encode()
	within := pick(rng, []time.Duration{10 * time.Millisecond, s.lease / 4})
	for i := range pick(rng, p.Nodes) {
		n := &node{
			s: s, id: i, name: nodeNames[i], rng: rand.New(rand.NewPCG(cfg.Seed, uint64(100+i))),
			skew: newSkewedClock(rng),
		}
		s.nodes = append(s.nodes, n)
		if at := time.Duration(rng.Int64N(int64(within))); i < len(nodeNames)-1 || !p.Spare {
			s.after(at, nil, driver, n.start)
		}
	}

	for i := range maxClients {
		c := &client{
			s: s, id: i, name: fmt.Sprintf("c%d", i), rng: rand.New(rand.NewPCG(cfg.Seed, uint64(200+i))),
			skew: newSkewedClock(rng),
		}
		c.session = nonce(c.rng)
		s.clients = append(s.clients, c)
	}
	return s
}

func pick[T any](rng *rand.Rand, choices []T) T { return choices[rng.IntN(len(choices))] }

func (s *Sim) shardOf(name string) int { return int(s.params.Shards.Of(name)) }

// names returns the node names in a bit set.
func (s *Sim) names(nodes uint32) []string { return nodeSets[nodes] }

// nodeSets caches the result of names for each bit set. The slices must not be modified.
var nodeSets = func() (sets [1 << len(nodeNames)][]string) {
	for set := range sets {
		for i, name := range nodeNames {
			if set&(1<<i) != 0 {
				sets[set] = append(sets[set], name)
			}
		}
		sets[set] = sets[set][:len(sets[set]):len(sets[set])]
	}
	return sets
}()

// group returns the Raft group with the given ID, creating it if necessary.
func (s *Sim) group(id leases.ID) *group {
	for _, g := range s.groups {
		if g.id == id {
			return g
		}
	}
	g := &group{s: s, id: id}
	s.groups = append(s.groups, g)
	return g
}

// heal ends all faults and starts the liveness probe.
func (s *Sim) heal() {
	s.healed = true
	if s.tracing {
		s.trace("all faults end")
	}

	s.cut, s.clientCut, s.responsesCut = [len(nodeNames)][len(nodeNames)]Time{}, [maxClients][len(nodeNames)]Time{},
		[len(nodeNames)][maxClients]Time{}
	s.leaderLease = 4 * s.heartbeat
	s.arbiter.delayWrite = nil
	s.arbiter.delayRead = nil
	s.arbiter.rootHiddenFrom = 0
	s.delayPromise = nil
	s.delayLogRead = nil
	s.delayResult = nil
	p := &s.p
	p.Lose = 0
	p.LoseResponse = 0
	p.Late = 0
	p.Duplicate = 0
	p.Misroute = 0
	p.LateMessage = 0
	p.SlowBatch = 0
	for _, c := range s.clients {
		c.pinned = false
		s.resume(&c.process)
	}

	for _, n := range s.nodes {
		s.resume(&n.process)
		n.arbiterCut = 0
		n.responsesCut = 0
		n.throttled = 0
		n.readOnly = 0
		n.writesLost = 0
		n.slow = 0
		if !n.up {
			n.start()
		}
		n.scheduleDrive()
	}

	s.probe()
}

// probe repeats until the cluster is healthy and a Raft leader has granted a lease. If the profile
// uses delegation, some client must also hold the delegated name.
func (s *Sim) probe() {
	for _, n := range s.nodes {
		n.machine.Unpin() // a handover may have just finished
	}

	c := s.clients[maxClients-1]
	a := c.attempts[probe]
	delegating := s.p.DomainTTLs != nil
	if sub := c.attempts[delegated]; delegating && (sub == nil || sub.holder.Err() != nil) {
		c.begin(delegated, time.Second, true)
	}

	switch {
	case a != nil && !a.ended && a.valid():
		if s.root.Mode == authority.Raft && a.holder.Token().Epoch() >= s.root.RaftEpoch && s.healthy() &&
			(!delegating || slices.ContainsFunc(s.fences[delegated].holders, (*attempt).valid)) {
			s.live = true
			return
		}
		a.relinquish(release)
	case a == nil || a.ended || a.holder.Err() != nil:
		c.begin(probe, s.lease, false)
	}

	s.after(s.lease/4, nil, driver, s.probe)
}

// healthy reports whether all nodes vote in the current group and exactly one has a window.
func (s *Sim) healthy() bool {
	windows := 0
	for _, n := range s.nodes {
		if left, _ := n.window(); left > 0 {
			windows++
		}
		if v := n.server; v == nil || v.g.id != s.root.Group || !v.voter() {
			return false
		}
	}
	return windows == 1
}

// recoveryLimit allows twice the time for a takeover, grace period, rebootstrap and import.
func (s *Sim) recoveryLimit() time.Duration {
	return 2*(4*s.lease+s.rebootstrapAfter+leases.AddDrift(s.root.Ceiling())) + s.p.LateBy
}
