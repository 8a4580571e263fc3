package authority

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
)

func TestConcurrentBootstrapHasOneWinner(t *testing.T) {
	w := newHarness(t)
	a, b := w.node("a"), w.node("b")
	a.swap, b.swap = hang, hang
	a.run()
	b.run()
	if len(a.swaps) != 1 || len(b.swaps) != 1 {
		t.Fatal("want one bootstrap write from each node")
	}
	a.swap, b.swap = nil, nil
	b.Swapped(b.swaps[0], w.now, w.cas(b.swaps[0]))
	a.Swapped(a.swaps[0], w.now, w.cas(a.swaps[0]))
	r := w.wantMode(Importing, 1)
	if r.Owner != (Owner{Node: "b"}) || r.RaftEpoch != 0 || !r.GraceDone || r.Ceiling() != ceiling ||
		r.Params != params {
		t.Errorf("got %+v", r)
	}
	form, join := find[FormGroup](t, b.run()), find[JoinGroup](t, a.run())
	if form.Group != r.Group || form.Cluster != r.Cluster || join != (JoinGroup{r.Cluster, r.Group}) {
		t.Errorf("got %+v and %+v, want the cluster and group of %+v", form, join, r)
	}
	b.state = NodeState{
		Alive: []string{"b"}, Group: r.Group, Leading: true, Term: 2, Ready: true, Epoch: 1, Candidates: []string{"b"},
	}
	b.GroupChanged(w.now, form, nil)
	b.run()
	w.wantMode(Raft, 1)
	if b.remaining() != window {
		t.Errorf("got a window of %v, want %v", b.remaining(), window)
	}
	a.GroupChanged(w.now, join, errors.New("no peer reachable"))
	w.advance(lease)
	find[JoinGroup](t, a.run())
}

func TestBootstrapSurvivesLostResponse(t *testing.T) {
	w := newHarness(t)
	a := w.node("a")
	a.swap = loseResponse
	find[FormGroup](t, a.run())
	w.wantMode(Importing, 1)
}

// The winner must form its group. If it tried to join instead, the group would never exist.
func TestBootstrapRecognizesWriteBeforeResponse(t *testing.T) {
	w := newHarness(t)
	a := w.node("a")
	a.swap = delayResponse
	a.run()
	w.advance(lease / 10)
	actions := a.run()
	a.Swapped(a.swaps[0], w.now, nil)
	actions = append(actions, a.run()...)
	none[JoinGroup](t, actions)
	find[FormGroup](t, actions)
}

func TestMemberDoesNotRecreateMissingRoot(t *testing.T) {
	w := newHarness(t)
	for _, set := range []func(*node){
		func(n *node) { n.state.Group = someGroup },
		func(n *node) { n.cfg.Cluster = someCluster },
	} {
		a := w.node("a")
		set(a)
		a.run()
		if len(a.swaps) != 0 {
			t.Error("node wrote the root register")
		}
	}
}

// If the bootstrapping node dies, any other node may take over and form a new group (V3).
func TestInterruptedBootstrapIsTakenOver(t *testing.T) {
	w := newHarness(t)
	w.node("a").run()
	b := w.node("b")
	b.state.Alive = []string{"b", "c"}
	for w.now < start.Add(2*lease) {
		for _, a := range b.run() {
			b.GroupChanged(w.now, a, errDisconnected)
		}
		w.now = b.wake
	}
	w.wantMode(Fallback, 2)
	for w.now < start.Add(2*lease+2*rebootstrapAfter) {
		for _, a := range b.run() {
			if f, ok := a.(FormGroup); ok && f.Group != w.root().Group {
				return
			}
			b.GroupChanged(w.now, a, errDisconnected)
		}
		w.now = b.wake
	}
	t.Error("no new group was formed")
}

// Live nodes take turns, in name order, to replace a group that has long been leaderless (S62).
func TestRebootstrapTiming(t *testing.T) {
	for _, tt := range []struct {
		name  string
		setup func(*harness, *node)
		want  time.Duration // 0 means never
	}{
		{"first by name", func(*harness, *node) {}, rebootstrapAfter},
		{"leader is alive", func(_ *harness, n *node) { n.state.HasLeader = true }, 0},
		{"second by name", func(_ *harness, n *node) { n.state.Alive = []string{"a", "b", "c"} }, 2 * rebootstrapAfter},
		{
			"third by name", func(_ *harness, n *node) {
				n.state.Alive = []string{"A", "a", "b", "c"}
			}, 3 * rebootstrapAfter,
		},
		{"no peers", func(_ *harness, n *node) { n.state.Alive = []string{"b"} }, 0},
		{"no peers but sole candidate", func(w *harness, n *node) {
			n.state.Alive = []string{"b"}
			w.put(func(r *Root) { r.Candidates = []string{"b"} })
		}, rebootstrapAfter},
		{
			"during the grace period", func(w *harness, _ *node) {
				w.put(func(r *Root) { r.GraceDone, r.CeilingMs = false, 300_000 })
			}, 0,
		},
		{"pinned", func(w *harness, _ *node) { w.put(func(r *Root) { r.Pinned = true }) }, 0},
		{
			"Raft mode", func(w *harness, _ *node) {
				w.put(func(r *Root) { r.Mode, r.Candidates = Raft, []string{"x"} })
			}, 0,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.fallbackRoot()
			b := w.node("b").asFollower()
			b.state.Alive = []string{"b", "c"}
			tt.setup(w, b)
			got := time.Duration(0)
			for w.now < start.Add(5*rebootstrapAfter) && got == 0 {
				for _, a := range b.run() {
					if f, ok := a.(FormGroup); ok && f.Group != someGroup {
						got = w.now.Sub(start)
					}
				}
				w.now = b.wake
			}
			if got < tt.want || got > tt.want+lease || tt.want == 0 && got != 0 {
				t.Errorf("formed a group after %v, want %v", got, tt.want)
			}
		})
	}
}

