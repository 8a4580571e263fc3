package authority

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases"
)

// handing is a leader with a window that has been asked to hand over.
type handing struct {
	*node
	called int
	err    error
}

func (w *world) handing() *handing {
	h := &handing{node: w.node("a").leads(2)}
	h.do()
	h.HandOver(w.now, func(err error) { h.called, h.err = h.called+1, err })
	return h
}

// until goes on until there is an action of type A.
func until[A Action](n *node) A {
	n.t.Helper()
	for range 100 {
		actions := n.do()
		for _, a := range actions {
			if a, ok := a.(A); ok {
				return a
			}
		}
		n.now = n.wake
	}
	n.t.Fatalf("got no %T", *new(A))
	return *new(A)
}

func TestHandOver(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.handing()
	drain := until[Drain](a.node)
	if w.now < start.Add(rest) || w.now > start.Add(rest+lease/10) {
		t.Errorf("got it drained %v after the first window, want L(1+ρ)", w.now.Sub(start))
	}
	if a.left() != 0 {
		t.Error("the window is not closed")
	}
	w.pass(time.Second)
	none[RequestPromises](t, a.do())
	w.wantMode(Raft, 3)
	a.Done(w.now, drain, nil)
	install := find[Install](t, a.do())
	if install != (Install{Epoch: 4, RaftEpoch: 3}) {
		t.Errorf("got %+v", install)
	}
	if r := w.wantMode(Fallback, 4); r.GraceDone || !r.Pinned || r.Owner != (Owner{"a", 2}) {
		t.Errorf("got %+v", r)
	}
	if a.called != 0 {
		t.Error("it is said to be done")
	}
	a.Done(w.now, install, nil)
	a.do()
	if r := w.wantMode(Fallback, 4); !r.GraceDone {
		t.Error("the grace goes on")
	}
	w.pass(time.Second)
	a.do()
	if a.called != 1 || a.err != nil {
		t.Errorf("got done %d times, %v, want once without error", a.called, a.err)
	}
	w.pass(time.Minute)
	a.do()
	w.wantMode(Fallback, 4) // it is kept there
}

func TestHandOverRecognised(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.handing()
	drain := until[Drain](a.node)
	a.swap = lost
	a.Done(w.now, drain, nil)
	find[Install](t, a.do())
	w.wantMode(Fallback, 4)
}

// While its write may take effect the leader pledges to nobody, itself included (S2).
func TestHandOverInDoubt(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.handing()
	drain := until[Drain](a.node)
	p := Promise{Cluster: someCluster, Group: someGroup, Epoch: 3, Term: 2, Seq: w.reg.Version}
	if !a.Promise(w.now, p, true) {
		t.Fatal("no pledge before it is sent")
	}
	a.swap = func(*Swap, func() error) error { return lost(nil, func() error { return nil }) }
	a.Done(w.now, drain, nil)
	a.do()
	if a.Promise(w.now, p, true) {
		t.Error("it pledged while its write may take effect")
	}
	if a.left() != 0 {
		t.Error("it opened its window again")
	}
	if a.called != 0 {
		t.Errorf("it was given up: %v", a.err)
	}
	// Another leader's write kills it.
	w.put(func(r *Root) { r.Owner = Owner{"b", 3} })
	w.pass(lease / 10)
	a.do()
	if a.called != 1 || !errors.Is(a.err, leases.ErrUnavailable) {
		t.Errorf("got done %d times, %v, want once with ErrUnavailable", a.called, a.err)
	}
	p.Seq = w.reg.Version
	if !a.Promise(w.now, p, true) {
		t.Error("no pledge afterwards")
	}
}

func TestHandOverFails(t *testing.T) {
	for _, tt := range []struct {
		name string
		fail func(*handing)
		mode Mode
	}{
		{"the drain", func(h *handing) { h.Done(h.now, until[Drain](h.node), errCut) }, Raft},
		{"the term", func(h *handing) { until[Drain](h.node); h.facts.Leading = false }, Raft},
		{"the write", func(h *handing) {
			d := until[Drain](h.node)
			h.cut = true
			h.Done(h.now, d, nil)
		}, Raft},
		{"another owner", func(h *handing) { h.put(func(r *Root) { r.Owner = Owner{"b", 3} }) }, Raft},
		{"the install", func(h *handing) {
			h.Done(h.now, until[Drain](h.node), nil)
			h.Done(h.now, until[Install](h.node), errCut)
		}, Fallback},
		{"a takeover", func(h *handing) {
			h.Done(h.now, until[Drain](h.node), nil)
			install := until[Install](h.node)
			h.put(func(r *Root) { r.Mode, r.Epoch = Importing, 5 })
			h.pass(lease / 10)
			h.do()
			h.Done(h.now, install, nil)
		}, Importing},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newWorld(t)
			w.raftRoot()
			a := w.handing()
			tt.fail(a)
			for range 10 {
				a.do()
				w.now = a.wake
			}
			if a.called != 1 || a.err == nil {
				t.Errorf("got done %d times, %v, want once with an error", a.called, a.err)
			}
			if tt.mode != Fallback && !errors.Is(a.err, leases.ErrUnavailable) {
				t.Errorf("got %v, want ErrUnavailable: certainly nothing was handed over", a.err)
			}
			if r := w.root(); r.Mode != tt.mode || r.Mode == Fallback && r.GraceDone {
				t.Errorf("got %+v, want mode %v, and no early end of a grace", r, tt.mode)
			}
		})
	}
}

