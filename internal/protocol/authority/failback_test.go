package authority

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases/clock"
)

// fallbackRoot sets the root register to fallback epoch 4, after the grace period.
func (w *harness) fallbackRoot() {
	w.raftRoot()
	w.put(func(r *Root) { r.Mode, r.Epoch, r.GraceDone, r.Owner = Fallback, 4, true, Owner{Node: "c"} })
}

// A forced failback starts an import, writes heartbeats while it runs, then opens the window (F1 to F3).
func TestFailbackImportsThenOpensWindow(t *testing.T) {
	w := newHarness(t)
	w.fallbackRoot()
	w.put(func(r *Root) { r.Failback.Forced = true })
	a := w.node("a").asLeader(2)
	a.state.Alive = []string{"a", "d"}
	imp := find[Import](t, a.run())
	if imp != (Import{Epoch: 5, RaftEpoch: 3, SealLimit: 15 * time.Second}) {
		t.Errorf("got %+v, want epoch 5 and Raft epoch 3", imp)
	}
	r := w.wantMode(Importing, 5)
	if !r.GraceDone || r.RaftEpoch != 3 || r.Owner != (Owner{"a", 2}) ||
		!slices.Equal(r.Candidates, []string{"a", "b", "c", "d"}) {
		t.Errorf("got %+v", r)
	}
	var heartbeats []clock.Instant
	for version := w.reg.Version; w.now < start.Add(2*lease); w.now = a.wake {
		w.heartbeats++ // b and c are partitioned, not dead
		none[Import](t, a.run())
		if w.reg.Version != version {
			version, heartbeats = w.reg.Version, append(heartbeats, w.now)
		}
	}
	if len(heartbeats) != 7 || heartbeats[0] != start.Add(lease/4) {
		t.Errorf("got %d heartbeats, the first after %v; want one every quarter of the authority lease",
			len(heartbeats), heartbeats[0].Sub(start))
	}
	w.wantMode(Importing, 5)
	if a.remaining() != 0 {
		t.Error("window is open during the import")
	}
	a.state.Epoch = 5 // the import is in the table
	a.Done(w.now, imp, nil)
	a.run()
	if r := w.wantMode(Raft, 5); r.RaftEpoch != 5 || r.Owner != (Owner{"a", 2}) ||
		!slices.Equal(r.Candidates, []string{"a", "b", "c"}) {
		t.Errorf("got %+v", r)
	}
	if a.remaining() != window || a.Opened(2) != w.now {
		t.Errorf("got a window of %v, want %v", a.remaining(), window)
	}
}

func TestFailbackPreconditions(t *testing.T) {
	for _, tt := range []struct {
		name  string
		setup func(*harness, *node)
	}{
		{"grace period not finished", func(w *harness, n *node) { w.put(func(r *Root) { r.GraceDone = false }) }},
		{"pinned", func(w *harness, n *node) { w.put(func(r *Root) { r.Pinned = true }) }},
		{"table not caught up", func(_ *harness, n *node) { n.state.Ready = false }},
		{"table not initialized", func(_ *harness, n *node) { n.state.Epoch = 0 }},
		{"different group", func(_ *harness, n *node) { n.state.Group = otherGroup }},
		{"not leader", func(_ *harness, n *node) { n.state.Leading = false }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.fallbackRoot()
			a := w.node("a").asLeader(2)
			tt.setup(w, a)
			a.run()
			w.wantMode(Fallback, 4)
		})
	}
}

func TestUnpinAllowsFailback(t *testing.T) {
	w := newHarness(t)
	w.fallbackRoot()
	w.put(func(r *Root) { r.Pinned = true })
	b := w.node("b").asFollower()
	b.state.HasLeader = true
	b.run()
	b.Unpin()
	w.advance(time.Second)
	b.run()
	w.wantMode(Fallback, 4)
	if w.root().Pinned {
		t.Fatal("cluster is still pinned")
	}
	a := w.node("a").asLeader(2)
	a.run()
	w.wantMode(Importing, 5)
}

func TestPinOutlastsDelayedUnpin(t *testing.T) {
	for _, arrivesFirst := range []bool{false, true} {
		w := newHarness(t)
		w.fallbackRoot()
		w.put(func(r *Root) { r.Pinned = true })
		b := w.node("b").asFollower()
		b.state.HasLeader = true
		b.run()
		b.swap = func(*Swap, func() error) error { return &arbiter.UnknownError{Err: errDisconnected} }
		b.Unpin()
		b.run()
		unpin := b.swaps[len(b.swaps)-1]
		b.swap = nil
		if b.Pin(); !b.Pinning() {
			t.Fatal("Pin finished while the unpin could still take effect")
		}
		if arrivesFirst {
			_ = w.cas(unpin)
		}
		w.advance(time.Second)
		b.run()
		if err := w.cas(unpin); err == nil || b.Pinning() || !w.root().Pinned {
			t.Errorf("arrivesFirst = %v: late unpin returned %v, Pinning = %v, Pinned = %v",
				arrivesFirst, err, b.Pinning(), w.root().Pinned)
		}
	}
}

