package sim

import (
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// This file connects a node's authority.Machine to the simulated world. The machine is production
// code. It decides who may grant leases, but does no I/O. The driver tells it what the node observes,
// performs the actions that it returns, and reports their results, after which it drives it again.
//
// In Raft mode, the leader may serve only during its window. It extends that period by writing the
// arbiter's root register or, failing that, by collecting promises from the other nodes that they
// will not take over. A takeover starts fallback mode, where any node serves through the arbiter. The
// arbiter is an external store of registers, and its root register says which mode and epoch are
// current.

// scheduleDrive calls drive after a short delay, unless a call is already scheduled.
func (n *node) scheduleDrive() {
	if n.driveScheduled {
		return
	}

	n.driveScheduled = true
	n.after(n.latency()/16, n.drive)
}

// drive performs the machine's next actions and sets its timer.
func (n *node) drive() {
	n.driveScheduled = false

	actions, wake := n.machine.Next(n.clock(), n.state())
	for _, action := range actions {
		n.perform(action)
	}

	n.syncServing()
	n.setTimer(n.skew.when(wake))
}

// setTimer makes sure that drive runs again no later than at.
func (n *node) setTimer(at Time) {
	timerPending := n.wake > n.sim.now
	if timerPending && n.wake <= at {
		return
	}

	// Events cannot be canceled. A timer that has been replaced does nothing when it fires.
	n.wake = at
	n.at(at, func() {
		if n.wake == at {
			n.wake = 0
			n.drive()
		}
	})
}

// wallTime is the time of day on every node. It only appears in the root register's history.
var wallTime = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// state returns what the node currently observes, as input for the machine.
func (n *node) state() authority.NodeState {
	s := n.sim
	state := authority.NodeState{Now: wallTime}

	// A real node learns about its peers from probes. Here it looks at those that can reach it.
	var alive nodeSet
	for _, peer := range s.nodes {
		if peer.active() && s.linked(peer, n) {
			alive.add(peer.id)
			state.HasLeader = state.HasLeader || peer.seesLeader(n.root.Group)

			for _, at := range peer.quorumLosses {
				loss := authority.QuorumLoss{At: n.skew.at(at), Leader: peer.name}
				state.QuorumLosses = append(state.QuorumLosses, loss)
			}
		}
	}
	state.Alive = alive.names()

	// In fallback mode, report whether some lease from Raft mode still waits for its first renewal.
	// The return to Raft mode waits for those.
	state.UnrenewedLeases = slices.ContainsFunc(n.fallback.shards, func(shard *shardDriver) bool {
		return shard.machine.HasUnrenewed(s.params.MaxAwaitedTTL())
	})

	srv := n.server
	if srv == nil {
		return state
	}

	if s.profile.Members {
		state.Self = srv.asMember()
	}
	state.Group = srv.group.id
	state.Epoch = srv.table.Epoch()
	state.Term = srv.term

	isAlive := func(voter *server) bool { return alive.contains(voter.node.id) }
	state.QuorumLost = len(srv.config().voters) > 0 && !srv.majority(isAlive)

	if srv.isLeader {
		n.addLeaderState(&state)
	}
	return state
}

// addLeaderState fills in the fields that only a Raft leader reports.
func (n *node) addLeaderState(state *authority.NodeState) {
	s := n.sim
	srv := n.server

	state.Leading = true
	state.Ready = srv.caughtUp()

	voters := srv.config().voters.nodes()
	state.VoterNames = voters.names()
	state.Voters = srv.voters()
	state.ChangingVoters = s.now < srv.changingVotersUntil

	// The candidates are the nodes that may take over. Any that has ever been one is proposed again.
	candidates := srv.candidates() | s.listed
	state.Candidates = candidates.names()
	if s.profile.Ephemeral {
		state.Members = srv.rootMembers()
	}

	// Ask for a new epoch, the high part of a token, once this one has issued enough tokens.
	state.Bump = srv.table.Counter() >= s.profile.Bump
	if state.Bump && s.profile.Raise > 0 {
		state.Raise = state.Epoch + s.profile.Raise
	}

	if n.lessor != nil {
		state.Ceiling = n.lessor.desiredCeiling()
	}
}

// leads reports whether the node considers itself a Raft leader.
func (n *node) leads() bool { return n.server != nil && n.server.isLeader }

// seesLeader reports whether the node leads the given group or has recent contact with its leader.
func (n *node) seesLeader(groupID leases.ID) bool {
	srv := n.server
	if srv == nil || srv.group.id != groupID {
		return false
	}

	recentContact := srv.leader != noServer && n.sim.now-srv.lastContact < n.sim.contactTimeout()
	return srv.isLeader || recentContact
}

// syncServing starts or stops serving requests, to match what the machine allows.
func (n *node) syncServing() {
	if version := n.machine.Version(); version != n.version {
		n.version = version
		n.root, _, _ = n.machine.Root()
		n.cluster = n.root.Cluster
	}

	n.syncLessor()
	n.fallback.syncEpoch()
	n.sim.checkWindow(n)
}

// window returns how much longer the node may serve as leader, and what last extended that time.
func (n *node) window() (time.Duration, authority.WindowSource) {
	if !n.up || !n.leads() {
		return 0, "" // no window, and so no source
	}
	return n.machine.Window(n.clock(), n.server.term)
}

func (n *node) windowOpen() bool {
	left, _ := n.window()
	return left > 0
}

// perform starts an action of the machine. Results reach the machine in later events.
func (n *node) perform(action authority.Action) {
	s := n.sim

	switch action := action.(type) {
	// Requests to the arbiter.
	case authority.Load:
		sent := n.clock()
		s.arbiter.load(n, rootKey, func(reg arbiter.Register, err error) {
			n.machine.Loaded(sent, n.clock(), reg, err)
			n.drive()
		})
	case *authority.Swap:
		s.arbiter.swap(n, rootKey, action.From, action.Write, func(err error) {
			n.machine.Swapped(action, n.clock(), err)
			n.drive()
		})
	case authority.WriteHeartbeat:
		s.arbiter.swap(n, s.heartbeatKey(n.id), action.From, action.Write, func(err error) {
			n.machine.HeartbeatWritten(n.clock(), action, err)
		})
	case authority.LoadHeartbeat:
		s.arbiter.load(n, s.heartbeatKey(nodeIndex(action.Member)), func(reg arbiter.Register, err error) {
			n.machine.HeartbeatLoaded(n.clock(), action, reg.Version, err)
			n.drive()
		})

	// Requests to other nodes and to Raft.
	case authority.RequestPromises:
		for _, name := range action.Names {
			if i := nodeIndex(name); i < len(s.nodes) {
				n.requestPromise(s.nodes[i], action.Promise)
			}
		}
	case authority.TransferLeadership:
		n.transferLeadership(action)
	case authority.FormGroup:
		n.changeGroup(action.Group, action)
	case authority.JoinGroup:
		n.changeGroup(action.Group, action)
	case authority.Rejoin:
		n.changeGroup(action.Group, action)
	case authority.RaiseEpoch:
		op := &table.Op{Kind: table.KindBump, Epoch: action.Epoch}
		n.proposeInternal(op, func(_ table.Result, err error) { n.done(action, err) })

	// Steps in moving the leases between Raft and the arbiter.
	case authority.Verify: // test the arbiter before a return to Raft mode
		n.verify(action)
	case authority.Import: // from the arbiter to Raft
		n.importLeases(action)
	case authority.Drain: // finish the pending ops before a planned change to fallback mode
		n.drain(action)
	case authority.Install: // from the leader's table to the arbiter
		n.install(action)
	case authority.Survey: // from the surviving Raft logs to the arbiter, after a takeover
		n.survey(action)
	}
}

// done reports the end of an action to the machine.
func (n *node) done(action authority.Action, err error) {
	n.machine.Done(n.clock(), action, err)
	n.drive()
}

// doneOnce returns a function that reports the end of an action on its first call, and ignores later
// ones. It is for actions that race with a timeout.
func (n *node) doneOnce(action authority.Action) func(error) {
	reported := false
	return func(err error) {
		if !reported {
			reported = true
			n.done(action, err)
		}
	}
}

// requestPromise asks peer, which may be n itself, to promise that it will not take over.
func (n *node) requestPromise(peer *node, promise authority.Promise) {
	s := n.sim

	peer.after(n.latency(), func() {
		if !peer.up || !s.linked(n, peer) {
			return
		}

		// The peer is bound by its promise even if the response is lost.
		srv := peer.server
		follows := srv != nil && srv.group.id == promise.Group && srv.term == promise.Term && srv.leader != noServer
		agreed := peer.machine.Promise(peer.clock(), promise, follows)
		canLead := peer.machine.CanLead(peer.clock())
		if !s.linked(peer, n) {
			return
		}

		respond := func() {
			n.after(peer.latency(), func() {
				n.machine.Promised(n.clock(), promise, peer.name, agreed, canLead && peer != n)
				n.drive()
			})
		}
		if s.delayPromise != nil && s.delayPromise(peer, respond) {
			return
		}
		respond()
	})
}

// transferLeadership starts an election on the first target that is a connected voter.
func (n *node) transferLeadership(action authority.TransferLeadership) {
	if !n.leads() {
		return
	}

	s := n.sim
	for _, name := range action.Targets {
		target := s.nodes[nodeIndex(name)]
		successor := target.server
		if !n.server.canTransferTo(successor) || !successor.reaches(n.server) {
			continue
		}

		s.counts.LeaderTransfers++
		s.after(n.latency(), &target.process, raftLoop, func() {
			if target.server == successor && !successor.isLeader {
				successor.campaign(forTransfer)
			}
		})
		return
	}
}

// changeGroup leaves the current Raft group, and forms or joins the given one with an empty log.
func (n *node) changeGroup(groupID leases.ID, action authority.Action) {
	s := n.sim

	if old := n.server; old != nil {
		old.isLeader = false
		old.gone = true
		old.proposals = nil
		n.lessor = nil
	}

	_, forms := action.(authority.FormGroup)
	if s.tracing {
		verb := "joins"
		if forms {
			verb = "forms"
		}
		s.trace("%s %s group %.2v", n.name, verb, groupID)
	}

	n.server = s.newServer(s.group(groupID), n)
	if forms {
		n.bootstrapGroup(max(n.root.Epoch, 1)) // epochs start at 1
	}

	n.after(n.latency(), func() {
		n.machine.GroupChanged(n.clock(), action, nil)
		n.drive()
	})
}

// bootstrapGroup makes the node the only voter of its new group, and lets it elect itself.
func (n *node) bootstrapGroup(epoch uint32) {
	srv := n.server
	srv.group.firstEpoch = epoch

	config := &configuration{voters: serverSet{srv}, members: serverSet{srv}}
	srv.log = append(srv.log, entry{changesConfig: true, config: config})

	n.sim.after(n.latency(), &n.process, raftLoop, func() {
		if n.server == srv {
			srv.campaign(forVacancy)
		}
	})
}

// proposeInternal proposes an import or an epoch bump. Unlike a client's op, it needs no open window.
func (n *node) proposeInternal(op *table.Op, done func(table.Result, error)) {
	if !n.leads() {
		n.after(n.latency(), func() { done(table.Result{}, errNotLeading) })
		return
	}

	completed := false
	complete := func(res table.Result, err error) {
		if !completed {
			completed = true
			done(res, err)
		}
	}

	var noWindowCheck func() error
	n.server.propose(op, n.server.term, internal, noWindowCheck, complete)

	// The caller retries after this timeout, although the first proposal may still apply.
	n.after(n.sim.lease/2, func() { complete(table.Result{}, errDeposed) })
}
