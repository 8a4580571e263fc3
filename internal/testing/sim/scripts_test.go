package sim

import (
	"bytes"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/protocol/timing"
)

// Each script breaks an invariant when the rule that it is named after is disabled.

// The scripts use clients a, b and c and lease name x.
const (
	a, b, c = 0, 1, 2
	x       = 0
)

// tries retries an acquire until it succeeds or d has passed.
func (s *Sim) tries(client, name int, ttl, d time.Duration) stage {
	var until Time
	get := s.retryAcquire(client, name, ttl)
	return stage{desc: get.desc + ", if it can", when: func() bool {
		if until == 0 {
			until = s.now + d
		}
		return get.when() || s.now >= until
	}}
}

// gets retries an acquire at one node until it succeeds.
func (s *Sim) gets(client, name, node int, ttl time.Duration) []stage {
	return []stage{
		do("", func() { s.connectOnly(client, node) }),
		s.retryAcquire(client, name, ttl),
	}
}

func stages(parts ...any) (all []stage) {
	for _, p := range parts {
		switch p := p.(type) {
		case stage:
			all = append(all, p)
		case []stage:
			all = append(all, p...)
		}
	}
	return all
}

// node returns the named node, or n0 if the name is unknown.
func (s *Sim) node(name string) *node { return s.nodes[max(slices.Index(nodeNames[:], name), 0)] }

func (s *Sim) mode(m authority.Mode) func() bool { return func() bool { return s.root.Mode == m } }

// n0 decides to expire x in term 1 and stalls. n1 renews x in term 2. n0 then proposes the expiry
// in term 3 (S41).
func decidedTerm(s *Sim) {
	n0 := s.nodes[0]
	s.leaderLease = forever
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, 3*time.Second),
		do("n0 is isolated and its proposals stall; n1 campaigns and a switches to it", func() {
			s.isolate(0)
			n0.pausedUntil[batch] = forever
			s.lead(1)
			s.connectOnly(a, 1)
		}),
		when("n1 serves", func() bool { return s.serving(1) }),
		when("n0 has decided to expire x", func() bool { return n0.lessor != nil && n0.lessor.deadlines[x].expiring }),
		do("partitions heal", s.reconnectAll),
		when("n0 leads again, and serves", func() bool {
			if !n0.server.isLeader {
				s.lead(0)
			}
			return n0.server.term > 2 && s.serving(0)
		}),
		do("n0's proposals resume; b switches to n0", func() {
			s.resume(&n0.process, batch)
			s.connectOnly(b, 0)
		}),
		s.tries(b, x, 3*time.Second, 2*time.Second),
	)...)
}

// n1's followers keep promising to the old leader n0, which renews a's lease while n1 expires it.
func promiseTerm(s *Sim) {
	s.leaderLease = forever
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, 2*time.Second),
		do("n0's Raft stalls, and n1 leads", func() {
			s.nodes[0].pausedUntil[raftLoop] = forever
			s.lead(1)
			s.connectOnly(b, 1)
		}),
		when("n1 serves", func() bool { return s.serving(1) }),
		s.tries(b, x, 2*time.Second, 3*s.lease),
	)...)
}

// n2 is isolated and its takeover write hangs. It then reconnects and promises to n0 (S2).
func promisePendingTakeover(s *Sim) {
	var free func()
	s.script(stages(
		s.settled(0),
		do("n2 is isolated, n0 loses the arbiter, and n2's writes hang", func() {
			s.isolate(2)
			s.nodes[0].arbiterCut, s.nodes[1].arbiterCut = forever, forever
			free = s.delayWrites(2, rootKey, func([]byte) bool { return true })
		}),
		when("n2 has sent a takeover", func() bool { return s.delayedWrites > 0 }),
		do("partitions heal", s.reconnectAll),
		s.wait(s.lease*4/5),
		do("the takeover takes effect", func() { free() }),
		s.wait(s.lease/10),
	)...)
}

// Like promisePendingTakeover, but n2 restarts and forgets its takeover write (S3).
func promiseFirstRead(s *Sim) {
	var free func()
	n2 := s.nodes[2]
	s.script(stages(
		s.settled(0),
		do("n2 is isolated, n0 loses the arbiter, and n2's writes hang", func() {
			s.isolate(2)
			s.nodes[0].arbiterCut, s.nodes[1].arbiterCut = forever, forever
			free = s.delayWrites(2, rootKey, func([]byte) bool { return true })
		}),
		when("n2 has sent a takeover", func() bool { return s.delayedWrites > 0 }),
		do("n2 restarts and partitions heal", func() {
			n2.crash(false)
			n2.start()
			s.reconnectAll()
		}),
		s.wait(s.lease*4/5),
		do("the takeover takes effect", func() { free() }),
		s.wait(s.lease/10),
	)...)
}

