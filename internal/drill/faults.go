package drill

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/drill/subject"
)

// halves are the workers in two groups: those that go with one side of a partition, and
// those that go with the other.
func (s *stage) halves() (one, other []string) {
	for i, w := range s.workers {
		if i%2 == 0 {
			one = append(one, w.name)
		} else {
			other = append(other, w.name)
		}
	}
	return one, other
}

// leader waits for one, and returns its name.
func (s *stage) leader(ctx context.Context) (name string, err error) {
	err = s.until(ctx, s.times.recover(), "a node leads and has a window", func(v view) bool {
		name = v.leader()
		return name != ""
	})
	return name, err
}

// follower is a node that is not the leader, by chance.
func (s *stage) follower(leader string) string {
	others := s.names(leader)
	return others[s.cfg.chance(0).IntN(len(others))]
}

// arbiter sets what becomes of some nodes' calls of the arbiter.
func (s *stage) arbiter(ctx context.Context, w subject.ArbiterFault, names ...string) error {
	return s.all(names, func(m *member) error {
		m.faults.arbiter = w
		return m.inject(ctx, m.faults)
	})
}

// cutArbiter keeps some nodes from the arbiter.
func (s *stage) cutArbiter(ctx context.Context, names ...string) error {
	return s.arbiter(ctx, subject.Cut, names...)
}

// isolate cuts some nodes off from everybody, and from the arbiter.
func (s *stage) isolate(ctx context.Context, names ...string) error {
	s.links.Isolate(names...)
	return s.all(names, func(m *member) error {
		m.faults.silent, m.faults.arbiter = true, subject.Cut
		return m.inject(ctx, m.faults)
	})
}

// partition cuts two groups of nodes and clients off from each other. The keeper and the
// probe are on neither side: they reach both.
func (s *stage) partition(ctx context.Context, one, other []string) error {
	s.links.Cut(one, other)
	return s.all(s.names(), func(m *member) error {
		from := other
		if !slices.Contains(one, m.name) {
			from = one
		}
		if !slices.Contains(slices.Concat(one, other), m.name) {
			return nil
		}
		for _, name := range from {
			if slices.Contains(s.names(), name) && !slices.Contains(m.faults.cut, name) {
				m.faults.cut = append(m.faults.cut, name)
			}
		}
		return m.inject(ctx, m.faults)
	})
}

// mend lets all nodes and clients reach each other, and the arbiter.
func (s *stage) mend(ctx context.Context) error {
	s.links.Heal()
	return s.all(s.names(), func(m *member) error {
		m.faults = faults{}
		return m.inject(ctx, m.faults)
	})
}

// kill ends some nodes. Those that nobody but themselves can start do so once others had
// the time to lead.
func (s *stage) kill(ctx context.Context, names ...string) error {
	return s.all(names, func(m *member) error { return m.kill(ctx, s.times.down()) })
}

// startAll begins another life of some nodes.
func (s *stage) startAll(ctx context.Context, names ...string) error {
	ctx, cancel := context.WithTimeout(ctx, s.times.recover())
	defer cancel()
	return s.all(names, func(m *member) error { return m.start(ctx) })
}

// setRate lets the clock of a node in this process run at a rate of the true one.
func (s *stage) setRate(name string, rate float64) {
	if l, ok := s.member(name).machine.(*local); ok {
		l.clock.setRate(rate)
	}
}

// mode waits until leases are granted anew in that mode.
func (s *stage) mode(ctx context.Context, mode authority.Mode) error {
	if err := s.until(ctx, s.times.recover(), "leases are granted in mode "+string(mode), func(v view) bool { return v.in(mode) }); err != nil {
		return err
	}
	return s.granted(ctx, s.times.recover())
}

// whole waits until all nodes vote in one group, and it grants leases.
func (s *stage) whole(ctx context.Context) error {
	if err := s.until(ctx, s.times.recover(), "all nodes vote, and one of them leads", view.whole); err != nil {
		return err
	}
	return s.granted(ctx, s.times.recover())
}

// steps carries out one after the other, until one fails.
func steps(all ...func() error) error {
	for _, step := range all {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// pass has an operator pass authority on, by whichever node carries it out.
func (s *stage) pass(ctx context.Context, to authority.Mode) error {
	ctx, cancel := context.WithTimeout(ctx, s.times.recover())
	defer cancel()
	for {
		err := s.passOnce(ctx, to)
		if err == nil || ctx.Err() != nil {
			return err
		}
		s.journal.note(NoteEvent, "authority was not passed on yet: %v", err)
		s.rest(ctx, s.times.election)
	}
}

func (s *stage) passOnce(ctx context.Context, to authority.Mode) error {
	s.handed = true
	change, err := s.anyMember(ctx).handOver(ctx, string(to))
	if err == nil {
		s.handed = to != authority.Raft
		s.journal.note(AuthorityEvent, "authority was passed to %s, as planned: epoch %d", to, change.Epoch)
	}
	return err
}

// anyMember is the leader, or where nobody leads the first that is up.
func (s *stage) anyMember(ctx context.Context) *member {
	v := s.sampler.view(ctx)
	if leader := v.leader(); leader != "" {
		return s.member(leader)
	}
	for i, l := range v {
		if l.up {
			return s.members[i]
		}
	}
	return s.members[0]
}

// list is for people: "n1, n2 and n3".
func list(names []string) string {
	if len(names) < 2 {
		return strings.Join(names, "")
	}
	last := len(names) - 1
	return fmt.Sprintf("%s and %s", strings.Join(names[:last], ", "), names[last])
}

// settle lets a state that has been reached last for a while.
func (s *stage) settle(ctx context.Context) error {
	s.rest(ctx, time.Second)
	return ctx.Err()
}
