package node

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/fallback"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/lessor"
)

// epochConfig returns the current settings of a fallback epoch, or false if it has ended.
func (a *authorityDriver) epochConfig(epoch uint32) (r fallback.EpochConfig, ok bool) {
	a.view(func(m *authority.Machine, now clock.Instant) {
		root, _, _ := m.Root()
		var present uint32
		if present, ok = m.FallbackEpoch(); present != epoch {
			ok = false
			return
		}
		r = fallback.EpochConfig{Epoch: epoch, RaftEpoch: root.RaftEpoch, GraceDone: root.GraceDone, GraceEnd: now.Add(m.GraceRemaining(now)), Ceiling: root.Ceiling()}
	})
	return r, ok
}

// serveEpoch serves leases in fallback mode until the epoch ends.
func (n *Node) serveEpoch(epoch uint32) {
	a := n.driver
	settings, ok := a.epochConfig(epoch)
	if !ok {
		return
	}
	root, _ := a.root()
	ctx, cancel := context.WithCancelCause(n.ctx)
	defer cancel(nil)
	cfg := n.lessorConfig(0, n.log.With("epoch", epoch))
	le, shards := lessor.NewFallback(cfg, a.fallbackConfig(root), settings, n.journal.recordGrant)
	defer shards.Close()
	end := n.startLessor(ctx, le)
	defer func() { cancel(nil); end() }()
	a.shards.Store(shards)
	defer a.shards.Store(nil)
	n.log.Warn("serving leases in fallback mode", "epoch", epoch, "grace", !settings.GraceDone)
	for ctx.Err() == nil {
		a.mu.Lock()
		changed := a.changed
		a.mu.Unlock()
		next, ok := a.epochConfig(epoch)
		if !ok {
			cancel(errEpochEnded(n.cfg.Name, epoch))
			return
		}
		if next.GraceDone && !settings.GraceDone {
			n.log.Info("grace period ended; granting new leases", "epoch", epoch)
			shards.Serve(next)
			le.EndGrace()
			settings = next
		}
		select {
		case <-changed:
		case e := <-shards.Superseded():
			n.log.Info("found a shard from a newer epoch", "epoch", e)
			a.reread()
		case <-ctx.Done():
		}
	}
}

func errEpochEnded(node string, epoch uint32) error {
	return &leases.UnavailableError{Reason: fmt.Sprintf("%s is no longer serving epoch %d: authority has moved", node, epoch)}
}

// serveFallback serves leases during each fallback epoch. It runs on every node.
func (n *Node) serveFallback() {
	a := n.driver
	for n.ctx.Err() == nil {
		var epoch uint32
		err := a.waitUntil(n.ctx, func(m *authority.Machine, _ clock.Instant) (ok bool) {
			epoch, ok = m.FallbackEpoch()
			return ok
		})
		if err == nil {
			n.serveEpoch(epoch)
		}
	}
}