// n0's write that makes n3 a candidate is delayed. n1 becomes leader but cannot write the root
// register, so it does not know that it needs n3's promise (S4).
func candidatesWritten(s *Sim) {
	var free func()
	s.script(stages(
		s.settled(0),
		do("n3 starts, and n0's writes that make it a candidate hang", func() {
			free = s.delayWrites(0, rootKey, func(data []byte) bool {
				return bytes.Contains(data, []byte(nodeNames[3]))
			})
			s.nodes[3].start()
		}),
		when("n0 has sent the write", func() bool { return s.delayedWrites > 0 }),
		do("n3 is isolated; n1 loses the arbiter and campaigns", func() {
			s.isolate(3)
			s.nodes[1].arbiterCut, s.nodes[2].arbiterCut = forever, forever
			s.lead(1)
		}),
		s.wait(s.lease/2),
		do("n0's write takes effect", func() {
			free()
			s.nodes[0].arbiterCut = forever
		}),
		s.wait(3*s.lease/2),
	)...)
}

// The first leader is the only candidate, so its own promise keeps its window open forever (W6).
func candidatesVoters(s *Sim) {
	s.leaderLease = forever
	var from *node
	s.script(stages(
		when("the cluster has three voters", func() bool {
			from = s.node(s.root.Owner.Node)
			v := from.server
			return s.serving(from.id) && len(v.last().config.voters) == 3 && v.commit == len(v.log)
		}),
		s.wait(s.lease/2),
		do("a requests x from the leader", func() {
			s.connectOnly(a, from.id)
			s.acquire(a, x, 2*time.Second, false)
		}),
		when("a has x", func() bool { return s.holds(a, x) }),
		do("the leader is isolated and another node campaigns", func() {
			s.isolate(from.id)
			s.lead((from.id + 1) % 3)
			s.connectOnly(b, (from.id+1)%3)
		}),
		s.tries(b, x, 2*time.Second, 4*s.lease),
	)...)
}

// n1 is elected before it has applied an earlier grant (S6).
func windowBarrier(s *Sim) {
	s.leaderLease = forever
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, 2*time.Second),
		do("n0 is isolated; n1 is elected and then isolated", func() {
			s.isolate(0)
			s.lead(1)
			s.isolate(1)
			s.connectOnly(b, 1)
		}),
		s.wait(s.lease/10),
		do("n1 and n2 reconnect", func() { s.link(1, 2) }),
		s.tries(b, x, 2*time.Second, s.lease/2),
	)...)
}

// n0 is re-elected without noticing n1's term, and keeps the deadlines of its first term (S7).
func windowTerm(s *Sim) {
	n0 := s.nodes[0]
	s.leaderLease = forever
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, 2*time.Second),
		do("n0's driver stalls; n1 campaigns and a switches to it", func() {
			n0.pausedUntil[driver] = forever
			s.lead(1)
			s.connectOnly(a, 1)
		}),
		when("n1 serves", func() bool { return s.serving(1) }),
		s.wait(s.lease/8),
		do("n1 is isolated, and n0 leads again", func() {
			s.isolate(1)
			s.lead(0)
			s.connectOnly(b, 0)
			s.resume(&n0.process)
		}),
		s.tries(b, x, 2*time.Second, s.lease/2),
	)...)
}

// deposed elects n1 without n0 noticing. Client a holds x through n0, and b uses n1.
func (s *Sim) deposed() []stage {
	return stages(
		s.settled(0),
		s.gets(a, x, 0, 2*time.Second),
		do("n0 is isolated, and n1 leads", func() {
			s.isolate(0)
			s.lead(1)
			s.connectOnly(b, 1)
		}),
		when("n1 serves", func() bool { return s.serving(1) }),
	)
}

// n0 renews a's lease until its window closes, long after n1 was elected (W4).
func windowDeadlines(s *Sim) {
	s.leaderLease = forever
	s.script(stages(
		s.deposed(),
		s.tries(b, x, 2*time.Second, s.lease),
	)...)
}

// The leader crashes, and the election takes longer than the authority lease (V33).
func takeoverElection(s *Sim) {
	pauseRaft := func(i int) { s.nodes[i].pausedUntil[raftLoop] = forever }
	resumeRaft := func(i int) { s.resume(&s.nodes[i].process, raftLoop) }
	elected := func() bool {
		if s.root.Mode != authority.Raft {
			s.violate("live", "a takeover interrupted an election")
		}
		return s.serving(1) || s.serving(2)
	}

	s.script(stages(
		s.settled(0),
		s.wait(s.lease),
		do("n0 crashes, and no election starts", func() {
			s.nodes[0].crash(false)
			pauseRaft(1)
			pauseRaft(2)
		}),
		s.wait(s.lease*3/2),
		do("the election starts", func() {
			resumeRaft(1)
			resumeRaft(2)
		}),
		when("a new leader serves", elected),
	)...)
}

