package lessor

import (
	"container/heap"
	"slices"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// leaseDeadline is the leader's in-memory state for one lease.
type leaseDeadline struct {
	token    tokens.Token
	deadline clock.Instant
	// waited is set from a queued grant until its first renewal. The first deadline may be shorter
	// than the TTL, so every response must carry this flag.
	waited bool
	// expiring is set once the expiry is proposed. Renewals then fail.
	expiring bool
}

// deadlineTracker holds lease deadlines and orders them for expiry. Renewals leave the heap alone;
// an entry that comes up too early is pushed back. Lessor.mu guards it.
type deadlineTracker struct {
	byName map[string]*leaseDeadline
	due    expiryHeap
	wake   chan struct{} // signals a new earliest entry
}

func (t *deadlineTracker) reset() {
	t.byName, t.wake = map[string]*leaseDeadline{}, make(chan struct{}, 1)
}

func (t *deadlineTracker) track(l *leases.Lease, deadline clock.Instant, waited bool) {
	t.byName[l.Name] = &leaseDeadline{token: l.Token, deadline: deadline, waited: waited}
	t.schedule(l.Name, l.Token, deadline)
	t.compact()
}

func (t *deadlineTracker) forget(h leases.Ref) {
	if w := t.byName[h.Name]; w != nil && w.token == h.Token {
		delete(t.byName, h.Name)
	}
}

func (t *deadlineTracker) schedule(name string, token tokens.Token, at clock.Instant) {
	heap.Push(&t.due, expiryEntry{at, name, token})
	if t.due[0].token == token {
		select {
		case t.wake <- struct{}{}:
		default:
		}
	}
}

// compact drops heap entries of ended leases once they outnumber the live ones. Leases with long
// TTLs that are released quickly would otherwise pile up.
func (t *deadlineTracker) compact() {
	if len(t.due) < 2*len(t.byName)+128 {
		return
	}
	t.due = slices.DeleteFunc(t.due, func(d expiryEntry) bool {
		w := t.byName[d.name]
		return w == nil || w.token != d.token
	})
	heap.Init(&t.due)
}

type expiryEntry struct {
	at    clock.Instant
	name  string
	token tokens.Token
}

// expiryHeap is a min-heap ordered by time.
type expiryHeap []expiryEntry

func (h expiryHeap) Len() int           { return len(h) }
func (h expiryHeap) Less(i, j int) bool { return h[i].at < h[j].at }
func (h expiryHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *expiryHeap) Push(x any)        { *h = append(*h, x.(expiryEntry)) }
func (h *expiryHeap) Pop() any {
	last := len(*h) - 1
	d := (*h)[last]
	*h = (*h)[:last]
	return d
}
