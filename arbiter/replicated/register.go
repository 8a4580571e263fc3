package replicated

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
)

// register runs the Paxos rounds of one call.
type register struct {
	*Store
	key   string
	sent  bool          // a store may have accepted the call's write
	turn  chan struct{} // set while this call may take ballots
	waits int
}

// lock waits until no other call of this node may take a ballot for the key, since they would only refuse each
// other. It is not needed for safety. The caller must call unlock, even after an error.
func (g *register) lock(ctx context.Context) error {
	for g.turn == nil {
		turn := make(chan struct{})
		other, busy := g.turns.LoadOrStore(g.key, turn)
		if !busy {
			g.turn = turn
			break
		}
		select {
		case <-other.(chan struct{}):
		case <-ctx.Done():
			return arbiter.ContextErr(ctx)
		}
	}
	return nil
}

func (g *register) unlock() {
	if g.turn != nil {
		g.turns.Delete(g.key)
		close(g.turn)
	}
}

// load returns a confirmed value.
func (g *register) load(ctx context.Context) (p proposal, err error) {
	for try := 0; ; try++ {
		if p, err = g.read(ctx); !errors.Is(err, errRefused) {
			return p, err
		} else if err := g.lock(ctx); err != nil {
			return p, err
		} else if g.yield(ctx) || try == 0 {
			continue
		}
		if p, err = g.rewrite(ctx); !errors.Is(err, errRefused) {
			return p, err
		}
	}
}

// read returns the highest proposal in a majority, once a majority holds it (P5).
func (g *register) read(ctx context.Context) (proposal, error) {
	set, err := g.set(ctx)
	if err != nil {
		return proposal{}, err
	}

	start := time.Now()
	records, err := g.round(ctx, set, g.key, nil)
	if err != nil {
		return proposal{}, err
	}

	g.roundTrip.Store(int64(time.Since(start)))
	top := highest(records)
	// A slower store may have shown an unfinished write last time. If it were completed only much later,
	// it would restart the wait for a takeover.
	g.cache.with(g.key, func(e *entry) {
		late := highest(e.in(set))
		if late.compare(top) > 0 && late.Ballot.Generation == set.Generation {
			top = late
		}
	})

	differs := slices.ContainsFunc(records, func(r record) bool { return r.Accepted.compare(top) != 0 })
	if !g.rules.On(rules.ReadCopies) || !differs {
		return top, nil
	}
	return top, g.accept(ctx, set, top)
}

// rewrite writes the current value back with a new ballot.
func (g *register) rewrite(ctx context.Context) (proposal, error) {
	set, p, err := g.prepare(ctx, math.MaxUint64)
	if err != nil {
		return p, err
	}
	return p, g.accept(ctx, set, p)
}

// swap returns a confirmed value that either includes the write or rules it out.
func (g *register) swap(ctx context.Context, from arbiter.Version, w arbiter.Write) (p proposal, err error) {
	set, err := g.set(ctx)
	for ; err == nil && len(set.Members) == 1; set, err = g.set(ctx) {
		if p, err = g.swapMerged(ctx, set, from, w); !errors.Is(err, errRefused) {
			return p, err
		} else if p, err = g.load(ctx); err != nil || !p.matches(from, w) {
			return p, err
		}
	}
	if err == nil {
		err = g.lock(ctx)
	}
	if err != nil {
		return p, err
	}

	for owned, current := g.takeBallot(set, from, w); ; owned, current = nil, false {
		if owned == nil && !current { // a node that reaches no majority must not raise promises
			if p, err = g.load(ctx); err != nil || !p.matches(from, w) {
				return p, err
			}
		}
		switch {
		case owned != nil:
			p = *owned
		case g.yield(ctx):
			continue
		case current: // a write that has already lost must not take the ballot from the winner
			set, p, err = g.prepare(ctx, from)
		default:
			set, p, err = g.prepare(ctx, math.MaxUint64)
		}
		if err == nil {
			if p.matches(from, w) {
				p = p.apply(w)
				g.sent = true
			}
			if err = g.accept(ctx, set, p); err == nil {
				g.cache.with(g.key, func(e *entry) { e.owned = &p })
			}
		}
		if !errors.Is(err, errRefused) {
			return p, err
		}
	}
}

