package sim

import (
	"cmp"
	"time"

	"github.com/coordd/coordd/arbiter"
)

// Some bugs need an interleaving that random schedules are unlikely to find. A script produces one
// on purpose, as a list of stages: wait until n0 leads, cut it off, wait until n1 has taken over,
// and so on. The invariants are checked as in any other run. The scripts are in the test files, and
// this file runs them and holds the helpers that they share.
//
// The helpers name nodes, clients and leases by index.

// stage is one step of a script. It waits for a condition and then acts.
type stage struct {
	desc string      // shown in traces
	when func() bool // polled every millisecond; nil means immediately
	do   func()      // may be nil

	// timeout limits the wait further than maxStageLeases does. It is 0 for no further limit.
	timeout Time

	// invariant is what a timeout violates, such as "live". If it is empty, the script is at fault.
	invariant string
}

// maxStageLeases is the longest that any stage may wait, in authority leases. That unit, Sim.lease,
// is how long a Raft leader may serve after one write to the arbiter.
const maxStageLeases = 30

// script runs the stages in order. It gives up if one is still waiting when the faults end.
func (s *Sim) script(stages ...stage) {
	waitingSince := s.now

	var poll func()
	poll = func() {
		for len(stages) > 0 && stages[0].ready() {
			s.runStage(stages[0])
			stages = stages[1:]
			waitingSince = s.now
		}
		if len(stages) == 0 || s.healed {
			return
		}

		next := stages[0]
		if waited := s.now - waitingSince; waited > s.waitLimit(next) {
			s.violate(cmp.Or(next.invariant, "script"), "timed out after %v waiting until %s", waited, next.desc)
			return
		}
		s.after(time.Millisecond, nil, driver, poll)
	}

	poll()
}

func (st stage) ready() bool { return st.when == nil || st.when() }

func (s *Sim) runStage(st stage) {
	if s.tracing && st.desc != "" {
		s.trace("* %s", st.desc)
	}
	if st.do != nil {
		st.do()
	}
}

func (s *Sim) waitLimit(st stage) time.Duration {
	limit := maxStageLeases * s.lease
	if st.timeout > 0 {
		limit = min(limit, st.timeout)
	}
	return limit
}

// quiet returns a profile without random faults or epoch bumps, so that a script is in control.
func quiet(lease time.Duration, nodes int) *Profile {
	return &Profile{
		Name:     "quiet",
		Nodes:    []int{nodes},
		Leases:   []time.Duration{lease},
		TTLs:     []float64{1},
		Bump:     1 << 20, // more tokens than any script uses
		Lateness: 1,
	}
}

// do returns a stage that runs action immediately.
func do(desc string, action func()) stage { return stage{desc: desc, do: action} }

// when returns a stage that waits until condition returns true.
func when(desc string, condition func() bool) stage { return stage{desc: desc, when: condition} }

// wait returns a stage that lets d pass.
func (s *Sim) wait(d time.Duration) stage {
	var started Time // 0 until the script reaches the stage
	return stage{when: func() bool {
		if started == 0 {
			started = s.now
		}
		return s.now-started >= d
	}}
}

// settled returns a stage that waits until the cluster has formed, with all nodes but a spare as
// voters and as candidates, which may take over from the leader, and then makes node i its serving
// leader.
func (s *Sim) settled(i int) stage {
	size := len(s.nodes)
	if s.profile.Spare {
		size--
	}

	return when(nodeNames[i]+" leads the full cluster", func() bool {
		srv := s.nodes[i].server
		formed := srv != nil && len(srv.config().voters) >= size && len(s.root.Candidates) >= size
		if !formed {
			return false
		}

		s.lead(i)
		return s.serving(i) && srv.commit == len(srv.log)
	})
}

// retryAcquire returns a stage that makes new attempts until client c holds name.
func (s *Sim) retryAcquire(c, name int, ttl time.Duration) stage {
	var nextTry Time
	return when(s.clients[c].name+" gets "+leaseNames[name], func() bool {
		if s.holds(c, name) {
			return true
		}

		if s.now >= nextTry && s.clients[c].needsAttempt(name) {
			nextTry = s.now + s.lease/20
			const wait = false
			s.acquire(c, name, ttl, wait)
		}
		return false
	})
}

// serving reports whether node i is serving as the Raft leader.
func (s *Sim) serving(i int) bool {
	n := s.nodes[i]
	return n.windowOpen() && n.lessor != nil && !n.lessor.stopped
}

// lead starts an election on node i if it is a follower and a voter.
func (s *Sim) lead(i int) {
	if srv := s.nodes[i].server; srv != nil && !srv.isLeader && srv.isVoter() {
		srv.campaign(forTransfer)
	}
}

// acquire makes client c start a new attempt for name. With wait, it queues if the name is held.
func (s *Sim) acquire(c, name int, ttl time.Duration, wait bool) { s.clients[c].begin(name, ttl, wait) }

// holds reports whether client c considers its lease on name valid.
func (s *Sim) holds(c, name int) bool {
	a := s.clients[c].attempts[name]
	return a != nil && a.valid()
}

// isolate cuts node i off from all other nodes.
func (s *Sim) isolate(i int) {
	for j := range s.nodes {
		if i != j {
			s.cut[i][j] = forever
			s.cut[j][i] = forever
		}
	}
}

// link reconnects two nodes.
func (s *Sim) link(i, j int) {
	s.cut[i][j] = 0
	s.cut[j][i] = 0
}

// reconnectAll restores every link between nodes.
func (s *Sim) reconnectAll() { s.cut = [maxNodes][maxNodes]Time{} }

// connectOnly connects client c to the given nodes and disconnects it from all others. The client
// tries the first of them first.
func (s *Sim) connectOnly(c int, nodes ...int) {
	for i := range s.nodes {
		s.clientCut[c][i] = forever
		s.responsesCut[i][c] = forever
	}
	for _, i := range nodes {
		s.clientCut[c][i] = 0
		s.responsesCut[i][c] = 0
	}

	s.clients[c].pinned = len(nodes) == 1
	if len(nodes) > 0 {
		s.clients[c].node = nodes[0]
	}
}

// delayWrites holds back the matching writes of node i to one of the arbiter's registers, until free
// is called. The sender times out, but the writes then take effect if their compare-and-swap still
// succeeds. Calls may be nested: free restores the hook that was in place before the call.
func (s *Sim) delayWrites(i, key int, match func(data []byte) bool) (free func()) {
	var held []func()
	outer := s.arbiter.delayWrite

	s.arbiter.delayWrite = func(by *node, writtenKey int, w arbiter.Write, takeEffect func()) bool {
		if by.id == i && writtenKey == key && match(w.Data) {
			s.delayedWrites++
			held = append(held, takeEffect)
			return true
		}
		return outer != nil && outer(by, writtenKey, w, takeEffect)
	}

	return func() {
		s.arbiter.delayWrite = outer
		for _, takeEffect := range held {
			takeEffect()
		}
	}
}
