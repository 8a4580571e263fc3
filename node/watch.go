package node

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/leases"
)

// isolatedAfter is how many election timeouts a member serves watches without a leader. Elections
// take less time, and ending a watch is better than letting it silently miss changes.
const isolatedAfter = 8

// leaderPolls is the number of checks for a leader per election timeout.
const leaderPolls = 4

// Watch implements leases.Reader. Every member serves watches of replicated leases from its own
// recent history. On an isolated member the watch ends with leases.ErrNoQuorum. A watch of a domain
// is forwarded to its delegate.
func (n *Node) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	_, err := forward(n, func(b leases.Backend) (struct{}, error) {
		return struct{}{}, b.Watch(ctx, prefix, from, func(b leases.Batch) error {
			from = b.At // a redirect can follow the first batch
			return on(b)
		})
	})
	return err
}

// Watch implements leases.Reader.
func (l localBackend) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	if err := leases.ValidatePart("prefix", prefix); err != nil {
		return err
	}
	n, watch := l.node, l.node.watchTable
	if leases.DomainOf(prefix) != "" {
		watch = n.domains.Watch
	}
	n.metrics.watchers.Inc()
	defer n.metrics.watchers.Dec()
	err := watch(ctx, prefix, from, on)
	n.metrics.countDroppedWatch(err)
	return err
}

func (n *Node) watchTable(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	watchCtx := n.watchContext()
	switch {
	case watchCtx != nil:
	case n.raftGroup() == nil:
		return n.notServing()
	default:
		return fmt.Errorf("%w: %s has no leader", leases.ErrNoQuorum, n.cfg.Name)
	}
	at, err := n.fsm.WatchStart(from)
	if err != nil {
		return err
	}
	if at == (leases.Position{}) { // resuming from zero would mean "from now" and skip changes
		return &leases.UnavailableError{Reason: n.cfg.Name + " has not caught up with its cluster yet"}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(watchCtx, func() { cancel(context.Cause(watchCtx)) })()
	return n.fsm.Watch(ctx, prefix, at, on)
}

// watchContext returns a context that ends when the node stops or becomes isolated. It returns nil
// if the node is isolated or has no cluster.
func (n *Node) watchContext() context.Context {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.watchCtx
}

// monitorLeader ends all watches when the node has had no leader for too long. It also ends
// calls that were forwarded to a hung member.
func (n *Node) monitorLeader(g *group) {
	var cancel context.CancelCauseFunc
	var silent []string
	for misses := 0; g.Context().Err() == nil; n.pause(n.cfg.ElectionTimeout / leaderPolls) {
		_, leader := g.Raft.LeaderWithID()
		silent = n.disconnectSilent(n.addressOf(string(leader)), silent)
		switch {
		case leader == "":
			misses++
		case cancel == nil:
			cancel = n.enableWatches()
			fallthrough
		default:
			misses = 0
		}
		if misses == isolatedAfter*leaderPolls && cancel != nil {
			n.disableWatches()
			cancel(fmt.Errorf("%w: %s has had no leader for %v", leases.ErrNoQuorum, n.cfg.Name, isolatedAfter*n.cfg.ElectionTimeout))
			cancel = nil
		}
	}
	n.disableWatches()
	if cancel != nil {
		cancel(n.notServing())
	}
}

func (n *Node) enableWatches() context.CancelCauseFunc {
	ctx, cancel := context.WithCancelCause(context.Background())
	n.mu.Lock()
	defer n.mu.Unlock()
	n.watchCtx = ctx
	return cancel
}

func (n *Node) disableWatches() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.watchCtx = nil
}
