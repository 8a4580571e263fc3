package drill

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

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

// waitForLeader waits for a serving leader and returns its name.
func (r *runner) waitForLeader(ctx context.Context) (name string, err error) {
	err = r.waitFor(ctx, r.times.recoveryTimeout(), "a serving leader", func(v view) bool {
		name = v.leader()
		return name != ""
	})
	return name, err
}

func (r *runner) randomFollower(leader string) string {
	others := r.names(leader)
	return others[r.cfg.newRand(0).IntN(len(others))]
}

func (r *runner) setArbiterFault(ctx context.Context, w subject.ArbiterFault, names ...string) error {
	return r.forEach(names, func(m *member) error {
		m.faults.arbiter = w
		return m.inject(ctx, m.faults)
	})
}

func (r *runner) cutArbiter(ctx context.Context, names ...string) error {
	return r.setArbiterFault(ctx, subject.Cut, names...)
}

// isolate disconnects nodes from all other nodes, the clients and the arbiter.
func (r *runner) isolate(ctx context.Context, names ...string) error {
	r.links.Isolate(names...)
	return r.forEach(names, func(m *member) error {
		m.faults.isolated, m.faults.arbiter = true, subject.Cut
		return m.inject(ctx, m.faults)
	})
}

// partition disconnects two groups of nodes and clients from each other. The long job and the probe
// belong to neither group and reach both.
func (r *runner) partition(ctx context.Context, one, other []string) error {
	r.links.Cut(one, other)
	return r.forEach(r.names(), func(m *member) error {
		from := other
		if !slices.Contains(one, m.name) {
			from = one
		}
		if !slices.Contains(slices.Concat(one, other), m.name) {
			return nil
		}
		for _, name := range from {
			if slices.Contains(r.names(), name) && !slices.Contains(m.faults.cut, name) {
				m.faults.cut = append(m.faults.cut, name)
			}
		}
		return m.inject(ctx, m.faults)
	})
}

// heal removes all network and arbiter faults.
func (r *runner) heal(ctx context.Context) error {
	r.links.Heal()
	if r.stores != nil {
		r.stores.Heal()
	}
	return r.forEach(r.names(), func(m *member) error {
		m.faults = faults{}
		return m.inject(ctx, m.faults)
	})
}

// kill kills nodes. Staging nodes restart themselves after a new leader has had time to emerge.
func (r *runner) kill(ctx context.Context, names ...string) error {
	return r.forEach(names, func(m *member) error { return m.kill(ctx, r.times.downtime()) })
}

// restart starts killed nodes, or waits for them to restart.
func (r *runner) restart(ctx context.Context, names ...string) error {
	ctx, cancel := context.WithTimeout(ctx, r.times.recoveryTimeout())
	defer cancel()
	return r.forEach(names, func(m *member) error { return m.start(ctx) })
}

// setRate sets the clock rate of a local node. It has no effect on a staging node.
func (r *runner) setRate(name string, rate float64) {
	if l, ok := r.member(name).machine.(*localNode); ok {
		l.clock.SetRate(rate)
	}
}

// waitForMode waits until new leases are granted in the given mode.
func (r *runner) waitForMode(ctx context.Context, mode node.Mode) error {
	if err := r.waitFor(ctx, r.times.recoveryTimeout(), "grants in mode "+string(mode), func(v view) bool { return v.grantsIn(mode) }); err != nil {
		return err
	}
	return r.waitForGrant(ctx, r.times.recoveryTimeout())
}

// waitForHealthy waits until all nodes are voters in one Raft group and it grants leases.
func (r *runner) waitForHealthy(ctx context.Context) error {
	if err := r.waitFor(ctx, r.times.recoveryTimeout(), "a leader with all nodes as voters", view.healthy); err != nil {
		return err
	}
	return r.waitForGrant(ctx, r.times.recoveryTimeout())
}

// steps calls the functions in order and stops at the first error.
func steps(all ...func() error) error {
	for _, step := range all {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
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

// anyMember returns the leader or, if there is none, the first member that is up.
func (r *runner) anyMember(ctx context.Context) *member {
	v := r.sampler.view(ctx)
	if leader := v.leader(); leader != "" {
		return r.member(leader)
	}
	for i, l := range v {
		if l.up {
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

// settle lets the workload run in the current state for a second.
func (r *runner) settle(ctx context.Context) error {
	r.sleep(ctx, time.Second)
	return ctx.Err()
}
