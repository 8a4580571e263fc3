package sim

import (
	"bytes"
	"errors"
	"slices"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/survey"
	"github.com/coordd/coordd/internal/protocol/table"
)

// survey asks every node for its log until enough voters have responded, and installs the result.
func (n *node) survey(a authority.Survey) {
	s := n.s
	tally := survey.NewTally(s.rules, a.Voters)
	receive := func(server string, r survey.Response) {
		if tally.Done() {
			return
		}
		if s.tracing {
			s.trace("%s surveys %s: %d leases at %+v", n.name, server, len(r.Leases), r.Last)
		}
		tally.Add(server, r)
		if tally.Done() {
			s.counts.Surveys++
			s.counts.Surveyed += len(tally.Latest().Leases)
			n.installAll(a, a.Epoch, a.RaftEpoch, tally.Latest().Leases)
		}
	}

	var ask func()
	ask = func() {
		for _, m := range s.nodes {
			n.requestLog(m, receive)
		}
		n.after(s.lease/3, func() {
			if !tally.Done() && n.root.Epoch == a.Epoch && !n.root.GraceDone {
				ask()
			}
		})
	}

	ask()
}

// requestLog sends a survey request to m, which may be n itself.
func (n *node) requestLog(m *node, receive func(string, survey.Response)) {
	s := n.s
	generation := n.generation
	s.after(n.latency(), &m.process, driver, func() {
		v := m.server
		if !m.up || v == nil || !s.linked(n, m) || m.chance(s.p.LoseSurvey) {
			return
		}
		log := &changingLog{v: v, before: v.log, snapshot: m.rng.IntN(v.commit + 1)}
		finish := func() {
			r, err := survey.Read(s.rules, log)
			if err == nil && m.server == v && s.linked(m, n) && n.generation == generation {
				n.after(m.latency(), func() { receive(v.serverID, r) })
			}
		}
		if s.delayLogRead == nil || !s.delayLogRead(m, finish) {
			m.after(m.proposalDelay(), finish)
		}
	})
}

// changingLog is a survey.Log that changes during the read. Its last entry comes from the server's
// current log, and the rest from an earlier one.
type changingLog struct {
	v         *server
	before    []entry
	snapshot  int // a committed index; no entry up to it can be read
	deletions uint64
}

func (l *changingLog) Deletions() uint64 { return l.deletions }

func (l *changingLog) LastIndex() (uint64, error) { return uint64(len(l.before)), nil }

func (l *changingLog) Base() (t *table.Table, last survey.Position, err error) {
	set := l.v.s.rules
	t = table.New(set)
	for _, e := range l.before[:l.snapshot] {
		for _, op := range e.ops(set) {
			t.Apply(op)
		}
		last = survey.Position{Term: e.term, Index: last.Index + 1}
	}
	if l.v.n.chance(0.1) { // encoding is too slow to do every time
		var encoded bytes.Buffer
		_, _ = t.Snapshot().WriteTo(&encoded)
		t, err = table.Read(set, &encoded)
	}
	return t, last, err
}

func (l *changingLog) Entry(index uint64) (uint64, []table.Op, error) {
	i := int(index)
	log := l.before
	if i == len(log) {
		log = l.v.log
	}
	if i <= l.snapshot || i > len(log) {
		return 0, nil, errors.New("no such entry")
	}

	e := log[i-1]
	if e.term != l.before[i-1].term {
		l.deletions++
	}
	return e.term, e.ops(l.v.s.rules), nil
}

// ops returns what applying the entry executes.
func (e entry) ops(set rules.Set) []table.Op {
	if e.op == nil || set.On(rules.DecidedTerm) && e.decided != e.term {
		return nil
	}
	return []table.Op{*e.op}
}

// voters returns the latest voters, which are stable once they have committed a later entry (A4).
func (v *server) voters() authority.Voters {
	c := v.last().config
	if c.voterIDs == nil && len(c.voters) > 0 {
		for _, w := range c.voters {
			c.voterIDs = append(c.voterIDs, w.serverID)
		}
		slices.Sort(c.voterIDs)
	}
	return authority.Voters{IDs: c.voterIDs, Stable: v.isLeader && v.commit > 0 && v.entryAt(v.commit-1).config == c}
}

// mayAcknowledge reports whether any survey would find the committed ops (A1, A4).
func (le *lessor) mayAcknowledge() bool {
	return le.n.machine.MayAcknowledge(le.n.clock(), le.term, le.opened, le.v.voters())
}

// afterCheck wraps done so that a result waits until it may be acknowledged. If the lessor stops
// first, the outcome is unknown.
func (le *lessor) afterCheck(done func(table.Result, error)) func(table.Result, error) {
	return func(res table.Result, err error) {
		if err != nil {
			done(res, err)
			return
		}
		check := func() {
			le.unacknowledged = append(le.unacknowledged, func(err error) { done(res, err) })
			le.acknowledge()
		}
		if delay := le.n.s.delayResult; delay == nil || !delay(check) {
			check()
		}
	}
}

// acknowledge delivers the waiting results if it can.
func (le *lessor) acknowledge() {
	for len(le.unacknowledged) > 0 {
		var err error
		if !le.mayAcknowledge() {
			if !le.stopped {
				return
			}
			le.n.s.counts.Unacknowledged++
			err = errDeposed
		}
		deliver := le.unacknowledged[0]
		le.unacknowledged = le.unacknowledged[1:]
		deliver(err)
	}
}