// Only n2 is left, so it has no election to wait for (V34).
func takeoverQuorumLost(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.wait(s.lease),
		do("n0 and n1 crash", func() {
			s.nodes[0].crash(false)
			s.nodes[1].crash(false)
		}),
		stage{desc: "n2 has taken over", when: s.mode(authority.Fallback), timeout: s.lease * 3 / 2, invariant: "live"},
	)...)
}

// a is lost with its site, whose members return. The failback must not extend a's lease (V35).
func failbackHolders(s *Sim) {
	ttl := s.params.MaxAwaitedTTL()
	granted := s.retryAcquire(b, x, ttl)
	granted.timeout = ttl + s.lease/2
	granted.invariant = "live"

	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		s.wait(s.lease),
		do("a, n0 and n1 are lost", func() {
			s.connectOnly(a)
			s.nodes[0].crash(false)
			s.nodes[1].crash(false)
		}),
		when("a survey has installed x", func() bool { return s.root.Mode == authority.Fallback && s.root.GraceDone }),
		do("n0 and n1 return", func() {
			s.nodes[0].start()
			s.nodes[1].start()
		}),
		granted,
		stage{desc: "Raft serves", when: s.mode(authority.Raft), timeout: s.lease, invariant: "live"},
	)...)
}

// n0 and n1 take turns as leader, and neither opens a window. n2 always sees a leader (V25).
func takeoverUnstable(s *Sim) {
	turn := func() bool {
		if i := int(s.now/(s.lease/3)) % 2; !s.nodes[i].server.isLeader {
			s.lead(i)
		}
		return s.root.Mode == authority.Fallback
	}
	s.script(stages(
		s.settled(0),
		s.wait(s.lease),
		do("n0 and n1 lose the arbiter", func() { s.nodes[0].arbiterCut, s.nodes[1].arbiterCut = forever, forever }),
		stage{desc: "n2 has taken over", when: turn, timeout: 2 * s.lease, invariant: "live"},
	)...)
}

// Raft recovers just after a takeover. Holders need time to renew before the import (V24).
func failbackSettles(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.takeover(),
		do("partitions heal", func() {
			s.reconnectAll()
			s.nodes[0].start()
		}),
		s.staysInFallback(s.lease*9/10),
	)...)
}

// n0 has a quorum but no window. It expires a's lease and grants x to the waiting client b (S39).
func windowPropose(s *Sim) {
	n0, ttl := s.nodes[0], 5*s.lease
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		do("a is cut off", func() { s.connectOnly(a) }),
		s.wait(s.lease*16/5),
		do("n0 and n1 lose the arbiter, n2 is isolated; b waits at n0", func() {
			n0.arbiterCut, s.nodes[1].arbiterCut = forever, forever
			s.isolate(2)
			s.connectOnly(b, 0)
			s.acquire(b, x, ttl, true)
		}),
		when("n2 has taken over", s.mode(authority.Fallback)),
		s.wait(s.lease/10),
		do("a reaches n2", func() {
			s.connectOnly(a, 2)
			s.clients[a].attempts[x].renew()
		}),
		s.wait(4*s.lease),
	)...)
}

// n1 hands over while its predecessor n0 still has an open window (S8).
func handoverWait(s *Sim) {
	s.leaderLease = forever
	s.script(stages(
		s.settled(0),
		do("n0 is isolated, and n1 leads", func() {
			s.isolate(0)
			s.lead(1)
		}),
		when("n1 serves", func() bool { return s.serving(1) }),
		do("n1 hands over", func() { s.handOver(1) }),
		s.wait(s.lease/5),
	)...)
}

func (s *Sim) handOver(i int) {
	n := s.nodes[i]
	n.machine.Handover(n.clock(), func(error) {})
	n.drive()
}

// n0 hands over while a grant to b is stalled in its Raft loop (S9).
func handoverDrain(s *Sim) {
	n0, ttl := s.nodes[0], 5*s.lease
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl), // the ceiling is raised
		do("a releases x", func() { s.clients[a].attempts[x].relinquish(release) }),
		s.wait(s.lease*11/10),
		do("n0's Raft stalls; b switches to n0", func() {
			n0.pausedUntil[raftLoop] = forever
			s.connectOnly(b, 0)
			s.acquire(b, x, ttl, false)
		}),
		s.wait(s.lease/50),
		do("n0 hands over", func() { s.handOver(0) }),
		s.wait(s.lease/5),
		do("c switches to n1", func() { s.connectOnly(c, 1) }),
		s.tries(c, x, ttl, s.lease/10),
		do("n0's Raft resumes", func() { s.resume(&n0.process, raftLoop) }),
		s.wait(s.lease/10),
	)...)
}

