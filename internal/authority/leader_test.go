package authority

import (
	"slices"
	"testing"
	"time"
)

func TestCede(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	a.do()
	a.cut = true
	w.pass(lease / 4)
	a.Promised(w.now, find[RequestPromises](t, a.do()).Promise, "b", false, true)
	var ceded []time.Duration
	var reaching []string
	for end := w.now.Add(25 * time.Second); w.now < end; w.now = a.wake {
		for _, action := range a.do() {
			switch action := action.(type) {
			case RequestPromises:
				a.Promised(w.now, action.Promise, "b", false, true)
				a.Promised(w.now, action.Promise, "c", true, false)
			case TransferLeadership:
				ceded, reaching = append(ceded, w.now.Sub(start)), action.Targets
			}
		}
	}
	if len(ceded) < 2 || ceded[0] < window+lease/2 || ceded[0] > window+lease {
		t.Fatalf("got it ceded after %v, want L/2 after the window, and again", ceded)
	}
	if !slices.Equal(reaching, []string{"b"}) {
		t.Errorf("got %q, want b, which reaches the arbiter", reaching)
	}
}

// A bump is a write of R, and then an op; no other write comes in between.
func TestBump(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	a.do()
	a.facts.Bump = true
	w.pass(time.Second)
	raise := find[RaiseEpoch](t, a.do())
	if raise.Epoch != 4 {
		t.Errorf("got epoch %d, want 4", raise.Epoch)
	}
	if r := w.wantMode(Raft, 4); r.RaftEpoch != 4 {
		t.Errorf("got raft epoch %d, want 4", r.RaftEpoch)
	}
	writes := len(a.swaps)
	w.pass(lease / 4)
	none[RaiseEpoch](t, a.do())
	if len(a.swaps) != writes {
		t.Error("R was written before the table had the epoch")
	}
	a.Done(w.now, raise, errCut)
	w.pass(time.Second)
	raise = find[RaiseEpoch](t, a.do())
	a.facts.Epoch, a.facts.Bump = 4, false
	a.Done(w.now, raise, nil)
	a.do()
	if len(a.swaps) == writes || a.left() == 0 {
		t.Error("it does not go on")
	}
	// The next leader finishes a bump that was only begun.
	w.put(func(r *Root) { r.Epoch, r.RaftEpoch = 5, 5 })
	b := w.node("b").leads(3)
	b.facts.Epoch = 4
	if raise := find[RaiseEpoch](t, b.do()); raise.Epoch != 5 {
		t.Errorf("got epoch %d, want 5", raise.Epoch)
	}
	if b.left() != 0 {
		t.Error("it has a window before its table has the epoch")
	}
}

// An operator's epoch is begun like any other, but not one that R has passed already.
func TestRaise(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	a.do()
	for _, behind := range []uint32{1, 3} {
		a.facts.Raise = behind
		w.pass(time.Second)
		none[RaiseEpoch](t, a.do())
		w.wantMode(Raft, 3)
	}
	a.facts.Raise, a.facts.Bump = 500, true
	w.pass(time.Second)
	if a.ReachedEpoch(500) {
		t.Error("got that epoch 500 has begun before anything was written")
	}
	raise := find[RaiseEpoch](t, a.do())
	if raise.Epoch != 500 || a.ReachedEpoch(500) {
		t.Errorf("got epoch %d, begun %v, want 500, not yet in the table", raise.Epoch, a.ReachedEpoch(500))
	}
	r := w.wantMode(Raft, 500)
	if last := r.History[len(r.History)-1]; r.RaftEpoch != 500 || last.Reason != Raised || last.Epoch != 500 {
		t.Errorf("got raft epoch %d, %+v, want 500, and that it was raised", r.RaftEpoch, last)
	}
	if a.left() == 0 {
		t.Error("the raise has closed the window")
	}
	writes := len(a.swaps)
	a.facts.Epoch, a.facts.Bump = 500, false
	a.Done(w.now, raise, nil)
	none[RaiseEpoch](t, a.do())
	if !a.ReachedEpoch(500) || a.ReachedEpoch(501) || len(a.swaps) > writes+1 {
		t.Errorf("got begun %v and %v, %d writes, want the one epoch, and one more write as its owner at most", a.ReachedEpoch(500), a.ReachedEpoch(501), len(a.swaps)-writes)
	}
	// The takeover after it begins the next one, and its shards know what is stale.
	b := w.node("b").member()
	for range 30 {
		w.pass(lease / 10)
		b.do()
	}
	if r := w.wantMode(Fallback, 501); r.RaftEpoch != 500 {
		t.Errorf("got raft epoch %d, want 500", r.RaftEpoch)
	}
}

func TestCeiling(t *testing.T) {
	w := newWorld(t)
	w.raftRoot()
	a := w.node("a").leads(2)
	a.do()
	a.facts.Ceiling = time.Minute
	w.pass(time.Second)
	a.do() // at once
	if r := w.root(); r.Ceiling() != time.Minute {
		t.Errorf("got ceiling %v, want 1m0s", r.Ceiling())
	}
	a.facts.Ceiling = ceiling
	w.pass(lease / 4)
	a.do()
	if r := w.root(); r.Ceiling() != ceiling {
		t.Errorf("got ceiling %v, want %v", r.Ceiling(), ceiling)
	}
}
