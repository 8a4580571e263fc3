package authority

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases/clock"
)

func TestWindowIsMeasuredFromStartOfWrite(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	var sent clock.Instant
	a.swap = func(s *Swap, write func() error) error {
		sent = w.now
		err := write()
		w.advance(time.Second)
		return err
	}
	a.run()
	if left, by := a.Window(w.now, 2); left != window-time.Second || by != ByArbiter {
		t.Errorf("got a window of %v %v, want %v by the arbiter", left, by, window-time.Second)
	}
	if r := w.root(); r.Owner != (Owner{"a", 2}) {
		t.Errorf("got owner %v, want a in term 2", r.Owner)
	}
	if got, want := a.Opened(2), sent.Add(time.Second); got != want {
		t.Errorf("Opened = %v, want %v", got, want)
	}
	for _, term := range []uint64{1, 3} {
		if left, _ := a.Window(w.now, term); left != 0 || a.Opened(term) != 0 {
			t.Errorf("term %d: got a window of %v, want none", term, left)
		}
	}
	w.now = sent.Add(window)
	if left, _ := a.Window(w.now, 2); left != 0 {
		t.Errorf("at expiry: got %v, want 0", left)
	}
}

func TestWindowPreconditions(t *testing.T) {
	for _, tt := range []struct {
		name  string
		setup func(*harness, *node)
	}{
		{"table not caught up", func(_ *harness, n *node) { n.state.Ready = false }},
		{"owner has a later term", func(w *harness, _ *node) { w.put(func(r *Root) { r.Owner.Term = 3 }) }},
		{"different group", func(w *harness, n *node) { n.state.Group = otherGroup }},
		{"fallback mode", func(w *harness, _ *node) { w.put(func(r *Root) { r.Mode, r.Epoch = Fallback, 4 }) }},
		{
			"table in an earlier epoch", func(w *harness, _ *node) {
				w.put(func(r *Root) { r.Epoch, r.RaftEpoch = 4, 4 })
			},
		},
		{"not leader", func(_ *harness, n *node) { n.state.Leading = false }},
		{"arbiter unreachable", func(_ *harness, n *node) { n.disconnected = true }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.raftRoot()
			a := w.node("a").asLeader(2)
			tt.setup(w, a)
			a.run()
			if left := a.remaining(); left != 0 {
				t.Errorf("got a window of %v, want none", left)
			}
		})
	}
}

func TestWindowIsRenewedPeriodically(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	for end := w.now.Add(time.Minute); w.now < end; w.now = a.wake {
		a.run()
		if left := a.remaining(); left < window-lease/4-lease/10 {
			t.Fatalf("after %v: got a window of %v", w.now.Sub(start), left)
		}
	}
	if n := len(a.swaps); n < 22 || n > 25 {
		t.Errorf("got %d writes in a minute, want 22 to 25", n)
	}
	opened := a.Opened(2)
	if opened != start {
		t.Errorf("Opened = %v, want the time of the first write", opened)
	}
	if got, want := a.Deadline(opened, 4*time.Second), opened.Add(takeoverDelay+4040*time.Millisecond); got != want {
		t.Errorf("got deadline %v, want %v", got, want)
	}
}

func TestWindowOpensDespiteLostResponse(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.swap = loseResponse
	a.run()
	if a.remaining() != window {
		t.Errorf("got a window of %v, want %v", a.remaining(), window)
	}
	if len(a.swaps) != 1 {
		t.Errorf("got %d writes, want one", len(a.swaps))
	}
}

func TestRetrySupersedesUnresolvedWrite(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.swap = func(s *Swap, write func() error) error {
		a.swap = nil
		return loseResponse(s, func() error { return nil }) // not applied yet
	}
	a.run()
	if a.remaining() != 0 {
		t.Fatalf("got a window of %v from an unconfirmed write", a.remaining())
	}
	w.now = a.wake
	a.run()
	if a.remaining() != window || len(a.swaps) != 2 {
		t.Errorf("got a window of %v after %d writes, want %v after 2", a.remaining(), len(a.swaps), window)
	}
	if err := w.cas(a.swaps[0]); err == nil {
		t.Error("the first write took effect late")
	}
}