func TestTurnsStayApartWhileTheFailbackWaits(t *testing.T) {
	for turn, alive := range [][]string{{"b", "c"}, {"a", "b", "c"}} {
		w := newHarness(t)
		w.fallbackRoot()
		b := w.node("b").asFollower()
		b.state.Alive = alive
		b.run()

		b.takeovers = 3
		due := w.now.Add(b.StabilityWait(w.now) + time.Duration(turn)*rebootstrapAfter)

		for w.now < due.Add(-lease) {
			none[FormGroup](t, b.run())
			w.now = b.wake
		}

		w.now = due
		find[FormGroup](t, b.run())
	}
}

func TestLeaderResetsRebootstrapTimer(t *testing.T) {
	w := newHarness(t)
	w.fallbackRoot()
	b := w.node("b").asFollower()
	b.state.Alive = []string{"b", "c"}
	leaderSeen := start.Add(rebootstrapAfter - lease)
	for w.now < leaderSeen.Add(rebootstrapAfter) {
		b.state.HasLeader = w.now >= leaderSeen && w.now < leaderSeen.Add(lease/5)
		none[FormGroup](t, b.run())
		w.now = b.wake
	}
}

// If two nodes form groups, the first to start failback wins and the other joins it.
func TestConcurrentRebootstrapHasOneWinner(t *testing.T) {
	w := newHarness(t)
	w.fallbackRoot()
	b, c := w.node("b").asFollower(), w.node("c").asFollower()
	forms := map[*node]FormGroup{}
	for _, n := range []*node{b, c} {
		n.state.Alive = []string{"b", "c"}
		if n == c {
			n.state.Alive = []string{"c", "d"} // c does not see b
		}
	}
	for w.now < start.Add(2*rebootstrapAfter) {
		for _, n := range []*node{b, c} {
			if forms[n].Group.IsZero() {
				for _, a := range n.run() {
					forms[n] = a.(FormGroup)
				}
			}
		}
		w.advance(lease / 10)
	}
	for _, n := range []*node{b, c} {
		n.state.Group, n.state.Leading, n.state.Term, n.state.Ready, n.state.Epoch = forms[n].Group, true, 1, true, 4
		n.state.Candidates = []string{n.cfg.Name}
		n.GroupChanged(w.now, forms[n], nil)
	}
	w.advance(lease)
	find[Import](t, c.run())
	if r := w.wantMode(Importing, 5); r.Group != forms[c].Group || r.Group == someGroup {
		t.Errorf("got group %v", r.Group)
	}
	w.advance(lease / 10)
	if join := find[JoinGroup](t, b.run()); join.Group != forms[c].Group {
		t.Errorf("got %+v, want c's group", join)
	}
}

// A node whose own group was replaced joins the replacement and can rebootstrap again later (S60).
func TestNodeLeavesItsReplacedGroup(t *testing.T) {
	for _, off := range [][]rules.Rule{nil, {rules.PendingGroupCleared}} {
		w := newHarness(t)
		a := w.node("a", off...)
		form := find[FormGroup](t, a.run())
		a.state = NodeState{Alive: []string{"a", "b"}, Group: form.Group, Epoch: 1}
		a.GroupChanged(w.now, form, nil)
		a.run()
		w.put(func(r *Root) { r.Epoch, r.Mode, r.Group = 4, Fallback, otherGroup })
		w.advance(lease)
		if actions := a.run(); off != nil {
			none[JoinGroup](t, actions)
			continue
		} else if join := find[JoinGroup](t, actions); join.Group != otherGroup {
			t.Errorf("got %+v, want the root register's group", join)
		} else {
			a.state.Group = otherGroup
			a.GroupChanged(w.now, join, nil)
		}
		find[FormGroup](t, a.runFor(rebootstrapAfter))
	}
}

