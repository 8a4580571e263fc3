package node

import (
	"context"
	"fmt"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/lessor"
)

// serveEpoch serves leases in fallback mode until the epoch ends.
func (mgr *lessorManager) serveEpoch(epoch uint32) {
	a := mgr.driver
	settings, ok := a.epochConfig(epoch)
	if !ok {
		return
	}

	root, _ := a.root()
	ctx, cancel := context.WithCancelCause(mgr.ctx)
	defer cancel(nil)
	cfg := mgr.lessorConfig(0, mgr.log.With("epoch", epoch))
	le, shards := lessor.NewFallback(cfg, a.fallbackConfig(root), settings, mgr.journal.recordGrant)
	defer shards.Close()
	end := mgr.startLessor(ctx, le)
	defer func() { cancel(nil); end() }()
	a.shards.Store(shards)
	defer a.shards.Store(nil)
	mgr.log.Warn("serving leases in fallback mode", "epoch", epoch, "grace", !settings.GraceDone)
	for ctx.Err() == nil {
		a.mu.Lock()
		changed := a.changed
		a.mu.Unlock()
		next, ok := a.epochConfig(epoch)
		if !ok {
			cancel(errEpochEnded(mgr.cfg.Name, epoch))
			return
		}
		if next.GraceDone && !settings.GraceDone {
			mgr.log.Info("grace period ended; granting new leases", "epoch", epoch)
			shards.Serve(next)
			le.EndGrace()
			settings = next
		}
		select {
		case <-changed:
		case e := <-shards.Superseded():
			mgr.log.Info("found a shard from a newer epoch", "epoch", e)
			a.reread()
		case <-ctx.Done():
		}
	}
}

func errEpochEnded(node string, epoch uint32) error {
	return &leases.UnavailableError{
		Reason: fmt.Sprintf("%s is no longer serving epoch %d: authority has moved", node, epoch),
	}
}

// serveFallback serves leases during each fallback epoch. It runs on every node.
func (mgr *lessorManager) serveFallback() {
	a := mgr.driver
	for mgr.ctx.Err() == nil {
		var epoch uint32
		err := a.waitUntil(mgr.ctx, func(m *authority.Machine, _ clock.Instant) (ok bool) {
			epoch, ok = m.FallbackEpoch()
			return ok
		})
		if err == nil {
			mgr.serveEpoch(epoch)
		}
	}
}

// serveWindows serves leases in a term whenever its window is open, until the term ends.
func (mgr *lessorManager) serveWindows(ctx context.Context, g *group, term uint64, internal *fsm.Proposer) {
	a := mgr.driver
	r := &leaderTerm{ctx: ctx, group: g, term: term, proposer: internal}
	defer a.beginTerm(r)()
	for ctx.Err() == nil {
		if root, _ := a.root(); root.Mode != authority.Fallback { // in fallback mode the node is already serving
			mgr.setState("leading, not serving: waiting for an authority window")
		}
		var opened clock.Instant
		err := a.waitUntil(ctx, func(m *authority.Machine, now clock.Instant) bool {
			opened = m.Opened(term)
			remaining, _ := m.Window(now, term)
			return remaining > 0
		})
		if err != nil {
			continue
		}
		// Ops from the previous lessor of this term must be applied before the next one starts.
		if err := g.Barrier(ctx); err != nil {
			mgr.log.Warn("barrier failed", "term", term, "err", err)
			mgr.pause(mgr.cfg.ElectionTimeout / 10)
			continue
		}
		mgr.serveWindow(ctx, r, opened)
	}
}

// serveWindow serves until the given window closes or the term ends.
func (mgr *lessorManager) serveWindow(ctx context.Context, r *leaderTerm, opened clock.Instant) {
	a := mgr.driver
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	w := window{a, r, opened}
	// The table may contain grants that the previous lessor could not acknowledge (A4).
	var open bool
	if a.waitUntil(ctx, func(m *authority.Machine, now clock.Instant) bool {
		open = m.WindowSince(now, r.term, opened) > 0
		return !open || w.mayAcknowledge(m, now)
	}) != nil || !open {
		return
	}

	le := mgr.newRaftLessor(r.group, r.term, w)
	end := mgr.startLessor(ctx, le)
	r.lessor.Store(le)
	defer func() {
		r.lessor.Store(nil)
		cancel(nil)
		end()
	}()

	for ctx.Err() == nil {
		var remaining time.Duration
		var handingOver bool
		var changed <-chan struct{}
		a.view(func(m *authority.Machine, now clock.Instant) {
			remaining = m.WindowSince(now, r.term, opened)
			handingOver = m.HandingOver()
			changed = a.changed
		})
		switch {
		case handingOver: // let proposed ops finish
			remaining = a.durations().RequestTimeout
		case le.Draining() && remaining > 0: // the handover failed, and a drained lessor cannot be reused
			cancel(&leases.UnavailableError{Reason: "handover failed, so the leader is resuming service"})
			return
		case remaining <= 0:
			mgr.log.Warn("authority window closed; not granting or renewing leases", "term", r.term)
			cancel(w.CheckWindow())
			return
		}
		wait, stop := context.WithCancel(ctx)
		timer := clock.AfterFunc(mgr.clock, mgr.clock.Now().Add(remaining), stop)
		select {
		case <-wait.Done():
		case <-changed:
		}
		timer.Stop()
		stop()
	}
}
