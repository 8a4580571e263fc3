// Package sim is a deterministic simulator for the lease protocol of docs/design/protocol.md.
//
// It runs the production state machines (authority.Machine, fallback.Shard, fallback.Rewrite,
// survey.Tally, table.Table, delegation.Machine and holder.Holder) and simulates Raft, the lessor,
// the network, the arbiter and the clocks. Nodes and clients crash, pause and lose data. Messages
// are dropped, delayed and duplicated. A run uses one goroutine and depends only on its Config.
//
// Start at Run. The promises that a run checks are in invariants.go. Labels such as W4 name rules of
// that document, and labels such as S39 and V1 name counterexamples in
// docs/design/protocol-rationale.md.
//
// Tests pin seeds that are known to cause a violation. A change to the order of random draws or of
// scheduled events changes what every seed does.
package sim

import (
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
)

// Config describes a run.
type Config struct {
	Seed    uint64
	Profile *Profile
	Rules   rules.Set  // tests disable a protocol rule to show that a run then fails
	Steps   []Step     // the schedule; nil generates one from Seed
	Script  func(*Sim) // optional; called at the start to schedule more events
	Length  Time       // minimum duration of the fault phase
	Tracing bool       // fill in Result.Trace
	Only    string     // if set, check only this invariant; see Violation.Invariant
}

// Result is the outcome of a run.
type Result struct {
	Violation *Violation // nil if the run passed
	Counts    Counts
	Steps     []Step // the schedule, whether it was given or generated
	Trace     []string
}

// Sim is one run: a cluster, its clients and its arbiter, which is the external store whose root
// register says who may grant leases.
//
// Nothing in a run blocks or reads a real clock. Every message, timer and fault is an event in one
// queue, and time jumps from one event to the next. Events run one at a time, so there are no locks.
type Sim struct {
	rules   rules.Set
	profile Profile // a copy, which the run modifies
	now     Time
	queue   queue

	// lease is the authority lease, L: how long one write to the root register lets a Raft leader
	// serve. Most durations in a run are multiples of it.
	lease            time.Duration
	heartbeat        time.Duration // mean interval of Raft's heartbeats
	leaderLease      time.Duration // how long a Raft leader stays without hearing from a majority
	rebootstrapAfter time.Duration // how long a group may lack a leader before a new one replaces it
	params           authority.Params

	nodes   []*node
	clients []*client
	groups  []*group // every Raft group that has existed
	arbiter store
	root    authority.Root // latest value that a node wrote to the root register; the nodes' copies may lag
	listed  nodeSet        // the nodes that have ever been takeover candidates; stands in for root.Members

	// Each directed link is down until the given time. The first index is the sender.
	cut          [maxNodes][maxNodes]Time
	clientCut    [maxClients][maxNodes]Time
	responsesCut [maxNodes][maxClients]Time

	// Optional hooks for scripts. A hook that returns true takes over the function that it is given,
	// and the script calls that function later.
	delayPromise  func(from *node, deliver func()) bool
	delayLogRead  func(at *node, finish func()) bool
	delayResult   func(deliver func()) bool
	delayedWrites int // how many writes delayWrites has held back

	// What the invariant checks remember.
	histories [numNames]nameHistory
	issued    []*attempt // every attempt that has held a lease
	only      string     // see Config.Only
	violation *Violation // the first one, or nil

	healed    bool // the faults have ended
	recovered bool // the cluster has worked again since then
	counts    Counts
	tracing   bool
	lines     []string // the trace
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
		s.checkRecovery()
	}

	return Result{Violation: s.violation, Counts: s.counts, Steps: steps, Trace: s.lines}
}

// play runs events until end, a violation or recovery.
func (s *Sim) play(end Time) {
	for s.violation == nil && !s.recovered {
		if !s.runNext(end) {
			break
		}
	}

	s.now = max(s.now, end)
}