// n0 pauses during a handover, between writing the root register and the shards (S10).
func handoverReclaims(s *Sim) {
	n0 := s.nodes[0]
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, s.lease),
		s.wait(s.lease*11/10),
		do("n0 hands over", func() { s.handOver(0) }),
		when("n0 has written the root register", func() bool { return n0.root.Mode == authority.Fallback }),
		do("n0 is paused and a is cut off", func() {
			n0.pausedUntil = [numParts]Time{forever, forever, forever, forever}
			s.connectOnly(a)
		}),
		when("the grace period has ended", func() bool { return s.root.GraceDone }),
		s.gets(b, x, 1, s.lease),
		do("n0 resumes", func() { s.resume(&n0.process) }),
		s.wait(s.lease/4),
	)...)
}

// takeover crashes n0, isolates the others and waits for fallback mode.
func (s *Sim) takeover() []stage {
	return stages(
		do("n0 crashes and the others are isolated", func() {
			s.nodes[0].crash(false)
			s.isolate(1)
			s.isolate(2)
		}),
		when("a node has taken over", s.mode(authority.Fallback)),
	)
}

// reclaims waits until a client has reclaimed its lease at the given node.
func (s *Sim) reclaims(client, name, node int) []stage {
	at := func() *attempt { return s.clients[client].attempts[name] }
	return stages(
		do("", func() {
			s.connectOnly(client, node)
			at().renew()
		}),
		when(s.clients[client].name+" has reclaimed "+leaseNames[name], func() bool {
			return s.counts.Reclaimed > 0 && at().valid()
		}),
	)
}

// delayedReclaim returns a reclaim request for the script to deliver later.
func (s *Sim) delayedReclaim(client, name int, epoch uint32) *request {
	at := s.clients[client].attempts[name]
	return &request{
		kind:    reclaim,
		sender:  at,
		name:    name,
		session: at.client.session,
		attempt: at.id,
		token:   at.holder.Token(),
		ttl:     at.ttl,
		epoch:   epoch,
		sent:    at.client.clock(),
		proof:   at.proof,
	}
}

func (s *Sim) arrives(r **request, node int) stage {
	return do("the late reclaim arrives", func() { s.nodes[node].handle(*r) })
}

// A duplicate of a's reclaim arrives after a and then b have released x (S14).
func shardCloses(s *Sim) {
	var copied *request
	ttl := 5 * s.lease
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		s.takeover(),
		s.reclaims(a, x, 1),
		do("a's reclaim is duplicated; a releases x", func() {
			copied = s.delayedReclaim(a, x, s.root.Epoch)
			s.clients[a].attempts[x].relinquish(release)
		}),
		when("the grace period has ended", func() bool { return s.root.GraceDone }),
		s.gets(b, x, 1, s.lease),
		do("b releases x", func() { s.clients[b].attempts[x].relinquish(release) }),
		s.wait(s.lease/10),
		s.arrives(&copied, 1),
		s.wait(s.lease/4),
	)...)
}

// A reclaim from an earlier fallback epoch arrives after Raft has granted x again (S13).
func reclaimEpoch(s *Sim) {
	var copied *request
	ttl := 5 * s.lease
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		s.takeover(),
		s.reclaims(a, x, 1),
		do("a's reclaim is duplicated; a releases x; partitions heal", func() {
			copied = s.delayedReclaim(a, x, s.root.Epoch)
			s.clients[a].attempts[x].relinquish(release)
			s.reconnectAll()
			s.nodes[0].start()
		}),
		when("failback has finished", s.mode(authority.Raft)),
		stage{desc: "n0 leads", when: func() bool { s.lead(0); return s.serving(0) }},
		s.gets(b, x, 0, s.lease),
		do("b releases x", func() { s.clients[b].attempts[x].relinquish(release) }),
		s.wait(s.lease/10),
		s.takeover(),
		when("n1 serves in fallback mode", func() bool { return s.nodes[1].fallback.cfg.Epoch == s.root.Epoch }),
		s.arrives(&copied, 1),
		s.wait(s.lease/4),
	)...)
}

