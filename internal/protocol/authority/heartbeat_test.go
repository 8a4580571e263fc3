package authority

import (
	"slices"
	"testing"
	"time"
)

// runFor runs n for d and returns the actions that run does not perform.
func (n *node) runFor(d time.Duration) (actions []Action) {
	for end := n.now.Add(d); n.now < end; n.now = min(n.wake, end) {
		actions = append(actions, n.run()...)
	}
	return append(actions, n.run()...)
}

// A member cannot write its heartbeat during an outage, so that time must not count against it.
func TestArbiterOutageDoesNotMakeMembersDead(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.state.Alive = []string{"a", "b"}
	a.runFor(lease)
	w.heartbeats++
	a.runFor(lease / 2)
	a.disconnected = true
	a.runFor(10 * lease)
	a.disconnected = false
	a.runFor(lease)
	if got := w.root().Candidates; len(got) != 3 || !slices.Equal(a.Partitioned(), []string{"c"}) {
		t.Fatalf("got candidates %v and partitioned members %v, want c in both", got, a.Partitioned())
	}
	a.runFor(2 * lease)
	if got := w.root().Candidates; len(got) != 2 || a.Partitioned() != nil {
		t.Errorf("got candidates %v and partitioned members %v, want c in neither", got, a.Partitioned())
	}
}
