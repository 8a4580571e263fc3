package authority

import (
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
)

// The root register must be unchanged for one authority lease plus clock drift (T2).
func TestTakeoverWaitsForAuthorityLease(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	b := w.node("b").asFollower()
	b.run()
	for w.now < start.Add(takeoverDelay) {
		w.wantMode(Raft, 3)
		w.now = min(b.wake, start.Add(takeoverDelay))
		if w.now < start.Add(takeoverDelay) {
			b.run()
		}
	}
	if b.wake != start.Add(takeoverDelay) {
		t.Errorf("got wake time %v, want %v", b.wake, start.Add(takeoverDelay))
	}
	b.run()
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

func TestPollDoesNotDelayTakeover(t *testing.T) {
	for trip := lease / 100; trip <= lease/5; trip += lease / 100 {
		w := newHarness(t)
		w.raftRoot()
		b := w.node("b").asFollower()
		for due := start.Add(trip + takeoverDelay); w.now < due; {
			actions, wake := b.Next(w.now, b.state)
			sent := w.now
			if !slices.Contains(actions, Action(Load{})) {
				w.now = wake
			} else if w.advance(trip); w.now > due {
				t.Errorf("round trip %v: a poll ended %v after the takeover was due", trip, w.now.Sub(due))
			} else {
				b.Loaded(sent, w.now, w.reg, nil)
			}
		}
	}
}

// A leader with a lower term than the root register's owner gets no window. It takes over itself
// only if it is the sole voter (V11).
func TestSoleVoterWithoutWindowTakesOver(t *testing.T) {
	for _, tt := range []struct {
		name   string
		setup  func(*harness, *node)
		wanted bool
	}{
		{"recovered log with a lower term", func(*harness, *node) {}, true},
		{"the table is not ready", func(_ *harness, a *node) { a.state.Ready = false }, true},
		{"other voters exist", func(_ *harness, a *node) { a.state.VoterNames = []string{"a", "b"} }, false},
		{
			"not a candidate", func(w *harness, _ *node) {
				w.put(func(r *Root) { r.Candidates = []string{"b", "c"} })
			}, false,
		},
		{"window opens", func(w *harness, _ *node) { w.put(func(r *Root) { r.Owner.Term = 4 }) }, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.raftRoot()
			w.put(func(r *Root) { r.Owner.Term = 9 })
			a := w.node("a").asLeader(5)
			a.state.VoterNames = []string{"a"}
			tt.setup(w, a)
			for end := w.now.Add(3 * lease); w.now < end && w.root().Mode == Raft; w.now = min(a.wake, end) {
				a.run()
			}
			took := w.root().Mode == Fallback
			if took != tt.wanted || took && w.now < start.Add(2*lease) {
				t.Errorf("got mode %v after %v; want takeover = %v, no sooner than two authority leases",
					w.root().Mode, w.now.Sub(start), tt.wanted)
			}
		})
	}
}

func TestWritesAndFailedReadsDelayTakeover(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	b := w.node("b").asFollower()
	b.run()
	w.advance(takeoverDelay - time.Second)
	w.put(func(*Root) {})
	b.run() // observes the write
	w.advance(takeoverDelay - 1)
	b.run()
	w.wantMode(Raft, 3)
	b.disconnected = true
	w.advance(time.Second)
	b.run()
	w.wantMode(Raft, 3)
	b.disconnected = false
	w.advance(lease / 10)
	b.run()
	w.wantMode(Fallback, 4)
}

// A read counts from when it was sent, however late its response arrives.
func TestSlowReadDoesNotAllowTakeover(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	b := w.node("b").asFollower()
	b.run()
	w.advance(takeoverDelay - 1)
	sent := w.now
	find[Load](t, b.next())
	w.advance(time.Second)
	b.Loaded(sent, w.now, w.reg, nil)
	none[*Swap](t, b.next())
	b.Loaded(w.now, w.now, w.reg, nil)
	find[*Swap](t, b.next())
}

// next returns the machine's actions without performing them.
func (n *node) next() []Action {
	actions, _ := n.Next(n.now, n.state)
	return actions
}