// Client a's reclaim from an earlier epoch succeeds after its lease expired and b got x (S13).
func lateResponse(s *Sim) {
	var copied *request
	var grant Time
	ttl := 5 * s.lease
	at := func() *attempt { return s.clients[a].attempts[x] }
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		s.takeover(),
		s.reclaims(a, x, 1),
		do("partitions heal", func() {
			s.reconnectAll()
			s.nodes[0].start()
		}),
		when("failback has finished", s.mode(authority.Raft)),
		stage{desc: "n0 leads", when: func() bool { s.lead(0); return s.serving(0) }},
		s.wait(s.lease*6/5), // outlast the new leader's longer deadlines
		do("a switches to n0", func() {
			s.connectOnly(a, 0)
			at().renew()
			grant = s.now
		}),
		s.wait(s.lease/20),
		do("a is cut off", func() { s.connectOnly(a) }),
		stage{desc: "a's lease is about to expire", when: func() bool { return s.now-grant > ttl*98/100 }},
		do("a reclaims", func() {
			h := &at().holder
			if h.Reclaim(2, s.clients[a].clock()) != holder.SendReclaim {
				s.violate("script", "a does not reclaim")
			}
			copied = s.delayedReclaim(a, x, 2)
			s.connectOnly(b, 0)
			for _, n := range s.nodes {
				n.arbiterCut = forever // stop writing the root register, so the takeover comes sooner
			}
		}),
		s.tries(b, x, ttl, s.lease/2),
		do("the arbiter is back and b is cut off", func() {
			for _, n := range s.nodes {
				n.arbiterCut = 0
			}
			s.connectOnly(b)
		}),
		s.takeover(),
		when("n1 serves in fallback mode", func() bool { return s.nodes[1].fallback.cfg.Epoch == s.root.Epoch }),
		do("a reaches n1", func() { s.connectOnly(a, 1) }),
		s.arrives(&copied, 1),
		s.wait(s.lease/4),
	)...)
}

// n2 stays in the first fallback epoch. Through it, a releases x and b acquires it. A delayed
// reclaim by a then moves the shard to epoch 4 (S14).
func keptShardCloses(s *Sim) {
	var copied *request
	ttl := 5 * s.lease
	n2 := s.nodes[2]
	var other *node
	seals := func([]byte) bool { return s.root.Epoch > 2 }
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		s.takeover(),
		s.reclaims(a, x, 2),
		when("the grace period has ended", func() bool { return s.root.GraceDone }),
		when("n2 has seen the grace period end", func() bool { return n2.fallback.cfg.GraceDone }),
		do("n0 restarts; seals hang; n2 cannot read the root register", func() {
			s.arbiter.rootHiddenFrom = s.nodes[2]
			for k := range s.params.Shards.Count {
				s.delayWrites(0, 1+int(k), seals)
				s.delayWrites(1, 1+int(k), seals)
			}
			s.nodes[0].start()
			s.link(0, 1)
		}),
		when("one of the others imports", s.mode(authority.Importing)),
		do("the importing node crashes", func() { s.node(s.root.Owner.Node).crash(false) }),
		when("another node has taken over", func() bool {
			return s.root.Mode == authority.Fallback && s.root.Epoch == 4
		}),
		do("a's reclaim for epoch 4 is delayed; a releases x", func() {
			copied = s.delayedReclaim(a, x, 4)
			s.clients[a].attempts[x].relinquish(release)
		}),
		s.wait(s.lease/10),
		s.gets(b, x, 2, s.lease),
		do("b releases x; the others can write", func() {
			s.clients[b].attempts[x].relinquish(release)
		}),
		s.wait(s.lease/10),
		do("", func() { s.arbiter.delayWrite = nil }),
		when("another node serves in fallback mode", func() bool {
			other = s.node(s.root.Owner.Node)
			return other.fallback.cfg.Epoch == 4
		}),
		do("the late reclaim arrives", func() { other.handle(copied) }),
		s.wait(s.lease/4),
	)...)
}

// An operator breaks a's lease, and a reclaims it again. If stamps restarted, n2 would read the
// same stamp twice and expire the lease (S15).
func stampUnique(s *Sim) {
	const y = 1
	ttl := 2 * s.lease
	n1, n2 := s.nodes[1], s.nodes[2]
	k := s.shardOf(leaseNames[x])
	at := func() *attempt { return s.clients[a].attempts[x] }
	var seen Time
	s.script(stages(
		s.settled(0),
		s.gets(c, y, 0, 3*s.lease), // lengthens the grace period
		s.gets(a, x, 0, ttl),
		s.takeover(),
		when("n2 serves in fallback mode", func() bool { return n2.fallback.cfg.Epoch != 0 }),
		s.reclaims(a, x, 1),
		do("n2 reads the shard", func() {
			n2.fallback.shards[k].machine.Read(func(error) { seen = s.now })
			n2.fallback.shards[k].drive()
		}),
		when("n2's read has finished", func() bool { return seen != 0 }),
		stage{desc: "a has renewed, and n2 is about to read again", when: func() bool { return s.now > seen+ttl*9/10 }},
		do("an operator breaks x immediately", func() {
			n1.fallback.submit(table.Op{
				Kind: table.KindBreak, Name: leaseNames[x], Token: at().holder.Token(), Now: true,
			}, func(table.Result, error) {})
		}),
		s.wait(s.lease/20),
		do("a renews, and reclaims", func() { at().renew() }),
		s.wait(s.lease/20),
		do("a is cut off", func() { s.connectOnly(a) }),
		when("the grace period has ended", func() bool { return s.root.GraceDone }),
		do("b switches to n2", func() { s.connectOnly(b, 2) }),
		s.tries(b, x, s.lease, s.lease/2),
	)...)
}

