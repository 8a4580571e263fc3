package sim

import (
	"cmp"
	"time"

	"github.com/coordd/coordd/arbiter"
)

// stage is one step of a script. It waits for a condition and then acts. Scripts produce
// interleavings that random schedules are unlikely to find.
type stage struct {
	desc      string      // shown in traces
	when      func() bool // nil means immediately
	do        func()      // may be nil
	timeout   Time        // 0 means 30 authority leases
	invariant string      // violated on timeout; if empty, a timeout is a bug in the script
}

// script runs the stages in order.
func (s *Sim) script(stages ...stage) {
	i := 0
	since := s.now
	var poll func()
	poll = func() {
		for i < len(stages) {
			t := &stages[i]
			if t.when != nil && !t.when() {
				break
			}
			if s.tracing && t.desc != "" {
				s.trace("* %s", t.desc)
			}
			if t.do != nil {
				t.do()
			}
			i = i + 1
			since = s.now
		}
		if i == len(stages) || s.healed {
			return
		}
		if t := &stages[i]; s.now-since > t.timeout && t.timeout > 0 || s.now-since > 30*s.lease {
			t.invariant = cmp.Or(t.invariant, "script")
			s.violate(t.invariant, "timed out after %v waiting until %s", s.now-since, t.desc)
			return
		}
		s.after(time.Millisecond, nil, driver, poll)
	}

	poll()
}

// forever is later than the end of any run.
const forever = Time(time.Hour)

// quiet returns a profile without random faults.
func quiet(lease time.Duration, nodes int) *Profile {
	return &Profile{
		Name: "quiet", Nodes: []int{nodes}, Leases: []time.Duration{lease}, TTLs: []float64{1}, Bump: 1 << 20,
		Lateness: 1,
	}
}

// serving reports whether node i is serving as the leader.
func (s *Sim) serving(i int) bool {
	left, _ := s.nodes[i].window()
	return left > 0 && s.nodes[i].lessor != nil && !s.nodes[i].lessor.stopped
}

// lead starts an election on node i if it is a follower and a voter.
func (s *Sim) lead(i int) {
	if v := s.nodes[i].server; v != nil && !v.isLeader && v.voter() {
		v.campaign(true)
	}
}

// settled waits until all nodes are voters and takeover candidates, and node i is serving.
func (s *Sim) settled(i int) stage {
	all := len(s.nodes)
	if s.p.Spare {
		all--
	}
	return stage{desc: nodeNames[i] + " leads the full cluster", when: func() bool {
		v := s.nodes[i].server
		if v == nil || len(v.last().config.voters) < all || len(s.root.Candidates) < all {
			return false
		}
		s.lead(i)
		return s.serving(i) && v.commit == len(v.log)
	}}
}

func (s *Sim) wait(d time.Duration) stage {
	var from Time
	return stage{when: func() bool {
		from = cmp.Or(from, s.now)
		return s.now-from >= d
	}}
}

// do returns a stage that runs f immediately.
func do(desc string, f func()) stage { return stage{desc: desc, do: f} }

// when returns a stage that waits until f returns true.
func when(desc string, f func() bool) stage { return stage{desc: desc, when: f} }

// isolate cuts node i off from all other nodes.
func (s *Sim) isolate(i int) {
	for j := range s.nodes {
		if i != j {
			s.cut[i][j], s.cut[j][i] = forever, forever
		}
	}
}

func (s *Sim) reconnectAll() { s.cut = [len(nodeNames)][len(nodeNames)]Time{} }

// link reconnects two nodes.
func (s *Sim) link(i, j int) { s.cut[i][j], s.cut[j][i] = 0, 0 }

// connectOnly connects a client to the given nodes and disconnects it from all others.
func (s *Sim) connectOnly(c int, nodes ...int) {
	for i := range s.nodes {
		s.clientCut[c][i], s.responsesCut[i][c] = forever, forever
	}
	for _, i := range nodes {
		s.clientCut[c][i], s.responsesCut[i][c] = 0, 0
	}
	s.clients[c].pinned = len(nodes) == 1
	if len(nodes) > 0 {
		s.clients[c].node = nodes[0]
	}
}

func (s *Sim) acquire(c, name int, ttl time.Duration, wait bool) { s.clients[c].begin(name, ttl, wait) }

// holds reports whether a client considers its lease on name valid.
func (s *Sim) holds(c, name int) bool {
	a := s.clients[c].attempts[name]
	return a != nil && a.valid()
}

// delayWrites holds back node n's matching writes until free is called. The sender times out, but
// the writes then take effect if their CAS still succeeds.
func (s *Sim) delayWrites(n, key int, match func(data []byte) bool) (free func()) {
	var effects []func()
	old := s.arbiter.delayWrite
	s.arbiter.delayWrite = func(by *node, k int, w arbiter.Write, effect func()) bool {
		if by.id == n && k == key && match(w.Data) {
			s.delayedWrites++
			effects = append(effects, effect)
			return true
		}
		return old != nil && old(by, k, w, effect)
	}
	return func() {
		s.arbiter.delayWrite = old
		for _, e := range effects {
			e()
		}
	}
}

// retryAcquire makes new attempts until the client holds name.
func (s *Sim) retryAcquire(c, name int, ttl time.Duration) stage {
	var next Time
	return stage{desc: s.clients[c].name + " gets " + leaseNames[name], when: func() bool {
		a := s.clients[c].attempts[name]
		switch {
		case a != nil && a.valid():
			return true
		case s.now >= next && (a == nil || a.ended || a.holder.Err() != nil):
			next = s.now + s.lease/20
			s.acquire(c, name, ttl, false)
		}
		return false
	}}
}
