package node

import (
	"container/heap"
	"context"
	"slices"
	"time"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/tokens"
)

// expiry has one entry per watched lease, the earliest first. A renewal does
// not touch it: an entry that comes up too early is put back. The tenure's
// mutex guards it.
type expiry struct {
	due  dueHeap
	wake chan struct{} // has room for one: an entry became the earliest
}

type due struct {
	at    clock.Instant
	name  string
	token tokens.Token
}

func (e *expiry) add(name string, token tokens.Token, at clock.Instant) {
	heap.Push(&e.due, due{at, name, token})
	if e.due[0].token == token {
		select {
		case e.wake <- struct{}{}:
		default:
		}
	}
}

// compact drops heap entries of ended leases once they outnumber the live ones. Leases with long
// TTLs that are released quickly would otherwise pile up.
func (r *raftReplicator) shrink() {
	if len(r.expiry.due) < 2*len(r.leases)+128 {
		return
	}
	r.expiry.due = slices.DeleteFunc(r.expiry.due, func(d due) bool {
		w := r.leases[d.name]
		return w == nil || w.token != d.token
	})
	heap.Init(&r.expiry.due)
}

// idleInterval is how long the expiry loop sleeps when there are no deadlines. A new one wakes it.
const idle = time.Minute

// expireLoop proposes the expiry of overdue leases until ctx ends.
func (r *raftReplicator) expire(ctx context.Context) {
	for ctx.Err() == nil {
		next := r.expireDue()
		wake, cancel := context.WithCancel(ctx)
		stop := clock.AfterFunc(r.tenure.clock, next, cancel)
		select {
		case <-wake.Done():
		case <-r.expiry.wake:
		}
		stop.Stop()
		cancel()
	}
}

// expireDue handles one batch of deadlines and returns when to run again. Batching lets renewals
// take the lock in between.
func (r *raftReplicator) expireDue() clock.Instant {
	r.tenure.mu.Lock()
	defer r.tenure.mu.Unlock()
	now := r.tenure.clock.Now()
	for range atOnce {
		if len(r.expiry.due) == 0 {
			return now.Add(idle)
		}
		d := r.expiry.due[0]
		if now.Before(d.at) {
			return d.at
		}
		heap.Pop(&r.expiry.due)
		w := r.leases[d.name]
		switch {
		case w == nil || w.token != d.token || w.expiring:
		case now.Before(w.deadline):
			heap.Push(&r.expiry.due, due{w.deadline, d.name, d.token})
		default:
			w.expiring = true
			r.proposeExpiry(d, w.deadline)
		}
	}
	return now
}

// maxBatch limits the leases or requests handled per acquisition of Lessor.mu.
const atOnce = 1000

// retryDelay is the pause before a failed expiry or queued acquire is proposed again.
const retry = 100 * time.Millisecond

func (r *raftReplicator) proposeExpiry(d due, deadline clock.Instant) {
	t := r.tenure
	t.propose(table.Op{Kind: table.KindExpire, Name: d.name, Token: d.token}, func(result table.Result, err error) {
		if w := r.leases[d.name]; err != nil && w != nil && w.token == d.token {
			// Raft can also reject entries temporarily within a term.
			w.expiring = false
			r.expiry.add(d.name, d.token, t.clock.Now().Add(retry))
			return
		}
		if err == nil && result.Outcome == table.Freed { // otherwise the holder released it first
			t.metrics.lag.Observe(t.metrics.since(deadline))
		}
	})
}

// expiryHeap is a min-heap ordered by time.
type dueHeap []due

func (h dueHeap) Len() int           { return len(h) }
func (h dueHeap) Less(i, j int) bool { return h[i].at < h[j].at }
func (h dueHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *dueHeap) Push(x any)        { *h = append(*h, x.(due)) }
func (h *dueHeap) Pop() any {
	last := len(*h) - 1
	d := (*h)[last]
	*h = (*h)[:last]
	return d
}