// Client b's queued grant expires unconfirmed and a gets x. Then b reclaims it (S46).
func reclaimValid(s *Sim) {
	ttl := 5 * s.lease
	s.script(stages(
		s.settled(0),
		s.gets(c, x, 0, ttl),
		do("b waits for x and pauses; c releases x", func() {
			s.connectOnly(b, 0)
			s.acquire(b, x, ttl, true)
		}),
		s.wait(s.lease/10),
		do("", func() {
			s.clients[b].pausedUntil[driver] = forever
			s.clients[c].attempts[x].relinquish(release)
		}),
		when("x is granted to the paused client b", func() bool {
			l := s.nodes[0].lessor.find(x)
			return l != nil && l.Session == s.clients[b].session
		}),
		when("b's grant has expired", func() bool { return s.nodes[0].lessor.find(x) == nil }),
		s.gets(a, x, 0, ttl),
		do("a is cut off", func() { s.connectOnly(a) }),
		s.takeover(),
		when("n1 serves in fallback mode", func() bool { return s.nodes[1].fallback.cfg.Epoch == s.root.Epoch }),
		do("b resumes and switches to n1", func() {
			s.connectOnly(b, 1)
			s.resume(&s.clients[b].process)
		}),
		s.wait(s.lease/2),
	)...)
}

// A retried epoch bump applies after new grants (S17).
func bumpGreater(s *Sim) {
	n0 := s.nodes[0]
	s.profile.Bump = 2
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, s.lease),
		do("a releases x", func() { s.clients[a].attempts[x].relinquish(release) }),
		s.wait(s.lease/10),
		s.gets(a, x, 0, s.lease),
		when("the root register has the next epoch", func() bool { return s.root.Epoch == 2 }),
		do("n0 proposes the bump again", func() {
			n0.server.propose(&table.Op{Kind: table.KindBump, Epoch: 2}, n0.server.term, internal, nil,
				func(table.Result, error) {})
		}),
		when("the table has it too", func() bool { return n0.server.table.Epoch() == 2 }),
		do("", func() {
			n0.pausedUntil[internal] = forever
			n0.server.propose(&table.Op{Kind: table.KindBump, Epoch: 2}, n0.server.term, internal, nil,
				func(table.Result, error) {})
			s.clients[a].attempts[x].relinquish(release)
		}),
		s.wait(s.lease/10),
		s.gets(b, x, 0, s.lease),
		do("b releases x; the duplicate bump applies", func() {
			s.clients[b].attempts[x].relinquish(release)
			s.resume(&n0.process, internal)
		}),
		s.wait(s.lease/10),
		s.gets(c, x, 0, s.lease),
		s.wait(s.lease/10),
	)...)
}

// A retried import applies after new grants (S16).
func importGreater(s *Sim) {
	n0 := s.nodes[0]
	s.script(stages(
		s.settled(0),
		s.takeover(),
		do("partitions heal", func() {
			s.reconnectAll()
			s.nodes[0].start()
		}),
		stage{
			desc: "n0 imports", when: func() bool { s.lead(0); return s.root.Mode == authority.Raft && s.serving(0) },
		},
		do("n0 proposes a duplicate import, which stalls", func() {
			n0.pausedUntil[internal] = forever
			n0.server.propose(&table.Op{Kind: table.KindImport, Epoch: s.root.Epoch}, n0.server.term, internal, nil,
				func(table.Result, error) {})
		}),
		s.gets(a, x, 0, s.lease),
		do("the duplicate import applies", func() { s.resume(&n0.process, internal) }),
		s.wait(s.lease/20),
		do("", func() { s.connectOnly(b, 0) }),
		s.tries(b, x, s.lease, s.lease/4),
	)...)
}

// Client a's TTL is above the ceiling, so its lease outlasts the grace period (W5).
func ceilingRaised(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, 6*s.lease),
		do("a is cut off", func() { s.connectOnly(a) }),
		s.takeover(),
		when("the grace period has ended", func() bool { return s.root.GraceDone }),
		do("", func() { s.connectOnly(b, 1) }),
		s.tries(b, x, s.lease, s.lease),
	)...)
}

// The ceiling is lowered while a holds a lease with a longer TTL (W5).
func ceilingLowered(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, 6*s.lease),
		s.wait(2*s.lease),
		do("a is cut off", func() { s.connectOnly(a) }),
		s.takeover(),
		when("the grace period has ended", func() bool { return s.root.GraceDone }),
		do("", func() { s.connectOnly(b, 1) }),
		s.tries(b, x, s.lease, s.lease),
	)...)
}

