package node

import (
	"context"
	"fmt"
	"sync"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/directory"
)

// watchMonitor serves watches of the lease table, and ends them when the node is isolated.
type watchMonitor struct {
	*env
	dir     *directory.Directory
	local   *localMember
	lessors *lessorManager

	mu       sync.Mutex      // guards watchCtx
	watchCtx context.Context // canceled and set to nil when the node is isolated
}

// isolatedAfter is how many election timeouts a member serves watches without a leader. Elections
// take less time, and ending a watch is better than letting it silently miss changes.
const isolatedAfter = 8

// leaderPolls is the number of checks for a leader per election timeout.
const leaderPolls = 4

func (w *watchMonitor) watchTable(
	ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error,
) error {
	watchCtx := w.context()
	switch {
	case watchCtx != nil:
	case w.local.raftGroup() == nil:
		return w.lessors.notServing()
	default:
		return fmt.Errorf("%w: %s has no leader", leases.ErrNoQuorum, w.cfg.Name)
	}

	at, err := w.fsm.WatchStart(from)
	if err != nil {
		return err
	}
	if at == (leases.Position{}) { // resuming from zero would mean "from now" and skip changes
		return &leases.UnavailableError{Reason: w.cfg.Name + " has not caught up with its cluster yet"}
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(watchCtx, func() { cancel(context.Cause(watchCtx)) })()
	return w.fsm.Watch(ctx, prefix, at, on)
}

// context returns a context that ends when the node stops or becomes isolated. It returns nil
// if the node is isolated or has no cluster.
func (w *watchMonitor) context() context.Context {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.watchCtx
}

// monitorLeader ends all watches when the node has had no leader for too long. It also ends
// calls that were forwarded to a hung member.
func (w *watchMonitor) monitorLeader(g *group) {
	var cancel context.CancelCauseFunc
	var silent []string
	for misses := 0; g.Context().Err() == nil; w.pause(w.cfg.ElectionTimeout / leaderPolls) {
		_, leader := g.Raft.LeaderWithID()
		silent = w.dir.DisconnectSilent(w.local.addressOf(string(leader)), silent)
		switch {
		case leader == "":
			misses++
		case cancel == nil:
			cancel = w.enableWatches()
			fallthrough
		default:
			misses = 0
		}
		if misses == isolatedAfter*leaderPolls && cancel != nil {
			w.disableWatches()
			cancel(fmt.Errorf("%w: %s has had no leader for %v",
				leases.ErrNoQuorum, w.cfg.Name, isolatedAfter*w.cfg.ElectionTimeout))
			cancel = nil
		}
	}

	w.disableWatches()
	if cancel != nil {
		cancel(w.lessors.notServing())
	}
}

func (w *watchMonitor) enableWatches() context.CancelCauseFunc {
	ctx, cancel := context.WithCancelCause(context.Background())
	w.mu.Lock()
	defer w.mu.Unlock()
	w.watchCtx = ctx
	return cancel
}

func (w *watchMonitor) disableWatches() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.watchCtx = nil
}
