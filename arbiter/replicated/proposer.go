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
	"github.com/coordd/coordd/internal/retry"
)

// proposer performs one Load or CompareAndSwap of a register that has a copy, called a record, in
// each of a set of stores. It is the proposer of Paxos, and is used by one goroutine.
//
// In the simple design, every call takes two rounds of requests. The proposer picks a ballot above
// all that it has seen, and a majority of the stores promise to refuse lower ones (prepare, P1). The
// highest proposal among their records is the current value. The proposer applies its write to that,
// and stores the result in a majority (accept, P2). The value is then confirmed. If a store refuses,
// the proposer starts again.
//
// The stores are far apart, so the real design saves rounds. A read needs no ballot if a majority
// agrees (P5). The last writer keeps its ballot, and skips the prepare (P3). A set of one store does
// both steps in one write (P11). The locks and waits here only keep proposers from refusing each
// other forever.
//
// Two invariants hold throughout: a ballot proposes at most one value for each version, and a call
// reports only confirmed values. The labels are rules in docs/design/protocol.md, section 11.
type proposer struct {
	*Store
	key     string
	sent    bool          // a store may have accepted the call's write
	keyLock chan struct{} // closed by unlock; nil until this call has the key's lock
	waits   int           // how often yield has waited
}

// anyVersion is the limit for a prepare that proceeds whatever the register's version.
const anyVersion arbiter.Version = math.MaxUint64

// maxWaitDoublings limits the growth of the random part of a wait for another writer.
const maxWaitDoublings = 3

// lock waits until no other call of this node may take a ballot for the key, since they would only
// refuse each other. It does nothing if this call has the lock. The caller must call unlock, even
// after an error.
func (p *proposer) lock(ctx context.Context) error {
	for p.keyLock == nil {
		own := make(chan struct{})
		other, busy := p.keyLocks.LoadOrStore(p.key, own)
		if !busy {
			p.keyLock = own
			return nil
		}

		select {
		case <-other.(chan struct{}):
		case <-ctx.Done():
			return arbiter.ContextErr(ctx)
		}
	}

	return nil
}

func (p *proposer) unlock() {
	if p.keyLock != nil {
		p.keyLocks.Delete(p.key)
		close(p.keyLock)
	}
}

// load returns a confirmed value.
func (p *proposer) load(ctx context.Context) (proposal, error) {
	for try := 0; ; try++ {
		value, err := p.read(ctx)
		if !errors.Is(err, errRefused) {
			return value, err
		}

		if err := p.lock(ctx); err != nil {
			return proposal{}, err
		}

		// A new ballot would disturb the writer that is in the way, so first give it time to
		// finish. Read at least twice before taking one.
		waited := p.yield(ctx)
		if waited || try == 0 {
			continue
		}

		value, err = p.rewrite(ctx)
		if !errors.Is(err, errRefused) {
			return value, err
		}
	}
}

// read returns the highest proposal in a majority, once a majority holds it (P5).
func (p *proposer) read(ctx context.Context) (proposal, error) {
	set, err := p.set(ctx)
	if err != nil {
		return proposal{}, err
	}

	start := time.Now()
	records, err := p.round(ctx, set, p.key, nil)
	if err != nil {
		return proposal{}, err
	}
	p.roundTrip.Store(int64(time.Since(start)))

	// A slower store may have shown an unfinished write last time. Complete it now. That is safe,
	// because a write with an unknown outcome may take effect at any time. If that happened only
	// much later, it would delay a node that waits for the register to stay unchanged before it
	// takes over from a leader.
	value := highest(records)
	p.cache.with(p.key, func(e *cacheEntry) {
		cached := highest(e.recordsIn(set))
		if cached.compare(value) > 0 && cached.Ballot.Generation == set.Generation {
			value = cached
		}
	})

	// Unless the majority agrees, a later read could miss the value. Copy it with its own ballot,
	// which does not disturb its writer. Here and below, rules.On is always true outside tests.
	differs := slices.ContainsFunc(records, func(r record) bool { return r.Accepted.compare(value) != 0 })
	if !p.rules.On(rules.ReadCopies) || !differs {
		return value, nil
	}

	return value, p.accept(ctx, set, value)
}

// rewrite writes the current value back with a new ballot.
func (p *proposer) rewrite(ctx context.Context) (proposal, error) {
	set, value, err := p.prepare(ctx, anyVersion)
	if err != nil {
		return proposal{}, err
	}

	return value, p.accept(ctx, set, value)
}

