package authority

import (
	"errors"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
)

// One of several nodes brings the cluster forth; the others join it.
func TestBirth(t *testing.T) {
	w := newWorld(t)
	a, b := w.node("a"), w.node("b")
	a.swap, b.swap = hang, hang
	a.do()
	b.do()
	if len(a.swaps) != 1 || len(b.swaps) != 1 {
		t.Fatal("one has not tried")
	}
	a.swap, b.swap = nil, nil
	b.Swapped(b.swaps[0], w.now, w.cas(b.swaps[0]))
	a.Swapped(a.swaps[0], w.now, w.cas(a.swaps[0]))
	r := w.wantMode(Importing, 1)
	if r.Owner != (Owner{Node: "b"}) || r.RaftEpoch != 0 || !r.GraceDone || r.Ceiling() != ceiling || r.Params != params {
		t.Errorf("got %+v", r)
	}
	form, join := find[FormGroup](t, b.do()), find[JoinGroup](t, a.do())
	if form.Group != r.Group || form.Cluster != r.Cluster || join != (JoinGroup{r.Cluster, r.Group}) {
		t.Errorf("got %+v and %+v, want those of %+v", form, join, r)
	}
	b.facts = NodeState{Alive: []string{"b"}, Group: r.Group, Leading: true, Term: 2, Ready: true, Epoch: 1, Candidates: []string{"b"}}
	b.GroupChanged(w.now, form, nil)
	b.do()
	w.wantMode(Raft, 1)
	if b.left() != window {
		t.Errorf("got a window of %v, want %v", b.left(), window)
	}
	a.GroupChanged(w.now, join, errors.New("nobody there"))
	w.pass(lease)
	find[JoinGroup](t, a.do())
}

func TestBirthRecognised(t *testing.T) {
	w := newWorld(t)
	a := w.node("a")
	a.swap = lost
	find[FormGroup](t, a.do())
	w.wantMode(Importing, 1)
}

// The winner does not join its own group, which nobody would form then.
func TestBirthReadBeforeAnswered(t *testing.T) {
	w := newWorld(t)
	a := w.node("a")
	a.swap = unanswered
	a.do()
	w.pass(lease / 10)
	actions := a.do()
	a.Swapped(a.swaps[0], w.now, nil)
	actions = append(actions, a.do()...)
	none[JoinGroup](t, actions)
	find[FormGroup](t, actions)
}

// A node that belongs to a cluster brings no other forth where R is gone.
func TestNoSecondBirth(t *testing.T) {
	w := newWorld(t)
	for _, set := range []func(*node){
		func(n *node) { n.facts.Group = someGroup },
		func(n *node) { n.cfg.Cluster = someCluster },
	} {
		a := w.node("a")
		set(a)
		a.do()
		if len(a.swaps) != 0 {
			t.Error("it has written R")
		}
	}
}

// The winner of the birth dies for good: anybody may take over, and form another group (V3).
func TestBirthDies(t *testing.T) {
	w := newWorld(t)
	w.node("a").do()
	b := w.node("b")
	b.facts.Alive = []string{"b", "c"}
	for w.now < start.Add(2*lease) {
		for _, a := range b.do() {
			b.GroupChanged(w.now, a, errCut)
		}
		w.now = b.wake
	}
	w.wantMode(Fallback, 2)
	for w.now < start.Add(2*lease+2*reform) {
		for _, a := range b.do() {
			if f, ok := a.(FormGroup); ok && f.Group != w.root().Group {
				return
			}
			b.GroupChanged(w.now, a, errCut)
		}
		w.now = b.wake
	}
	t.Error("no new group is formed")
}

