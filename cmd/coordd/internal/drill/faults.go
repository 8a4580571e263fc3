package drill

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/coordd/coordd/cmd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/node"
)

// splitWorkers divides the workers between the two sides of a partition.
func (r *runner) splitWorkers() (one, other []string) {
	for i, w := range r.workers {
		if i%2 == 0 {
			one = append(one, w.name)
		} else {
			other = append(other, w.name)
		}
	}
	return one, other
}

func (r *runner) randomFollower(leader string) string {
	others := r.names(leader)
	return others[r.cfg.newRand(0).IntN(len(others))]
}

// changeFaults changes the faults of the named nodes and injects them.
func (s *script) changeFaults(names []string, change func(*member)) {
	s.do(func() error {
		return s.forEach(names, func(m *member) error {
			change(m)
			return m.inject(s.ctx, m.faults)
		})
	})
}

func (s *script) setArbiterFault(f subject.ArbiterFault, names ...string) {
	s.changeFaults(names, func(m *member) { m.faults.arbiter = f })
}

// isolate disconnects nodes from all other nodes, the clients and the arbiter.
func (s *script) isolate(names ...string) {
	if s.err == nil {
		s.links.Isolate(names...)
		s.recordCut()
	}
	s.changeFaults(names, func(m *member) {
		m.faults.isolated = true
		m.faults.arbiter = subject.Cut
	})
}

// partition disconnects two groups of nodes and clients from each other. The long job and the probe
// belong to neither group and reach both.
func (s *script) partition(one, other []string) {
	if s.err == nil {
		s.links.Cut(one, other)
		s.recordCut()
	}
	s.changeFaults(s.names(), func(m *member) {
		for _, peer := range s.names(m.faults.cut...) {
			if slices.Contains(one, m.name) && slices.Contains(other, peer) ||
				slices.Contains(other, m.name) && slices.Contains(one, peer) {
				m.faults.cut = append(m.faults.cut, peer)
			}
		}
	})
}

// partitionSites disconnects the two sites, each with half of the workers, from each other.
func (s *script) partitionSites() {
	one, other := s.splitWorkers()
	s.partition(append(one, s.namesAt(s.sites[0])...), append(other, s.namesAt(s.sites[1])...))
}

// recordCut notes that a leader may be about to lose its quorum.
func (r *runner) recordCut() {
	lostBy := r.clock.Now().Add(r.times.members().ElectionWait)
	r.stableAt = lostBy.Add(r.times.stabilityPeriod())
}

// cutOff disconnects one node and half of the workers from the other nodes and workers.
func (s *script) cutOff(name string) {
	minority, majority := s.splitWorkers()
	s.partition(append(minority, name), append(majority, s.names(name)...))
}

// reconnect is heal as a step.
func (s *script) reconnect() { s.do(func() error { return s.heal(s.ctx) }) }

// heal removes all network and arbiter faults.
func (r *runner) heal(ctx context.Context) error {
	r.links.Heal()
	return r.forEach(r.names(), func(m *member) error {
		m.faults = faults{}
		return m.inject(ctx, m.faults)
	})
}

// kill kills nodes. Staging nodes restart themselves after a new leader has had time to emerge.
func (s *script) kill(names ...string) {
	s.do(func() error {
		return s.forEach(names, func(m *member) error { return m.kill(s.ctx, s.times.downtime()) })
	})
}

// restart starts killed nodes, or waits for them to restart.
func (s *script) restart(names ...string) {
	ctx, cancel := context.WithTimeout(s.ctx, s.times.recoveryTimeout())
	defer cancel()
	s.do(func() error { return s.forEach(names, func(m *member) error { return m.start(ctx) }) })
}

// setRate sets the clock rate of a local node. It has no effect on a staging node.
func (r *runner) setRate(name string, rate float64) {
	if l, ok := r.member(name).machine.(*localNode); ok {
		l.clock.SetRate(rate)
	}
}

// switchMode hands the authority over and waits until leases are granted in the new mode.
func (s *script) switchMode(to node.Mode) {
	s.do(func() error { return s.handOver(s.ctx, to) })
	s.awaitMode(to)
}

// requestFailback returns to Raft mode as an operator would, without the wait for a stable leader.
func (s *script) requestFailback() {
	s.do(func() error { return s.leaveFallback(s.ctx) })
	s.awaitMode(node.ModeRaft)
}

// leaveFallback requests a failback if the cluster is in fallback mode.
func (r *runner) leaveFallback(ctx context.Context) error {
	if r.sampler.view(ctx).newest().Mode != node.ModeFallback {
		return nil
	}

	return r.handOver(ctx, node.ModeRaft)
}

// handOver switches the mode as an operator would, retrying until the recovery timeout.
func (r *runner) handOver(ctx context.Context, to node.Mode) error {
	ctx, cancel := context.WithTimeout(ctx, r.times.recoveryTimeout())
	defer cancel()
	for {
		err := r.tryHandover(ctx, to)
		if err == nil || ctx.Err() != nil {
			return err
		}
		r.events.record(NoteEvent, "handover failed, retrying: %v", err)
		r.sleep(ctx, r.times.election)
	}
}

func (r *runner) tryHandover(ctx context.Context, to node.Mode) error {
	r.pinned = true
	change, err := r.anyMember(ctx).handOver(ctx, string(to))
	if err == nil {
		r.pinned = to != node.ModeRaft
		r.events.record(AuthorityEvent, "handover to %s complete, epoch %d", to, change.Epoch)
	}
	return err
}

// anyMember returns the leader or, if there is none, the first member that is up and not isolated.
func (r *runner) anyMember(ctx context.Context) *member {
	v := r.sampler.view(ctx)
	if leader := v.leader(); leader != "" {
		return r.member(leader)
	}
	for i, l := range v {
		if l.up && !r.members[i].faults.isolated {
			return r.members[i]
		}
	}
	return r.members[0]
}

// joinNames formats names as "n1, n2 and n3".
func joinNames(names []string) string {
	if len(names) < 2 {
		return strings.Join(names, "")
	}
	last := len(names) - 1
	return fmt.Sprintf("%s and %s", strings.Join(names[:last], ", "), names[last])
}
