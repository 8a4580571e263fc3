package authority

import (
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/rules"
)

// T2: R has to rest for L(1+ρ), from the end of the first read to the beginning of the last.
func TestTakeover(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	b := w.node("b").member()
	b.do()
	for w.now < start.Add(rest) {
		w.wantMode(Raft, 3)
		w.now = min(b.wake, start.Add(rest))
		if w.now < start.Add(rest) {
			b.do()
		}
	}
	if b.wake != start.Add(rest) {
		t.Errorf("got wake %v, want %v, when R has rested", b.wake, start.Add(rest))
	}
	b.do()
	r := w.wantMode(Fallback, 4)
	if r.GraceDone || r.RaftEpoch != 3 || r.Owner != (Owner{Node: "b"}) || r.Group != someGroup {
		t.Errorf("got %+v", r)
	}
	if h := r.History[len(r.History)-1]; h.Reason != Takeover || h.Epoch != 4 || h.Node != "b" {
		t.Errorf("got %+v in the history", h)
	}
	if epoch, ok := b.FallbackEpoch(); !ok || epoch != 4 {
		t.Errorf("got epoch %d, %v, want 4", epoch, ok)
	}
}

// A leader whose term is older than that of R's owner gets no window: where nobody else
// votes it takes over itself, and with others it leaves that to them (V11).
func TestStrandedLeader(t *testing.T) {
	for _, tt := range []struct {
		name   string
		spoil  func(*world, *node)
		wanted bool
	}{
		{"the log is recovered, of an older term", func(*world, *node) {}, true},
		{"the table is not ready", func(_ *world, a *node) { a.facts.Ready = false }, true},
		{"others vote", func(_ *world, a *node) { a.facts.SoleVoter = false }, false},
		{"it is no taker", func(w *world, _ *node) { w.put(func(r *Root) { r.Candidates = []string{"b", "c"} }) }, false},
		{"it gets a window", func(w *world, _ *node) { w.put(func(r *Root) { r.Owner.Term = 4 }) }, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newWorld(t)
			w.raftRoot()
			w.put(func(r *Root) { r.Owner.Term = 9 })
			a := w.node("a").leads(5)
			a.facts.SoleVoter = true
			tt.spoil(w, a)
			for end := w.now.Add(3 * lease); w.now < end && w.root().Mode == Raft; w.now = min(a.wake, end) {
				a.do()
			}
			took := w.root().Mode == Fallback
			if took != tt.wanted || took && w.now < start.Add(2*lease) {
				t.Errorf("got %v after %v, want it taken over: %v, after 2 L", w.root().Mode, w.now.Sub(start), tt.wanted)
			}
		})
	}
}

// A write of anybody's, and a slow read, put the takeover off.
func TestTakeoverWaits(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	b := w.node("b").member()
	b.do()
	w.pass(rest - time.Second)
	w.put(func(*Root) {})
	b.do() // sees it now
	w.pass(rest - 1)
	b.do()
	w.wantMode(Raft, 3)
	b.cut = true
	w.pass(time.Second)
	b.do()
	w.wantMode(Raft, 3)
	b.cut = false
	w.pass(lease / 10)
	b.do()
	w.wantMode(Fallback, 4)
}

// A read that was begun too early shows too little, however late its answer.
func TestTakeoverSlowRead(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	b := w.node("b").member()
	b.do()
	w.pass(rest - 1)
	sent := w.now
	find[Load](t, b.next())
	w.pass(time.Second)
	b.Loaded(sent, w.now, w.reg, nil)
	none[*Swap](t, b.next())
	b.Loaded(w.now, w.now, w.reg, nil)
	find[*Swap](t, b.next())
}

// next asks what to do, and does nothing.
func (n *node) next() []Action {
	actions, _ := n.Next(n.now, n.facts)
	return actions
}

func TestTakeoverBy(t *testing.T) {
	for _, tt := range []struct {
		name string
		set  func(*world, *node)
		want bool
	}{
		{"taker", func(*world, *node) {}, true},
		{"no taker", func(w *world, _ *node) { w.put(func(r *Root) { r.Candidates = []string{"a", "c"} }) }, false},
		{"one that hears a leader", func(_ *world, n *node) { n.facts.HasLeader = true }, false},
		{"no taker, forced", func(w *world, n *node) {
			w.put(func(r *Root) { r.Candidates = []string{"a", "c"} })
			n.Force(n.now, true)
		}, true},
		{"one that hears a leader, forced", func(_ *world, n *node) { n.facts.HasLeader = true; n.Force(n.now, true) }, true},
		{"no taker, importing", func(w *world, _ *node) {
			w.put(func(r *Root) { r.Candidates, r.Mode, r.Epoch, r.Owner.Term = []string{"a", "c"}, Importing, 3, 9 })
		}, true},
		{"one in fallback", func(w *world, _ *node) { w.put(func(r *Root) { r.Mode = Fallback; r.Pinned = true }) }, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newWorld(t)
			w.raftRoot()
			b := w.node("b").member()
			tt.set(w, b)
			b.do()
			w.pass(rest)
			b.do()
			if got := w.root().Epoch == 4; got != tt.want {
				t.Errorf("got taken over %v, want %v", got, tt.want)
			}
		})
	}
}