// Whatever keeps a leader from draining, certainly nothing was written: an operator is not
// told that the outcome is unknown.
func TestHandOverNotDrained(t *testing.T) {
	for _, why := range []error{context.DeadlineExceeded, errors.New("leadership lost while committing log")} {
		w := newWorld(t)
		w.raftRoot()
		a := w.handing()
		a.Done(w.now, until[Drain](a.node), why)
		if !errors.Is(a.err, leases.ErrUnavailable) || errors.Is(a.err, why) {
			t.Errorf("got %v, want ErrUnavailable alone", a.err)
		}
		for _, words := range []string{"nothing was handed over", why.Error()} {
			if !strings.Contains(a.err.Error(), words) {
				t.Errorf("got %v, want %q in it", a.err, words)
			}
		}
	}
}

func TestHandOverNeeds(t *testing.T) {
	for _, tt := range []struct {
		name  string
		spoil func(*world, *node)
	}{
		{"an open window", func(_ *world, n *node) { n.cut = true }},
		{"mode raft", func(w *world, _ *node) { w.put(func(r *Root) { r.Mode, r.Epoch = Fallback, 4; r.Pinned = true }) }},
		{"to lead", func(_ *world, n *node) { n.facts.Leading = false }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newWorld(t)
			w.raftRoot()
			a := w.node("a").leads(2)
			tt.spoil(w, a)
			a.do()
			var got error
			a.HandOver(w.now, func(err error) { got = err })
			if !errors.Is(got, leases.ErrUnavailable) {
				t.Errorf("got %v, want ErrUnavailable", got)
			}
		})
	}
	w := newWorld(t)
	w.raftRoot()
	a := w.handing()
	a.HandOver(w.now, func(err error) { a.err = err })
	if !errors.Is(a.err, leases.ErrUnavailable) {
		t.Errorf("a second one: got %v, want ErrUnavailable", a.err)
	}
}

// A read may show the write before its answer comes: it does whenever that is lost on the way.
func TestHandOverReadBeforeAnswered(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.handing()
	drain := until[Drain](a.node)
	a.swap = unanswered
	a.Done(w.now, drain, nil)
	a.do()
	a.swap = nil
	w.pass(lease / 10)
	actions := a.do()
	a.Swapped(a.swaps[len(a.swaps)-1], w.now, nil)
	a.Done(w.now, find[Install](t, append(actions, a.do()...)), nil)
	a.do()
	if r := w.wantMode(Fallback, 4); !r.GraceDone || a.called != 1 || a.err != nil {
		t.Errorf("got grace done %v, done %d times, %v, want no grace, once without error", r.GraceDone, a.called, a.err)
	}
}

// An operator is not told that nothing has changed where authority is, or may come to be,
// held with the registers.
func TestHandOverBrokenOff(t *testing.T) {
	deposed := func(h *handing) { h.facts.Leading = false }
	for _, tt := range []struct {
		name string
		swap func(*Swap, func() error) error
		then func(*handing)
	}{
		{"deposed while it writes", hang, deposed},
		{"deposed while it installs", nil, deposed},
		{"a read shows a later version", unanswered, func(h *handing) { h.put(func(*Root) {}) }},
		{"the answer shows a later version", unanswered, func(h *handing) {
			h.put(func(*Root) {})
			h.Swapped(h.swaps[len(h.swaps)-1], h.now, &arbiter.UnknownError{Found: h.reg})
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newWorld(t)
			w.raftRoot()
			a := w.handing()
			drain := until[Drain](a.node)
			a.swap = tt.swap
			a.Done(w.now, drain, nil)
			a.do()
			tt.then(a)
			w.pass(lease / 10)
			a.do()
			if a.called != 1 || !errors.Is(a.err, leases.ErrUnknownOutcome) || errors.Is(a.err, leases.ErrUnavailable) {
				t.Errorf("got done %d times, %v, want once with ErrUnknownOutcome alone", a.called, a.err)
			}
		})
	}
}