func TestTakeoverEligibility(t *testing.T) {
	for _, tt := range []struct {
		name string
		set  func(*harness, *node)
		want bool
	}{
		{"candidate", func(*harness, *node) {}, true},
		{
			"not a candidate", func(w *harness, _ *node) {
				w.put(func(r *Root) { r.Candidates = []string{"a", "c"} })
			}, false,
		},
		{"leader is alive", func(_ *harness, n *node) { n.state.HasLeader = true }, false},
		{"not a candidate, forced", func(w *harness, n *node) {
			w.put(func(r *Root) { r.Candidates = []string{"a", "c"} })
			n.Force(n.now, true)
		}, true},
		{"leader is alive, forced", func(_ *harness, n *node) { n.state.HasLeader = true; n.Force(n.now, true) }, true},
		{"not a candidate, importing", func(w *harness, _ *node) {
			w.put(func(r *Root) { r.Candidates, r.Mode, r.Epoch, r.Owner.Term = []string{"a", "c"}, Importing, 3, 9 })
		}, true},
		{
			"already in fallback", func(w *harness, _ *node) {
				w.put(func(r *Root) { r.Mode = Fallback; r.Pinned = true })
			}, false,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.raftRoot()
			b := w.node("b").asFollower()
			tt.set(w, b)
			b.run()
			w.advance(takeoverDelay)
			b.run()
			if got := w.root().Epoch == 4; got != tt.want {
				t.Errorf("took over = %v, want %v", got, tt.want)
			}
		})
	}
}

// An import grants nothing, so a takeover from it needs no grace period (V6).
func TestTakeoverFromImportSkipsGracePeriod(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	w.put(func(r *Root) { r.Mode, r.Epoch = Importing, 5 })
	b := w.node("b")
	b.state.Group = someGroup
	b.run()
	w.advance(takeoverDelay)
	b.run()
	if r := w.wantMode(Fallback, 6); !r.GraceDone || r.RaftEpoch != 3 {
		t.Errorf("got %+v, want GraceDone and Raft epoch 3", r)
	}
	if b.GraceRemaining(w.now) != 0 {
		t.Errorf("GraceRemaining = %v, want 0", b.GraceRemaining(w.now))
	}
}

// Each node measures the grace period on its own clock, from when it first saw the epoch.
func TestGracePeriodLastsForTTLCeiling(t *testing.T) {
	for _, off := range [][]rules.Rule{nil, {rules.GraceWait}} {
		w := newHarness(t)
		w.raftRoot()
		w.put(func(r *Root) { r.Mode, r.Epoch, r.GraceDone = Fallback, 4, false })
		c := w.node("c", off...).asFollower()
		c.state.HasLeader = true
		c.run()
		if off != nil {
			if !w.root().GraceDone {
				t.Error("grace period is enforced with the rule disabled")
			}
			continue
		}
		if left := c.GraceRemaining(w.now); left != grace {
			t.Errorf("got %v left, want %v", left, grace)
		}
		w.advance(time.Second)
		d := w.node("d").asFollower() // sees the epoch a second later
		d.state.HasLeader = true
		d.run()
		w.advance(grace - time.Second - 1)
		c.run()
		d.run()
		if w.root().GraceDone {
			t.Fatal("grace period ended early")
		}
		w.advance(1)
		d.run()
		if w.root().GraceDone {
			t.Fatal("d ended the grace period before its own deadline")
		}
		c.run()
		if !w.root().GraceDone {
			t.Fatal("grace period did not end")
		}
		if w.advance(lease / 10); d.GraceRemaining(w.now) == 0 {
			t.Error("d reports the end of the grace period before reading it")
		}
		d.run()
		if d.GraceRemaining(w.now) != 0 || w.root().Epoch != 4 {
			t.Error("d missed the end of the grace period, or the epoch changed")
		}
	}
}

func TestTakeoverIsNotRepeatedAfterLostResponse(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	b := w.node("b").asFollower()
	b.run()
	w.advance(takeoverDelay)
	b.swap = loseResponse
	b.run()
	w.wantMode(Fallback, 4)
	for range 50 {
		w.now = b.wake
		b.run()
	}
	w.wantMode(Fallback, 4)
}

