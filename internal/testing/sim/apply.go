package sim

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
)

// This file carries out the steps of a schedule: faults, client requests and operator commands.
// schedule.go describes each kind.
//
// Schedules are generated without regard to the cluster's state, and shrinking removes arbitrary
// steps. Any step must therefore be valid at any time. One that makes no sense, such as the release
// of a lease that the client does not hold, does nothing.
//
// The arbiter is the external store that says who may grant leases: the Raft leader or, in fallback
// mode, any node. Labels such as W7 are rules of docs/design/protocol.md.

// apply executes one step of a schedule. Most faults only record the time at which they end, and
// the code that sends a message or runs an event compares that with the current time.
// It is a flat switch with one case for each fault.
//
//gocyclo:ignore
func (s *Sim) apply(step Step) {
	if s.tracing {
		s.traceStep(step)
	}

	target := s.nodes[step.Node]
	until := s.now + step.For

	switch step.Kind {
	// Faults of a node.
	case Crash, Wipe:
		s.crashUntil(target, step.Kind == Wipe, until)
	case WipeAll:
		for _, n := range s.nodes {
			s.crashUntil(n, withWipe, until)
		}
	case Pause:
		for part := range numParts {
			target.pausedUntil[part] = until
		}
	case StallRaft:
		extendFault(&target.pausedUntil[raftLoop], until)
	case StallDriver:
		extendFault(&target.pausedUntil[driver], until)

	// Faults between nodes.
	case CutNodes:
		extendFault(&s.cut[step.Node][step.Peer], until)
	case Partition:
		s.partition(step.Node, step.Peer, until)
	case Isolate:
		for i := range s.nodes {
			s.partition(step.Node, i, until)
		}
	case Split:
		s.split(step.Node, step.Peer, until)

	// Faults between a node and the arbiter.
	case CutArbiter:
		extendFault(&target.arbiterCut, until)
	case CutArbiterAll:
		for _, n := range s.nodes {
			extendFault(&n.arbiterCut, until)
		}
	case DropResponses:
		extendFault(&target.responsesCut, until)
	case Throttle:
		extendFault(&target.throttled, until)
	case Slow:
		extendFault(&target.slow, until)

	// Faults of a client.
	case CutClient:
		s.partitionClient(step.Client, step.Node, until)
	case IsolateClient:
		for i := range s.nodes {
			s.partitionClient(step.Client, i, until)
		}
	case PauseClient:
		extendFault(&s.clients[step.Client].pausedUntil[driver], until)
	case RestartClient:
		s.clients[step.Client].restart()

	case Acquire, Release, Transfer, Withdraw:
		s.applyClientStep(step)
	default:
		s.applyOperatorStep(step)
	}
}

// extendFault makes a fault last at least until the given time.
func extendFault(end *Time, until Time) { *end = max(*end, until) }

// partition cuts both directions between nodes a and b.
func (s *Sim) partition(a, b int, until Time) {
	extendFault(&s.cut[a][b], until)
	extendFault(&s.cut[b][a], until)
}

// partitionClient cuts both directions between client c and node i.
func (s *Sim) partitionClient(c, i int, until Time) {
	extendFault(&s.clientCut[c][i], until)
	extendFault(&s.responsesCut[i][c], until)
}

// split cuts nodes a and b off from the others, like a site that loses its uplink.
func (s *Sim) split(a, b int, until Time) {
	inPair := func(i int) bool { return i == a || i == b }

	for i := range s.nodes {
		for j := range s.nodes {
			if inPair(i) != inPair(j) {
				extendFault(&s.cut[i][j], until)
			}
		}
	}
}

// withWipe makes a crash lose the node's disk too.
const withWipe = true

// crashUntil crashes n and restarts it later, unless something else has restarted it by then.
func (s *Sim) crashUntil(n *node, wipe bool, until Time) {
	if !n.up {
		return
	}

	n.crash(wipe)
	generation := n.generation
	s.at(until, nil, driver, func() {
		if n.generation == generation { // every start and crash changes it
			n.start()
		}
	})
}

