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

// In fallback mode each node has its own queues, and the node that ends a lease finds the name free
// first. A node whose waiters were overtaken therefore appends a turn to a register next to the shard,
// and the others leave the name to the node with the first turn. This needs no link between the nodes.
// Turns only delay acquires, so safety does not depend on them.

const (
	// turnTimeout is how long a free name is left to another node. That node polls at least every 2 s.
	turnTimeout = 4 * time.Second
	// The pause between updates of a list is short after a change, because a name stays free until the next node
	// sees that a turn is over. It doubles while the list stays the same.
	minTurnPause = 10 * time.Millisecond
	maxTurnPause = 250 * time.Millisecond
	// maxTurns limits a list. The oldest turns are dropped, because their nodes may be gone.
	maxTurns = 256
)

// turn is a place in line for the requests that waited at one node when it was added.
type turn struct {
	Name    string `json:"name"`
	Epoch   uint32 `json:"epoch"`
	Lessor  string `json:"lessor"`  // random, because sequence numbers start again after a restart
	Through uint64 `json:"through"` // sequence number of the last of those requests
}

// turnList is one node's view of the turns in a shard. Lessor.mu guards it.
type turnList struct {
	r   *fallbackReplicator
	key string

	turns   []turn                 // as last read or written
	wanted  map[string]bool        // names for which this node needs a turn
	offered map[turn]clock.Instant // since when the name has been left free for each turn
	missed  map[turn]bool          // turns that timed out
	lastEnd clock.Instant          // when a lease in the shard was last seen to end
	pause   time.Duration          // follows the next update

	updating, outdated bool // updateLoop is running; it must update again
}

// turnsFor returns the list for name's shard. The caller must hold mu.
func (r *fallbackReplicator) turnsFor(name string) *turnList {
	shard := r.config.Shards.Of(name)
	if r.turns[shard] == nil {
		r.turns[shard] = &turnList{
			r: r, key: r.config.TurnsKey(shard), pause: maxTurnPause,
			wanted: map[string]bool{}, offered: map[turn]clock.Instant{}, missed: map[turn]bool{},
		}
	}
	return r.turns[shard]
}

// mustYield reports whether a name that is free here must be left to another node.
func (l *turnList) mustYield(name string) bool {
	i := slices.IndexFunc(l.turns, func(t turn) bool { return t.Name == name && !l.over(t) })
	if i < 0 || l.turns[i].Lessor == l.r.id {
		return false
	}

	first := l.turns[i]
	now := l.r.config.Clock.Now()
	if since, ok := l.offered[first]; !ok {
		l.offered[first] = now
	} else if now.Sub(since) >= turnTimeout {
		l.missed[first] = true
	}

	l.want(name)
	return true
}

// over reports whether t no longer holds a place.
func (l *turnList) over(t turn) bool {
	if t.Lessor != l.r.id {
		return l.missed[t] || t.Epoch < l.r.epoch.Epoch
	}
	first, _ := l.r.lessor.queues[t.Name].seqRange()
	return first == 0 || first > t.Through
}

// has reports whether one of the turns for name is this node's.
func (l *turnList) has(turns []turn, name string) bool {
	return slices.ContainsFunc(turns, func(t turn) bool { return t.Name == name && t.Lessor == l.r.id })
}

// want requests a turn for the waiters of name.
func (l *turnList) want(name string) {
	l.wanted[name] = true
	l.refresh()
}

// ended records the end of a lease. A turn cannot time out while its name was held.
func (l *turnList) ended(name string) {
	l.lastEnd = l.r.config.Clock.Now()
	maps.DeleteFunc(l.offered, func(t turn, _ clock.Instant) bool { return t.Name == name })
}

// granted refreshes the list if the grant used a turn, or came so soon after an end that it may have
// overtaken a waiter. Other grants cost no request.
func (l *turnList) granted(name string) {
	if l.has(l.turns, name) || l.lastEnd != 0 && l.r.config.Clock.Now().Sub(l.lastEnd) < turnTimeout {
		l.refresh()
	}
}

// refresh updates the list in the background.
func (l *turnList) refresh() {
	l.outdated = true
	if !l.updating {
		l.updating = true
		l.r.replicator.Go(l.updateLoop)
	}
}

func (l *turnList) updateLoop(ctx context.Context) {
	le := l.r.lessor
	for again := true; again && l.r.replicator.AwaitBackground(ctx) == nil; {
		le.mu.Lock()
		l.outdated = false
		le.mu.Unlock()
		err := l.update(ctx) // after other errors, the next grant refreshes the list again
		stopped := l.wait(ctx) != nil
		le.mu.Lock()
		again = !stopped && (l.outdated || errors.Is(err, arbiter.ErrConflict))
		l.updating = again
		le.mu.Unlock()
	}
}

// wait pauses after an update. The caller must not hold mu.
func (l *turnList) wait(ctx context.Context) error {
	le := l.r.lessor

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
	cfg := &l.r.config
	mu := &l.r.lessor.mu
	reg, err := cfg.Store.Load(ctx, l.key)
	if err != nil {
		return err
	}

	var found []turn
	if json.Unmarshal(reg.Data, &found) != nil {
		found = nil // the register is new or damaged
	}

	mu.Lock()
	next := l.edit(found)
	mu.Unlock()
	if slices.Equal(next, found) {
		return nil
	}

	data, _ := json.Marshal(next)
	write := arbiter.Write{Nonce: arbiter.NewNonce(), By: cfg.By, Data: data}
	if err := cfg.Store.CompareAndSwap(ctx, l.key, reg.Version, write); err != nil {
		return err
	}

	mu.Lock()
	defer mu.Unlock()
	l.record(next)
	maps.DeleteFunc(l.wanted, func(name string, _ bool) bool { return l.has(next, name) })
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

// edit records the turns that were read, and returns what the register should hold.
func (l *turnList) edit(found []turn) []turn {
	l.record(found)
	next := slices.DeleteFunc(slices.Clone(found), l.over)
	for name := range l.wanted {
		if _, last := l.r.lessor.queues[name].seqRange(); last == 0 || l.has(next, name) {
			delete(l.wanted, name)
		} else {
			next = append(next, turn{Name: name, Epoch: l.r.epoch.Epoch, Lessor: l.r.id, Through: last})
		}
	}
	return next[max(0, len(next)-maxTurns):]
}