// swap returns a confirmed value that either includes the write or rules it out.
func (p *proposer) swap(ctx context.Context, from arbiter.Version, w arbiter.Write) (proposal, error) {
	for {
		set, err := p.set(ctx)
		if err != nil {
			return proposal{}, err
		}
		if len(set.Members) != 1 {
			return p.swapInMajority(ctx, set, from, w)
		}

		value, err := p.swapMerged(ctx, set, from, w)
		if !errors.Is(err, errRefused) {
			return value, err
		}

		// The cache was out of date, or the set has changed. Try again if the write can still succeed.
		value, err = p.load(ctx)
		if err != nil {
			return proposal{}, err
		}
		if !value.matches(from, w) {
			return value, nil
		}
	}
}

// swapInMajority is swap for a set of several stores.
func (p *proposer) swapInMajority(
	ctx context.Context, set marker, from arbiter.Version, w arbiter.Write,
) (proposal, error) {
	if err := p.lock(ctx); err != nil {
		return proposal{}, err
	}

	value, err := p.swapFromCache(ctx, set, from, w)
	for errors.Is(err, errRefused) {
		// Read first. A node that reaches no majority, or whose write has lost, must not raise promises.
		value, err = p.load(ctx)
		if err != nil {
			return proposal{}, err
		}
		if !value.matches(from, w) {
			return value, nil
		}

		value, err = p.swapWithNewBallot(ctx, anyVersion, from, w)
	}

	return value, err
}

// swapFromCache tries the write without reading first. It returns errRefused if the cache does not
// suggest that this will succeed.
func (p *proposer) swapFromCache(
	ctx context.Context, set marker, from arbiter.Version, w arbiter.Write,
) (proposal, error) {
	owned, expected := p.takeBallot(set, from, w)
	if owned != nil {
		return p.propose(ctx, set, *owned, from, w)
	}
	if !expected {
		return proposal{}, errRefused
	}

	// The cache may be out of date. A version above from means that this write has already lost.
	// The limit keeps it from taking the ballot from the winner.
	limit := from

	return p.swapWithNewBallot(ctx, limit, from, w)
}

// swapWithNewBallot tries the write in two rounds. limit is as for prepare. It returns errRefused if
// it has waited for another writer instead.
func (p *proposer) swapWithNewBallot(
	ctx context.Context, limit, from arbiter.Version, w arbiter.Write,
) (proposal, error) {
	if waited := p.yield(ctx); waited {
		return proposal{}, errRefused
	}

	set, value, err := p.prepare(ctx, limit)
	if err != nil {
		return proposal{}, err
	}

	return p.propose(ctx, set, value, from, w)
}

// propose applies the write to the current value, whose ballot this node owns, and confirms the
// result. If the write does not match, it confirms the value unchanged, so that a conflict can report
// it (P4).
func (p *proposer) propose(
	ctx context.Context, set marker, value proposal, from arbiter.Version, w arbiter.Write,
) (proposal, error) {
	if value.matches(from, w) {
		value = value.apply(w)
		p.sent = true
	}

	if err := p.accept(ctx, set, value); err != nil {
		return proposal{}, err
	}

	p.cache.with(p.key, func(e *cacheEntry) { e.owned = &value })

	return value, nil
}

// takeBallot removes this node's last proposal from the cache, and returns it if w can use its ballot.
// expected reports whether the last round got its responses and found the version that w expects.
func (p *proposer) takeBallot(set marker, from arbiter.Version, w arbiter.Write) (owned *proposal, expected bool) {
	p.cache.with(p.key, func(e *cacheEntry) {
		records := e.recordsIn(set)
		expected = e.reached && highest(records).matches(from, w)

		if last := e.owned; last != nil && last.matches(from, w) {
			superseded := last.Ballot.compare(highestPromise(records, set)) < 0
			if !superseded {
				owned = last
			}
		}

		// Only a confirmed write puts it back, so a ballot proposes one value per version (P3).
		// After a failure, some store may hold the failed value under this ballot.
		if p.rules.On(rules.BallotDropped) {
			e.owned = nil
		}
	})

	return owned, expected
}

