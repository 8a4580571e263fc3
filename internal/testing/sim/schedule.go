package sim

import (
	"fmt"
	"math/rand/v2"
	"time"
)

// A schedule is the list of things that happen to a cluster from outside: faults, client requests and
// operator commands, each at a fixed time. It is generated before the run and is plain data, so that
// a failure report can print it and Shrink can remove steps from it. apply.go executes the steps.
//
// The arbiter is an external store. When the Raft leader is lost, a candidate takes over, and the
// nodes serve through the arbiter in fallback mode. A delegate is a node that grants the names of one
// domain from its memory.

// Step is one event of a schedule. Its Kind says which of the other fields matter.
type Step struct {
	At   Time
	Kind StepKind

	Node, Peer int // indexes of two nodes
	Client     int // index of a client
	Name       int // index in leaseNames

	For     time.Duration // how long a fault lasts
	TTL     time.Duration // for Acquire
	Waiting bool          // for Acquire: queue if the name is held
}

// StepKind is the type of a Step.
type StepKind uint8

// The kinds of steps. The comments refer to the fields of Step. The order of the constants affects
// which schedule a seed generates.
const (
	Crash         StepKind = iota // Node crashes, and restarts after For
	Wipe                          // like Crash, but Node loses its data
	WipeAll                       // all nodes crash and lose their data
	Pause                         // Node pauses
	StallRaft                     // only Node's Raft loop pauses
	StallDriver                   // only Node's driver, which runs its state machines, pauses
	CutNodes                      // messages from Node to Peer are lost
	Partition                     // messages between Node and Peer are lost
	Isolate                       // Node is cut off from all other nodes
	CutArbiter                    // Node is cut off from the arbiter
	CutArbiterAll                 // all nodes are cut off from the arbiter
	DropResponses                 // the arbiter's responses to Node are lost
	Throttle                      // the arbiter rejects Node's requests
	Slow                          // Node's writes reach the arbiter late
	CutClient                     // Client is cut off from Node
	IsolateClient                 // Client is cut off from all nodes
	PauseClient                   // Client pauses
	RestartClient                 // Client restarts with a new session
	Acquire                       // Client acquires Name, or retries its current attempt
	Release                       // Client releases Name
	Withdraw                      // Client withdraws its attempt for Name
	Transfer                      // Client passes Name on to the first waiter
	MoveLeader                    // Node transfers leadership to Peer, if it is the leader
	Handover                      // the leader starts a planned change to fallback mode
	Unpin                         // an operator allows the return to Raft mode
	Pin                           // an operator pins the cluster in fallback mode
	Force                         // all takeover candidates are wiped and Node is forced to take over
	Split                         // Node and Peer are cut off from the other nodes
	Break                         // an operator breaks the latest lease on Name
	MoveDomain                    // the delegate hands its domain over to Node and Peer, which compete
	ReleaseDomain                 // the delegate releases its domain, if it is idle
	stepKinds
)

var stepNames = [stepKinds]string{
	Crash:         "crash",
	Wipe:          "wipe",
	WipeAll:       "wipe all",
	Pause:         "pause",
	StallRaft:     "stall Raft",
	StallDriver:   "stall driver",
	CutNodes:      "cut nodes",
	Partition:     "partition",
	Isolate:       "isolate",
	CutArbiter:    "cut arbiter",
	CutArbiterAll: "cut arbiter all",
	DropResponses: "drop responses",
	Throttle:      "throttle",
	Slow:          "slow",
	CutClient:     "cut client",
	IsolateClient: "isolate client",
	PauseClient:   "pause client",
	RestartClient: "restart client",
	Acquire:       "acquire",
	Release:       "release",
	Withdraw:      "withdraw",
	Transfer:      "transfer",
	MoveLeader:    "move leader",
	Handover:      "handover",
	Unpin:         "unpin",
	Pin:           "pin",
	Force:         "force",
	Split:         "split",
	Break:         "break",
	MoveDomain:    "move domain",
	ReleaseDomain: "release domain",
}

func (k StepKind) String() string { return stepNames[k] }

// String returns the step's line in a trace or a failure report.
func (s Step) String() string { return fmt.Sprintf("%9.3f  %s", s.At.Seconds(), s.describe()) }

