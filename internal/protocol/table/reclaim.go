package table

import (
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

// renew changes the lease's stamp, which restarts its TTL on every node that watches the shard.
// Broken leases cannot be renewed (W7).
func (t *Table) renew(op *Op) Result {
	l, ok := t.Get(op.Name)
	switch {
	case !ok || l.Session != op.Session || l.Token != op.Token:
		return t.absent(op)
	case l.Broken:
		return broken(l)
	}
	return Result{Outcome: Renewed, Lease: t.touch(l)}
}

// reclaim restores a lease from an earlier epoch with its token. It clears the attempt ID, so that
// no acquire retry can match. Reclaims are exempt from the shard's size limit (W9).
func (t *Table) reclaim(op *Op) Result {
	switch {
	case !isText(op.Name, op.Owner):
		return Result{Outcome: Ignored}
	case t.shard.closed:
		return Result{Outcome: Closed}
	// only the shard itself issues this epoch's tokens
	case t.rules.On(rules.ReclaimEarlier) && op.Token.Epoch() >= t.epoch:
		return Result{Outcome: Absent, End: leases.EndRecord{Name: op.Name, Token: op.Token}}
	}

	l, ok := t.Get(op.Name)
	switch {
	case ok && l.Token == op.Token && l.Session == op.Session:
		if l.Broken {
			return broken(l)
		}
		return Result{Outcome: Reclaimed, Lease: t.touch(l)}
	case t.rules.On(rules.ReclaimHigher) && ok && l.Token >= op.Token:
		return Result{Outcome: Rejected, Lease: l}
	}

	l = leaseOf(op, op.Session)
	l.Attempt, l.Token, l.Stamp = leases.ID{}, op.Token, t.stamp(nil)
	t.held.put(l)
	if e, ok := t.ended.last(l.Name); ok && t.contradicts(e) { // the reclaim arrived after a release
		t.ended.drop(t.contradicts)
	}
	return Result{Outcome: Reclaimed, Lease: l}
}

// touch restamps a copy, because leases are immutable.
func (t *Table) touch(l *leases.Lease) *leases.Lease {
	touched := *l
	touched.Stamp = t.stamp(l)
	t.held.replace(&touched)
	return &touched
}

func broken(l *leases.Lease) Result {
	return Result{Outcome: Absent, End: leases.EndRecord{Name: l.Name, Token: l.Token, Reason: leases.ReasonBroken}}
}