// A new group is formed only when R's has had no leader for long, by the smallest of
// those who see each other first, and by the next where that one does nothing (S62).
func TestReform(t *testing.T) {
	for _, tt := range []struct {
		name  string
		spoil func(*world, *node)
		want  time.Duration // 0: never
	}{
		{"all is well", func(*world, *node) {}, reform},
		{"a leader is heard", func(_ *world, n *node) { n.facts.HasLeader = true }, 0},
		{"a smaller one is there", func(_ *world, n *node) { n.facts.Alive = []string{"a", "b", "c"} }, 2 * reform},
		{"two smaller ones are there", func(_ *world, n *node) { n.facts.Alive = []string{"A", "a", "b", "c"} }, 3 * reform},
		{"nobody is there", func(_ *world, n *node) { n.facts.Alive = []string{"b"} }, 0},
		{"nobody is there, the only taker", func(w *world, n *node) {
			n.facts.Alive = []string{"b"}
			w.put(func(r *Root) { r.Candidates = []string{"b"} })
		}, reform},
		{"the grace lasts", func(w *world, _ *node) { w.put(func(r *Root) { r.GraceDone, r.CeilingMs = false, 300_000 }) }, 0},
		{"an operator keeps it", func(w *world, _ *node) { w.put(func(r *Root) { r.Pinned = true }) }, 0},
		{"mode raft", func(w *world, _ *node) { w.put(func(r *Root) { r.Mode, r.Candidates = Raft, []string{"x"} }) }, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newWorld(t)
			w.fallbackRoot()
			b := w.node("b").member()
			b.facts.Alive = []string{"b", "c"}
			tt.spoil(w, b)
			got := time.Duration(0)
			for w.now < start.Add(5*reform) && got == 0 {
				for _, a := range b.do() {
					if f, ok := a.(FormGroup); ok && f.Group != someGroup {
						got = w.now.Sub(start)
					}
				}
				w.now = b.wake
			}
			if got < tt.want || got > tt.want+lease || tt.want == 0 && got != 0 {
				t.Errorf("got it formed after %v, want %v", got, tt.want)
			}
		})
	}
}

// A leader that comes back in between starts the time anew.
func TestReformPatience(t *testing.T) {
	w := newWorld(t)
	w.fallbackRoot()
	b := w.node("b").member()
	b.facts.Alive = []string{"b", "c"}
	heard := start.Add(reform - lease)
	for w.now < heard.Add(reform) {
		b.facts.HasLeader = w.now >= heard && w.now < heard.Add(lease/5)
		none[FormGroup](t, b.do())
		w.now = b.wake
	}
}

// A formed group gets R by F1; whoever formed another one in vain joins it.
func TestReformed(t *testing.T) {
	w := newWorld(t)
	w.fallbackRoot()
	b, c := w.node("b").member(), w.node("c").member()
	forms := map[*node]FormGroup{}
	for _, n := range []*node{b, c} {
		n.facts.Alive = []string{"b", "c"}
		if n == c {
			n.facts.Alive = []string{"c", "d"} // they do not see each other
		}
	}
	for w.now < start.Add(2*reform) {
		for _, n := range []*node{b, c} {
			if forms[n].Group.IsZero() {
				for _, a := range n.do() {
					forms[n] = a.(FormGroup)
				}
			}
		}
		w.pass(lease / 10)
	}
	for _, n := range []*node{b, c} {
		n.facts.Group, n.facts.Leading, n.facts.Term, n.facts.Ready, n.facts.Epoch = forms[n].Group, true, 1, true, 4
		n.facts.Candidates = []string{n.cfg.Name}
		n.GroupChanged(w.now, forms[n], nil)
	}
	w.pass(lease)
	find[Import](t, c.do())
	if r := w.wantMode(Importing, 5); r.Group != forms[c].Group || r.Group == someGroup {
		t.Errorf("got group %v", r.Group)
	}
	w.pass(lease / 10)
	if join := find[JoinGroup](t, b.do()); join.Group != forms[c].Group {
		t.Errorf("got %+v, want it to join c's group", join)
	}
}

