package node

import (
	"context"
	"fmt"
	"sync"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/fallback"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// epochConfig returns the current settings of a fallback epoch, or false if it has ended.
func (a *arbitration) regime(epoch uint32) (r fallback.EpochConfig, ok bool) {
	a.with(func(m *authority.Machine, now clock.Instant) {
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
	a := n.arbitration
	regime, ok := a.regime(epoch)
	if !ok {
		return
	}
	root, _ := a.root()
	ctx, cancel := context.WithCancelCause(n.ctx)
	defer cancel(nil)
	t, registers := n.registersTenure(a.registers(root), regime)
	defer registers.Close()
	end := n.serveWhile(ctx, t)
	defer func() { cancel(nil); end() }()
	n.log.Warn("serving leases in fallback mode", "epoch", epoch, "grace", !regime.GraceDone)
	for ctx.Err() == nil {
		a.mu.Lock()
		changed := a.changed
		a.mu.Unlock()
		next, ok := a.regime(epoch)
		if !ok {
			cancel(errPassedOn(n.cfg.Name, epoch))
			return
		}
		if next.GraceDone && !regime.GraceDone {
			n.log.Info("grace period ended; granting new leases", "epoch", epoch)
			registers.Serve(next)
			t.begun()
			regime = next
		}
		select {
		case <-changed:
		case e := <-registers.Superseded():
			n.log.Info("found a shard from a newer epoch", "epoch", e)
			a.reread()
		case <-ctx.Done():
		}
	}
}

// startLessor starts and activates a lessor. Call the returned function after ctx has ended, to
// deactivate the lessor and wait for its goroutines.
func (n *Node) serveWhile(ctx context.Context, t *tenure) (end func()) {
	var running sync.WaitGroup
	t.begin(ctx)
	t.run(ctx, &running)
	n.serveBy(ctx, t)
	return func() {
		n.serveNoMore(t)
		running.Wait()
	}
}

func errPassedOn(node string, epoch uint32) error {
	return &leases.UnavailableError{Reason: fmt.Sprintf("%s is no longer serving epoch %d: authority has moved", node, epoch)}
}
