package node

import (
	"time"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// leaseDeadline is the leader's in-memory state for one lease.
type watched struct {
	token    tokens.Token
	deadline clock.Instant
	// waited is set from a queued grant until its first renewal. The first deadline may be shorter
	// than the TTL, so every response must carry this flag.
	waited bool
	// expiring is set once the expiry is proposed. Renewals then fail.
	expiring bool
}

// watch notes the deadline of a lease. It is called with mu held.
func (r *raftReplicator) watch(l *leases.Lease, deadline clock.Instant, waited bool) {
	r.leases[l.Name] = &watched{token: l.Token, deadline: deadline, waited: waited}
	r.expiry.add(l.Name, l.Token, deadline)
	r.shrink()
}

func (r *raftReplicator) forget(h leases.Ref) {
	if w := r.leases[h.Name]; w != nil && w.token == h.Token {
		delete(r.leases, h.Name)
	}
}

// granted sets the first deadline of a new lease (N3).
func (r *raftReplicator) granted(l *leases.Lease, waited bool) {
	life := l.TTL
	if waited && r.tenure.rules.On(rules.FirstDeadline) {
		life = min(life, leases.FirstDeadline)
	}
	r.watch(l, r.tenure.clock.Now().Add(leases.AddDrift(life)), waited)
	r.bump()
}

func (r *raftReplicator) unconfirmed(l *leases.Lease) bool {
	w := r.leases[l.Name]
	return w != nil && w.waited && r.tenure.rules.On(rules.WaitedRepeats)
}

func (r *raftReplicator) atMost(l *leases.Lease) time.Duration {
	w := r.leases[l.Name]
	if w == nil || w.token != l.Token {
		return leases.AddDrift(l.TTL) // applied, but not tracked yet
	}
	return max(w.deadline.Sub(r.tenure.clock.Now()), 0)
}
