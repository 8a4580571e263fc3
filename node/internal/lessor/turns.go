package lessor

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases/clock"
)

// In fallback mode, every node grants leases by writing to the arbiter's shards, and each has its own
// wait queues. The node that ends a lease finds the name free first, so its waiters could overtake
// those at other nodes forever.
//
// A node whose waiters were overtaken therefore appends a turn to a list, and the others leave the
// name to the node with the first turn. Each shard has one list, in a register of its own in the
// arbiter, so this needs no link between the nodes. Turns only delay acquires, so safety does not
// depend on them.
//
// For example, node A has requests 7 and 9 waiting for a name, and sees that node B has granted it
// again. A appends a turn through 9. Once B has read that, it leaves the free name to A and appends
// its own turn. A's turn is over when 7 and 9 have left its queue, even if request 12 waits by
// then.

const (
	// turnTimeout is how long a free name is left to another node. That node polls at least every 2 s.
	turnTimeout = 4 * time.Second

	// The pause between updates of a list is short after a change, because a name stays free until the
	// next node sees that a turn is over. It doubles while the list stays the same.
	minTurnPause = 10 * time.Millisecond
	maxTurnPause = 250 * time.Millisecond

	// maxTurns limits a list. The oldest turns are dropped, because their nodes may be gone.
	maxTurns = 256
)

// turn is a place in line for the requests that waited for a name at one node when it was added. A
// register holds a JSON array of turns, oldest first.
type turn struct {
	Name    string `json:"name"`
	Epoch   uint32 `json:"epoch"`
	Lessor  string `json:"lessor"`  // random, because sequence numbers start again after a restart
	Through uint64 `json:"through"` // sequence number of the last of those requests
}

// turnList is one node's view of the turns in a shard. The lessor cannot wait for the arbiter while
// it holds its lock. So it decides from this cached copy and notes the changes that it wants, and
// updateLoop reads and writes the register in the background.
//
// Lessor.mu guards the fields that change. Methods without a context need it to be held.
type turnList struct {
	replicator *fallbackReplicator
	key        string // of the register

	turns   []turn                 // as last read or written
	wanted  map[string]bool        // names for which this node needs a turn
	offered map[turn]clock.Instant // since when the name has been left free for each turn
	missed  map[turn]bool          // other nodes' turns that timed out, and are to be removed
	lastEnd clock.Instant          // when a lease in the shard was last seen to end; 0 if never

	updating bool          // updateLoop is running
	outdated bool          // an update was requested after the latest one began
	pause    time.Duration // follows the next update
}

// turnsFor returns the list for name's shard. The caller must hold mu.
func (r *fallbackReplicator) turnsFor(name string) *turnList {
	shard := r.config.Shards.Of(name)
	if r.turns[shard] == nil {
		r.turns[shard] = &turnList{
			replicator: r,
			key:        r.config.TurnsKey(shard),
			wanted:     map[string]bool{},
			offered:    map[turn]clock.Instant{},
			missed:     map[turn]bool{},
			pause:      maxTurnPause,
		}
	}
	return r.turns[shard]
}

// yield reports whether a name that is free here must be left to another node. If so, it requests a
// turn for this node's waiters.
func (l *turnList) yield(name string) bool {
	i := slices.IndexFunc(l.turns, func(t turn) bool { return t.Name == name && !l.isOver(t) })
	if i < 0 || l.isOwn(l.turns[i]) {
		return false
	}

	// The other node may be gone, so its turn times out if the name stays free.
	first := l.turns[i]
	now := l.replicator.config.Clock.Now()
	if since, ok := l.offered[first]; !ok {
		l.offered[first] = now
	} else if now.Sub(since) >= turnTimeout {
		l.missed[first] = true
	}

	l.want(name)
	return true
}

// isOwn reports whether this node added t.
func (l *turnList) isOwn(t turn) bool { return t.Lessor == l.replicator.id }

// isOver reports whether t no longer holds a place.
func (l *turnList) isOver(t turn) bool {
	if !l.isOwn(t) {
		// Another node's turn is over if it timed out, or is left from an earlier period of
		// fallback mode.
		return l.missed[t] || t.Epoch < l.replicator.epochConfig.Epoch
	}

	// This node's turn is over once the requests for which it was added have left the queue.
	// Requests are numbered in order of arrival, and first is the oldest one's number. ok is false
	// if there is none.
	first, _, ok := l.replicator.lessor.queues[t.Name].seqRange()
	return !ok || first > t.Through
}

// hasOwn reports whether one of the turns for name is this node's.
func (l *turnList) hasOwn(turns []turn, name string) bool {
	return slices.ContainsFunc(turns, func(t turn) bool { return t.Name == name && l.isOwn(t) })
}

// want requests a turn for the waiters of name.
func (l *turnList) want(name string) {
	l.wanted[name] = true
	l.refresh()
}

