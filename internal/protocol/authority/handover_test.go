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

// handoverNode is a leader on which Handover has been called.
type handoverNode struct {
	*node
	called int
	err    error
}

func (w *harness) startHandover() *handoverNode {
	h := &handoverNode{node: w.node("a").asLeader(2)}
	h.run()
	h.Handover(w.now, func(err error) { h.called, h.err = h.called+1, err })
	return h
}

// runUntil advances time until n returns an action of type A.
func runUntil[A Action](n *node) A {
	n.t.Helper()
	for range 100 {
		actions := n.run()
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

func TestHandoverDrainsInstallsAndPins(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.startHandover()
	drain := runUntil[Drain](a.node)
	if w.now < start.Add(takeoverDelay) || w.now > start.Add(takeoverDelay+lease/10) {
		t.Errorf("drained %v after the first window, want one authority lease plus drift", w.now.Sub(start))
	}
	if a.remaining() != 0 {
		t.Error("the window is not closed")
	}
	w.advance(time.Second)
	none[RequestPromises](t, a.run())
	w.wantMode(Raft, 3)
	a.Done(w.now, drain, nil)
	install := find[Install](t, a.run())
	if install != (Install{Epoch: 4, RaftEpoch: 3}) {
		t.Errorf("got %+v", install)
	}
	if r := w.wantMode(Fallback, 4); r.GraceDone || !r.Pinned || r.Owner != (Owner{"a", 2}) {
		t.Errorf("got %+v", r)
	}
	if a.called != 0 {
		t.Error("done was called before Install finished")
	}
	a.Done(w.now, install, nil)
	a.run()
	if r := w.wantMode(Fallback, 4); !r.GraceDone {
		t.Error("grace period did not end")
	}
	w.advance(time.Second)
	a.run()
	if a.called != 1 || a.err != nil {
		t.Errorf("done called %d times with %v, want once with nil", a.called, a.err)
	}
	w.advance(time.Minute)
	a.run()
	w.wantMode(Fallback, 4) // still pinned
}

func TestHandoverSurvivesLostResponse(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.startHandover()
	drain := runUntil[Drain](a.node)
	a.swap = loseResponse
	a.Done(w.now, drain, nil)
	find[Install](t, a.run())
	w.wantMode(Fallback, 4)
}

// The leader makes no promise, even to itself, while its handover write may take effect (S2).
func TestUnresolvedHandoverBlocksPromises(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.startHandover()
	drain := runUntil[Drain](a.node)
	p := Promise{Cluster: someCluster, Group: someGroup, Epoch: 3, Term: 2, Seq: w.reg.Version}
	if !a.Promise(w.now, p, true) {
		t.Fatal("no promise before the write was sent")
	}
	a.swap = func(*Swap, func() error) error { return loseResponse(nil, func() error { return nil }) }
	a.Done(w.now, drain, nil)
	a.run()
	if a.Promise(w.now, p, true) {
		t.Error("promised while the write could still take effect")
	}
	if a.remaining() != 0 {
		t.Error("window reopened")
	}
	if a.called != 0 {
		t.Errorf("handover ended early: %v", a.err)
	}
	// After another leader's write, the handover's CAS cannot succeed.
	w.put(func(r *Root) { r.Owner = Owner{"b", 3} })
	w.advance(lease / 10)
	a.run()
	if a.called != 1 || !errors.Is(a.err, leases.ErrUnavailable) {
		t.Errorf("done called %d times with %v, want once with ErrUnavailable", a.called, a.err)
	}
	p.Seq = w.reg.Version
	if !a.Promise(w.now, p, true) {
		t.Error("no promise after the write was resolved")
	}
}

func TestHandoverReportsFailureOnce(t *testing.T) {
	for _, tt := range []struct {
		name string
		fail func(*handoverNode)
		mode Mode
	}{
		{"drain fails", func(h *handoverNode) { h.Done(h.now, runUntil[Drain](h.node), errDisconnected) }, Raft},
		{"leadership lost", func(h *handoverNode) { runUntil[Drain](h.node); h.state.Leading = false }, Raft},
		{"write fails", func(h *handoverNode) {
			d := runUntil[Drain](h.node)
			h.disconnected = true
			h.Done(h.now, d, nil)
		}, Raft},
		{"another owner", func(h *handoverNode) { h.put(func(r *Root) { r.Owner = Owner{"b", 3} }) }, Raft},
		{"install fails", func(h *handoverNode) {
			h.Done(h.now, runUntil[Drain](h.node), nil)
			h.Done(h.now, runUntil[Install](h.node), errDisconnected)
		}, Fallback},
		{"epoch changes", func(h *handoverNode) {
			h.Done(h.now, runUntil[Drain](h.node), nil)
			install := runUntil[Install](h.node)
			h.put(func(r *Root) { r.Mode, r.Epoch = Importing, 5 })
			h.advance(lease / 10)
			h.run()
			h.Done(h.now, install, nil)
		}, Importing},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.raftRoot()
			a := w.startHandover()
			tt.fail(a)
			for range 10 {
				a.run()
				w.now = a.wake
			}
			if a.called != 1 || a.err == nil {
				t.Errorf("done called %d times with %v, want once with an error", a.called, a.err)
			}
			if tt.mode != Fallback && !errors.Is(a.err, leases.ErrUnavailable) {
				t.Errorf("got %v, want ErrUnavailable", a.err)
			}
			if r := w.root(); r.Mode != tt.mode || r.Mode == Fallback && r.GraceDone {
				t.Errorf("got %+v, want mode %v and no shortened grace period", r, tt.mode)
			}
		})
	}
}

