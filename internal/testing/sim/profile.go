package sim

import (
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
)

// Profile says what kind of run a seed produces: the size of the cluster, the mix of steps in its
// schedule, and how often messages go wrong.
//
// One mix of all faults would rarely reach the states in which a particular rule matters. Each
// profile in this file therefore concentrates on one part of the protocol, and the tests spread
// their seeds over all of them.
//
// Durations of type float64 are multiples of the authority lease, which is how long one write to the
// arbiter lets a Raft leader serve. From a list of choices, a run or step picks one at random.
type Profile struct {
	Name      string
	Randomize bool // vary the profile for each seed; see randomize

	// The cluster.
	Nodes           []int           // choices for the number of nodes
	Spare           bool            // the fourth node starts only for a forced takeover, or when the faults end
	Leases          []time.Duration // choices for the authority lease
	ElectionTimeout time.Duration   // sets the nodes' polls and timeouts; 0 means a fifth of the authority lease
	Members         bool            // nodes advertise their addresses in the root register
	Ephemeral       bool            // members have no lasting identity; needs Members
	Bump            uint32          // the leader starts a new epoch once it has used this many tokens
	Raise           uint32          // if not 0, an operator raises the epoch by this much instead

	// Damped enables the rules that keep an unstable cluster in fallback mode (V38 to V40). They only
	// delay steps, and most runs are too short to reach many failbacks with them.
	Damped bool

	// The schedule.
	Steps      int            // its length
	Weights    [stepKinds]int // relative frequency of each kind of step
	Gap        float64        // mean time between steps
	FaultTime  float64        // mean duration of a fault
	Early      bool           // steps start before the cluster has bootstrapped
	Names      int            // how many ordinary lease names the clients compete for; 0 means all
	TTLs       []float64      // choices for the TTL of a client's lease
	DomainTTLs []float64      // choices for the TTL of a delegate's lease; nil disables delegation

	// Probabilities of faults that strike single messages, in addition to those in the schedule.
	Lose         float64 // a message from or to a client or delegate is dropped
	Duplicate    float64 // such a message is duplicated
	Misroute     float64 // a client's request goes to a random node
	LateMessage  float64 // a message from or to a client is delayed
	LateWrite    float64 // a write to the arbiter is delayed, and its sender times out
	LoseResponse float64 // a response from the arbiter is dropped
	LoseSurvey   float64 // a request for a node's Raft log, which would end a grace period early, is dropped
	SlowBatch    float64 // a proposal to Raft, or other local work, is delayed

	Lateness float64       // the longest of those delays
	LateBy   time.Duration // Lateness as a duration; set by the run
}

func (p *Profile) usesDelegation() bool { return p.DomainTTLs != nil }

// randomKind returns a kind of step, with a probability in proportion to its weight.
func (p *Profile) randomKind(rng *rand.Rand) StepKind {
	total := 0
	for _, weight := range p.Weights {
		total += weight
	}

	remaining := rng.IntN(total)
	var kind StepKind
	for remaining >= p.Weights[kind] {
		remaining -= p.Weights[kind]
		kind++
	}
	return kind
}

// mixed has a little of almost everything. The other profiles start from it.
func mixed() Profile {
	p := Profile{
		Name: "mixed",

		Nodes:           []int{3, 3, 4},
		Leases:          []time.Duration{2 * time.Second, 4 * time.Second, 10 * time.Second},
		ElectionTimeout: time.Second,
		Bump:            8,

		Steps:     220,
		Gap:       1.0 / 6,
		FaultTime: 1,
		TTLs:      []float64{0.5, 1, 1.5, 2.5, 4},

		Lose:         0.01,
		Duplicate:    0.02,
		Misroute:     0.05,
		LateMessage:  0.01,
		LateWrite:    0.01,
		LoseResponse: 0.01,
		LoseSurvey:   0.8,
		SlowBatch:    0.01,
		Lateness:     3,
	}

	p.Weights = [stepKinds]int{
		Crash: 12, Wipe: 4, WipeAll: 1, Pause: 10, StallRaft: 8, StallDriver: 6,
		CutNodes: 10, Partition: 8, Isolate: 8,
		CutArbiter: 14, CutArbiterAll: 3, DropResponses: 5, Throttle: 4, Slow: 6,
		CutClient: 6, IsolateClient: 4, PauseClient: 6, RestartClient: 2,
		Acquire: 70, Release: 16, Withdraw: 6, Transfer: 6,
		MoveLeader: 6, Handover: 3, Unpin: 5, Pin: 1, Force: 2,
	}
	return p
}

