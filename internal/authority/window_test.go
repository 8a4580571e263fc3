package authority

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases/clock"
)

// A window is counted from before the write, and goes with its time and its term.
func TestWindowByArbiter(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	var sent clock.Instant
	a.swap = func(s *Swap, write func() error) error {
		sent = w.now
		err := write()
		w.pass(time.Second)
		return err
	}
	a.do()
	if left, by := a.Window(w.now, 2); left != window-time.Second || by != ByArbiter {
		t.Errorf("got a window of %v %v, want %v by the arbiter", left, by, window-time.Second)
	}
	if r := w.root(); r.Owner != (Owner{"a", 2}) {
		t.Errorf("got owner %v, want a in term 2", r.Owner)
	}
	if got, want := a.Opened(2), sent.Add(time.Second); got != want {
		t.Errorf("got it opened at %v, want %v", got, want)
	}
	for _, term := range []uint64{1, 3} {
		if left, _ := a.Window(w.now, term); left != 0 || a.Opened(term) != 0 {
			t.Errorf("term %d: got a window of %v, want none", term, left)
		}
	}
	w.now = sent.Add(window)
	if left, _ := a.Window(w.now, 2); left != 0 {
		t.Errorf("at its end: got %v, want 0", left)
	}
}

func TestWindowNeeds(t *testing.T) {
	for _, tt := range []struct {
		name  string
		spoil func(*world, *node)
	}{
		{"a table that has caught up", func(_ *world, n *node) { n.facts.Ready = false }},
		{"no later owner", func(w *world, _ *node) { w.put(func(r *Root) { r.Owner.Term = 3 }) }},
		{"its group in R", func(w *world, n *node) { n.facts.Group = otherGroup }},
		{"mode raft", func(w *world, _ *node) { w.put(func(r *Root) { r.Mode, r.Epoch = Fallback, 4 }) }},
		{"a table of R's epoch", func(w *world, _ *node) { w.put(func(r *Root) { r.Epoch, r.RaftEpoch = 4, 4 }) }},
		{"to lead", func(_ *world, n *node) { n.facts.Leading = false }},
		{"the arbiter", func(_ *world, n *node) { n.cut = true }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newWorld(t)
			w.raftRoot()
			a := w.node("a").leads(2)
			tt.spoil(w, a)
			a.do()
			if left := a.left(); left != 0 {
				t.Errorf("got a window of %v, want none", left)
			}
		})
	}
}

// It is extended each L/4, also when the facts do not change.
func TestWindowGoesOn(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	for end := w.now.Add(time.Minute); w.now < end; w.now = a.wake {
		a.do()
		if left := a.left(); left < window-lease/4-lease/10 {
			t.Fatalf("after %v: got a window of %v", w.now.Sub(start), left)
		}
	}
	if n := len(a.swaps); n < 22 || n > 25 {
		t.Errorf("got %d writes in a minute, want one each L/4", n)
	}
	opened := a.Opened(2)
	if opened != start {
		t.Errorf("got opened %v, want the first time", opened)
	}
	if got, want := a.Deadline(opened, 4*time.Second), opened.Add(rest+4040*time.Millisecond); got != want {
		t.Errorf("got deadline %v, want %v", got, want)
	}
}

// A write that took effect though its answer was lost counts, from its sending.
func TestWindowRecognised(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	a.swap = lost
	a.do()
	if a.left() != window {
		t.Errorf("got a window of %v, want %v by the nonce", a.left(), window)
	}
	if len(a.swaps) != 1 {
		t.Errorf("got %d writes, want one", len(a.swaps))
	}
}

// Another write of the same version makes one that was given up void.
func TestWindowAfterUnknown(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	a.swap = func(s *Swap, write func() error) error {
		a.swap = nil
		return lost(s, func() error { return nil }) // it has no effect yet
	}
	a.do()
	if a.left() != 0 {
		t.Fatalf("got a window of %v from a write that nobody knows of", a.left())
	}
	w.now = a.wake
	a.do()
	if a.left() != window || len(a.swaps) != 2 {
		t.Errorf("got a window of %v after %d writes, want %v after 2", a.left(), len(a.swaps), window)
	}
	if err := w.cas(a.swaps[0]); err == nil {
		t.Error("the first write took effect late")
	}
}

