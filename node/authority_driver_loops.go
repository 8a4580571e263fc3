package node

import (
	"errors"
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/state/runstore"
)

// scanShards reads one shard after another, so that status reports a lost one before a takeover
// needs it. Only the owner does so.
func (a *authorityDriver) scanShards() {
	for next := rand.Uint32(); a.ctx.Err() == nil; a.pause(a.durations().BackgroundInterval) {
		root, known := a.root()
		if !known || root.Owner.Node != a.cfg.Name || a.err() != nil || a.store.Err() != nil {
			continue
		}
		next++
		ctx, cancel := a.callContext()
		_, err := a.store.Load(ctx, authority.ShardKey(next%root.Params.Shards.Count))
		cancel()
		if errors.Is(err, arbiter.ErrDamaged) {
			a.log.Error("a shard is lost; a takeover would end its leases", "err", err)
		}
	}
}

// enable starts the authority protocol and reports whether this call started it.
func (a *authorityDriver) enable() bool {
	a.mu.Lock()
	wasActive := a.active.Swap(true)
	if !wasActive {
		a.machine = a.newMachine() // picks up the current cluster ID
	}

	a.mu.Unlock()
	if wasActive {
		return false
	}

	a.loops.Go(a.run)
	a.loops.Go(a.scanShards)
	a.loops.Go(a.probeWrites)
	a.loops.Go(a.watchPause)
	for _, loop := range a.otherLoops {
		a.loops.Go(loop)
	}
	return true
}

// enableAndRestart enables the arbiter. A current leader restarts serving under authority windows.
func (a *authorityDriver) enableAndRestart() {
	if !a.enable() {
		return
	}
	if g := a.local.raftGroup(); g != nil {
		g.restartServing()
	}
}

// awaitAdoption enables the arbiter once the log records its adoption. Until then it probes the
// arbiter, because adoption requires every voter to reach it (N9).
func (a *authorityDriver) awaitAdoption() {
	for warned := false; a.ctx.Err() == nil && !a.inUse(); {
		if _, ok := a.local.adopted(); ok {
			a.enableAndRestart()
			return
		}
		a.probe()
		if a.local.raftGroup() != nil && !warned {
			warned = true
			a.log.Warn(
				"ignoring the configured arbiter because the cluster has not adopted it; run coordd arbiter adopt",
			)
		}
		a.pause(a.cfg.ElectionTimeout)
	}
}

// discoverCluster enables the arbiter and returns true if a cluster has claimed it.
func (a *authorityDriver) discoverCluster() (bool, error) {
	ctx, cancel := a.callContext()
	defer cancel()
	root, err := registers.LoadRoot(ctx, a.store)
	if err != nil {
		a.setState("waiting for the arbiter to check for an existing cluster: " + err.Error())
		return false, err
	}
	if root.Claimed() {
		a.enable()
	}
	return root.Claimed(), nil
}

// probe makes a conditional write to this node's scratch register.
func (a *authorityDriver) probe() {
	ctx, cancel := a.callContext()
	defer cancel()
	root, _ := a.root()
	key := "scratch/" + root.RegisterName(a.cfg.Name)
	reg, err := a.store.Load(ctx, key)
	if err == nil {
		ctx, cancel := a.callContext() // or an arbiter that needs over half of the limit would count as failing
		defer cancel()
		err = a.store.CompareAndSwap(ctx, key, reg.Version,
			arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte(`{"scratch":true}`), By: a.cfg.Name})
	}
	if err == nil {
		a.probed.Store(int64(a.clock.Now()))
	}
}

// idleProbeInterval is how often a follower tests that it could write to the arbiter in a takeover.
const idleProbeInterval = time.Minute

// probeWrites keeps a.writes and the health of the stores current while the node has nothing else to write.
// Only a write shows that a store has recovered from a failed write.
func (a *authorityDriver) probeWrites() {
	for warned := false; a.ctx.Err() == nil; a.pause(a.durations().CheckInterval) {
		if err := a.writes.Err(); err != nil && !warned && !a.unreachable.Load() {
			warned = true
			a.log.Warn("cannot write to the arbiter; one more failure may interrupt service", "err", err)
		} else if err == nil && warned {
			warned = false
			a.log.Info("can write to the arbiter again")
		}
		root, known := a.root()
		interval := idleProbeInterval
		if failed, _ := failedStores(a.cfg.Arbiter); len(failed) > 0 || root.Mode == authority.Fallback {
			interval = a.durations().BackgroundInterval
		}
		if known && a.err() == nil && !a.unreachable.Load() && !a.writes.Succeeded(interval) {
			a.probe()
		}
	}
}

// watchPause keeps a.runsPaused and a.resumed current. It reads the arbiter only during a pause.
func (a *authorityDriver) watchPause() {
	for ; a.ctx.Err() == nil; a.pause(a.durations().CheckInterval) {
		if root, _ := a.root(); root.RunsLost != a.resumed.Load() {
			ctx, cancel := a.callContext()
			paused, err := runstore.Paused(ctx, a.cfg.Arbiter, root.RunsLost)
			cancel()
			if err == nil {
				a.runsPaused.Store(paused)
				if !paused {
					a.resumed.Store(root.RunsLost)
				}
			}
		}
	}
}