// applyClientStep does what an application would do through the client library.
func (s *Sim) applyClientStep(step Step) {
	c := s.clients[step.Client]
	if c.paused(driver, s.now) {
		return
	}

	if step.Kind == Acquire && c.needsAttempt(step.Name) {
		c.begin(step.Name, step.TTL, step.Waiting)
		return
	}

	current := c.attempts[step.Name]
	if current == nil {
		return
	}

	granted := current.holder.Token() != 0
	switch {
	case step.Kind == Acquire:
		current.sendAcquire() // a retry
	case step.Kind == Withdraw:
		current.withdraw()
	case step.Kind == Release && granted:
		current.relinquish(release)
	case step.Kind == Transfer && granted:
		current.relinquish(transfer)
	}
}

func (s *Sim) applyOperatorStep(step Step) {
	target := s.nodes[step.Node]

	switch step.Kind {
	case MoveLeader:
		moveLeader(target, s.nodes[step.Peer])
	case Handover:
		s.startHandover()
	case Unpin:
		if target.active() {
			target.machine.Unpin()
			target.scheduleDrive()
		}
	case Pin:
		if target.active() {
			target.machine.Pin()
			target.scheduleDrive()
		}
	case Force:
		s.force(target, step.For)
	case MoveDomain:
		if d := s.delegate(); d != nil {
			d.handOver(target, s.nodes[step.Peer])
		}
	case ReleaseDomain:
		if d := s.delegate(); d != nil {
			d.releaseIfIdle()
		}
	case Break:
		if a := s.histories[step.Name].newestHolder; a != nil {
			s.breakLease(a)
		}
	}
}

// moveLeader transfers Raft leadership from one node to another, if Raft would allow it.
func moveLeader(from, to *node) {
	if !from.up || !from.leads() {
		return
	}

	if successor := to.server; from.server.canTransferTo(successor) {
		successor.campaign(forTransfer)
	}
}

// startHandover starts a planned change from Raft mode to fallback mode, on each active node that
// considers itself the leader.
func (s *Sim) startHandover() {
	for _, n := range s.nodes {
		if n.active() && n.leads() {
			n.machine.Handover(n.clock(), func(error) {})
			n.scheduleDrive()
		}
	}
}

// breakLease asks the first node that is serving to mark a's lease as broken, so that it can no
// longer be renewed (W7).
func (s *Sim) breakLease(a *attempt) {
	op := table.Op{Kind: table.KindBreak, Name: leaseNames[a.name], Token: a.holder.Token()}
	ignoreResult := func(table.Result, error) {}

	for _, n := range s.nodes {
		if !n.active() {
			continue
		}

		switch {
		case n.servesAsLeader():
			n.lessor.propose(&op, ignoreResult)
		case n.fallback.serving():
			n.fallback.submit(op, ignoreResult)
		default:
			continue
		}

		a.broken = true
		return
	}
}

// force plays out the emergency for which a forced takeover exists: all nodes that may take over by
// themselves, the candidates, are lost with their data. An operator then tells the survivor, which
// is no candidate, to take over.
func (s *Sim) force(survivor *node, extraDowntime time.Duration) {
	if s.root.Mode != authority.Raft || slices.Contains(s.root.Candidates, survivor.name) {
		return
	}

	// The operator's call times out before the candidates that crash here restart.
	deadline := s.now + 3*s.lease // s.lease is how long a leader may serve without the arbiter
	for _, n := range s.nodes {
		if slices.Contains(s.root.Candidates, n.name) {
			s.crashUntil(n, withWipe, deadline+extraDowntime)
			n.wipeDisk() // in case it was down already
		}
	}

	if !survivor.up {
		survivor.start()
	}
	survivor.after(s.lease/10, func() {
		if s.now >= deadline {
			return // the node was paused until after the timeout
		}

		const wanted = true // false would cancel the request
		survivor.machine.Force(survivor.clock(), wanted)
		survivor.drive()
	})
}