// Who has formed the group that R named, and finds another one deserted there, takes part in that
// one, and then forms the next (S60).
func TestFormedNamed(t *testing.T) {
	for _, off := range [][]rules.Rule{nil, {rules.PendingGroupCleared}} {
		w := newWorld(t)
		a := w.node("a", off...)
		form := find[FormGroup](t, a.do())
		a.facts = NodeState{Alive: []string{"a", "b"}, Group: form.Group, Epoch: 1}
		a.GroupChanged(w.now, form, nil)
		a.do()
		w.put(func(r *Root) { r.Epoch, r.Mode, r.Group = 4, Fallback, otherGroup })
		w.pass(lease)
		if actions := a.do(); off != nil {
			none[JoinGroup](t, actions)
			continue
		} else if join := find[JoinGroup](t, actions); join.Group != otherGroup {
			t.Errorf("got %+v, want it to join the group that R names", join)
		} else {
			a.facts.Group = otherGroup
			a.GroupChanged(w.now, join, nil)
		}
		a.do()
		w.pass(reform)
		find[FormGroup](t, a.do())
	}
}

// Who has formed a group stays in it, though a leader of R's is heard, until it is known what
// became of the F1 that names it (S61).
func TestFormedKept(t *testing.T) {
	for _, off := range [][]rules.Rule{nil, {rules.PendingGroupKept}} {
		w := newWorld(t)
		w.fallbackRoot()
		b := w.node("b", off...).member()
		b.facts.Alive = []string{"b", "c"}
		b.do()
		w.pass(reform)
		form := find[FormGroup](t, b.do())
		b.facts.Group, b.facts.Leading, b.facts.Term, b.facts.Ready, b.facts.Epoch = form.Group, true, 1, true, 4
		b.facts.Candidates, b.swap = []string{"b"}, hang
		b.GroupChanged(w.now, form, nil)
		none[JoinGroup](t, b.do())
		if len(b.swaps) != 1 {
			t.Fatalf("got %d writes, want F1", len(b.swaps))
		}
		f1 := b.swaps[0]
		b.facts.HasLeader = true
		if off != nil {
			find[JoinGroup](t, b.do())
			continue
		}
		none[JoinGroup](t, b.do())
		b.Swapped(f1, w.now, &arbiter.UnknownError{Err: errors.New("no answer in time")})
		none[JoinGroup](t, b.do())
		w.put(func(r *Root) { r.Pinned = true }) // the F1 is void
		w.pass(lease)
		if join := find[JoinGroup](t, b.do()); join.Group != someGroup {
			t.Errorf("got %+v, want it to join the group that R names", join)
		}
	}
}

// What another program, another cluster or a later release has written is never written over.
func TestForeign(t *testing.T) {
	r := Root{
		Cluster: leases.ID{9}, Params: params, Epoch: 3, RaftEpoch: 3, Mode: Raft, Group: someGroup, Candidates: []string{"a"},
		CeilingMs: ceiling.Milliseconds(), GraceDone: true,
	}
	for _, tt := range []struct {
		name string
		data []byte
		want error
	}{
		{"another program", []byte("hello"), ErrForeign},
		{"another JSON", []byte(`{"format":1,"x":2}`), ErrForeign},
		{"nothing", []byte(`{}`), ErrForeign},
		{"another cluster", r.Encode(), ErrForeign},
		{"a later release", []byte(`{"format":2,"x":2}`), leases.ErrUnreadable},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newWorld(t)
			w.reg = arbiter.Register{Version: 1, Data: tt.data}
			a := w.node("a")
			a.cfg.Cluster = someCluster
			for range 50 {
				a.do()
				w.now = a.wake
			}
			if len(a.swaps) != 0 || !errors.Is(a.Err(), tt.want) {
				t.Errorf("got %d writes and %v, want none and %v", len(a.swaps), a.Err(), tt.want)
			}
			if a.Promise(w.now, Promise{}, true) {
				t.Error("it pledged")
			}
		})
	}
}