// From importing nothing was granted since the last grace: another is not needed (V6).
func TestTakeoverFromImporting(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	w.put(func(r *Root) { r.Mode, r.Epoch = Importing, 5 })
	b := w.node("b")
	b.facts.Group = someGroup
	b.do()
	w.pass(rest)
	b.do()
	if r := w.wantMode(Fallback, 6); !r.GraceDone || r.RaftEpoch != 3 {
		t.Errorf("got %+v, want no grace and raft epoch 3", r)
	}
	if b.GraceRemaining(w.now) != 0 {
		t.Errorf("got a grace of %v left", b.GraceRemaining(w.now))
	}
}

// The grace is as long as the ceiling, on the clock of whoever ends it, from when it has
// seen the epoch.
func TestGrace(t *testing.T) {
	for _, off := range [][]rules.Rule{nil, {rules.GraceWait}} {
		w := newWorld(t)
		w.raftRoot()
		w.put(func(r *Root) { r.Mode, r.Epoch, r.GraceDone = Fallback, 4, false })
		c := w.node("c", off...).member()
		c.facts.HasLeader = true
		c.do()
		if off != nil {
			if !w.root().GraceDone {
				t.Error("without the rule: got a grace")
			}
			continue
		}
		if left := c.GraceRemaining(w.now); left != grace {
			t.Errorf("got %v left, want %v", left, grace)
		}
		w.pass(time.Second)
		d := w.node("d").member() // comes later, and waits longer
		d.facts.HasLeader = true
		d.do()
		w.pass(grace - time.Second - 1)
		c.do()
		d.do()
		if w.root().GraceDone {
			t.Fatal("it is over too early")
		}
		w.pass(1)
		d.do()
		if w.root().GraceDone {
			t.Fatal("the later one ended it")
		}
		c.do()
		if !w.root().GraceDone {
			t.Fatal("it is not over")
		}
		if w.pass(lease / 10); d.GraceRemaining(w.now) == 0 {
			t.Error("d does not know that it is over")
		}
		d.do()
		if d.GraceRemaining(w.now) != 0 || w.root().Epoch != 4 {
			t.Error("d does not know that it is over, or the epoch has changed")
		}
	}
}

// A T3 that took effect though its answer was lost is no reason for another.
func TestTakeoverRecognised(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	b := w.node("b").member()
	b.do()
	w.pass(rest)
	b.swap = lost
	b.do()
	w.wantMode(Fallback, 4)
	for range 50 {
		w.now = b.wake
		b.do()
	}
	w.wantMode(Fallback, 4)
}

func TestRootRoundTrip(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	r := w.root()
	for range 2 * maxHistory {
		r.recordTransition("a", Bump, time.Unix(1, 1))
	}
	r.Members = []Member{{Name: "a", ServerID: "a.1", Address: "10.0.0.1:7000", Site: "eu-1"}}
	got, err := DecodeRoot(r.Encode())
	if err != nil || len(got.History) != maxHistory || !slices.Equal(got.Members, r.Members) || got.Epoch != 3 || got.Group != someGroup {
		t.Errorf("got %+v, %v", got, err)
	}
}

// An operator's word counts for 4 L, also where no read succeeds meanwhile: the takers may
// be back by then, and serve by unanimity without a write of R.
func TestForceLapsesWhileTheArbiterIsOut(t *testing.T) {
	for _, tt := range []struct {
		out  time.Duration
		want Mode
	}{{3 * lease, Fallback}, {5 * lease, Raft}} {
		w := newWorld(t)
		w.raftRoot()
		d := w.node("d").member()
		d.do()
		w.pass(rest)
		d.do()
		d.cut = true
		d.Force(w.now, true)
		for end := w.now.Add(tt.out); w.now < end; w.now = d.wake {
			d.do()
		}
		if got, want := d.Forcing(), tt.want == Fallback; got != want {
			t.Errorf("out for %v: got forcing %v, want %v", tt.out, got, want)
		}
		d.cut = false
		d.do()
		if got := w.root().Mode; got != tt.want {
			t.Errorf("out for %v: got mode %v, want %v", tt.out, got, tt.want)
		}
	}
}

func TestForceEndsWhenTheRootIsWritten(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	d := w.node("d").member()
	d.Force(w.now, true)
	d.do()
	w.put(func(*Root) {})
	for range 2 {
		w.pass(rest)
		d.do()
	}
	w.wantMode(Raft, 3)
}

// Also a write that comes before the next read shows that somebody is not gone.
func TestForceEndsAtTheFirstWrite(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	d := w.node("d").member()
	d.do()
	d.Force(w.now, true)
	w.put(func(*Root) {})
	for range 2 {
		w.pass(rest)
		d.do()
	}
	w.wantMode(Raft, 3)
}