// A node stays in its new group until its failback write resolves, even if the old group elects a
// leader (S61).
func TestNodeKeepsGroupWhileFailbackIsPending(t *testing.T) {
	for _, off := range [][]rules.Rule{nil, {rules.PendingGroupKept}} {
		w := newHarness(t)
		w.fallbackRoot()
		b := w.node("b", off...).asFollower()
		b.state.Alive = []string{"b", "c"}
		form := find[FormGroup](t, b.runFor(rebootstrapAfter))
		b.state.Group, b.state.Leading, b.state.Term, b.state.Ready, b.state.Epoch = form.Group, true, 1, true, 4
		b.state.Candidates, b.swap = []string{"b"}, hang
		b.GroupChanged(w.now, form, nil)
		none[JoinGroup](t, b.run())
		if len(b.swaps) != 1 {
			t.Fatalf("got %d writes, want only the failback write", len(b.swaps))
		}
		f1 := b.swaps[0]
		b.state.HasLeader = true
		if off != nil {
			find[JoinGroup](t, b.run())
			continue
		}
		none[JoinGroup](t, b.run())
		b.Swapped(f1, w.now, &arbiter.UnknownError{Err: errors.New("timed out")})
		none[JoinGroup](t, b.run())
		w.put(func(r *Root) { r.Pinned = true }) // the failback write can no longer succeed
		w.advance(lease)
		if join := find[JoinGroup](t, b.run()); join.Group != someGroup {
			t.Errorf("got %+v, want the root register's group", join)
		}
	}
}

func TestNodeStopsOnlyForItsOwnRemoval(t *testing.T) {
	for _, tt := range []struct {
		name    string
		removed []string
		members []Member
		want    error
	}{
		{"not listed yet", nil, nil, nil},
		{"removed", []string{"a.1100"}, nil, ErrRemoved},
		{"removed and replaced", []string{"a.1100"}, []Member{{Name: "a", ServerID: "a.2200"}}, ErrRemoved},
		{"the replacement", []string{"a.2200"}, nil, nil},
		{"joined before the record", []string{"a.1100"}, []Member{{Name: "a", ServerID: "a.1101"}}, nil},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.reg = arbiter.Register{Version: 1, Data: Root{
				Cluster: someCluster, Params: params, Epoch: 3, Mode: Fallback, Group: someGroup,
				ProofKey: [32]byte{1}, CeilingMs: ceiling.Milliseconds(), Removed: tt.removed, Members: tt.members,
			}.Encode()}
			a := w.node("a")
			a.cfg.IDPrefix = "a.11"
			a.run()
			if _, serves := a.FallbackEpoch(); !errors.Is(a.Err(), tt.want) || serves != (tt.want == nil) {
				t.Errorf("got %v and serving %v, want %v", a.Err(), serves, tt.want)
			}
		})
	}
}

func TestRemovalsAreBoundedAndSurviveARecovery(t *testing.T) {
	var root Root
	var all []string
	for i := range maxRemoved + 1 {
		id := fmt.Sprint("b.", i)
		all = append(all, id)
		m := Machine{node: NodeState{Members: []Member{{ServerID: "a.1"}, {ServerID: id}}, Removed: []string{id}}}
		m.recordMembers(&root)
	}
	if root = root.Recovered(someGroup, time.Time{}); !slices.Equal(root.Removed, all[1:]) || len(root.Members) != 1 {
		t.Errorf("got removals %q and members %v, want %q and only a.1", root.Removed, root.Members, all[1:])
	}
}

func TestForeignRootIsNeverOverwritten(t *testing.T) {
	r := Root{
		Cluster: leases.ID{9}, Params: params, Epoch: 3, RaftEpoch: 3, Mode: Raft, Group: someGroup,
		Candidates: []string{"a"},
		ProofKey:   [32]byte{1},
		CeilingMs:  ceiling.Milliseconds(), GraceDone: true,
	}
	for _, tt := range []struct {
		name string
		data []byte
		want error
	}{
		{"not JSON", []byte("hello"), ErrForeign},
		{"unknown field", []byte(`{"format":1,"x":2}`), ErrForeign},
		{"empty object", []byte(`{}`), ErrForeign},
		{"another cluster", r.Encode(), ErrForeign},
		{"a later release", []byte(`{"format":2,"x":2}`), format.ErrUnreadable},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.reg = arbiter.Register{Version: 1, Data: tt.data}
			a := w.node("a")
			a.cfg.Cluster = someCluster
			for range 50 {
				a.run()
				w.now = a.wake
			}
			if len(a.swaps) != 0 || !errors.Is(a.Err(), tt.want) {
				t.Errorf("got %d writes and %v, want none and %v", len(a.swaps), a.Err(), tt.want)
			}
			if a.Promise(w.now, Promise{}, true) {
				t.Error("node made a promise")
			}
		})
	}
}