// takeBallot removes this node's last proposal from the cache, and returns it if w can use its ballot.
// current reports whether the last round found the expected version.
func (g *register) takeBallot(set marker, from arbiter.Version, w arbiter.Write) (owned *proposal, current bool) {
	g.cache.with(g.key, func(e *entry) {
		records := e.in(set)
		current = e.reached && highest(records).matches(from, w)
		if e.owned != nil && e.owned.matches(from, w) && e.owned.Ballot.compare(promised(records, set)) >= 0 {
			owned = e.owned
		}
		if g.rules.On(rules.BallotDropped) {
			e.owned = nil // a ballot proposes one value per version (P3)
		}
	})
	return owned, current
}

// swapMerged is swap for a set of one store, which promises and accepts in one conditional write (P11). It returns
// errRefused unless the cached value is the expected one. No request outlives the call, so a write that the store
// rejects has a known outcome.
func (g *register) swapMerged(
	ctx context.Context, set marker, from arbiter.Version, w arbiter.Write,
) (proposal, error) {
	i := g.standsFor(set.Members[0])
	if i < 0 {
		return proposal{}, errRefused
	}

	a := acceptor{Store: g.Store, index: i, replica: g.replicas[i], set: set, key: g.key, merged: true}
	limited, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	steps := 0
	r, err := a.run(limited, func(r *record) (write bool, _ error) {
		steps++
		if !r.Accepted.matches(from, w) {
			if steps == 1 { // a conflict must not report the cached value
				return false, errRefused
			}
			return false, nil
		}
		r.Accepted = r.Accepted.apply(w)
		if g.rules.On(rules.MergedBallot) || !r.hasValue() {
			r.Promised = ballot{Generation: set.Generation, Round: r.Promised.Round + 1, ID: rand.Uint64()}
			r.Accepted.Ballot = r.Promised
		}
		return true, nil
	})

	g.sent = g.sent || a.sent
	if err != nil && !g.current().same(set) {
		err = errRefused
	} else if err != nil && !errors.Is(err, errRefused) {
		failures := make([]error, len(g.replicas))
		failures[i] = err
		err = g.failure(ctx, failures)
	}
	return r.Accepted, err
}

// prepare obtains promises for a new ballot, and returns the current value with that ballot (P1). A store
// refuses if it has a version above limit, or if another writer was first in this round, unless another store has
// already promised.
func (g *register) prepare(ctx context.Context, limit arbiter.Version) (set marker, p proposal, err error) {
	if set, err = g.set(ctx); err != nil {
		return set, p, err
	}

	b := ballot{Generation: set.Generation, ID: rand.Uint64()}
	g.cache.with(g.key, func(e *entry) {
		b.Round = promised(e.in(set), set).Round + 1
		e.passed = b
	})

	var started atomic.Bool // giving up now would leave the other writer's value blocked and unfinished
	records, err := g.round(ctx, set, g.key, func(r *record) (write bool, _ error) {
		late := r.Accepted.Version > limit || r.Promised.Generation == b.Generation && r.Promised.Round == b.Round
		switch order := r.Promised.compare(b); {
		case order > 0 || order < 0 && late && !started.Load():
			return false, errRefused
		case !g.rules.On(rules.BallotPromised), order == 0:
			started.Store(true)
			return false, nil
		}
		r.Promised = b
		return true, nil
	})

	p = highest(records)
	p.Ballot = b
	return set, p, err
}

// accept stores p in a majority (P2).
func (g *register) accept(ctx context.Context, set marker, p proposal) error {
	_, err := g.round(ctx, set, g.key, func(r *record) (write bool, _ error) {
		overtaken := g.rules.On(rules.AcceptOrder) && r.Accepted.Version > p.Version
		switch {
		case r.Accepted.Ballot == p.Ballot && (r.Accepted.Version == p.Version || overtaken):
			return false, nil
		case r.Promised.compare(p.Ballot) > 0:
			return false, errRefused
		}
		r.Promised = p.Ballot
		r.Accepted = p
		return true, nil
	})
	return err
}

// yield waits if another node has obtained a promise and not used it yet, and reports whether it did. It waits for
// one to two round trips, and longer each time. The node waits once per ballot, even across calls, because the other
// may have failed. A caller with a short deadline would otherwise never get further.
func (g *register) yield(ctx context.Context) (pending bool) {
	set := g.current()
	g.cache.with(g.key, func(e *entry) {
		records := e.in(set)
		if b := promised(records, set); b.Round > 0 && b != e.passed && b.compare(highest(records).Ballot) > 0 {
			pending = true
			e.passed = b
		}
	})
	if pending {
		trip := time.Duration(g.roundTrip.Load()) + time.Millisecond
		sleep(ctx, trip+rand.N(trip<<min(g.waits, 3)))
		g.waits++
	}
	return pending
}

// sleep waits for d or until ctx ends.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}