// swapMerged is swap for a set of one store, which promises and accepts in one conditional write
// (P11). It returns errRefused unless the cached value is the expected one. No request outlives the
// call, so a write that the store rejects has a known outcome.
func (p *proposer) swapMerged(
	ctx context.Context, set marker, from arbiter.Version, w arbiter.Write,
) (proposal, error) {
	index, ok := p.replicaFor(set.Members[0])
	if !ok {
		return proposal{}, errRefused
	}

	// The acceptor calls this first with the cached record, and again with the stored one after
	// each write. A mismatch after the first call is therefore confirmed: it is this write, or one
	// that rules it out.
	steps := 0
	promiseAndAccept := func(r *record) (write bool, _ error) {
		steps++
		if !r.Accepted.matches(from, w) {
			if steps == 1 { // this is the cached value, which a conflict must not report
				return false, errRefused
			}
			return false, nil
		}

		r.Accepted = r.Accepted.apply(w)
		if p.rules.On(rules.MergedBallot) || !r.hasValue() {
			r.Promised = ballot{Generation: set.Generation, Round: r.Promised.Round + 1, ID: rand.Uint64()}
			r.Accepted.Ballot = r.Promised
		}

		return true, nil
	}

	requestCtx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	a := acceptor{store: p.Store, index: index, replica: p.replicas[index], set: set, key: p.key, merged: true}
	stored, err := a.run(requestCtx, promiseAndAccept)
	if a.sent {
		p.sent = true
	}
	if err == nil {
		return stored.Accepted, nil
	}

	if setChanged := !p.current().same(set); setChanged || errors.Is(err, errRefused) {
		return proposal{}, errRefused
	}

	failures := make([]error, len(p.replicas))
	failures[index] = err

	return proposal{}, p.failure(ctx, failures)
}

// prepare obtains promises for a new ballot, and returns the current value with that ballot (P1).
//
// A store refuses if it has promised a higher ballot. The proposer also gives up if it is late: the
// store has a version above limit, or another writer was first with this round number. But once one
// store has promised, giving up would only leave the other writer's value blocked and unfinished.
func (p *proposer) prepare(ctx context.Context, limit arbiter.Version) (marker, proposal, error) {
	set, err := p.set(ctx)
	if err != nil {
		return marker{}, proposal{}, err
	}

	own := ballot{Generation: set.Generation, ID: rand.Uint64()}
	p.cache.with(p.key, func(e *cacheEntry) {
		own.Round = highestPromise(e.recordsIn(set), set).Round + 1
		e.noWaitFor = own
	})

	var hasPromise atomic.Bool // the stores' steps run concurrently
	records, err := p.round(ctx, set, p.key, func(r *record) (write bool, _ error) {
		order := r.Promised.compare(own)
		sameRound := r.Promised.Generation == own.Generation && r.Promised.Round == own.Round
		late := r.Accepted.Version > limit || sameRound

		switch {
		case order > 0: // the store has promised a higher ballot
			return false, errRefused
		case order < 0 && late && !hasPromise.Load(): // it could promise, but this proposer gives way
			return false, errRefused
		case order == 0 || !p.rules.On(rules.BallotPromised): // the promise is stored
			hasPromise.Store(true)
			return false, nil
		}

		r.Promised = own

		return true, nil
	})
	if err != nil {
		return marker{}, proposal{}, err
	}

	value := highest(records)
	value.Ballot = own

	return set, value, nil
}

// accept stores value in a majority (P2).
func (p *proposer) accept(ctx context.Context, set marker, value proposal) error {
	_, err := p.round(ctx, set, p.key, func(r *record) (write bool, _ error) {
		// A later version with the same ballot was built on this one, so it counts and must stay.
		overtaken := p.rules.On(rules.AcceptOrder) && r.Accepted.Version > value.Version
		hasVersion := r.Accepted.Version == value.Version || overtaken
		if r.Accepted.Ballot == value.Ballot && hasVersion {
			return false, nil
		}

		if r.Promised.compare(value.Ballot) > 0 {
			return false, errRefused
		}

		r.Promised = value.Ballot
		r.Accepted = value

		return true, nil
	})

	return err
}

// yield waits if another node has obtained a promise and not used it yet, and reports whether it did.
// It waits for one to two round trips, and longer each time.
//
// The node waits only once for each ballot, even across calls, because the other may have failed. A
// caller with a short deadline would otherwise never get further.
func (p *proposer) yield(ctx context.Context) bool {
	set := p.current()

	mustWait := false
	p.cache.with(p.key, func(e *cacheEntry) {
		records := e.recordsIn(set)
		promise := highestPromise(records, set)

		// Round 0 means that there is no promise. One above every accepted ballot has no value yet.
		unused := promise.Round > 0 && promise.compare(highest(records).Ballot) > 0
		if unused && promise != e.noWaitFor {
			mustWait = true
			e.noWaitFor = promise
		}
	})
	if !mustWait {
		return false
	}

	roundTrip := time.Duration(p.roundTrip.Load()) + time.Millisecond
	jitter := rand.N(roundTrip << min(p.waits, maxWaitDoublings))
	retry.Sleep(ctx, roundTrip+jitter)
	p.waits++

	return true
}