// A failed drain precedes any write, so its error must not suggest an unknown outcome.
func TestFailedDrainReportsUnavailable(t *testing.T) {
	for _, cause := range []error{context.DeadlineExceeded, errors.New("leadership lost while committing log")} {
		w := newHarness(t)
		w.raftRoot()
		a := w.startHandover()
		a.Done(w.now, runUntil[Drain](a.node), cause)
		if !errors.Is(a.err, leases.ErrUnavailable) || errors.Is(a.err, cause) {
			t.Errorf("got %v, want only ErrUnavailable", a.err)
		}
		for _, want := range []string{"handover aborted", cause.Error()} {
			if !strings.Contains(a.err.Error(), want) {
				t.Errorf("got %v, want %q in it", a.err, want)
			}
		}
	}
}

func TestHandoverPreconditions(t *testing.T) {
	for _, tt := range []struct {
		name  string
		setup func(*harness, *node)
	}{
		{"window closed", func(_ *harness, n *node) { n.disconnected = true }},
		{
			"fallback mode", func(w *harness, _ *node) {
				w.put(func(r *Root) { r.Mode, r.Epoch = Fallback, 4; r.Pinned = true })
			},
		},
		{"not leader", func(_ *harness, n *node) { n.state.Leading = false }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.raftRoot()
			a := w.node("a").asLeader(2)
			tt.setup(w, a)
			a.run()
			var got error
			a.Handover(w.now, func(err error) { got = err })
			if !errors.Is(got, leases.ErrUnavailable) {
				t.Errorf("got %v, want ErrUnavailable", got)
			}
		})
	}
	w := newHarness(t)
	w.raftRoot()
	a := w.startHandover()
	a.Handover(w.now, func(err error) { a.err = err })
	if !errors.Is(a.err, leases.ErrUnavailable) {
		t.Errorf("second handover: got %v, want ErrUnavailable", a.err)
	}
}

func TestHandoverRecognizesWriteBeforeResponse(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.startHandover()
	drain := runUntil[Drain](a.node)
	a.swap = delayResponse
	a.Done(w.now, drain, nil)
	a.run()
	a.swap = nil
	w.advance(lease / 10)
	actions := a.run()
	a.Swapped(a.swaps[len(a.swaps)-1], w.now, nil)
	a.Done(w.now, find[Install](t, append(actions, a.run()...)), nil)
	a.run()
	if r := w.wantMode(Fallback, 4); !r.GraceDone || a.called != 1 || a.err != nil {
		t.Errorf("GraceDone = %v, done called %d times with %v; want true, once with nil", r.GraceDone, a.called, a.err)
	}
}

// If the cluster is or may become pinned, the error must not claim that nothing changed.
func TestInterruptedHandoverReportsUnknownOutcome(t *testing.T) {
	deposed := func(h *handoverNode) { h.state.Leading = false }
	for _, tt := range []struct {
		name string
		swap func(*Swap, func() error) error
		then func(*handoverNode)
	}{
		{"leadership lost during write", hang, deposed},
		{"leadership lost during install", nil, deposed},
		{"a read shows a later version", delayResponse, func(h *handoverNode) { h.put(func(*Root) {}) }},
		{"the response shows a later version", delayResponse, func(h *handoverNode) {
			h.put(func(*Root) {})
			h.Swapped(h.swaps[len(h.swaps)-1], h.now, &arbiter.UnknownError{Found: h.reg})
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.raftRoot()
			a := w.startHandover()
			drain := runUntil[Drain](a.node)
			a.swap = tt.swap
			a.Done(w.now, drain, nil)
			a.run()
			tt.then(a)
			w.advance(lease / 10)
			a.run()
			if a.called != 1 || !errors.Is(a.err, leases.ErrUnknownOutcome) || errors.Is(a.err, leases.ErrUnavailable) {
				t.Errorf("done called %d times with %v, want once with only ErrUnknownOutcome", a.called, a.err)
			}
		})
	}
}