// An arbiter that answers nothing for long costs no memory, and any of the writes may have
// been the one that took effect.
func TestWindowUnknownForLong(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	a.swap = func(s *Swap, _ func() error) error { return lost(s, func() error { return nil }) }
	for len(a.swaps) < 100 {
		a.do()
		w.now = a.wake
	}
	if len(a.unresolved) != 1 {
		t.Fatalf("got %d writes kept of %d, want one", len(a.unresolved), len(a.swaps))
	}
	if err := w.cas(a.swaps[0]); err != nil {
		t.Fatal(err)
	}
	a.swap = nil
	for end := w.now.Add(lease); a.left() == 0; w.now = a.wake {
		if w.now > end {
			t.Fatal("no window opens after the first write has taken effect")
		}
		a.do()
	}
}

// Where R was deleted or set back nobody acts any more, and a restored one is gone on with.
func TestRootSetBack(t *testing.T) {
	for name, back := range map[string]func(arbiter.Register) arbiter.Register{
		"deleted":  func(arbiter.Register) arbiter.Register { return arbiter.Register{} },
		"set back": func(r arbiter.Register) arbiter.Register { r.Version--; return r },
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.raftRoot()
			a, b := w.node("a").leads(2), w.node("b").member()
			a.do()
			b.do()
			whole := w.reg
			w.reg = back(whole)
			for end := w.now.Add(lease + reform); w.now < end; w.now = min(a.wake, b.wake) {
				for _, asked := range a.do() {
					if p, ok := asked.(RequestPromises); ok && b.Promise(w.now, p.Promise, true) && errors.Is(b.Err(), ErrForeign) {
						t.Fatal("a pledge for a leader whose register is set back")
					}
				}
				b.do()
			}
			if !errors.Is(a.Err(), ErrForeign) || !errors.Is(b.Err(), ErrForeign) || a.left() != 0 || w.reg.Version >= whole.Version {
				t.Fatalf("got %v, %v, a window of %v and R at %d, want none, and nothing written", a.Err(), b.Err(), a.left(), w.reg.Version)
			}
			w.reg = whole
			for end := w.now.Add(lease); a.left() == 0; w.now = a.wake {
				if w.now > end {
					t.Fatalf("got %v, want a window again", a.Err())
				}
				a.do()
			}
		})
	}
}

// A deposed leader's window is gone for it when it notices, and comes not back with its
// next term.
func TestWindowBelongsToTerm(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	a.do()
	a.cut = true
	a.facts.Term = 4 // no notice came in between
	a.do()
	if a.left() != 0 || a.Opened(4) != 0 {
		t.Errorf("got a window of %v in term 4", a.left())
	}
}

func TestUnanimity(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	a.cut = true
	none[RequestPromises](t, a.do()) // it has not read R
	a.cut = false
	actions := a.do()
	if len(actions) == 0 {
		w.pass(lease / 10)
		actions = a.do()
	}
	ask := find[RequestPromises](t, actions)
	if want := []string{"a", "b", "c"}; !slices.Equal(ask.Names, want) || ask.Promise.Seq != 8 || ask.Promise.Epoch != 3 || ask.Promise.Term != 2 {
		t.Errorf("got %+v, want it of %q with seq 8, epoch 3, term 2", ask, want)
	}
	a.cut = true
	w.pass(lease / 4)
	ask = find[RequestPromises](t, a.do())
	asked := w.now
	w.pass(time.Second)
	before := a.left()
	a.answer(ask, "a", "b")
	if a.left() != before {
		t.Error("two of three pledges extended the window")
	}
	a.answer(ask, "c")
	left, by := a.Window(w.now, 2)
	if want := asked.Add(window).Sub(w.now); left != want || by != ByUnanimity {
		t.Errorf("got a window of %v %s, want %v by unanimity", left, by, want)
	}
	w.pass(lease / 4)
	next := find[RequestPromises](t, a.do())
	before = a.left()
	a.answer(ask, "a", "b", "c") // of the round before
	a.answer(next, "a", "b")
	if a.left() != before {
		t.Error("answers of two rounds were counted together")
	}
}

