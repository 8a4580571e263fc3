package node

import (
	"context"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/leases/clock"
)

func (a *authorityDriver) heartbeatKey(member string) string {
	root, _ := a.root()
	return authority.HeartbeatKey(a.node.cfg.ArbiterName, root.Cluster, member)
}

func (a *authorityDriver) writeHeartbeat(action authority.WriteHeartbeat) {
	ctx, cancel := a.callContext()
	defer cancel()
	sent := a.node.clock.Now()
	err := a.store.CompareAndSwap(ctx, a.heartbeatKey(a.node.cfg.Name), action.From, action.Write)
	a.node.metrics.observeArbiterCall("swap", sent, err)
	a.update(func(m *authority.Machine, now clock.Instant) { m.HeartbeatWritten(now, action, err) })
}

func (a *authorityDriver) loadHeartbeat(action authority.LoadHeartbeat) {
	ctx, cancel := a.callContext()
	defer cancel()
	sent := a.node.clock.Now()
	reg, err := a.store.Load(ctx, a.heartbeatKey(action.Member))
	a.node.metrics.observeArbiterCall("load", sent, err)
	a.update(func(m *authority.Machine, now clock.Instant) { m.HeartbeatLoaded(now, action, reg.Version, err) })
}

// ForceFailback is like a Handover to "raft". If there is no leader, this node forms a new Raft
// group without waiting for unreachable members. Those stop serving until they can join it.
func (n *Node) ForceFailback(ctx context.Context) (AuthorityChange, error) {
	if !n.usesArbiter() {
		return AuthorityChange{}, errNoArbiter()
	}
	if !n.driver.load() { // do not discard the log because of a stale mode
		return AuthorityChange{}, n.driver.unreachableError()
	}
	var cancel func()
	n.driver.update(func(m *authority.Machine, _ clock.Instant) { cancel = m.ForceRebootstrap() })
	defer n.driver.update(func(*authority.Machine, clock.Instant) { cancel() })
	return n.Handover(ctx, string(authority.Raft))
}
