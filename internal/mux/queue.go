package mux

import (
	"context"
	"hash/maphash"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
)

// quantum is the time that a source may use in one round of a fairQueue.
const quantum = time.Millisecond

// fairQueue hands out slots for half of the CPUs. Sources take turns, so a flood delays only its own.
// They are hashed (McKenney, "Stochastic Fairness Queueing", 1990), and skip rounds after a long turn
// (Shreedhar and Varghese, "Efficient Fair Queuing Using Deficit Round Robin", 1995). It is safe for
// concurrent use.
type fairQueue struct {
	// maxTurn, if positive, is for turns that may block or start other goroutines. They end after that
	// time at the latest, and their slot then stays idle for as long as it was used.
	maxTurn time.Duration

	slots   *semaphore.Weighted
	idle    atomic.Int64 // nanoseconds that slots have yet to stay idle
	seed    maphash.Seed
	sources [1024]struct {
		backlog, turn *semaphore.Weighted // each is held while its source waits for a slot
		used          atomic.Int64        // nanoseconds for which it has yet to skip rounds
	}
}

func newFairQueue(maxTurn time.Duration) *fairQueue {
	slots := semaphore.NewWeighted(int64(max(1, runtime.GOMAXPROCS(0)/2)))
	q := &fairQueue{maxTurn: maxTurn, slots: slots, seed: maphash.MakeSeed()}
	for i := range q.sources {
		q.sources[i].backlog, q.sources[i].turn = semaphore.NewWeighted(1), semaphore.NewWeighted(1)
	}
	return q
}

// noBacklog is for work that a source has started, which it finishes before it starts more.
const noBacklog = ""

// enter takes a slot until leave is first called. It fails if ctx ends first. The calls that name the same
// backlog wait for the source's turn one at a time, so the backlogs of a source share its turns.
func (q *fairQueue) enter(ctx context.Context, source, backlog string) (leave func(), err error) {
	index := func(key string) uint64 { return maphash.String(q.seed, key) % uint64(len(q.sources)) }
	s := &q.sources[index(source)]
	if backlog != noBacklog {
		first := q.sources[index(backlog)].backlog
		if err := first.Acquire(ctx, 1); err != nil {
			return nil, err
		}
		defer first.Release(1)
	}
	if err := s.turn.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer s.turn.Release(1)
	for err = q.slots.Acquire(ctx, 1); err == nil && s.used.Load() > int64(quantum); err = q.slots.Acquire(ctx, 1) {
		s.used.Add(-int64(quantum))
		q.slots.Release(1)
	}
	if err != nil {
		return nil, err
	}
	start := time.Now()
	leave = sync.OnceFunc(func() {
		used := time.Since(start)
		s.used.Add(int64(used))
		if q.idle.Add(int64(min(used, q.maxTurn))) < int64(quantum) { // timers are not more precise
			q.slots.Release(1)
		} else {
			time.AfterFunc(time.Duration(q.idle.Swap(0)), func() { q.slots.Release(1) })
		}
	})
	if q.maxTurn > 0 {
		time.AfterFunc(q.maxTurn, leave)
	}
	return leave, nil
}

// heldTurn holds the leave function of a connection's current turn, if any. It is safe for concurrent use.
type heldTurn struct{ leave atomic.Pointer[func()] }

// end reports whether there was a turn.
func (t *heldTurn) end() bool {
	leave := t.leave.Swap(nil)
	if leave != nil {
		(*leave)()
	}
	return leave != nil
}