// Each source of randomness has its own stream of the seed. Removing a step from a schedule thus
// leaves the setup alone, and one process's draws do not shift another's.
const (
	setupStream       = 1
	scheduleStream    = 2
	firstNodeStream   = 100
	firstClientStream = 200
)

func newRand(seed uint64, stream int) *rand.Rand {
	return rand.New(rand.NewPCG(seed, uint64(stream)))
}

// newSim chooses the run's settings, creates its processes and schedules the nodes' starts.
func newSim(cfg Config) *Sim {
	rng := newRand(cfg.Seed, setupStream)
	s := &Sim{rules: cfg.Rules, profile: *cfg.Profile, tracing: cfg.Tracing, only: cfg.Only}
	if s.profile.Randomize {
		s.profile.randomize(rng)
	}

	if !s.profile.Damped {
		s.rules = s.rules.Without(rules.TakeoverFlapping, rules.FailbackStable)
	}

	s.lease = pick(rng, s.profile.Leases)
	s.heartbeat = s.lease / 10
	s.rebootstrapAfter = 2 * s.lease
	s.profile.LateBy = s.inLeases(s.profile.Lateness)

	// Safety must not depend on a leader noticing that it has lost its quorum. In a third of the
	// runs, it does not notice.
	s.leaderLease = s.contactTimeout()
	if rng.IntN(3) == 0 {
		s.leaderLease = forever
	}

	s.params = authority.Params{
		LeaseMs:       s.lease.Milliseconds(),
		MaxClockDrift: leases.MaxClockDrift,
		Hash:          format.ShardHash,
		Shards:        leases.Shards{Count: 2, Bytes: leases.MinShardBytes},
		MinGraceMs:    (s.lease * 3 / 2).Milliseconds(),
	}

	s.initArbiter()
	s.addNodes(cfg.Seed, rng)
	s.addClients(cfg.Seed, rng)
	return s
}

// initArbiter does what "coordd arbiter init" does: it creates empty shards and a root register that
// no node has claimed yet.
func (s *Sim) initArbiter() {
	regs := make([]arbiter.Register, s.heartbeatKey(maxNodes))
	for key := range firstShardKey + s.params.Shards.Count { // the heartbeats stay unwritten
		regs[key] = arbiter.Register{Version: unclaimedVersion, Nonce: arbiter.Nonce{1}}
	}
	regs[rootKey].Data = authority.Root{Cluster: leases.ID{1}, Params: s.params}.Encode()

	s.arbiter = store{sim: s, regs: regs}
}

func (s *Sim) addNodes(seed uint64, rng *rand.Rand) {
	// Nodes that start almost together race to bootstrap the cluster.
	startSpread := pick(rng, []time.Duration{10 * time.Millisecond, s.lease / 4})

	for i := range pick(rng, s.profile.Nodes) {
		n := &node{sim: s, id: i, name: nodeNames[i], rng: newRand(seed, firstNodeStream+i), skew: newSkewedClock(rng)}
		s.nodes = append(s.nodes, n)

		delay := randomDuration(rng, startSpread)
		isSpare := s.profile.Spare && i == maxNodes-1
		if !isSpare {
			s.after(delay, nil, driver, n.start)
		}
	}
}

func (s *Sim) addClients(seed uint64, rng *rand.Rand) {
	for i := range maxClients {
		c := &client{
			sim:  s,
			id:   i,
			name: fmt.Sprintf("c%d", i),
			rng:  newRand(seed, firstClientStream+i),
			skew: newSkewedClock(rng),
		}
		c.session = nonce(c.rng)
		s.clients = append(s.clients, c)
	}
}

// inLeases returns the duration of count authority leases.
func (s *Sim) inLeases(count float64) time.Duration { return time.Duration(count * float64(s.lease)) }

// contactTimeout returns how long a Raft server relies on its last contact with another.
func (s *Sim) contactTimeout() time.Duration { return 4 * s.heartbeat }

// shardOf returns the index of the shard that stores a lease in fallback mode.
func (s *Sim) shardOf(name string) int { return int(s.params.Shards.Of(name)) }
