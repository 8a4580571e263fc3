package sim

import (
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// scheduleDrive calls drive after a short delay, unless a call is already scheduled.
func (n *node) scheduleDrive() {
	if n.driveScheduled {
		return
	}
	n.driveScheduled = true
	n.after(n.latency()/16, n.drive)
}

// drive performs the authority state machine's next actions and sets its timer.
func (n *node) drive() {
	n.driveScheduled = false
	actions, wake := n.machine.Next(n.clock(), n.state())
	for _, a := range actions {
		n.perform(a)
	}

	n.syncServing()
	at := n.skew.when(wake)
	if n.wake <= n.s.now || at < n.wake {
		n.wake = at
		n.s.at(at, &n.process, driver, func() {
			if n.wake == at {
				n.wake = 0
				n.drive()
			}
		})
	}
}

func (n *node) state() authority.NodeState {
	s := n.s
	f := authority.NodeState{Now: wallTime}
	var alive uint32
	for _, m := range s.nodes {
		if m.up && m.pausedUntil[driver] <= s.now && s.linked(m, n) {
			alive |= 1 << m.id
			f.HasLeader = f.HasLeader || m.seesLeader(n.root.Group)
		}
	}

	f.Alive = s.names(alive)
	f.UnrenewedLeases = slices.ContainsFunc(n.fallback.shards, func(k *shard) bool {
		return k.machine.HasUnrenewed(s.params.MaxAwaitedTTL())
	})

	v := n.server
	if v == nil {
		return f
	}
	if s.p.Members {
		f.Self = v.asMember()
	}

	f.Group, f.Epoch, f.Term = v.g.id, v.table.Epoch(), v.term
	f.QuorumLost = len(v.last().config.voters) > 0 &&
		!v.majority(func(w *server) bool { return alive&(1<<w.n.id) != 0 })
	if !v.isLeader {
		return f
	}

	f.Leading, f.Ready, f.VoterNames = true, v.caughtUp(), s.names(v.last().config.voters.nodes())
	f.Candidates = s.names(v.candidates() | s.listed)
	if s.p.Ephemeral {
		f.Members = v.rootMembers()
	}

	f.Voters = v.voters()
	f.ChangingVoters = s.now < v.changingVotersUntil
	f.Bump = v.table.Counter() >= s.p.Bump
	if f.Bump && s.p.Raise > 0 {
		f.Raise = f.Epoch + s.p.Raise
	}
	if t := n.lessor; t != nil {
		f.Ceiling = t.ceiling()
	}
	return f
}

// wallTime is the fixed timestamp used in the root register's history.
var wallTime = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// seesLeader reports whether the node leads group g or has recent contact with its leader.
func (n *node) seesLeader(g leases.ID) bool {
	v := n.server
	return v != nil && v.g.id == g && (v.isLeader || v.leader >= 0 && n.s.now-v.lastContact < 4*n.s.heartbeat)
}

// syncServing starts or stops serving to match the authority state machine's state.
func (n *node) syncServing() {
	if v := n.machine.Version(); v != n.version {
		n.version = v
		n.root, _, _ = n.machine.Root()
		n.cluster = n.root.Cluster
	}
	n.serveWindow()
	n.fallback.serve()
	n.s.checkWindow(n)
}

// window returns how much longer the node may serve as leader.
func (n *node) window() (time.Duration, authority.WindowSource) {
	v := n.server
	if !n.up || v == nil || !v.isLeader {
		return 0, ""
	}
	return n.machine.Window(n.clock(), v.term)
}

// perform executes an action and reports its result to the authority state machine.
func (n *node) perform(a authority.Action) {
	s := n.s
	switch a := a.(type) {
	case authority.Load:
		sent := n.clock()
		s.arbiter.load(n, rootKey, func(reg arbiter.Register, err error) {
			n.machine.Loaded(sent, n.clock(), reg, err)
			n.drive()
		})
	case *authority.Swap:
		s.arbiter.swap(n, rootKey, a.From, a.Write, func(err error) {
			n.machine.Swapped(a, n.clock(), err)
			n.drive()
		})
	case authority.WriteHeartbeat:
		s.arbiter.swap(n, s.heartbeatKey(n.id), a.From, a.Write, func(err error) {
			n.machine.HeartbeatWritten(n.clock(), a, err)
		})
	case authority.LoadHeartbeat:
		s.arbiter.load(n, s.heartbeatKey(slices.Index(nodeNames[:], a.Member)), func(reg arbiter.Register, err error) {
			n.machine.HeartbeatLoaded(n.clock(), a, reg.Version, err)
			n.drive()
		})
	case authority.RequestPromises:
		for _, name := range a.Names {
			if i := slices.Index(nodeNames[:], name); i < len(s.nodes) {
				n.requestPromise(s.nodes[i], a.Promise)
			}
		}
	case authority.TransferLeadership:
		n.transferLeadership(a)
	case authority.FormGroup:
		n.changeGroup(a.Group, a)
	case authority.JoinGroup:
		n.changeGroup(a.Group, a)
	case authority.Rejoin:
		n.changeGroup(a.Group, a)
	case authority.Verify:
		n.verify(a)
	case authority.Import:
		n.importLeases(a)
	case authority.RaiseEpoch:
		op := &table.Op{Kind: table.KindBump, Epoch: a.Epoch}
		n.proposeInternal(op, func(_ table.Result, err error) { n.done(a, err) })
	case authority.Drain:
		n.drain(a)
	case authority.Install:
		n.install(a)
	case authority.Survey:
		n.survey(a)
	}
}

func (n *node) done(a authority.Action, err error) {
	n.machine.Done(n.clock(), a, err)
	n.drive()
}

// requestPromise sends p to m, which may be n itself.
func (n *node) requestPromise(m *node, p authority.Promise) {
	s := n.s
	s.after(n.latency(), &m.process, driver, func() {
		if !m.up || !s.linked(n, m) {
			return
		}
		v := m.server
		follows := v != nil && v.g.id == p.Group && v.term == p.Term && v.leader >= 0
		yes := m.machine.Promise(m.clock(), p, follows)
		canLead := m.machine.CanLead(m.clock())
		if !s.linked(m, n) {
			return
		}
		deliver := func() {
			s.after(m.latency(), &n.process, driver, func() {
				n.machine.Promised(n.clock(), p, m.name, yes, canLead && m != n)
				n.drive()
			})
		}
		if s.delayPromise == nil || !s.delayPromise(m, deliver) {
			deliver()
		}
	})
}

// transferLeadership starts an election on the first target that is a connected voter.
func (n *node) transferLeadership(a authority.TransferLeadership) {
	v := n.server
	if v == nil || !v.isLeader {
		return
	}

	for _, name := range a.Targets {
		w := n.s.nodes[slices.Index(nodeNames[:], name)].server
		if w == nil || w.g != v.g || !w.voter() || !v.reaches(w) || !w.reaches(v) {
			continue
		}
		n.s.counts.LeaderTransfers++
		n.s.after(n.latency(), &w.n.process, raftLoop, func() {
			if w.n.server == w && !w.isLeader {
				w.campaign(true)
			}
		})
		return
	}
}

// changeGroup leaves the current Raft group and forms or joins another with an empty log.
func (n *node) changeGroup(id leases.ID, a authority.Action) {
	s := n.s
	if old := n.server; old != nil {
		old.isLeader = false
		old.gone = true
		old.proposals = nil
		n.server = nil
		n.lessor = nil
	}

	g := s.group(id)
	_, forms := a.(authority.FormGroup)
	if s.tracing {
		s.trace("%s %s group %.2v", n.name, map[bool]string{true: "forms", false: "joins"}[forms], id)
	}

	n.server = s.newServer(g, n)
	if forms {
		n.bootstrapGroup(max(n.root.Epoch, 1))
	}

	s.after(n.latency(), &n.process, driver, func() {
		n.machine.GroupChanged(n.clock(), a, nil)
		n.drive()
	})
}

// bootstrapGroup makes the node the only voter of its new group.
func (n *node) bootstrapGroup(epoch uint32) {
	v := n.server
	v.g.firstEpoch = epoch
	v.log = append(v.log, entry{
		changes: true, config: &configuration{voters: incarnations{v}, members: incarnations{v}},
	})
	n.s.after(n.latency(), &n.process, raftLoop, func() {
		if n.server == v {
			v.campaign(false)
		}
	})
}

// proposeInternal proposes an import or bump, which needs no open window.
func (n *node) proposeInternal(op *table.Op, done func(table.Result, error)) {
	v := n.server
	if v == nil || !v.isLeader {
		n.after(n.latency(), func() { done(table.Result{}, errNotLeading) })
		return
	}

	completed := false
	once := func(res table.Result, err error) {
		if !completed {
			completed = true
			done(res, err)
		}
	}

	v.propose(op, v.term, internal, nil, once)
	// The caller retries after this timeout, although the first proposal may still apply.
	n.after(n.s.lease/2, func() { once(table.Result{}, errDeposed) })
}
