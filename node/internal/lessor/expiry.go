package lessor

import (
	"container/heap"
	"context"
	"time"

	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
)

// idleInterval is how long the expiry loop sleeps when there are no deadlines. A new one wakes it.
const idleInterval = time.Minute

// expireLoop proposes the expiry of overdue leases until ctx ends.
func (r *raftReplicator) expireLoop(ctx context.Context) {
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
func (r *raftReplicator) expireDue() clock.Instant {
	r.lessor.mu.Lock()
	defer r.lessor.mu.Unlock()
	now := r.lessor.cfg.Clock.Now()
	for range maxBatch {
		if len(r.deadlines.due) == 0 {
			return now.Add(idleInterval)
		}
		d := r.deadlines.due[0]
		if now.Before(d.at) {
			return d.at
		}
		heap.Pop(&r.deadlines.due)
		w := r.deadlines.byName[d.name]
		switch {
		case w == nil || w.token != d.token || w.expiring:
		case now.Before(w.deadline):
			heap.Push(&r.deadlines.due, expiryEntry{w.deadline, d.name, d.token})
		default:
			w.expiring = true
			r.proposeExpiry(d, w.deadline)
		}
	}
	return now
}

// maxBatch limits the leases or requests handled per acquisition of Lessor.mu.
const maxBatch = 1000

// retryDelay is the pause before a failed expiry or queued acquire is proposed again.
const retryDelay = 100 * time.Millisecond

func (r *raftReplicator) proposeExpiry(d expiryEntry, deadline clock.Instant) {
	le := r.lessor
	le.propose(table.Op{Kind: table.KindExpire, Name: d.name, Token: d.token}, func(result table.Result, err error) {
		if w := r.deadlines.byName[d.name]; err != nil && w != nil && w.token == d.token {
			// Raft can also reject entries temporarily within a term.
			w.expiring = false
			r.deadlines.schedule(d.name, d.token, le.cfg.Clock.Now().Add(retryDelay))
			return
		}
		if err == nil && result.Outcome == table.Freed { // otherwise the holder released it first
			le.cfg.Metrics.lag.Observe(le.cfg.Clock.Now().Sub(deadline).Seconds())
		}
	})
}

// granted sets the first deadline of a new lease (N3).
func (r *raftReplicator) granted(l *leases.Lease, waited bool) {
	lifetime := l.TTL
	if waited && r.lessor.cfg.Rules.On(rules.FirstDeadline) {
		lifetime = min(lifetime, leases.FirstDeadline)
	}
	r.deadlines.track(l, r.lessor.cfg.Clock.Now().Add(leases.AddDrift(lifetime)), waited)
	r.maybeBumpEpoch()
}

func (r *raftReplicator) unconfirmed(l *leases.Lease) bool {
	w := r.deadlines.byName[l.Name]
	return w != nil && w.waited && r.lessor.cfg.Rules.On(rules.WaitedRepeats)
}

func (r *raftReplicator) maxRemaining(l *leases.Lease) time.Duration {
	w := r.deadlines.byName[l.Name]
	if w == nil || w.token != l.Token {
		return leases.AddDrift(l.TTL) // applied, but not tracked yet
	}
	return max(w.deadline.Sub(r.lessor.cfg.Clock.Now()), 0)
}
