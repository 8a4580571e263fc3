package lessor

import (
	"container/heap"
	"slices"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
)

// leaseDeadline is the in-memory state for one lease.
type leaseDeadline struct {
	leases.Ref
	deadline clock.Instant
	// waited is set from a queued grant until its first renewal. The first deadline may be shorter
	// than the TTL, so every response must carry this flag.
	waited bool

	checkAt clock.Instant // orders the heap
	index   int           // in the heap; -1 once the expiry is proposed, after which renewals fail
}

func (d *leaseDeadline) expiring() bool { return d.index < 0 }

// deadlineTracker holds lease deadlines and orders them for expiry. Renewals leave the heap alone;
// an entry that comes up too early is pushed back. Lessor.mu guards it.
type deadlineTracker struct {
	byName  map[string]*leaseDeadline
	due     expiryHeap
	wakesAt clock.Instant // when the expiry loop runs next
	wake    chan struct{} // signals an entry before wakesAt
	byQuota []quotaCount  // only for quotas that matching has seen

	spare []*leaseDeadline // unused entries, up to its capacity
}

// quotaCount is the number of leases with one of a quota's names.
type quotaCount struct {
	quota *quotas.Quota
	n     int
}

func (t *deadlineTracker) reset() {
	t.byName, t.byQuota, t.wake = map[string]*leaseDeadline{}, nil, make(chan struct{}, 1)
	t.due, t.spare = make(expiryHeap, 0, 16), make([]*leaseDeadline, 0, 64)
}

func (t *deadlineTracker) track(l *leases.Lease, deadline clock.Instant, waited bool) {
	if old := t.byName[l.Name]; old != nil { // it was transferred
		t.forget(old.Ref)
	}

	var d *leaseDeadline
	if n := len(t.spare); n > 0 {
		d = t.spare[n-1]
		t.spare = t.spare[:n-1]
	} else {
		d = new(leaseDeadline)
	}

	*d = leaseDeadline{Ref: l.Ref(), deadline: deadline, waited: waited}
	t.byName[l.Name] = d
	t.count(l.Name, 1)
	t.schedule(d, deadline)
}

func (t *deadlineTracker) forget(h leases.Ref) {
	d := t.byName[h.Name]
	if d == nil || d.Token != h.Token {
		return
	}

	delete(t.byName, h.Name)
	t.count(h.Name, -1)
	if d.expiring() {
		return // proposeExpiry still refers to it
	}

	heap.Remove(&t.due, d.index)
	if len(t.spare) < cap(t.spare) {
		t.spare = append(t.spare, d)
	}
}

func (t *deadlineTracker) count(name string, n int) {
	for i, c := range t.byQuota {
		if c.quota.Match(name) {
			t.byQuota[i].n += n
		}
	}
}

// matching returns the number of leases with one of q's names. Only the first call for those names
// visits every lease.
func (t *deadlineTracker) matching(q *quotas.Quota) (n int) {
	for _, c := range t.byQuota {
		if slices.Equal(c.quota.Names, q.Names) { // each reload of the policy creates new quotas
			return c.n
		}
	}
	for name := range t.byName { //arch:any-order it counts them
		if q.Match(name) {
			n++
		}
	}
	t.byQuota = append(t.byQuota, quotaCount{q, n})
	return n
}

// schedule adds d to the heap.
func (t *deadlineTracker) schedule(d *leaseDeadline, at clock.Instant) {
	d.checkAt = at
	heap.Push(&t.due, d)
	if at < t.wakesAt {
		t.wakesAt = at
		await.Signal(t.wake)
	}
}

// expiryHeap is a min-heap ordered by time.
type expiryHeap []*leaseDeadline

func (h expiryHeap) Len() int           { return len(h) }
func (h expiryHeap) Less(i, j int) bool { return h[i].checkAt < h[j].checkAt }

func (h expiryHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index, h[j].index = i, j
}

func (h *expiryHeap) Push(x any) {
	d := x.(*leaseDeadline)
	d.index = len(*h)
	*h = append(*h, d)
}

func (h *expiryHeap) Pop() any {
	last := len(*h) - 1
	d := (*h)[last]
	(*h)[last], *h, d.index = nil, (*h)[:last], -1
	return d
}