// waitersLeft is called when the last waiter for name leaves the queue. This node's turn may then be
// over, and should not keep the other nodes waiting.
func (l *turnList) waitersLeft(name string) {
	if l.wanted[name] || l.hasOwn(l.turns, name) {
		l.refresh()
	}
}

// ended records the end of a lease. It restarts the timeouts of the name's turns, because their nodes
// could not use them while the name was held.
func (l *turnList) ended(name string) {
	l.lastEnd = l.replicator.config.Clock.Now()
	maps.DeleteFunc(l.offered, func(t turn, _ clock.Instant) bool { return t.Name == name })
}

// granted refreshes the list if the grant used a turn, or came so soon after an end that it may have
// overtaken a waiter. Other grants cost no request.
func (l *turnList) granted(name string) {
	if l.hasOwn(l.turns, name) || l.leaseEndedRecently() {
		l.refresh()
	}
}

func (l *turnList) leaseEndedRecently() bool {
	return l.lastEnd != 0 && l.replicator.config.Clock.Now().Sub(l.lastEnd) < turnTimeout
}

// refresh updates the list in the background.
func (l *turnList) refresh() {
	l.outdated = true

	if !l.updating {
		l.updating = true
		l.replicator.driver.Go(l.updateLoop)
	}
}

// updateLoop updates the list until no further update is needed, or ctx ends.
func (l *turnList) updateLoop(ctx context.Context) {
	le := l.replicator.lessor
	for {
		// If the arbiter is congested, the work that clients depend on goes first.
		if err := l.replicator.driver.AwaitBackground(ctx); err != nil {
			return
		}

		le.mu.Lock()
		l.outdated = false
		le.mu.Unlock()

		// Only a write that lost a race is retried. After other errors, a later refresh tries again.
		updateErr := l.update(ctx)
		conflict := errors.Is(updateErr, arbiter.ErrConflict)

		waitErr := l.wait(ctx)

		le.mu.Lock()
		needed := l.outdated || conflict
		again := needed && waitErr == nil
		l.updating = again
		le.mu.Unlock()

		if !again {
			return
		}
	}
}

// wait pauses after an update, and doubles the next pause. The caller must not hold mu.
func (l *turnList) wait(ctx context.Context) error {
	le := l.replicator.lessor

	le.mu.Lock()
	until := le.cfg.Clock.Now().Add(l.pause)
	l.pause = min(2*l.pause, maxTurnPause)
	le.mu.Unlock()

	return clock.Wait(ctx, le.cfg.Clock, until)
}

// update reads the register and writes this node's changes. The caller must not hold mu.
func (l *turnList) update(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, turnTimeout)
	defer cancel()

	cfg := &l.replicator.config
	le := l.replicator.lessor

	register, err := cfg.Store.Load(ctx, l.key)
	if err != nil {
		return err
	}

	var found []turn
	if err := json.Unmarshal(register.Data, &found); err != nil {
		found = nil // the register is new or damaged
	}

	le.mu.Lock()
	l.record(found)
	next := l.edit(found)
	le.mu.Unlock()

	if slices.Equal(next, found) {
		return nil
	}

	data, _ := json.Marshal(next) // cannot fail for strings and integers
	write := arbiter.Write{Nonce: arbiter.NewNonce(), By: cfg.By, Data: data}
	if err := cfg.Store.CompareAndSwap(ctx, l.key, register.Version, write); err != nil {
		return err
	}

	le.mu.Lock()
	defer le.mu.Unlock()

	l.record(next)
	maps.DeleteFunc(l.wanted, func(name string, _ bool) bool { return l.hasOwn(next, name) })
	return nil
}

// record stores the register's content, and forgets the turns that have left it.
func (l *turnList) record(turns []turn) {
	if !slices.Equal(turns, l.turns) {
		l.pause = minTurnPause
	}

	l.turns = turns
	maps.DeleteFunc(l.offered, func(t turn, _ clock.Instant) bool { return !slices.Contains(turns, t) })
	maps.DeleteFunc(l.missed, func(t turn, _ bool) bool { return !slices.Contains(turns, t) })
}

// edit returns what the register should hold: the turns that were found and are not over, followed by
// those that this node wants. A name stays in wanted until its turn is stored or no longer needed.
func (l *turnList) edit(found []turn) []turn {
	r := l.replicator
	next := slices.DeleteFunc(slices.Clone(found), l.isOver)

	for name := range l.wanted {
		_, last, hasRequests := r.lessor.queues[name].seqRange()
		if !hasRequests || l.hasOwn(next, name) {
			delete(l.wanted, name)
			continue
		}

		next = append(next, turn{Name: name, Epoch: r.epochConfig.Epoch, Lessor: r.id, Through: last})
	}

	excess := max(0, len(next)-maxTurns)
	return next[excess:]
}
