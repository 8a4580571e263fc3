package node

import (
	"context"
	"errors"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/directory"
)

// releaseReserve is what leaving keeps of the time of Close, to release the node's resources.
const releaseReserve = time.Second

// leaver takes an ephemeral member out of its cluster (E5). The member keeps voting until then, so any number of
// members can stop together.
type leaver struct {
	*env
	dir        *directory.Directory
	local      *localMember
	driver     *authorityDriver
	prober     *prober
	reconciler *reconciler
	authority  *authorityAdmin
}

// announce tells the other members at once that this one is stopping.
func (l *leaver) announce() {
	for _, peer := range l.dir.Reachable() {
		l.loops.Go(func() { _, _ = l.prober.hello(peer.Address) }) // the periodic probes repeat it
	}
}

// stepDown passes the leadership to a member that stays, if there is one. Unlike leave, it never hands over to
// fallback mode, so the last member serves through Raft while it drains.
func (l *leaver) stepDown(ctx context.Context, g *group) {
	for {
		root, _ := l.driver.root()
		if root.Mode != authority.Raft {
			return
		}

		err := l.reconciler.transferLeadership(ctx, g, root)
		if err == nil || errors.Is(err, errLastMember) {
			return
		}

		retryAt := l.clock.Now().Add(l.cfg.ElectionTimeout / membershipPolls)
		if !errors.Is(err, errNoSuccessor) || clock.Wait(ctx, l.clock, retryAt) != nil {
			l.log.Warn("failed to transfer leadership", "err", err)
			return
		}
	}
}

// leave returns when the member has left, or cannot. The others then treat its stop as a crash.
func (l *leaver) leave(ctx context.Context) {
	timeout := l.driver.durations().RemovalTimeout + l.driver.durations().ElectionWait
	if deadline, ok := ctx.Deadline(); ok {
		left := time.Until(deadline)
		timeout = min(timeout, left-min(releaseReserve, left/2))
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	l.leaving.Store(true)
	l.driver.update(func(m *authority.Machine, _ clock.Instant) { m.Leave() })

	for {
		err := l.try(ctx)
		if err == nil {
			l.log.Info("left the cluster")
			return
		}

		retryAt := l.clock.Now().Add(l.cfg.ElectionTimeout / membershipPolls)
		if l.ctx.Err() != nil || clock.Wait(ctx, l.clock, retryAt) != nil {
			l.log.Warn("failed to leave the cluster; the other members will remove this one", "err", err)
			return
		}
	}
}

var (
	errNotRemoved = errors.New("the removal has not been recorded")
	errNoLeader   = errors.New("there is no leader")
)

// try takes the next step. It returns nil once the member has left, and otherwise the reason why it has not.
func (l *leaver) try(ctx context.Context) error {
	var left bool
	l.driver.view(func(m *authority.Machine, now clock.Instant) { left = m.LeftInFallback(now) })

	root, _ := l.driver.root()
	neverJoined := !root.Lists(l.cfg.Name) && root.Owner.Node != l.cfg.Name && !l.local.joined()
	if left || neverJoined {
		return nil
	}

	if root.Mode != authority.Raft {
		return errNotRemoved
	}

	if g := l.local.leadingGroup(); g != nil {
		if err := l.stopLeading(ctx, g, root); err != nil {
			return err
		}
		return errNotRemoved
	}

	return l.askLeader(root)
}

// askLeader tells the leader that this member is leaving, and returns nil if it has been removed.
func (l *leaver) askLeader(root authority.Root) error {
	owner, listed := root.Member(root.Owner.Node)
	if !listed || owner.Name == l.cfg.Name {
		l.driver.reread()
		return errNoLeader
	}

	resp, err := l.prober.hello(owner.Address)
	if err != nil {
		return err
	}
	if !resp.GetNotMember() {
		return errNotRemoved
	}

	// A member of an earlier group is listed without being in the configuration.
	if root.Lists(l.cfg.Name) {
		l.driver.reread()
		return errNotRemoved
	}

	return nil
}

// stopLeading passes the leadership to a member that stays. If there is none, it moves the leases to the arbiter,
// where any later member can serve them at once.
func (l *leaver) stopLeading(ctx context.Context, g *group, root authority.Root) error {
	err := l.reconciler.transferLeadership(ctx, g, root)
	if errors.Is(err, errLastMember) {
		return l.authority.switchToFallback(ctx)
	}

	return err
}