// A long outage must not grow memory, although any of the writes may take effect.
func TestUnresolvedWindowWritesDoNotAccumulate(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.swap = func(s *Swap, _ func() error) error { return loseResponse(s, func() error { return nil }) }
	for len(a.swaps) < 100 {
		a.run()
		w.now = a.wake
	}
	if len(a.unresolved) != 1 {
		t.Fatalf("kept %d of %d writes, want 1", len(a.unresolved), len(a.swaps))
	}
	if err := w.cas(a.swaps[0]); err != nil {
		t.Fatal(err)
	}
	a.swap = nil
	for end := w.now.Add(lease); a.remaining() == 0; w.now = a.wake {
		if w.now > end {
			t.Fatal("no window opened after the first write took effect")
		}
		a.run()
	}
}

func TestRollbackStopsServiceUntilRootIsRestored(t *testing.T) {
	for name, rollBack := range map[string]func(arbiter.Register) arbiter.Register{
		"deleted":     func(arbiter.Register) arbiter.Register { return arbiter.Register{} },
		"rolled back": func(r arbiter.Register) arbiter.Register { r.Version--; return r },
	} {
		t.Run(name, func(t *testing.T) {
			w := newHarness(t)
			w.raftRoot()
			a, b := w.node("a").asLeader(2), w.node("b").asFollower()
			a.run()
			b.run()
			original := w.reg
			w.reg = rollBack(original)
			for end := w.now.Add(lease + rebootstrapAfter); w.now < end; w.now = min(a.wake, b.wake) {
				for _, requested := range a.run() {
					if p, ok := requested.(RequestPromises); ok && b.Promise(w.now, p.Promise, true) &&
						errors.Is(b.Err(), ErrForeign) {
						t.Fatal("promised although the root register was rolled back")
					}
				}
				b.run()
			}
			if !errors.Is(a.Err(), ErrForeign) || !errors.Is(b.Err(), ErrForeign) || a.remaining() != 0 ||
				w.reg.Version >= original.Version {
				t.Fatalf("got %v, %v, window %v and version %d; want ErrForeign, no window and no write",
					a.Err(), b.Err(), a.remaining(), w.reg.Version)
			}
			w.reg = original
			for end := w.now.Add(lease); a.remaining() == 0; w.now = a.wake {
				if w.now > end {
					t.Fatalf("got %v, want a window again", a.Err())
				}
				a.run()
			}
		})
	}
}

// A leader that is re-elected does not inherit the window of its previous term.
func TestWindowBelongsToTerm(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.run()
	a.disconnected = true
	a.state.Term = 4 // the machine never saw the loss of leadership
	a.run()
	if a.remaining() != 0 || a.Opened(4) != 0 {
		t.Errorf("got a window of %v in term 4", a.remaining())
	}
}

func TestUnanimousPromisesExtendWindow(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.disconnected = true
	none[RequestPromises](t, a.run()) // the root register has not been read
	a.disconnected = false
	actions := a.run()
	if len(actions) == 0 {
		w.advance(lease / 10)
		actions = a.run()
	}
	req := find[RequestPromises](t, actions)
	if want := []string{"a", "b", "c"}; !slices.Equal(req.Names, want) || req.Promise.Seq != 8 ||
		req.Promise.Epoch != 3 || req.Promise.Term != 2 {
		t.Errorf("got %+v, want names %q, seq 8, epoch 3, term 2", req, want)
	}
	a.disconnected = true
	w.advance(lease / 4)
	req = find[RequestPromises](t, a.run())
	requested := w.now
	w.advance(time.Second)
	before := a.remaining()
	a.respond(req, "a", "b")
	if a.remaining() != before {
		t.Error("two of three promises extended the window")
	}
	a.respond(req, "c")
	left, by := a.Window(w.now, 2)
	if want := requested.Add(window).Sub(w.now); left != want || by != ByUnanimity {
		t.Errorf("got a window of %v %s, want %v by unanimity", left, by, want)
	}
	w.advance(lease / 4)
	next := find[RequestPromises](t, a.run())
	before = a.remaining()
	a.respond(req, "a", "b", "c") // responses to the previous request
	a.respond(next, "a", "b")
	if a.remaining() != before {
		t.Error("responses to different requests were counted together")
	}
}

