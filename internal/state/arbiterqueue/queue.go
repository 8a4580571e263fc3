// Package arbiterqueue limits the arbiter calls that clients cause with run records and checkpoints.
// Renewals need the same connections and capacity, so those calls wait here instead of at the arbiter.
package arbiterqueue

import (
	"context"
	"math"
	"slices"
	"sort"
	"sync"
)

// Queue hands out slots to policy rules in turn. It is safe for concurrent use. Its length is limited by
// the requests in progress that the server allows each rule.
type Queue struct {
	slots func() int

	mu    sync.Mutex // guards the fields below and every waitList
	used  int
	rules []*waitList // in the order of their next turns
}

// waitList has the waiters of one rule, by rank. It is never empty.
type waitList struct {
	rule    string
	waiters []waiter
}

type waiter struct {
	rank  Rank
	ready chan struct{}
}

// Rank orders the waiters of one rule. A lower one goes first, and equal ones go in the order of their arrival.
type Rank int64

// The ranks of most callers.
const (
	Normal Rank = math.MaxInt64
	Urgent      = Normal - 1
)

// NewQueue returns a Queue. slots returns a positive number that may change, and must not block.
func NewQueue(slots func() int) *Queue { return &Queue{slots: slots} }

// Enter takes a slot, or returns false if ctx ends first. After true, the caller must call Leave.
func (q *Queue) Enter(ctx context.Context, rule string, rank Rank) bool {
	w := waiter{rank, make(chan struct{})}
	q.mu.Lock()
	i := slices.IndexFunc(q.rules, func(l *waitList) bool { return l.rule == rule })
	if i < 0 {
		i, q.rules = len(q.rules), append(q.rules, &waitList{rule: rule})
	}

	l := q.rules[i]
	i = sort.Search(len(l.waiters), func(i int) bool { return l.waiters[i].rank > rank })
	l.waiters = slices.Insert(l.waiters, i, w)
	q.dispatch()
	q.mu.Unlock()
	select {
	case <-w.ready:
		return true
	case <-ctx.Done():
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	i = slices.Index(l.waiters, w)
	if i >= 0 {
		l.waiters = slices.Delete(l.waiters, i, i+1)
		q.rules = slices.DeleteFunc(q.rules, func(l *waitList) bool { return len(l.waiters) == 0 })
	} else { // it got a slot meanwhile
		q.used--
		q.dispatch()
	}
	return false
}

// Leave returns a slot.
func (q *Queue) Leave() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.used--
	q.dispatch()
}

// dispatch must be called with mu held.
func (q *Queue) dispatch() {
	for ; len(q.rules) > 0 && q.used < q.slots(); q.used++ {
		l := q.rules[0]
		close(l.waiters[0].ready)
		l.waiters = l.waiters[1:]
		q.rules = q.rules[1:]
		if len(l.waiters) > 0 {
			q.rules = append(q.rules, l)
		}
	}
}
