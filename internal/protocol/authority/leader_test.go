package authority

import (
	"slices"
	"testing"
	"time"
)

func TestLeaderWithoutWindowTransfersLeadership(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.run()
	a.disconnected = true
	w.advance(lease / 4)
	a.Promised(w.now, find[RequestPromises](t, a.run()).Promise, "b", false, true)
	var transfers []time.Duration
	var targets []string
	for end := w.now.Add(25 * time.Second); w.now < end; w.now = a.wake {
		for _, action := range a.run() {
			switch action := action.(type) {
			case RequestPromises:
				a.Promised(w.now, action.Promise, "b", false, true)
				a.Promised(w.now, action.Promise, "c", true, false)
			case TransferLeadership:
				transfers, targets = append(transfers, w.now.Sub(start)), action.Targets
			}
		}
	}
	if len(transfers) < 2 || transfers[0] < window+lease/2 || transfers[0] > window+lease {
		t.Fatalf("transfers at %v, want several, starting half an authority lease after the window closed", transfers)
	}
	if !slices.Equal(targets, []string{"b"}) {
		t.Errorf("got %q, want b, which reaches the arbiter", targets)
	}
}

// A short window closes while the followers' last contact with the arbiter is still recent.
func TestArbiterOutageCausesNoTransfer(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.run()
	a.disconnected = true
	for ; w.now < start.Add(2*lease); w.now = a.wake {
		for _, action := range a.run() {
			switch action := action.(type) {
			case RequestPromises:
				a.Promised(w.now, action.Promise, "b", true, w.now.Sub(start) <= lease/2)
			case TransferLeadership:
				t.Fatalf("got a transfer to %q after %v", action.Targets, w.now.Sub(start))
			}
		}
	}
}

// A bump writes the root register and then the table, with no other write in between.
func TestBumpWritesRootBeforeTable(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.run()
	a.state.Bump = true
	w.advance(time.Second)
	raise := find[RaiseEpoch](t, a.run())
	if raise.Epoch != 4 {
		t.Errorf("got epoch %d, want 4", raise.Epoch)
	}
	if r := w.wantMode(Raft, 4); r.RaftEpoch != 4 {
		t.Errorf("got raft epoch %d, want 4", r.RaftEpoch)
	}
	writes := len(a.swaps)
	w.advance(lease / 4)
	none[RaiseEpoch](t, a.run())
	if len(a.swaps) != writes {
		t.Error("root register was written before the table reached the epoch")
	}
	a.Done(w.now, raise, errDisconnected)
	w.advance(time.Second)
	raise = find[RaiseEpoch](t, a.run())
	a.state.Epoch, a.state.Bump = 4, false
	a.Done(w.now, raise, nil)
	a.run()
	if len(a.swaps) == writes || a.remaining() == 0 {
		t.Error("leader did not resume renewing its window")
	}
	// The next leader finishes an interrupted bump.
	w.put(func(r *Root) { r.Epoch, r.RaftEpoch = 5, 5 })
	b := w.node("b").asLeader(3)
	b.state.Epoch = 4
	if raise := find[RaiseEpoch](t, b.run()); raise.Epoch != 5 {
		t.Errorf("got epoch %d, want 5", raise.Epoch)
	}
	if b.remaining() != 0 {
		t.Error("window opened before the table reached the epoch")
	}
}

func TestOperatorCanOnlyIncreaseEpoch(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.run()
	for _, behind := range []uint32{1, 3} {
		a.state.Raise = behind
		w.advance(time.Second)
		none[RaiseEpoch](t, a.run())
		w.wantMode(Raft, 3)
	}
	a.state.Raise, a.state.Bump = 500, true
	w.advance(time.Second)
	if a.ReachedEpoch(500) {
		t.Error("ReachedEpoch(500) is true before any write")
	}
	raise := find[RaiseEpoch](t, a.run())
	if raise.Epoch != 500 || a.ReachedEpoch(500) {
		t.Errorf("got epoch %d, reached = %v; want 500, false", raise.Epoch, a.ReachedEpoch(500))
	}
	r := w.wantMode(Raft, 500)
	if last := r.History[len(r.History)-1]; r.RaftEpoch != 500 || last.Reason != Raised || last.Epoch != 500 {
		t.Errorf("got Raft epoch %d and %+v, want 500 with reason Raised", r.RaftEpoch, last)
	}
	if a.remaining() == 0 {
		t.Error("raising the epoch closed the window")
	}
	writes := len(a.swaps)
	a.state.Epoch, a.state.Bump = 500, false
	a.Done(w.now, raise, nil)
	none[RaiseEpoch](t, a.run())
	if !a.ReachedEpoch(500) || a.ReachedEpoch(501) || len(a.swaps) > writes+1 {
		t.Errorf("reached 500 = %v, reached 501 = %v, %d more writes; want true, false, at most 1",
			a.ReachedEpoch(500), a.ReachedEpoch(501), len(a.swaps)-writes)
	}
	// A later takeover continues from the raised epoch.
	b := w.node("b").asFollower()
	for range 30 {
		w.advance(lease / 10)
		b.run()
	}
	if r := w.wantMode(Fallback, 501); r.RaftEpoch != 500 {
		t.Errorf("got raft epoch %d, want 500", r.RaftEpoch)
	}
}

func TestLeaderPublishesTTLCeiling(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.run()
	a.state.Ceiling = time.Minute
	w.advance(time.Second)
	a.run() // an increase is written immediately
	if r := w.root(); r.Ceiling() != time.Minute {
		t.Errorf("got ceiling %v, want 1m0s", r.Ceiling())
	}
	a.state.Ceiling = ceiling
	w.advance(lease / 4)
	a.run()
	if r := w.root(); r.Ceiling() != ceiling {
		t.Errorf("got ceiling %v, want %v", r.Ceiling(), ceiling)
	}
}
