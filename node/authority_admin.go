package node

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/directory"
)

// authorityAdmin changes the mode, the epoch or the arbiter at an operator's request.
type authorityAdmin struct {
	*env
	dir      *directory.Directory
	local    *localMember
	driver   *authorityDriver
	prober   *prober
	lessors  *lessorManager
	reporter *reporter

	raising chan struct{} // semaphore that serializes RaiseEpoch calls
}

// AuthorityChange is the result of Handover, Takeover or Adopt.
type AuthorityChange struct {
	Epoch uint32        // the new epoch
	Took  time.Duration // for Handover, how long at least one member could not grant leases
}

// Handover implements Node.Handover.
func (ad *authorityAdmin) Handover(ctx context.Context, to string) (AuthorityChange, error) {
	a := ad.driver
	if !ad.driver.inUse() {
		return AuthorityChange{}, errNoArbiter()
	}

	ctx, stop := await.CallContext(ctx, ad.ctx, ad.cfg.Name)
	defer stop()
	fresh := a.load() // another node may have just moved authority
	before, known := a.root()
	if !fresh && known && string(before.Mode) == to { // no write would reveal that the cache is stale
		return AuthorityChange{}, a.unreachableError()
	}
	if string(before.Mode) == to { // nothing will pause
		return ad.handover(ctx, before, to)
	}

	measuring, cancel := context.WithCancel(ctx)
	defer cancel()
	pause := make(chan time.Duration, 1)
	go func() { pause <- ad.measurePause(measuring, before) }()
	change, err := ad.handover(ctx, before, to)
	if err != nil {
		cancel()
		<-pause
		return change, err
	}
	defer time.AfterFunc(a.durations().OutageTimeout, cancel).Stop() // a member may never follow
	change.Took = <-pause
	return change, nil
}

// handover changes the mode. before is the current root register.
func (ad *authorityAdmin) handover(ctx context.Context, before authority.Root, to string) (AuthorityChange, error) {
	a := ad.driver
	switch to {
	case string(authority.Fallback):
		if before.Mode == authority.Fallback {
			return ad.pin(ctx)
		}
		if err := ad.checkHandover(ctx, before); err != nil {
			return AuthorityChange{}, err
		}
		if err := ad.switchToFallback(ctx); err != nil {
			return AuthorityChange{}, err
		}
	case string(authority.Raft):
		var blocked error
		wait := a.durations().PartitionWait // allows for a member that has just died or reconnected
		if deadline, ok := ctx.Deadline(); ok {
			wait = min(wait, time.Until(deadline)/2) // report a partition before the caller times out
		}
		giveUp := ad.clock.Now().Add(wait)
		a.update(func(m *authority.Machine, _ clock.Instant) { m.RequestFailback() })
		err := a.waitUntil(ctx, func(m *authority.Machine, now clock.Instant) bool {
			root, _, _ := m.Root()
			if root.Mode == authority.Fallback && m.Unpin() {
				a.notify()
			}
			if names := m.BlockingRebootstrap(); len(names) > 0 && giveUp.Before(now) {
				blocked = errs.Errorf(leases.ErrUnavailable,
					"cannot fail back while %s running but unreachable; "+
						"repair the network partition, or use --force to continue without them", isAre(names))
			}
			if cause := m.FailbackWait(); cause != "" {
				blocked = errs.Errorf(leases.ErrExhausted, "the cluster stays in fallback mode for now: %s", cause)
				blocked = errs.Advise(blocked, root.Failback.NextStep)
			}
			return root.Mode == authority.Raft || blocked != nil
		})
		if blocked != nil {
			return AuthorityChange{}, blocked
		}
		if err != nil {
			return AuthorityChange{}, await.Unknown(ctx)
		}
	default:
		return AuthorityChange{}, &leases.InvalidError{Field: "to", Value: truncate(to), Want: "fallback or raft"}
	}

	root, _ := a.root()
	return AuthorityChange{Epoch: root.Epoch}, nil
}

// switchToFallback performs a planned handover. This node must be the leader.
func (ad *authorityAdmin) switchToFallback(ctx context.Context) error {
	result := make(chan error, 1)
	ad.driver.update(func(m *authority.Machine, now clock.Instant) {
		m.Handover(now, func(err error) { result <- err })
	})

	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return await.Unknown(ctx)
	}
}

// pin prevents the automatic failback of a cluster that is in fallback mode.
func (ad *authorityAdmin) pin(ctx context.Context) (AuthorityChange, error) {
	ad.driver.update(func(m *authority.Machine, _ clock.Instant) { m.Pin() })
	var root authority.Root
	var grace time.Duration
	err := ad.driver.waitUntil(ctx, func(m *authority.Machine, now clock.Instant) bool {
		root, _, _ = m.Root()
		grace = m.GraceRemaining(now)
		return !m.Pinning()
	})

	switch {
	case err != nil:
		return AuthorityChange{}, await.Unknown(ctx)
	case !root.Pinned:
		return AuthorityChange{}, &leases.UnavailableError{Reason: "authority changed during the request"}
	case grace > 0:
		return AuthorityChange{}, fmt.Errorf("the cluster is now pinned in fallback mode; %w",
			&leases.GraceError{Epoch: root.Epoch, Remaining: grace})
	}
	return AuthorityChange{Epoch: root.Epoch}, nil
}

