package lessor

import (
	"container/heap"
	"context"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// idleInterval is how long the expiry loop sleeps when there are no deadlines. A new one wakes it.
const idleInterval = time.Minute

// expireLoop proposes the expiry of overdue leases until ctx ends.
func (r *ownedTable) expireLoop(ctx context.Context) {
	for ctx.Err() == nil {
		next := r.expireDue()
		wake, cancel := context.WithCancel(ctx)
		stop := clock.AfterFunc(r.lessor.cfg.Clock, next, cancel)
		select {
		case <-wake.Done():
		case <-r.deadlines.wake:
		}
		stop.Stop()
		cancel()
	}
}

// expireDue handles one batch of deadlines and returns when to run again. Batching lets renewals
// take the lock in between.
func (r *ownedTable) expireDue() (next clock.Instant) {
	r.lessor.mu.Lock()
	defer r.lessor.mu.Unlock()
	defer func() { r.deadlines.wakesAt = next }()
	now := r.lessor.cfg.Clock.Now()
	for range maxBatch {
		if len(r.deadlines.due) == 0 {
			return now.Add(idleInterval)
		}
		switch d := r.deadlines.due[0]; {
		case now.Before(d.checkAt):
			return d.checkAt
		case now.Before(d.deadline):
			d.checkAt = d.deadline
			heap.Fix(&r.deadlines.due, 0)
		default:
			heap.Pop(&r.deadlines.due)
			r.proposeExpiry(d)
		}
	}
	return now
}

// maxBatch limits the leases or requests handled per acquisition of Lessor.mu.
const maxBatch = 1000

// retryDelay is the pause before a failed expiry or queued acquire is proposed again.
const retryDelay = 100 * time.Millisecond

func (r *ownedTable) proposeExpiry(d *leaseDeadline) {
	le := r.lessor
	le.propose(table.Op{Kind: table.KindExpire, Name: d.Name, Token: d.Token}, func(result table.Result, err error) {
		switch {
		case err != nil && r.deadlines.byName[d.Name] == d: // Raft can also reject entries temporarily
			r.deadlines.schedule(d, le.cfg.Clock.Now().Add(retryDelay))
		case err == nil && result.Outcome == table.Freed: // otherwise the holder released it first
			le.cfg.Metrics.lag.Observe(le.cfg.Clock.Now().Sub(d.deadline).Seconds())
		}
	})
}

// track sets the first deadline of a lease that was granted at now (N3).
func (r *ownedTable) track(l *leases.Lease, now clock.Instant, waited bool) {
	lifetime := l.TTL
	if r.lessor.cfg.Rules.On(rules.FirstDeadline) && waited {
		lifetime = min(lifetime, leases.FirstDeadline)
	}
	r.deadlines.track(l, now.Add(leases.AddDrift(lifetime)), waited)
}

func (r *ownedTable) unconfirmed(l *leases.Lease) bool {
	w := r.deadlines.byName[l.Name]
	return r.lessor.cfg.Rules.On(rules.WaitedRepeats) && w != nil && w.waited
}

func (r *ownedTable) maxRemaining(l *leases.Lease) time.Duration {
	w := r.deadlines.byName[l.Name]
	if w == nil || w.Token != l.Token {
		return leases.AddDrift(l.TTL) // applied, but not tracked yet
	}
	return max(w.deadline.Sub(r.lessor.cfg.Clock.Now()), 0)
}