func TestFailbackSurvivesLostResponses(t *testing.T) {
	w := newHarness(t)
	w.fallbackRoot()
	a := w.node("a").asLeader(2)
	a.swap = loseResponse
	imp := find[Import](t, a.run())
	a.state.Epoch = 5
	a.Done(w.now, imp, nil)
	w.advance(lease / 20)
	a.run()
	w.wantMode(Raft, 5)
	if a.remaining() != window {
		t.Errorf("got a window of %v, want %v", a.remaining(), window)
	}
}

func TestFailedImportIsRetriedAfterDelay(t *testing.T) {
	w := newHarness(t)
	w.fallbackRoot()
	a := w.node("a").asLeader(2)
	a.Done(w.now, find[Import](t, a.run()), errDisconnected)
	none[Import](t, a.run())
	w.advance(lease / 10)
	find[Import](t, a.run())
}

// A later leader finishes the import if its table has it, and otherwise restarts it (V7).
func TestNewLeaderResumesImport(t *testing.T) {
	for _, tt := range []struct {
		name  string
		term  uint64
		epoch uint32 // the table's epoch
		off   []rules.Rule
		mode  Mode
		want  uint32
	}{
		{"table has the import", 3, 5, nil, Raft, 5},
		{"table lacks the import", 3, 3, nil, Importing, 6},
		{"earlier leader", 1, 5, nil, Importing, 5},
		{"rule disabled", 3, 5, []rules.Rule{rules.Resume}, Importing, 5},
		{"table not initialized", 3, 0, nil, Importing, 5},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.fallbackRoot()
			w.put(func(r *Root) { r.Mode, r.Epoch, r.Owner = Importing, 5, Owner{"a", 2} })
			b := w.node("b", tt.off...).asLeader(tt.term)
			b.state.Epoch = tt.epoch
			b.run()
			w.wantMode(tt.mode, tt.want)
		})
	}
}

func TestRootFollowsEpochOfRecoveredLog(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.state.Epoch = 1027
	a.run()
	if r := w.wantMode(Raft, 1027); r.RaftEpoch != 1027 {
		t.Errorf("got raft epoch %d", r.RaftEpoch)
	}
	w = newHarness(t)
	w.fallbackRoot()
	a = w.node("a").asLeader(2)
	a.state.Epoch = 1027
	a.run()
	w.wantMode(Importing, 1028)
}

func TestImportHeartbeatPreventsTakeover(t *testing.T) {
	for _, off := range [][]rules.Rule{nil, {rules.ImportHeartbeat}} {
		w := newHarness(t)
		w.fallbackRoot()
		w.put(func(r *Root) { r.Failback.Forced = true })
		a, b := w.node("a", off...).asLeader(2), w.node("b").asFollower()
		for w.now < start.Add(3*lease) {
			a.run()
			b.run()
			w.now = min(a.wake, b.wake)
		}
		if took := w.root().Mode == Fallback || w.root().Epoch > 5; took != (off != nil) {
			t.Errorf("disabled rules %v: took over = %v", off, took)
		}
	}
}

func TestFailedVerificationIsReportedAndBacksOff(t *testing.T) {
	w := newHarness(t)
	w.fallbackRoot()
	a, b := w.node("a").asLeader(2), w.node("b").asFollower()
	a.verifyErr, b.state.HasLeader = errors.New("too slow"), true
	runFor := func(d time.Duration) {
		for end := w.now.Add(d); w.now < end; w.now = min(a.wake, b.wake) {
			a.run()
			b.run()
		}
	}
	runFor(75 * time.Second)
	if w.wantMode(Fallback, 4); a.verifications != 4 || b.FailbackWait() != "too slow" {
		t.Fatalf("got %d verifications and cause %q, want them at 0, 10, 30 and 70 s",
			a.verifications, b.FailbackWait())
	}
	if b.RequestFailback(); b.FailbackWait() != "" {
		t.Error("a retry reports the earlier cause")
	}
	a.verifyErr = nil
	runFor(7 * time.Second)
	if r := w.wantMode(Importing, 5); r.Failback.Forced {
		t.Error("a plain retry lifted the time limit")
	}
}

// The leader abandons an import first. If it cannot, another node does, however long the authority
// lease is.
func TestStalledImportIsAbandoned(t *testing.T) {
	for _, tt := range []struct {
		name  string
		fault func(a *node, imp Import)
		after time.Duration
	}{
		{"a", func(*node, Import) {}, timing.ImportLimit},
		{"a", func(a *node, imp Import) { a.Done(a.now, imp, &arbiter.DamagedError{}) }, 0},
		{"b", func(a *node, _ Import) { a.disconnected = true }, timing.ImportLimit + timing.ImportTakeoverDelay},
	} {
		w := newHarness(t)
		w.fallbackRoot()
		a, b := w.node("a").asLeader(2), w.node("b").asFollower()
		tt.fault(a, find[Import](t, a.run()))
		for a.run(); w.now < start.Add(lease); w.now = min(a.wake, b.wake) {
			a.run()
			if b.run(); w.root().Mode == Fallback {
				break
			}
		}
		if r := w.wantMode(Fallback, 6); w.now.Sub(start) != tt.after || r.Owner.Node != tt.name || !r.GraceDone ||
			r.Failback.Failures != 1 {
			t.Errorf("after %v: got %+v, want %s to resume after %v", w.now.Sub(start), r, tt.name, tt.after)
		}
	}
}
