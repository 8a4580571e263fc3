package authority

import (
	"testing"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

func TestPromisePreconditions(t *testing.T) {
	good := Promise{Cluster: someCluster, Group: someGroup, Epoch: 3, Term: 2, Seq: 8}
	for _, tt := range []struct {
		name    string
		rule    rules.Rule // the rule that causes the rejection
		setup   func(*node, *Promise)
		follows bool
		want    bool
	}{
		{"valid request", 0, func(*node, *Promise) {}, true, true},
		{"another leader", rules.PromiseTerm, func(*node, *Promise) {}, false, false},
		{
			"another mode", rules.PromiseRootMatches, func(n *node, _ *Promise) {
				n.put(func(r *Root) { r.Mode = Importing })
				n.poll()
			}, true, false,
		},
		{
			"another group", rules.PromiseRootMatches, func(n *node, _ *Promise) {
				n.put(func(r *Root) { r.Group = otherGroup })
				n.poll()
			}, true, false,
		},
		{
			"a higher epoch", rules.PromiseRootMatches, func(n *node, _ *Promise) {
				n.put(func(r *Root) { r.Epoch = 4 })
				n.poll()
			}, true, false,
		},
		{"epoch not seen yet", 0, func(_ *node, p *Promise) { p.Epoch = 4 }, true, true},
		{"no write since the first read", rules.PromiseFirstRead, func(_ *node, p *Promise) { p.Seq = 7 }, true, false},
		{
			"takeover in flight", rules.PromisePendingTakeover, func(n *node, _ *Promise) { n.startTakeover(hang) },
			true, false,
		},
		{"takeover with unknown outcome", rules.PromisePendingTakeover, func(n *node, _ *Promise) {
			n.startTakeover(func(*Swap, func() error) error { return loseResponse(nil, func() error { return nil }) })
		}, true, false},
		{"takeover with unknown outcome, then a failed retry", rules.PromisePendingTakeover, func(n *node, _ *Promise) {
			n.startTakeover(func(*Swap, func() error) error { return loseResponse(nil, func() error { return nil }) })
			n.swap = func(*Swap, func() error) error { return errDisconnected }
			n.poll()
			if len(n.swaps) < 2 {
				n.t.Fatal("takeover was not retried")
			}
		}, true, false},
		{"failed takeover", 0, func(n *node, _ *Promise) {
			n.startTakeover(func(*Swap, func() error) error { return errDisconnected })
		}, true, true},
		{"takeover superseded by an unseen write", 0, func(n *node, p *Promise) {
			n.startTakeover(hang)
			n.put(func(*Root) {})
			p.Seq = n.reg.Version
		}, true, true},
		{"takeover superseded by an observed write", 0, func(n *node, p *Promise) {
			n.startTakeover(func(*Swap, func() error) error { return loseResponse(nil, func() error { return nil }) })
			n.put(func(*Root) {})
			n.poll()
			p.Seq = n.reg.Version
		}, true, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			try := func(off ...rules.Rule) bool {
				w := newHarness(t)
				w.raftRoot()
				n := w.node("b", off...).asFollower()
				n.run()
				w.put(func(r *Root) { r.Owner = Owner{"a", 2} }) // the leader's first write
				p := good
				tt.setup(n, &p)
				return n.Promise(w.now, p, tt.follows)
			}
			if got := try(); got != tt.want {
				t.Errorf("got %v, want %v", got, tt.want)
			}
			if !tt.want && !try(tt.rule) {
				t.Error("request is rejected even with the rule disabled")
			}
		})
	}
}

// poll advances to n's next read of the root register.
func (n *node) poll() {
	n.advance(lease / 10)
	n.run()
}

// startTakeover advances until n sends a takeover write, which swap intercepts.
func (n *node) startTakeover(swap func(*Swap, func() error) error) {
	n.t.Helper()
	n.poll()
	n.advance(takeoverDelay)
	n.swap = swap
	n.run()
	if len(n.swaps) == 0 {
		n.t.Fatal("node did not start a takeover")
	}
}

func TestNoPromiseToUnknownCluster(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	n := w.node("b").asFollower()
	p := Promise{Cluster: someCluster, Group: someGroup, Epoch: 3, Term: 2, Seq: 8}
	if n.Promise(w.now, p, true) {
		t.Error("promised before reading the root register")
	}
	n.run()
	p.Cluster = leases.ID{1}
	if n.Promise(w.now, p, true) {
		t.Error("promised to another cluster's leader")
	}
}

// A promise blocks a takeover until the exact instant at which it expires (T1).
func TestPromiseDelaysTakeover(t *testing.T) {
	for _, off := range [][]rules.Rule{nil, {rules.TakeoverPromise}} {
		w := newHarness(t)
		w.raftRoot()
		b := w.node("b", off...).asFollower()
		b.run()
		w.put(func(r *Root) { r.Owner = Owner{"a", 2} })
		b.poll()
		seen := w.now
		w.advance(takeoverDelay / 2)
		if !b.Promise(w.now, Promise{Cluster: someCluster, Group: someGroup, Epoch: 3, Term: 2, Seq: 8}, true) {
			t.Fatal("no promise")
		}
		promised := w.now
		w.now = seen.Add(takeoverDelay)
		b.run()
		if took := w.root().Mode == Fallback; took != (off != nil) {
			t.Errorf("disabled rules %v: took over during the promise = %v", off, took)
		}
		w.now = promised.Add(takeoverDelay - 1)
		b.run()
		if took := w.root().Mode == Fallback; took != (off != nil) {
			t.Errorf("disabled rules %v: took over just before the promise expired = %v", off, took)
		}
		w.advance(1)
		b.run()
		w.wantMode(Fallback, 4)
	}
}

// A former leader remembers every node that its unresolved writes list, not only those of the latest (S95).
func TestFormerLeaderReportsItsWrites(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	a := w.node("a").asLeader(2)
	a.run()
	a.swap = func(*Swap, func() error) error { return loseResponse(nil, func() error { return nil }) }
	for _, names := range [][]string{{"a", "b", "c", "d"}, {"a", "b", "c"}} {
		a.state.Candidates, a.state.Alive = names, names
		w.advance(lease / 4)
		a.run()
	}
	promises := func(nodes ...string) bool {
		in := &Inheritance{Seq: w.reg.Version, Nodes: nodes}
		return a.Promise(w.now, Promise{Cluster: someCluster, Group: someGroup, Epoch: 3, Term: 3, Inherit: in}, true)
	}
	if promises("a", "b", "c", "d") {
		t.Error("promised while it could still write as the leader of term 2")
	}
	a.state.Leading, a.state.Term, a.state.HasLeader = false, 3, true
	a.run()
	if promises("a", "b", "c") {
		t.Error("promised although d may become a candidate")
	}
	if !promises("a", "b", "c", "d") {
		t.Error("refused although the leader asks d too")
	}
}

func TestPromiseAfterRootIsLost(t *testing.T) {
	for name, tt := range map[string]struct {
		reads []error
		want  bool
	}{
		"outage": {[]error{errDisconnected}, true},
		"lost":   {[]error{&arbiter.DamagedError{}, errDisconnected}, false},
	} {
		w := newHarness(t)
		w.raftRoot()
		b := w.node("b").asFollower()
		b.run()
		for _, err := range tt.reads {
			b.Loaded(w.now, w.now, arbiter.Register{}, err)
		}
		p := Promise{Cluster: someCluster, Group: someGroup, Epoch: 3, Term: 2, Seq: 8}
		if got := b.Promise(w.now, p, true); got != tt.want {
			t.Errorf("%s: got %v, want %v", name, got, tt.want)
		}
	}
}