// leaders has frequent leader changes that some nodes miss.
func leaders() Profile {
	p := mixed()
	p.Name = "leaders"
	p.Steps = 120
	p.Names = 2
	p.Gap = 1.0 / 8
	p.TTLs = []float64{0.5, 1, 2.5}
	p.Misroute = 0.3
	p.SlowBatch = 0.15
	p.Lateness = 1.5

	p.Weights = [stepKinds]int{
		Crash: 4, Wipe: 2, Pause: 8, StallRaft: 20, StallDriver: 16,
		CutNodes: 10, Partition: 10, Isolate: 16,
		CutArbiter: 6,
		CutClient:  4,
		Acquire:    60, Release: 12, Withdraw: 2, Transfer: 2,
		MoveLeader: 30,
	}
	return p
}

// outages has frequent arbiter outages and delayed writes, such as those of a takeover, by which a
// node ends Raft mode when the leader falls silent.
func outages() Profile {
	p := mixed()
	p.Name = "outages"
	p.Steps = 120
	p.Gap = 1.0 / 6
	p.Names = 2
	p.LateWrite = 0.15
	p.LoseResponse = 0.1
	p.Lateness = 4
	p.LoseSurvey = 0.9

	p.Weights = [stepKinds]int{
		Crash: 10, Wipe: 4, Pause: 8, StallRaft: 6, StallDriver: 4,
		CutNodes: 10, Partition: 14, Isolate: 20,
		CutArbiter: 30, CutArbiterAll: 4, DropResponses: 14, Throttle: 6, Slow: 20,
		Acquire: 40, Release: 8,
		MoveLeader: 6, Handover: 2, Unpin: 4,
	}
	return p
}

// bootstraps injects faults during bootstrap.
func bootstraps() Profile {
	p := outages()
	p.Name = "bootstraps"
	p.Steps = 50
	p.Early = true
	p.FaultTime = 2
	return p
}

// partitions stays mostly in fallback mode, where leases are stored in the arbiter, because the nodes
// reach the arbiter but not each other.
func partitions() Profile {
	p := mixed()
	p.Name = "partitions"
	p.Steps = 240
	p.Gap = 1.0 / 6
	p.Names = 2
	p.TTLs = []float64{1, 2.5, 4}
	p.Duplicate = 0.2
	p.Misroute = 0.5
	p.LateMessage = 0.1
	p.Lateness = 8
	p.LoseSurvey = 1 // every grace period runs its full length

	p.Weights = [stepKinds]int{
		Crash: 6, Pause: 8, StallDriver: 4,
		Partition: 20, Isolate: 40,
		CutArbiter: 6, DropResponses: 6, Slow: 8,
		CutClient: 8, IsolateClient: 4, PauseClient: 8,
		Acquire: 70, Release: 20, Withdraw: 4, Transfer: 8,
		Handover: 3, Unpin: 6,
	}
	return p
}

// handovers has frequent planned changes from Raft mode to fallback mode, and back.
func handovers() Profile {
	p := mixed()
	p.Name = "handovers"
	p.Steps = 120
	p.Gap = 1.0 / 5
	p.Names = 1
	p.TTLs = []float64{1.5, 2.5, 4}
	p.SlowBatch = 0.05
	p.FaultTime = 2
	p.Misroute = 0.3

	p.Weights = [stepKinds]int{
		Crash: 2, Pause: 12, StallRaft: 24, StallDriver: 4,
		Isolate:    4,
		CutArbiter: 16, DropResponses: 8, Slow: 8,
		Acquire: 70, Release: 20, Transfer: 4,
		MoveLeader: 10, Handover: 20, Unpin: 20,
	}
	return p
}

// imports often returns to Raft mode, which imports the arbiter's leases into the log, and often
// starts a new epoch. Many proposals are delayed, so that they arrive in the wrong epoch.
func imports() Profile {
	p := mixed()
	p.Name = "imports"
	p.Steps = 140
	p.Gap = 1.0 / 8
	p.Bump = 2
	p.SlowBatch = 0.3
	p.Lateness = 1
	p.LoseResponse = 0.05

	p.Weights = [stepKinds]int{
		Crash: 4, StallRaft: 10,
		Isolate:    10,
		CutArbiter: 20, CutArbiterAll: 4, DropResponses: 8, Throttle: 8, Slow: 8,
		Acquire: 100, Release: 40,
		Handover: 6, Unpin: 12,
	}
	return p
}

// slow has paused clients. Its TTLs are much longer than the short first deadline of a lease that
// was granted from the queue, so that a client which confuses the two is caught.
func slow() Profile {
	p := mixed()
	p.Name = "slow"
	p.Steps = 140
	p.Gap = 1.0 / 6
	p.Names = 1
	p.FaultTime = 1.5
	p.Leases = []time.Duration{8 * time.Second}
	p.TTLs = []float64{1, 2, 3}
	p.Duplicate = 0.1
	p.Lose = 0.15
	p.LateMessage = 0.1
	p.Lateness = 3
	p.LoseSurvey = 0.95

	p.Weights = [stepKinds]int{
		Crash:     3,
		Partition: 4, Isolate: 8,
		CutArbiter: 10, DropResponses: 4,
		CutClient: 10, IsolateClient: 10, PauseClient: 24,
		Acquire: 70, Release: 30, Withdraw: 16, Transfer: 12,
		MoveLeader: 4, Handover: 2, Unpin: 4,
	}
	return p
}