// Leader n0 loses the arbiter and n2 is down. Only n1 could open a window (V2).
func transferLeadership(s *Sim) {
	s.script(stages(
		s.settled(0),
		do("n0 loses the arbiter, and n2 is down", func() {
			s.nodes[0].arbiterCut = forever
			s.nodes[2].crash(false)
		}),
		s.wait(s.lease),
		stage{desc: "n1 serves", when: func() bool { return s.serving(1) }, timeout: 3 * s.lease, invariant: "live"},
	)...)
}

// n1 replaces a dead leader during an arbiter outage, which ends only for n2, too late for a takeover (V26).
func transferProbe(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.crashes(0),
		s.electsInOutage(1, 2),
		s.wait(3*s.lease),
		do("n2 reaches the arbiter", func() { s.nodes[2].arbiterCut = 0 }),
		stage{desc: "n2 serves", when: func() bool { return s.serving(2) }, timeout: 2 * s.lease, invariant: "live"},
	)...)
}

// All writes are rejected (V29) or hang (V30), and n2 cannot promise for a while.
func writesFail(hang bool) func(*Sim) {
	return func(s *Sim) {
		s.script(stages(
			s.settled(0),
			s.wait(s.lease),
			do("writes fail", func() {
				for _, n := range s.nodes {
					if hang {
						n.writesLost = forever
					} else {
						n.readOnly = forever
					}
				}
			}),
			s.wait(s.lease),
			do("n2 is isolated", func() { s.isolate(2) }),
			s.wait(3*s.lease),
			do("n2 returns", s.reconnectAll),
			stage{desc: "n0 serves", when: func() bool { return s.serving(0) }, timeout: s.lease, invariant: "live"},
		)...)
	}
}

// The node that bootstraps the cluster dies permanently (V3).
func importingTakeover(s *Sim) {
	s.script(stages(
		when("bootstrap has started", s.mode(authority.Importing)),
		do("the bootstrapping node dies", func() {
			s.node(s.root.Owner.Node).crash(true)
		}),
		stage{
			desc: "the others serve", when: func() bool {
				return s.serving(0) || s.serving(1) || s.serving(2)
			}, timeout: 8 * s.lease, invariant: "live",
		},
	)...)
}

// An import takes longer than a short authority lease and must not be taken over repeatedly (F2).
func importHeartbeat(s *Sim) {
	s.script(stages(
		s.settled(0),
		do("seals are slow", func() {
			s.arbiter.delayWrite = func(_ *node, key int, _ arbiter.Write, effect func()) bool {
				slow := key != rootKey && s.root.Mode == authority.Importing
				if slow {
					s.after(s.lease*5/4, nil, driver, effect)
				}
				return slow
			}
		}),
		s.takeover(),
		do("partitions heal", func() {
			s.reconnectAll()
			s.nodes[0].start()
		}),
		stage{desc: "Raft serves", when: s.mode(authority.Raft), timeout: 9 * s.lease, invariant: "live"},
	)...)
}

// stalledFailback causes a takeover and a failback. The first shard's writes are lost while stalled
// returns true.
func (s *Sim) stalledFailback(stalled func() bool) []stage {
	return stages(
		s.settled(0),
		s.takeover(),
		when("the grace period has ended", func() bool { return s.root.GraceDone }),
		do("partitions heal", func() {
			s.arbiter.delayWrite = func(_ *node, key int, _ arbiter.Write, _ func()) bool {
				return key == 1 && stalled()
			}
			s.reconnectAll()
			s.nodes[0].start()
		}),
	)
}

// staysInFallback fails unless the nodes keep serving for d.
func (s *Sim) staysInFallback(d time.Duration) stage {
	wait := s.wait(d)
	return when("fallback mode has lasted", func() bool {
		if s.root.Mode != authority.Fallback {
			s.violate("live", "renewals stopped within %v for an import", d)
		}
		return wait.when()
	})
}

// A shard cannot be written, so no import may start (V20).
func failbackVerify(s *Sim) {
	s.script(stages(s.stalledFailback(func() bool { return true }), s.staysInFallback(5*s.lease))...)
}

// Every import stalls. Each must end in time (V21), and leave time for renewals (V22).
func importStalls(s *Sim) {
	attempt := func() []stage {
		return stages(
			when("an import has started", s.mode(authority.Importing)),
			stage{
				desc: "fallback mode resumes", when: s.mode(authority.Fallback),
				timeout: timing.ImportLimit + time.Second, invariant: "live",
			},
			s.staysInFallback(9*time.Second),
		)
	}
	s.script(stages(s.stalledFailback(s.mode(authority.Importing)), attempt(), attempt())...)
}

