package authority

import (
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases"
)

// ephemeralNode is like node, and makes the cluster in the root register ephemeral.
func (w *harness) ephemeralNode(name string) *node {
	w.put(func(r *Root) { r.Ephemeral = true })

	n := w.node(name)
	n.cfg.Ephemeral = true

	return n
}

// A leader of another release may observe another limit.
func TestNewNodeWaitsForStoredPromiseLimit(t *testing.T) {
	for _, limit := range []time.Duration{3 * lease, 20 * lease} {
		w := newHarness(t)
		w.raftRoot()
		w.put(func(r *Root) { r.PromiseLimitMs = limit.Milliseconds() })

		n := w.ephemeralNode("new").asFollower()
		for n.run(); w.root().Mode == Raft && w.now.Sub(start) < 2*limit; n.run() {
			w.advance(time.Second)
		}

		if waited := w.now.Sub(start); waited < leases.AddDrift(limit) || waited > limit+lease {
			t.Errorf("with a limit of %v: took over after %v", limit, waited)
		}
	}
}

func TestLeaderStoresItsOwnPromiseLimit(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()
	w.put(func(r *Root) { r.PromiseLimitMs = (3 * lease).Milliseconds() })

	w.ephemeralNode("a").asLeader(2).run()

	if got, want := w.root().PromiseLimitMs, params.DefaultPromiseLimit().Milliseconds(); got != want {
		t.Errorf("got %d ms, want %d", got, want)
	}
}

// A new node may see the lower limit, although the leader never learns that it was written (S100).
func TestLowerPromiseLimitAppliesOnceItIsSent(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()

	n := w.ephemeralNode("a").asLeader(2)
	n.run()

	n.state.Candidates = []string{"a"}
	n.swap = delayResponse
	n.run()
	n.disconnected = true

	if got := w.root().PromiseLimitMs; got != lease.Milliseconds() {
		t.Fatalf("got a limit of %d ms for the only candidate, want the authority lease", got)
	}

	w.advance(lease)
	n.respond(find[RequestPromises](t, n.run()), "a", "b", "c")

	if got := n.remaining(); got != 0 {
		t.Errorf("promises have extended the window by %v", got)
	}
}

func TestLateConfirmationKeepsLowerPromiseLimit(t *testing.T) {
	w := newHarness(t)
	w.raftRoot()

	n := w.ephemeralNode("a").asLeader(2)
	n.swap = delayResponse
	n.run()
	first := w.reg

	// A read overtakes the first write, whose response is then lost. So is that of the second.
	n.Loaded(w.now, w.now, first, nil)
	n.Swapped(n.swaps[0], w.now, &arbiter.UnknownError{Err: errDisconnected})

	n.disconnected = true
	n.swap = loseResponse
	n.state.Candidates = []string{"a"}
	w.advance(time.Second)
	n.run()

	if got := w.root().PromiseLimitMs; got != lease.Milliseconds() {
		t.Fatalf("got a limit of %d ms for the only candidate, want the authority lease", got)
	}

	// A slow read confirms the first write.
	n.Loaded(start, w.now, first, nil)
	w.advance(lease)
	n.respond(find[RequestPromises](t, n.run()), "a", "b", "c")

	if got := n.remaining(); got != 0 {
		t.Errorf("promises have extended the window by %v", got)
	}
}
