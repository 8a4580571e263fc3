package sim

import (
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
)

// Profile controls how random schedules are generated.
type Profile struct {
	Name       string
	Steps      int
	Gap        float64 // mean time between steps, in authority leases
	FaultTime  float64 // mean duration of a fault, in authority leases
	Weights    [stepKinds]int
	Nodes      []int
	Randomize  bool            // randomize the weights and probabilities per seed
	Early      bool            // faults start before bootstrap
	Spare      bool            // the fourth node starts only for a forced takeover
	Leases     []time.Duration // choices for the authority lease
	TTLs       []float64       // in authority leases
	DomainTTLs []float64       // in authority leases; nil disables delegation

	// ElectionTimeout sets the nodes' polls and timeouts. 0 means a fifth of the authority lease.
	ElectionTimeout time.Duration
	Members         bool   // nodes advertise their addresses in the root register
	Ephemeral       bool   // the members are ephemeral; needs Members
	Names           int    // number of lease names; 0 means all
	Bump            uint32 // grants per epoch before a bump
	Raise           uint32 // if not 0, an operator raises the epoch by this much instead

	// Per-message fault probabilities.
	Lose         float64 // a client message is dropped
	Duplicate    float64 // a client message is duplicated
	Misroute     float64 // a request goes to a random node
	LateMessage  float64
	Late         float64 // a register write is delayed
	LoseResponse float64 // an arbiter response is dropped
	LoseSurvey   float64 // a survey request is dropped
	SlowBatch    float64 // a proposal is delayed
	Lateness     float64 // maximum delay, in authority leases
	LateBy       time.Duration
}

// mixed includes every kind of step.
func mixed() Profile {
	p := Profile{
		Name: "mixed", Steps: 220, Gap: 1.0 / 6, FaultTime: 1,
		Nodes: []int{3, 3, 4}, Leases: []time.Duration{2 * time.Second, 4 * time.Second, 10 * time.Second},
		ElectionTimeout: time.Second,
		TTLs:            []float64{0.5, 1, 1.5, 2.5, 4}, Bump: 8,
		Lose: 0.01, Duplicate: 0.02, Misroute: 0.05, LateMessage: 0.01, Late: 0.01, LoseResponse: 0.01,
		SlowBatch: 0.01, Lateness: 3,
		LoseSurvey: 0.8,
	}

	p.Weights = [stepKinds]int{
		Crash: 12, Wipe: 4, WipeAll: 1, Pause: 10, StallRaft: 8, StallDriver: 6,
		CutNodes: 10, Partition: 8, Isolate: 8, CutArbiter: 14, CutArbiterAll: 3, DropResponses: 5,
		Throttle: 4, Slow: 6,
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
		Crash: 4, Wipe: 2, Pause: 8, StallRaft: 20, StallDriver: 16, CutNodes: 10, Partition: 10, Isolate: 16,
		CutArbiter: 6,
		CutClient:  4, Acquire: 60, Release: 12, Withdraw: 2, Transfer: 2, MoveLeader: 30,
	}
	return p
}

// outages has frequent arbiter outages and delayed takeover writes.
func outages() Profile {
	p := mixed()
	p.Name = "outages"
	p.Steps = 120
	p.Gap = 1.0 / 6
	p.Names = 2
	p.Late = 0.15
	p.LoseResponse = 0.1
	p.Lateness = 4
	p.LoseSurvey = 0.9
	p.Weights = [stepKinds]int{
		Crash: 10, Wipe: 4, Pause: 8, StallRaft: 6, StallDriver: 4, CutNodes: 10, Partition: 14, Isolate: 20,
		CutArbiter: 30, CutArbiterAll: 4, DropResponses: 14, Throttle: 6, Slow: 20,
		Acquire: 40, Release: 8, MoveLeader: 6, Handover: 2, Unpin: 4,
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

// partitions stays mostly in fallback mode: nodes reach the arbiter but not each other.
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
		Crash: 6, Pause: 8, StallDriver: 4, Isolate: 40, Partition: 20, CutArbiter: 6, DropResponses: 6, Slow: 8,
		CutClient: 8, IsolateClient: 4, PauseClient: 8, Acquire: 70, Release: 20, Withdraw: 4, Transfer: 8,
		Handover: 3, Unpin: 6,
	}
	return p
}