// Takeover implements Node.Takeover.
func (ad *authorityAdmin) Takeover(ctx context.Context) (AuthorityChange, error) {
	a := ad.driver
	if !ad.driver.inUse() {
		return AuthorityChange{}, errNoArbiter()
	}

	ctx, stop := await.CallContext(ctx, ad.ctx, ad.cfg.Name)
	defer stop()
	if !a.load() {
		return AuthorityChange{}, a.unreachableError()
	}

	began := ad.clock.Now()
	root, known := a.root()
	switch {
	case !known:
		return AuthorityChange{}, &leases.UnavailableError{Reason: "cannot read the root register"}
	case root.Mode == authority.Fallback:
		return AuthorityChange{}, &leases.UnavailableError{
			Reason: fmt.Sprintf("the cluster is already in fallback mode (epoch %d)", root.Epoch),
		}
	}
	if ctx.Err() != nil { // the operator's check of the candidates may be out of date
		return AuthorityChange{}, &leases.UnavailableError{Reason: "the request ended before the takeover started"}
	}

	var from, version arbiter.Version
	a.update(func(m *authority.Machine, now clock.Instant) {
		from = m.Version()
		m.Force(now, true)
	})
	defer a.update(func(m *authority.Machine, now clock.Instant) { m.Force(now, false) })
	before := root.Epoch
	err := a.waitUntil(ctx, func(m *authority.Machine, _ clock.Instant) bool {
		root, version, _ = m.Root()
		return root.Epoch > before || !m.Forcing()
	})

	switch {
	case err != nil:
		return AuthorityChange{}, await.Unknown(ctx)
	case root.Epoch == before && version == from:
		return AuthorityChange{}, errs.Errorf(leases.ErrUnknownOutcome,
			"%v: cannot update the root register in time; "+
				"check that the takeover candidates are still down, then try again", leases.ErrUnknownOutcome)
	case root.Epoch == before:
		return AuthorityChange{}, &leases.UnavailableError{
			Reason: "the root register changed during the request: a takeover candidate is still running",
		}
	case root.Mode != authority.Fallback:
		return AuthorityChange{}, &leases.UnavailableError{
			Reason: fmt.Sprintf("authority changed during the request: %s, epoch %d", root.Mode, root.Epoch),
		}
	}
	return AuthorityChange{Epoch: root.Epoch, Took: ad.clock.Now().Sub(began)}, nil
}

// checkHandover fails if a shard is lost, or the arbiter is too slow for the current leases.
func (ad *authorityAdmin) checkHandover(ctx context.Context, root authority.Root) error {
	if root.Mode != authority.Raft || ad.driver.term.Load() == nil {
		return nil // the handover fails anyway
	}

	var held []*leases.Lease
	ad.fsm.View(func(t *table.Table) { held = slices.Collect(t.All()) })
	cfg := ad.driver.fallbackConfig(root)
	cfg.Timeout = ad.driver.durations().RequestTimeout // the probe must not delay the writes that keep the window open
	cfg.Key = scratchKey
	if err := fallback.CheckCapacity(ctx, cfg, len(root.Members), held); err != nil {
		return err
	}
	if err := fallback.VerifyAll(ctx, ad.driver.fallbackConfig(root), scratchKey, root.Epoch,
		timing.VerifyLimit); err != nil {
		return errs.Errorf(leases.ErrExhausted, "cannot switch to fallback mode: %v", err) // clients do not retry it
	}
	return nil
}

// ForceFailback implements Node.ForceFailback.
func (ad *authorityAdmin) ForceFailback(ctx context.Context) (AuthorityChange, error) {
	if !ad.driver.inUse() {
		return AuthorityChange{}, errNoArbiter()
	}
	if !ad.driver.load() { // do not discard the log because of a stale mode
		return AuthorityChange{}, ad.driver.unreachableError()
	}
	var cancel func()
	ad.driver.update(func(m *authority.Machine, _ clock.Instant) { cancel = m.ForceRebootstrap() })
	defer ad.driver.update(func(*authority.Machine, clock.Instant) { cancel() })
	return ad.Handover(ctx, string(authority.Raft))
}

// pausePoll is the interval at which measurePause polls the members.
const pausePoll = 25 * time.Millisecond

// measurePause returns the time from when all members last accepted acquires in the old epoch until
// they all do so again, or until ctx ends. No single member knows this, because each one learns of
// a change only when it reads the root register. Members that do not respond, cannot reach the
// arbiter or are outside the Raft group are left out.
func (ad *authorityAdmin) measurePause(ctx context.Context, before authority.Root) time.Duration {
	began := ad.clock.Now()
	from := before.Epoch
	if before.Mode == authority.Importing { // the pause has begun, and ends in this epoch
		from--
	}

	for {
		sent := ad.clock.Now()
		members := ad.reporter.status().Members
		epochs := slices.Repeat([]uint32{ad.lessors.acceptingEpoch()}, len(members)+1)
		var polls sync.WaitGroup
		for i, m := range members {
			if m.Name != ad.cfg.Name && m.Reachable && !m.Excluded {
				polls.Go(func() {
					if resp, err := ad.prober.hello(m.Address); err == nil && resp.GetReachesArbiter() {
						epochs[i] = resp.GetAcceptingEpoch()
					}
				})
			}
		}
		polls.Wait()
		if slices.Min(epochs) == from && slices.Max(epochs) == from {
			began = sent
		}
		// A member that is still in the old epoch delays no one: it redirects to the old leader, or
		// rereads the root register when a request finds a sealed shard.
		if slices.Min(epochs) > 0 && slices.Max(epochs) > from ||
			clock.Wait(ctx, ad.clock, sent.Add(pausePoll)) != nil {
			return ad.clock.Now().Sub(began)
		}
	}
}