// A leader without a write in its term asks to inherit a window only if nothing else can open one (S4, W11).
func TestUnanimityWithoutWrite(t *testing.T) {
	for _, tt := range []struct {
		name    string
		setup   func(*node)
		canLead string
		want    bool
	}{
		{"every member is connected", func(*node) {}, "", true},
		{"a member is absent", func(n *node) { n.state.Alive = []string{"a", "b"} }, "", false},
		{"a voter can lead", func(*node) {}, "b", false},
		{"only a nonvoter can lead", func(n *node) { n.state.VoterNames = []string{"a", "c"} }, "b", true},
		{"the table has a later epoch", func(n *node) { n.state.Epoch++ }, "", false},
		{"a later leader has written", func(n *node) { n.put(func(r *Root) { r.Owner.Term = 3 }) }, "", false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newHarness(t)
			w.raftRoot()
			w.put(func(r *Root) { r.Owner.Node = "b" }) // so that a writes no heartbeat
			a := w.node("a").asLeader(2)
			a.swap = func(*Swap, func() error) error { return errDisconnected }
			tt.setup(a)
			for end := w.now.Add(2 * lease); w.now < end; w.now = a.wake {
				for _, action := range a.run() {
					req, _ := action.(RequestPromises)
					if req.Promise.Seq != 0 {
						t.Fatalf("got sequence number %d, for which an older release would promise", req.Promise.Seq)
					}
					for _, name := range req.Names {
						a.Promised(w.now, req.Promise, name, req.Promise.Inherit != nil, name == tt.canLead)
					}
				}
				a.disconnected = true // after one read
			}
			if got := a.remaining() > 0; got != tt.want {
				t.Errorf("got an open window = %v, want %v", got, tt.want)
			}
		})
	}
}

// A new candidate counts as soon as the write that adds it is sent (S5).
func TestUnanimityIncludesPendingCandidates(t *testing.T) {
	for _, off := range [][]rules.Rule{nil, {rules.CandidatesSent}} {
		w := newHarness(t)
		w.raftRoot()
		a := w.node("a", off...).asLeader(2)
		a.run()
		a.state.Candidates = []string{"a", "b", "c", "d"}
		a.state.Alive = a.state.Candidates
		a.swap = func(*Swap, func() error) error { return loseResponse(nil, func() error { return nil }) }
		w.advance(lease / 4)
		req := find[RequestPromises](t, a.run())
		if a.IsCandidate("d") {
			t.Error("d is a candidate before the write is confirmed")
		}
		before := a.remaining()
		a.respond(req, "a", "b", "c")
		if extended := a.remaining() != before; extended != (off != nil) {
			t.Errorf("disabled rules %v: extended without d's promise = %v", off, extended)
		}
		if requested := slices.Contains(req.Names, "d"); requested != (off == nil) {
			t.Errorf("disabled rules %v: request includes d = %v", off, requested)
		}
		a.swap = nil
		w.advance(lease / 10)
		a.runFor(lease / 4)
		if !a.IsCandidate("d") || a.IsCandidate("e") {
			t.Error("want d but not e to be a candidate")
		}
	}
}

func TestRemovedCandidateIsNoLongerPolled(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.run()
	a.state.Candidates = []string{"a", "b"}
	a.state.VoterNames = a.state.Candidates
	w.advance(lease / 4)
	actions := a.run()
	if r := w.root(); !slices.Equal(r.Candidates, []string{"a", "b"}) {
		t.Fatalf("got candidates %q, want a and b", r.Candidates)
	}
	if req := find[RequestPromises](t, actions); !slices.Equal(req.Names, []string{"a", "b"}) &&
		!slices.Equal(req.Names, []string{"a", "b", "c"}) {
		t.Errorf("requested promises from %q", req.Names)
	}
	w.advance(lease / 4)
	if req := find[RequestPromises](t, a.run()); !slices.Equal(req.Names, []string{"a", "b"}) {
		t.Errorf("requested promises from %q, want a and b", req.Names)
	}
}

// Memory is also limited for other writes, including those that differ only in their timestamps.
func TestOtherUnresolvedWritesDoNotAccumulate(t *testing.T) {
	for name, graceDone := range map[string]bool{"end of grace period": false, "failback": true} {
		t.Run(name, func(t *testing.T) {
			w := newHarness(t)
			w.raftRoot()
			w.put(func(r *Root) { r.Mode, r.Epoch, r.GraceDone = Fallback, 4, graceDone })
			a := w.node("a").asLeader(2)
			a.swap = func(s *Swap, _ func() error) error { return loseResponse(s, func() error { return nil }) }
			for range 200 {
				a.run()
				w.now, a.state.Now = a.wake, a.state.Now.Add(time.Second)
			}
			if len(a.unresolved) != 1 || len(a.swaps) < 100 {
				t.Fatalf("kept %d of %d writes, want 1 of at least 100", len(a.unresolved), len(a.swaps))
			}
			if err := w.cas(a.swaps[0]); err != nil {
				t.Fatal(err)
			}
			a.swap = nil
			if got := find[Import](t, a.run()); got.Epoch != 5 {
				t.Errorf("got %+v after the first write has taken effect, want the import of epoch 5", got)
			}
		})
	}
}