// handovers has frequent handovers.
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
		Crash: 2, Pause: 12, StallRaft: 24, StallDriver: 4, Isolate: 4, CutArbiter: 16, DropResponses: 8, Slow: 8,
		Acquire: 70, Release: 20, Transfer: 4, MoveLeader: 10, Handover: 20, Unpin: 20,
	}
	return p
}

// imports has frequent failbacks and epoch bumps, with delayed and duplicated ops.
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
		Crash: 4, StallRaft: 10, Isolate: 10, CutArbiter: 20, CutArbiterAll: 4, DropResponses: 8, Throttle: 8, Slow: 8,
		Acquire: 100, Release: 40, Handover: 6, Unpin: 12,
	}
	return p
}

// slow has paused clients, and TTLs much longer than a queued grant's first deadline.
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
		Crash: 3, Isolate: 8, Partition: 4, CutArbiter: 10, DropResponses: 4, CutClient: 10, IsolateClient: 10,
		PauseClient: 24,
		Acquire:     70, Release: 30, Withdraw: 16, Transfer: 12, MoveLeader: 4, Handover: 2, Unpin: 4,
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

// sites often splits four nodes in half, so that surveys race with ops and voter changes.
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
		Split: 8, Crash: 2, Wipe: 3, Pause: 2, StallRaft: 5, StallDriver: 3, CutArbiter: 8, DropResponses: 3, Slow: 5,
		IsolateClient: 6,
		Acquire:       100, Release: 30, Withdraw: 4, Transfer: 10, Break: 8, MoveLeader: 12, Handover: 1, Unpin: 6,
	}
	return p
}

// domains has delegates that crash, pause and hand over while authority moves. Their TTLs differ,
// as on members with different settings.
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
		Crash: 6, Wipe: 1, Pause: 5, StallRaft: 2, Isolate: 6, Split: 2, CutArbiter: 4, DropResponses: 2, Slow: 2,
		IsolateClient: 3, PauseClient: 3,
		Acquire: 90, Release: 50, Withdraw: 4, MoveLeader: 3, Handover: 2, Unpin: 5, MoveDomain: 12, ReleaseDomain: 8,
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

// randomize scales the weights and probabilities by random factors.
func (p *Profile) randomize(rng *rand.Rand) {
	factors := []float64{0, 0.3, 1, 1, 3, 10}
	for i := range p.Weights {
		if StepKind(i) != Acquire {
			p.Weights[i] = int(float64(p.Weights[i]) * pick(rng, factors))
		}
	}

	for _, chance := range []*float64{
		&p.Lose, &p.Duplicate, &p.Misroute, &p.LateMessage, &p.Late, &p.LoseResponse, &p.SlowBatch,
	} {
		*chance *= pick(rng, factors)
	}

	p.Gap *= pick(rng, []float64{0.3, 1, 2})
	p.FaultTime *= pick(rng, []float64{0.3, 1, 3})
	p.Lateness *= pick(rng, []float64{0.3, 1, 3})
	p.Bump = pick(rng, []uint32{2, 8, 100})
	p.Names = pick(rng, []int{1, 2, 3})
	p.Early = rng.IntN(4) == 0
}

var profiles = func() map[string]*Profile {
	all := map[string]*Profile{}
	for _, p := range []Profile{
		mixed(), leaders(), outages(), bootstraps(), partitions(), handovers(), imports(), slow(), forced(), sites(),
		domains(), randomized(),
	} {
		all[p.Name] = &p
	}
	return all
}()
