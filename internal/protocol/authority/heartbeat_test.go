package authority

import (
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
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

func TestFailedHeartbeatIsRetriedSoonOnlyIfServiceDependsOnIt(t *testing.T) {
	lost := &arbiter.UnknownError{Err: errDisconnected}
	for name, tc := range map[string]struct {
		alive []string
		err   error
		want  time.Duration // from the result to the retry
	}{
		"the leader has all promises":  {[]string{"a", "b", "c"}, errDisconnected, lease / 2},
		"the leader needs a successor": {[]string{"a", "b"}, errDisconnected, lease / 10},
		"a takeover is waiting":        {[]string{"b"}, lost, 0},
	} {
		w := newHarness(t)
		w.raftRoot()
		w.put(func(r *Root) { r.Owner.Node = "a" })
		b := w.node("b").asFollower()
		b.state.Alive, b.state.HasLeader = tc.alive, true
		b.runFor(2 * lease)
		b.HeartbeatWritten(w.now, WriteHeartbeat{sent: w.now.Add(-lease / 5)}, tc.err)
		if got := max(b.heartbeat.next.Sub(w.now), 0); got != tc.want {
			t.Errorf("%s: got a retry after %v, want %v", name, got, tc.want)
		}
	}
}