// Without a write in the term there is no unanimity (S4).
func TestUnanimityNeedsWrite(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	a.swap = func(*Swap, func() error) error { return errCut }
	for range 30 {
		none[RequestPromises](t, a.do())
		w.now = a.wake
	}
}

// A taker counts from the moment at which the write that adds it is sent (S5).
func TestUnanimityNeedsTakersSent(t *testing.T) {
	for _, off := range [][]rules.Rule{nil, {rules.CandidatesSent}} {
		w := newWorld(t)
		w.raftRoot()
		a := w.node("a", off...).leads(2)
		a.do()
		a.facts.Candidates = []string{"a", "b", "c", "d"}
		a.swap = func(*Swap, func() error) error { return lost(nil, func() error { return nil }) }
		w.pass(lease / 4)
		ask := find[RequestPromises](t, a.do())
		if a.IsCandidate("d") {
			t.Error("d is a taker, though nobody knows")
		}
		before := a.left()
		a.answer(ask, "a", "b", "c")
		if extended := a.left() != before; extended != (off != nil) {
			t.Errorf("without rules %v: got extended %v without d's pledge", off, extended)
		}
		if asked := slices.Contains(ask.Names, "d"); asked != (off == nil) {
			t.Errorf("without rules %v: got d asked %v", off, asked)
		}
		a.swap = nil
		w.pass(lease / 10)
		a.do()
		if !a.IsCandidate("d") || a.IsCandidate("e") {
			t.Error("d is no taker, or e is one")
		}
	}
}

// One that is to be a taker no more is asked until R is known to be without it.
func TestTakersShrink(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	a.do()
	a.facts.Candidates = []string{"a", "b"}
	w.pass(lease / 4)
	actions := a.do()
	if r := w.root(); !slices.Equal(r.Candidates, []string{"a", "b"}) {
		t.Fatalf("got takers %q", r.Candidates)
	}
	if ask := find[RequestPromises](t, actions); !slices.Equal(ask.Names, []string{"a", "b"}) && !slices.Equal(ask.Names, []string{"a", "b", "c"}) {
		t.Errorf("got %q asked", ask.Names)
	}
	w.pass(lease / 4)
	if ask := find[RequestPromises](t, a.do()); !slices.Equal(ask.Names, []string{"a", "b"}) {
		t.Errorf("got %q asked, want a and b", ask.Names)
	}
}

// The same for writes that are no window's, and for those that differ in their time of day.
func TestOtherWritesUnknownForLong(t *testing.T) {
	for name, graceDone := range map[string]bool{"end of the grace": false, "failback": true} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.raftRoot()
			w.put(func(r *Root) { r.Mode, r.Epoch, r.GraceDone = Fallback, 4, graceDone })
			a := w.node("a").leads(2)
			a.swap = func(s *Swap, _ func() error) error { return lost(s, func() error { return nil }) }
			for range 200 {
				a.do()
				w.now, a.facts.Now = a.wake, a.facts.Now.Add(time.Second)
			}
			if len(a.unresolved) != 1 || len(a.swaps) < 100 {
				t.Fatalf("got %d writes kept of %d, want one of at least 100", len(a.unresolved), len(a.swaps))
			}
			if err := w.cas(a.swaps[0]); err != nil {
				t.Fatal(err)
			}
			a.swap = nil
			if got := find[Import](t, a.do()); got.Epoch != 5 {
				t.Errorf("got %+v after the first write has taken effect, want the import of epoch 5", got)
			}
		})
	}
}