// forced has forced takeovers after the loss of all takeover candidates.
func forced() Profile {
	p := mixed()
	p.Name = "forced"
	p.Steps = 200
	p.Nodes = []int{4}
	p.Spare = true
	p.Members = true
	p.Weights[Force] = 30
	return p
}

// sites often splits four nodes in half. Surveys, which recover the leases from the surviving Raft
// logs, then race with ops and with changes of the voters.
func sites() Profile {
	p := mixed()
	p.Name = "sites"
	p.Steps = 220
	p.Gap = 1.0 / 10
	p.FaultTime = 1.5
	p.Nodes = []int{4}
	p.Bump = 4
	p.TTLs = []float64{1, 2.5, 4}
	p.SlowBatch = 0.05
	p.Misroute = 0.3
	p.LoseSurvey = 0.1

	p.Weights = [stepKinds]int{
		Crash: 2, Wipe: 3, Pause: 2, StallRaft: 5, StallDriver: 3,
		Split:      8,
		CutArbiter: 8, DropResponses: 3, Slow: 5,
		IsolateClient: 6,
		Acquire:       100, Release: 30, Withdraw: 4, Transfer: 10,
		MoveLeader: 12, Handover: 1, Unpin: 6, Break: 8,
	}
	return p
}

// flapping has many short partitions, in a run long enough for the waits that they cause.
func flapping() Profile {
	p := sites()
	p.Name = "flapping"
	p.Damped = true
	p.Leases = []time.Duration{2 * time.Second}
	p.Gap = 1.0 / 3
	p.FaultTime = 0.4
	p.Weights[Split] = 30
	p.Weights[Isolate] = 10
	return p
}

// domains has delegates, nodes that grant some names from memory, which crash, pause and hand over
// while the mode changes. Their TTLs differ, as on members with different settings.
func domains() Profile {
	p := mixed()
	p.Name = "domains"
	p.Steps = 200
	p.Gap = 1.0 / 4
	p.Bump = 3 * table.FirstBlock
	p.TTLs = []float64{0.5, 1, 2}
	p.DomainTTLs = []float64{1.5, 3, 3, 4}
	p.Duplicate = 0.15
	p.Misroute = 0.1
	p.LoseSurvey = 0.5

	p.Weights = [stepKinds]int{
		Crash: 6, Wipe: 1, Pause: 5, StallRaft: 2,
		Isolate: 6, Split: 2,
		CutArbiter: 4, DropResponses: 2, Slow: 2,
		IsolateClient: 3, PauseClient: 3,
		Acquire: 90, Release: 50, Withdraw: 4,
		MoveLeader: 3, Handover: 2, Unpin: 5, MoveDomain: 12, ReleaseDomain: 8,
	}
	return p
}

// randomized uses a different mix of faults for each seed.
func randomized() Profile {
	p := mixed()
	p.Name = "randomized"
	p.Randomize = true
	return p
}

// randomize scales the weights and probabilities by random factors. The factors include 0, because
// some bugs appear only when another kind of fault stays away.
func (p *Profile) randomize(rng *rand.Rand) {
	factors := []float64{0, 0.3, 1, 1, 3, 10}

	for kind := range stepKinds {
		if kind != Acquire { // without leases, there would be little to check
			p.Weights[kind] = int(float64(p.Weights[kind]) * pick(rng, factors))
		}
	}

	for _, probability := range []*float64{
		&p.Lose, &p.Duplicate, &p.Misroute, &p.LateMessage, &p.LateWrite, &p.LoseResponse, &p.SlowBatch,
	} {
		*probability *= pick(rng, factors)
	}

	p.Gap *= pick(rng, []float64{0.3, 1, 2})
	p.FaultTime *= pick(rng, []float64{0.3, 1, 3})
	p.Lateness *= pick(rng, []float64{0.3, 1, 3})
	p.Bump = pick(rng, []uint32{2, 8, 100})
	p.Names = pick(rng, []int{1, 2, 3})
	p.Early = rng.IntN(4) == 0
}

// profiles holds every profile by name.
var profiles = func() map[string]*Profile {
	all := map[string]*Profile{}
	for _, p := range []Profile{
		mixed(), leaders(), outages(), bootstraps(), partitions(), handovers(), imports(), slow(), forced(), sites(),
		flapping(), domains(), randomized(),
	} {
		all[p.Name] = &p
	}
	return all
}()
