package sim

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// apply executes one step of a schedule.
// It is a flat switch with one case for each fault.
//
//gocyclo:ignore
func (s *Sim) apply(t Step) {
	if s.tracing {
		s.lines = append(s.lines, "* "+t.String()[2:])
	}

	a := s.nodes[t.A]
	c := s.clients[t.C]
	until := s.now + t.For
	switch t.Kind {
	case Crash, Wipe:
		s.crashUntil(a, t.Kind == Wipe, until)
	case WipeAll:
		for _, n := range s.nodes {
			s.crashUntil(n, true, until)
		}
	case Pause:
		a.pausedUntil = [classes]Time{until, until, until, until}
	case StallRaft:
		a.pausedUntil[raftLoop] = max(a.pausedUntil[raftLoop], until)
	case StallDriver:
		a.pausedUntil[driver] = max(a.pausedUntil[driver], until)
	case CutNodes:
		extendFault(&s.cut[t.A][t.B], until)
	case Partition:
		extendFault(&s.cut[t.A][t.B], until)
		extendFault(&s.cut[t.B][t.A], until)
	case Isolate:
		for i := range s.nodes {
			extendFault(&s.cut[t.A][i], until)
			extendFault(&s.cut[i][t.A], until)
		}
	case Split:
		s.split(t.A, t.B, until)
	case CutArbiter:
		extendFault(&a.arbiterCut, until)
	case CutArbiterAll:
		for _, n := range s.nodes {
			extendFault(&n.arbiterCut, until)
		}
	case DropResponses:
		extendFault(&a.responsesCut, until)
	case Throttle:
		extendFault(&a.throttled, until)
	case Slow:
		extendFault(&a.slow, until)
	case CutClient:
		extendFault(&s.clientCut[t.C][t.A], until)
		extendFault(&s.responsesCut[t.A][t.C], until)
	case IsolateClient:
		for i := range s.nodes {
			extendFault(&s.clientCut[t.C][i], until)
			extendFault(&s.responsesCut[i][t.C], until)
		}
	case PauseClient:
		extendFault(&c.pausedUntil[driver], until)
	case RestartClient, Acquire, Release, Transfer, Withdraw:
		s.applyClientStep(t, c)
	default:
		s.applyOperatorStep(t, a)
	}
}

func extendFault(t *Time, until Time) { *t = max(*t, until) }

func (s *Sim) applyClientStep(t Step, c *client) {
	current := c.attempts[t.X]
	switch t.Kind {
	case RestartClient:
		c.restart()
	case Acquire:
		switch {
		case c.pausedUntil[driver] > s.now:
		case current == nil || current.ended || current.holder.Err() != nil:
			c.begin(t.X, t.TTL, t.Waiting)
		default:
			current.sendAcquire() // retry
		}
	case Release, Transfer:
		if current != nil && c.pausedUntil[driver] <= s.now && current.holder.Token() != 0 {
			current.relinquish(map[StepKind]kind{Release: release, Transfer: transfer}[t.Kind])
		}
	case Withdraw:
		if current != nil && c.pausedUntil[driver] <= s.now {
			current.withdraw()
		}
	}
}

func (s *Sim) applyOperatorStep(t Step, a *node) {
	switch t.Kind {
	case MoveLeader:
		moveLeader(a, s.nodes[t.B])
	case Handover:
		s.startHandover()
	case Unpin:
		if a.up && a.pausedUntil[driver] <= s.now {
			a.machine.Unpin()
			a.scheduleDrive()
		}
	case Pin:
		if a.up && a.pausedUntil[driver] <= s.now {
			a.machine.Pin()
			a.scheduleDrive()
		}
	case Force:
		s.force(a, t.For)
	case MoveDomain:
		if d := s.delegate(); d != nil {
			d.handOver(a, s.nodes[t.B])
		}
	case ReleaseDomain:
		if d := s.delegate(); d != nil {
			d.releaseIfIdle()
		}
	case Break:
		if held := s.fences[t.X].by; held != nil {
			s.breakLease(held)
		}
	}
}

// moveLeader transfers leadership from a to b, if Raft would allow it.
func moveLeader(a, b *node) {
	if v := a.server; a.up && v != nil && v.isLeader {
		if w := b.server; w != nil && w.g == v.g && w.voter() && v.reaches(w) {
			w.campaign(true)
		}
	}
}

// startHandover starts a handover on each running node that considers itself the leader.
func (s *Sim) startHandover() {
	for _, n := range s.nodes {
		if v := n.server; n.up && n.pausedUntil[driver] <= s.now && v != nil && v.isLeader {
			n.machine.Handover(n.clock(), func(error) {})
			n.scheduleDrive()
		}
	}
}

// split cuts nodes a and b off from the others.
func (s *Sim) split(a, b int, until Time) {
	for i := range s.nodes {
		for j := range s.nodes {
			if (i == a || i == b) != (j == a || j == b) {
				extendFault(&s.cut[i][j], until)
			}
		}
	}
}

// breakLease marks a lease as broken through the first node that is serving (W7).
func (s *Sim) breakLease(a *attempt) {
	op := table.Op{Kind: table.KindBreak, Name: leaseNames[a.name], Token: a.holder.Token()}
	for _, n := range s.nodes {
		switch {
		case !n.up || n.pausedUntil[driver] > s.now:
			continue
		case n.lessor != nil && n.lessor.open():
			n.lessor.propose(&op, func(table.Result, error) {})
		case n.fallback.cfg.Epoch != 0:
			n.fallback.submit(op, func(table.Result, error) {})
		default:
			continue
		}
		a.broken = true
		return
	}
}

// crashUntil crashes n and restarts it later, unless something else has restarted it by then.
func (s *Sim) crashUntil(n *node, wipe bool, until Time) {
	if !n.up {
		return
	}
	n.crash(wipe)
	generation := n.generation
	s.at(until, nil, driver, func() {
		if n.generation == generation {
			n.start()
		}
	})
}

// force wipes all takeover candidates and forces a, which must not be one, to take over.
func (s *Sim) force(a *node, d time.Duration) {
	if s.root.Mode != authority.Raft || slices.Contains(s.root.Candidates, a.name) {
		return
	}

	for _, n := range s.nodes {
		if slices.Contains(s.root.Candidates, n.name) {
			s.crashUntil(n, true, s.now+3*s.lease+d)
			if v := n.server; v != nil {
				v.gone = true
				n.server = nil
				n.cluster = leases.ID{}
			}
		}
	}
	if !a.up {
		a.start()
	}

	deadline := s.now + 3*s.lease // the operator's call times out before the others restart
	a.after(s.lease/10, func() {
		if s.now >= deadline {
			return // the node was paused until after the timeout
		}
		a.machine.Force(a.clock(), true)
		a.drive()
	})
}
