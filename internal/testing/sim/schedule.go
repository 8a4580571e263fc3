package sim

import (
	"fmt"
	"math/rand/v2"
	"time"
)

// StepKind is the type of a Step.
type StepKind uint8

// The kinds of steps. A and B are nodes, C is a client, X is a lease name and For is a duration.
const (
	Crash         StepKind = iota // A crashes and restarts after For
	Wipe                          // like Crash, but A loses its data
	WipeAll                       // all nodes crash and lose their data
	Pause                         // A pauses
	StallRaft                     // only A's Raft loop pauses
	StallDriver                   // only A's driver pauses
	CutNodes                      // messages from A to B are lost
	Partition                     // messages between A and B are lost
	Isolate                       // A is cut off from all other nodes
	CutArbiter                    // A is cut off from the arbiter
	CutArbiterAll                 // all nodes are cut off from the arbiter
	DropResponses                 // the arbiter's responses to A are lost
	Throttle                      // the arbiter rejects A's requests
	Slow                          // A's writes reach the arbiter late
	CutClient                     // C is cut off from A
	IsolateClient                 // C is cut off from all nodes
	PauseClient                   // C pauses
	RestartClient                 // C restarts with a new session
	Acquire                       // C acquires X, or retries its current attempt
	Release                       // C releases X
	Withdraw                      // C withdraws its attempt for X
	Transfer                      // C transfers X
	MoveLeader                    // A transfers leadership to B, if it is the leader
	Handover                      // the leader starts a handover
	Unpin                         // an operator allows failback
	Pin                           // an operator pins the cluster in fallback mode
	Force                         // all takeover candidates are wiped and A is forced to take over
	Split                         // A and B are cut off from the other nodes
	Break                         // an operator breaks the latest lease on X
	MoveDomain                    // the delegate hands its domain over to A and B
	ReleaseDomain                 // the delegate releases its domain, if it is idle
	stepKinds
)

var stepNames = [stepKinds]string{
	Crash: "crash", Wipe: "wipe", WipeAll: "wipe all", Pause: "pause", StallRaft: "stall Raft",
	StallDriver: "stall driver",
	CutNodes:    "cut nodes", Partition: "partition", Isolate: "isolate", CutArbiter: "cut arbiter",
	CutArbiterAll: "cut arbiter all",
	DropResponses: "drop responses", Throttle: "throttle", Slow: "slow", CutClient: "cut client",
	IsolateClient: "isolate client",
	PauseClient:   "pause client", RestartClient: "restart client", Acquire: "acquire", Release: "release",
	Withdraw: "withdraw", Transfer: "transfer",
	MoveLeader: "move leader", Handover: "handover", Unpin: "unpin", Pin: "pin", Force: "force", Split: "split",
	Break:      "break",
	MoveDomain: "move domain", ReleaseDomain: "release domain",
}

func (k StepKind) String() string { return stepNames[k] }

// Step is one event of a schedule.
type Step struct {
	At      Time
	Kind    StepKind
	A, B    int
	C, X    int
	For     time.Duration
	TTL     time.Duration
	Waiting bool
}

// String describes the step for a failure report.
// It is a flat switch with one case for each kind of step.
//
//gocyclo:ignore
func (s Step) String() string {
	a := nodeNames[s.A]
	b := nodeNames[s.B]
	c := fmt.Sprintf("c%d", s.C)
	x := leaseNames[s.X]
	duration := " for " + seconds(s.For)
	var desc string
	switch s.Kind {
	case Crash:
		desc = a + " crashes, and is down" + duration
	case Wipe:
		desc = a + " loses its data and is down" + duration
	case WipeAll:
		desc = "all nodes lose their data and are down" + duration
	case Pause:
		desc = a + " is paused" + duration
	case StallRaft:
		desc = a + "'s Raft loop stalls" + duration
	case StallDriver:
		desc = a + "'s driver stalls" + duration
	case CutNodes:
		desc = a + " cannot send to " + b + duration
	case Partition:
		desc = a + " and " + b + " are partitioned" + duration
	case Isolate:
		desc = a + " is cut off from the other nodes" + duration
	case CutArbiter:
		desc = a + " is cut off from the arbiter" + duration
	case CutArbiterAll:
		desc = "the arbiter is cut off" + duration
	case DropResponses:
		desc = a + " gets no responses from the arbiter" + duration
	case Throttle:
		desc = a + " is throttled by the arbiter" + duration
	case Slow:
		desc = a + "'s writes reach the arbiter late" + duration
	case CutClient:
		desc = c + " and " + a + " are partitioned" + duration
	case IsolateClient:
		desc = c + " is cut off" + duration
	case PauseClient:
		desc = c + " is paused" + duration
	case RestartClient:
		desc = c + " restarts with a new session"
	case Acquire:
		desc = c + " requests " + x + " with a TTL of " + seconds(s.TTL)
		if s.Waiting {
			desc += ", and waits"
		}
	case Release:
		desc = c + " releases " + x
	case Withdraw:
		desc = c + " withdraws its attempt for " + x
	case Transfer:
		desc = c + " transfers " + x
	case MoveLeader:
		desc = a + " transfers leadership to " + b
	case Handover:
		desc = "the leader starts a handover"
	case Unpin:
		desc = "an operator allows failback"
	case Pin:
		desc = "an operator pins fallback mode"
	case Split:
		desc = a + " and " + b + " are cut off from the other nodes" + duration
	case Break:
		desc = "an operator breaks " + x
	case MoveDomain:
		desc = "the delegate hands over to " + a + " and " + b
	case ReleaseDomain:
		desc = "the delegate releases its domain, if it is idle"
	case Force:
		desc = "unless " + a +
			" is a candidate, it is forced to take over; the candidates are wiped and down for an extra " +
			seconds(s.For)
	}
	return fmt.Sprintf("%9.3f  %s", s.At.Seconds(), desc)
}

// generate returns the random schedule for seed.
func (s *Sim) generate(seed uint64) []Step {
	rng := rand.New(rand.NewPCG(seed, 2))
	p := &s.p
	total := 0
	for _, w := range p.Weights {
		total += w
	}

	steps := make([]Step, p.Steps)
	t := 2 * s.lease // leave time for bootstrap
	if p.Early {
		t = 0
	}

	for i := range steps {
		t += time.Duration(rng.ExpFloat64() * p.Gap * float64(s.lease))
		step := Step{
			At: t, A: rng.IntN(len(s.nodes)), B: rng.IntN(len(s.nodes)), C: rng.IntN(maxClients - 1),
			X: rng.IntN(probe),
		}
		for w := rng.IntN(total); ; step.Kind++ {
			w -= p.Weights[step.Kind]
			if w < 0 {
				break
			}
		}
		if step.A == step.B {
			step.B = (step.A + 1) % len(s.nodes)
		}
		if p.Names > 0 {
			step.X %= p.Names
		}
		if p.DomainTTLs != nil && step.X > 0 {
			step.X = delegated
		}
		step.For = time.Duration((0.05 + rng.ExpFloat64()*p.FaultTime) * float64(s.lease))
		ttl := pick(rng, p.TTLs) * float64(s.lease)
		step.TTL = max(time.Duration(ttl).Truncate(time.Millisecond), time.Second)
		step.Waiting = rng.IntN(2) == 0
		steps[i] = step
	}
	return steps
}