// The importing leader dies, and the next leader must resume immediately (V7).
func resume(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.takeover(),
		do("partitions heal", func() {
			s.reconnectAll()
			s.nodes[0].start()
		}),
		when("an import has started", s.mode(authority.Importing)),
		do("the importing node crashes", func() {
			s.node(s.root.Owner.Node).crash(false)
		}),
		when("another node leads", func() bool {
			for _, n := range s.nodes {
				if n.up && n.server.isLeader && n.server.caughtUp() {
					return true
				}
				s.lead(n.id)
			}
			return false
		}),
		stage{desc: "Raft serves", when: s.mode(authority.Raft), timeout: s.lease / 2, invariant: "live"},
	)...)
}

// n0 bootstraps the cluster. While it is isolated, the others rebootstrap and lose their data
// (S60).
func pendingGroupCleared(s *Sim) {
	n0, n1, n2 := s.nodes[0], s.nodes[1], s.nodes[2]
	forget := do("n1 and n2 lose their data", func() {
		for _, n := range []*node{n1, n2} {
			n.crash(true)
			n.start()
		}
	})
	n1.arbiterCut, n2.arbiterCut = s.lease/2, s.lease/2
	s.leaderLease = 4 * s.heartbeat // n0 steps down without a quorum
	s.script(stages(
		s.settled(0),
		do("n0 is isolated, and loses the arbiter", func() {
			s.isolate(0)
			n0.arbiterCut = forever
		}),
		forget,
		when("the others have another group", func() bool {
			return s.root.Mode == authority.Raft && s.root.Group != n0.server.group.id && len(s.root.Candidates) == 2
		}),
		forget,
		when("one of them has taken over", s.mode(authority.Fallback)),
		do("partitions heal and n0 reaches the arbiter", func() {
			s.reconnectAll()
			n0.arbiterCut = 0
		}),
		stage{desc: "Raft serves", when: s.mode(authority.Raft), timeout: s.lease * 7 / 2, invariant: "live"},
	)...)
}

// n0 is the group's only survivor and is first in name order, but cannot reach the arbiter (S62).
func rebootstrapOrder(s *Sim) {
	s.leaderLease = 4 * s.heartbeat // n0 steps down without a quorum
	s.script(stages(
		s.settled(0),
		do("n1 and n2 lose their data, and n0 loses the arbiter", func() {
			s.nodes[0].arbiterCut = forever
			for _, n := range s.nodes[1:] {
				n.crash(true)
				n.start()
			}
		}),
		when("one of them has taken over", s.mode(authority.Fallback)),
		stage{
			desc: "Raft serves", when: s.mode(authority.Raft), timeout: 3*s.lease + 2*s.rebootstrapAfter,
			invariant: "live",
		},
	)...)
}

// The old group elects a leader while n1's failback write for a new group is delayed (S61).
func pendingGroupKept(s *Sim) {
	var free func()
	n0, n2 := s.nodes[0], s.nodes[2]
	s.script(stages(
		s.settled(0),
		s.takeover(),
		do("n2's Raft stalls; n1 and n2 reconnect; n1's failback write will hang", func() {
			n2.pausedUntil[raftLoop] = forever
			s.link(1, 2)
			free = s.delayWrites(1, rootKey, func(data []byte) bool {
				root, err := authority.DecodeRoot(data)
				return err == nil && root.Mode == authority.Importing
			})
		}),
		when("n1 has formed a group and sent its failback write", func() bool { return s.delayedWrites > 0 }),
		do("n0 is back, n2's Raft resumes, and neither reaches the arbiter", func() {
			n0.arbiterCut, n2.arbiterCut = forever, forever
			s.reconnectAll()
			n0.start()
			s.resume(&n2.process, raftLoop)
		}),
		when("one of them leads the old group", func() bool { return n0.server.isLeader || n2.server.isLeader }),
		s.wait(s.lease/2),
		do("the failback write takes effect, and all nodes reach the arbiter", func() {
			free()
			n0.arbiterCut, n2.arbiterCut = 0, 0
		}),
		stage{desc: "Raft serves", when: s.mode(authority.Raft), timeout: s.lease, invariant: "live"},
	)...)
}

// The response to a handover write is lost. The leader must still end the grace period early.
func recognizeWrite(s *Sim) {
	n0 := s.nodes[0]
	s.script(stages(
		s.settled(0),
		s.wait(s.lease*11/10),
		do("n0 hands over, and gets no responses from the arbiter", func() {
			n0.responsesCut = s.now + s.lease/10
			s.handOver(0)
		}),
		when("the root register is written", s.mode(authority.Fallback)),
		stage{
			desc: "the grace period has ended", when: func() bool { return s.root.GraceDone }, timeout: s.lease,
			invariant: "live",
		},
	)...)
}