// describe is a flat switch with one case for each kind of step.
//
//gocyclo:ignore
func (s Step) describe() string {
	node := nodeNames[s.Node]
	peer := nodeNames[s.Peer]
	client := fmt.Sprintf("c%d", s.Client)
	name := leaseNames[s.Name]
	duration := " for " + formatSeconds(s.For)

	switch s.Kind {
	case Crash:
		return node + " crashes, and is down" + duration
	case Wipe:
		return node + " loses its data and is down" + duration
	case WipeAll:
		return "all nodes lose their data and are down" + duration
	case Pause:
		return node + " is paused" + duration
	case StallRaft:
		return node + "'s Raft loop stalls" + duration
	case StallDriver:
		return node + "'s driver stalls" + duration
	case CutNodes:
		return node + " cannot send to " + peer + duration
	case Partition:
		return node + " and " + peer + " are partitioned" + duration
	case Isolate:
		return node + " is cut off from the other nodes" + duration
	case CutArbiter:
		return node + " is cut off from the arbiter" + duration
	case CutArbiterAll:
		return "the arbiter is cut off" + duration
	case DropResponses:
		return node + " gets no responses from the arbiter" + duration
	case Throttle:
		return node + " is throttled by the arbiter" + duration
	case Slow:
		return node + "'s writes reach the arbiter late" + duration
	case CutClient:
		return client + " and " + node + " are partitioned" + duration
	case IsolateClient:
		return client + " is cut off" + duration
	case PauseClient:
		return client + " is paused" + duration
	case RestartClient:
		return client + " restarts with a new session"
	case Acquire:
		desc := client + " requests " + name + " with a TTL of " + formatSeconds(s.TTL)
		if s.Waiting {
			desc += ", and waits"
		}
		return desc
	case Release:
		return client + " releases " + name
	case Withdraw:
		return client + " withdraws its attempt for " + name
	case Transfer:
		return client + " transfers " + name
	case MoveLeader:
		return node + " transfers leadership to " + peer
	case Handover:
		return "the leader starts a handover"
	case Unpin:
		return "an operator allows failback"
	case Pin:
		return "an operator pins fallback mode"
	case Force:
		return "unless " + node + " is a candidate, it is forced to take over; " +
			"the candidates are wiped and down for an extra " + formatSeconds(s.For)
	case Split:
		return node + " and " + peer + " are cut off from the other nodes" + duration
	case Break:
		return "an operator breaks " + name
	case MoveDomain:
		return "the delegate hands over to " + node + " and " + peer
	case ReleaseDomain:
		return "the delegate releases its domain, if it is idle"
	}
	return ""
}

// generate returns the random schedule for seed, as the run's profile shapes it.
func (s *Sim) generate(seed uint64) []Step {
	rng := newRand(seed, scheduleStream)

	at := 2 * s.lease // leaves time for the bootstrap
	if s.profile.Early {
		at = 0
	}

	// Exponentially distributed gaps give both bursts of steps and quiet periods.
	steps := make([]Step, s.profile.Steps)
	for i := range steps {
		at += s.inLeases(rng.ExpFloat64() * s.profile.Gap)
		steps[i] = s.randomStep(rng, at)
	}
	return steps
}

// randomStep fills in every field of a step, whether or not its kind uses it.
func (s *Sim) randomStep(rng *rand.Rand, at Time) Step {
	const minFaultLeases = 0.05
	profile := &s.profile

	step := Step{
		At:     at,
		Node:   rng.IntN(len(s.nodes)),
		Peer:   rng.IntN(len(s.nodes)),
		Client: rng.IntN(probeClient), // any client but that one, which is the last
		Name:   rng.IntN(numOrdinaryNames),
		Kind:   profile.randomKind(rng),
	}

	if step.Node == step.Peer {
		step.Peer = (step.Node + 1) % len(s.nodes)
	}
	if profile.Names > 0 {
		step.Name %= profile.Names
	}
	if profile.usesDelegation() && step.Name > 0 { // one ordinary name stays in use
		step.Name = delegated
	}

	step.For = s.inLeases(minFaultLeases + rng.ExpFloat64()*profile.FaultTime)

	ttl := s.inLeases(pick(rng, profile.TTLs))
	step.TTL = max(ttl.Truncate(time.Millisecond), time.Second)
	step.Waiting = rng.IntN(2) == 0
	return step
}