func TestRootRoundTrip(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	r := w.root()
	for range 2 * maxHistory {
		r.recordTransition("a", Bump, time.Unix(1, 1))
	}
	r.Members = []Member{{Name: "a", ServerID: "a.1", Address: "10.0.0.1:7000", Site: "eu-1"}}
	got, err := DecodeRoot(r.Encode())
	if err != nil || len(got.History) != maxHistory || !slices.Equal(got.Members, r.Members) || got.Epoch != 3 ||
		got.Group != someGroup {
		t.Errorf("got %+v, %v", got, err)
	}
}

// A force request expires even if no read succeeds. The candidates may have returned and be serving
// by unanimity, which leaves the root register unchanged.
func TestForceExpiresDuringArbiterOutage(t *testing.T) {
	for _, tt := range []struct {
		out  time.Duration
		want Mode
	}{{3 * lease, Fallback}, {5 * lease, Raft}} {
		w := newHarness(t)
		w.raftRoot()
		d := w.node("d").asFollower()
		d.run()
		w.advance(takeoverDelay)
		d.run()
		d.disconnected = true
		d.Force(w.now, true)
		for end := w.now.Add(tt.out); w.now < end; w.now = d.wake {
			d.run()
		}
		if got, want := d.Forcing(), tt.want == Fallback; got != want {
			t.Errorf("outage of %v: Forcing = %v, want %v", tt.out, got, want)
		}
		d.disconnected = false
		d.run()
		if got := w.root().Mode; got != tt.want {
			t.Errorf("outage of %v: got mode %v, want %v", tt.out, got, tt.want)
		}
	}
}

func TestLongTTLDoesNotReviveOldQuorumLosses(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	d := w.node("d").asFollower()

	for range 2 {
		d.state.QuorumLosses = append(d.state.QuorumLosses, QuorumLoss{At: w.now, Leader: "a"})
		w.advance(3 * time.Minute)
	}

	w.put(func(r *Root) { r.CeilingMs = 300_000 })
	d.run()

	if _, unstable := d.Instability(w.now); unstable {
		t.Error("the quorum is unstable three minutes after its last loss")
	}
}

// RequestFailback could not end that wait, because it applies only after an automatic takeover.
func TestNoStabilityWaitAfterForcedTakeover(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	d := w.node("d").asFollower()
	d.run()
	d.takeovers = 1 // from an earlier outage

	d.Force(w.now, true)
	for range 2 {
		w.advance(takeoverDelay)
		d.run()
	}
	w.wantMode(Fallback, 4)

	if got := d.StabilityWait(w.now); got != 0 {
		t.Errorf("got a wait of %v, want none", got)
	}
}

func TestForceEndsWhenTheRootIsWritten(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	d := w.node("d").asFollower()
	d.Force(w.now, true)
	d.run()
	w.put(func(*Root) {})
	for range 2 {
		w.advance(takeoverDelay)
		d.run()
	}
	w.wantMode(Raft, 3)
}

// A write between Force and the next read also shows that a candidate is alive.
func TestForceEndsAtTheFirstWrite(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	d := w.node("d").asFollower()
	d.run()
	d.Force(w.now, true)
	w.put(func(*Root) {})
	for range 2 {
		w.advance(takeoverDelay)
		d.run()
	}
	w.wantMode(Raft, 3)
}

// After a pause the wait for a takeover is still over (T2), but the arbiter may have failed since (V30).
func TestNoTakeoverWhileArbiterIsSilent(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	b := w.node("b").asFollower()
	b.state.HasLeader = true
	b.run()
	w.advance(takeoverDelay)
	b.run()
	w.advance(lease)
	b.state.HasLeader, b.disconnected = false, true
	if b.run(); len(b.swaps) > 0 {
		t.Error("sent a takeover, which would block its promises")
	}
	b.disconnected = false
	b.poll()
	w.wantMode(Fallback, 4)
}
