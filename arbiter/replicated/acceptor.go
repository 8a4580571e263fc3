package replicated

import (
	"context"
	"errors"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
)

// acceptor performs one store's part of a round of Paxos for one key.
//
// In ordinary Paxos, an acceptor is a process that updates its own state. A store cannot run code, so
// the node does that for it: it changes a copy of the key's record, and writes it back by a
// conditional write. If another node was faster, it repeats the step on the record that it finds.
//
// Paxos also assumes that an acceptor never forgets, but a store can be wiped, replaced or
// restored. So each store has a marker with its ID and the set of stores in which it votes. A
// record counts only if it has that ID (P10). And the absence of a value counts only if a later
// read of the marker shows that the store was not wiped (P6). The labels are rules in
// docs/design/protocol.md, section 11.
type acceptor struct {
	store   *Store
	index   int // of replica in store.replicas
	replica *replica
	set     marker // the set of stores that the round is for
	key     string
	merged  bool // the step promises and accepts in one write (P11), and checks the value itself

	id   string // the store's ID in set, once identify has succeeded
	sent bool   // the store may have accepted a value
}

// step changes a record as an acceptor would, and reports whether it must be written. It is called
// again with the record that the store has after each write, until it reports false or fails.
type step func(*record) (write bool, _ error)

// run applies update to the store's record, or reads it if update is nil. It returns the record that
// the store has afterwards.
func (a *acceptor) run(ctx context.Context, update step) (record, error) {
	if err := a.identify(ctx); err != nil {
		return record{}, err
	}

	if update == nil {
		return a.read(ctx)
	}

	return a.apply(ctx, update)
}

// read returns the store's record, or the zero record if it has none that counts.
func (a *acceptor) read(ctx context.Context) (record, error) {
	floor := a.cached().version
	reg, err := a.replica.Load(ctx, a.key)
	current, err := a.received(ctx, floor, reg, err)
	if err != nil {
		return record{}, err
	}

	if a.isFromLaterSet(current) {
		return record{}, a.laterSetError(ctx)
	}
	if a.lacksValue(current) {
		if err := a.verifyNotWiped(ctx); err != nil {
			return record{}, err
		}
	}
	if !a.owns(current) {
		return record{}, nil
	}

	return current, nil
}

// apply repeats update until it needs no further write. It starts from the cached record, which
// saves a read. If that is out of date, the failed write returns the real one.
//
// For example, accepting a value in a store that has no record takes four passes: create the record
// without a value, read the marker, write the value, and find that update has nothing left to do.
func (a *acceptor) apply(ctx context.Context, update step) (record, error) {
	current := a.cached()
	verified := false // the marker was read after current

	for {
		// A record with another ID may mean that the store has a new one, so only a missing record is
		// replaced without a look at the marker.
		replaceable := verified || current.version == 0

		next := current
		switch {
		case !a.owns(current) && replaceable:
			next = a.firstRecord(current, update)

			// The new record needs its own check, so this is false: rules.On is always true outside
			// tests.
			verified = !a.store.rules.On(rules.CreateEmpty)

		case a.isFromLaterSet(current):
			return record{}, a.laterSetError(ctx)

		case a.lacksValue(current) && !verified:
			if err := a.verifyNotWiped(ctx); err != nil {
				return record{}, err
			}
			verified = true

			continue

		default:
			write, err := update(&next)
			if err != nil {
				return record{}, err
			}
			if !write {
				return current, nil
			}
		}

		stored, written, err := a.swap(ctx, next)
		if err != nil {
			return record{}, err
		}

		current = stored
		if !written {
			verified = false // the marker was read before the record that was found instead
		}
	}
}

// identify sets a.id from the store's marker. It fails if the store has no vote in a.set.
func (a *acceptor) identify(ctx context.Context) error {
	m, _ := a.replica.cached()
	if m.votesIn(a.set) && a.replica.rollbackErr() == nil {
		a.id = m.Self
		return nil
	}

	// The store may have been added or repaired since its marker was cached.
	m, err := a.replica.readMarker(ctx)
	if err != nil {
		return err
	}
	if !m.votesIn(a.set) {
		a.retireStore(ctx, m)
		return a.store.checkVote(m, a.set)
	}

	// A store that was rolled back may have forgotten any promise, so it loses its vote for all
	// keys. There are two exceptions.
	//
	// In a set of two, every majority includes the intact store anyway.
	//
	// And several stores show a rollback if one key was deleted from them and written again. Only
	// that key fails then, or no majority would be left for the rest.
	if err := a.replica.rollbackErr(); err != nil {
		if len(a.set.Members) == MaxStores && a.store.rolledBackStores() == 1 {
			return err
		}
	}

	a.id = m.Self

	return nil
}

// rolledBackStores counts the stores that have shown a rollback.
func (s *Store) rolledBackStores() int {
	count := 0
	for _, r := range s.replicas {
		if r.rollbackErr() != nil {
			count++
		}
	}

	return count
}

// retireStore gives the set's marker to a store with marker m, if it was removed while it was
// unreachable. An operator then cannot continue with its outdated records by removing the other store.
func (a *acceptor) retireStore(ctx context.Context, m marker) {
	outdated := m.Arbiter == a.set.Arbiter && m.Generation < a.set.Generation
	removed := m.has(m.Self) && !a.set.has(m.Self)
	if !outdated || !removed || m.splitFrom(a.set) {
		return
	}

	next := a.set
	next.Self = m.Self
	_ = a.replica.CompareAndSwap(ctx, markerKey, m.version, m.replaceWith(next)) // the next round retries
}

// owns reports whether r was written under the store's current ID. Others count as missing (P10).
func (a *acceptor) owns(r record) bool {
	if r.Store == a.id {
		return true
	}

	return !a.store.rules.On(rules.RecordOwner) && r.version > 0
}

// lacksValue reports whether r says that the store has accepted nothing, as it would after a wipe.
func (a *acceptor) lacksValue(r record) bool { return !a.owns(r) || !r.hasValue() }

// isFromLaterSet reports whether r has a promise that was made after a change of the set, which
// raises its generation. Such a record does not count, because a majority of a.set may no longer
// have the latest value (P8).
func (a *acceptor) isFromLaterSet(r record) bool {
	return a.store.rules.On(rules.GenerationFence) && a.owns(r) && r.Promised.Generation > a.set.Generation
}

// laterSetError returns the error for such a record. Normally the store's marker shows the change,
// and the error is errRefused.
func (a *acceptor) laterSetError(ctx context.Context) error {
	if err := a.verify(ctx); err != nil {
		return err
	}

	return a.replica.recordDamage(a.id, a.key, newerThanMarker)
}

// firstRecord returns the record that replaces old, which counts as missing. It has the promise that
// update makes, but no value: a delayed write must not put one into a wiped store (P7).
func (a *acceptor) firstRecord(old record, update step) record {
	next := record{Store: a.id, Promised: ballot{Generation: a.set.Generation}, version: old.version, nonce: old.nonce}
	_, _ = update(&next) // its result counts only when it runs again on the stored record

	if a.store.rules.On(rules.CreateEmpty) {
		next.Accepted = proposal{}
	}

	return next
}

// verifyNotWiped is verify for a record that lacks a value (P6).
func (a *acceptor) verifyNotWiped(ctx context.Context) error {
	if !a.store.rules.On(rules.MarkerVerified) {
		return nil
	}

	return a.verify(ctx)
}

// verify reads the marker, and returns errRefused if the store no longer has the same vote.
func (a *acceptor) verify(ctx context.Context) error {
	m, err := a.replica.readMarker(ctx)
	if err != nil {
		return err
	}
	if !m.votesIn(a.set) || m.Self != a.id {
		return errRefused
	}

	return nil
}

// cached returns the last known record of this store, or the zero record.
func (a *acceptor) cached() record {
	var r record
	a.store.cache.with(a.key, func(e *cacheEntry) {
		if e.records[a.index].Store == a.id {
			r = e.records[a.index]
		}
	})

	return r
}

// swap writes next, and returns the record that the store has afterwards.
func (a *acceptor) swap(ctx context.Context, next record) (_ record, written bool, _ error) {
	w := next.write()
	err := a.replica.CompareAndSwap(ctx, a.key, next.version, w)
	written = err == nil

	// If a.sent is set, a failed call reports an unknown outcome. A write whose response was lost
	// sets it even without a value, because a node must learn that its writes hang (V30).
	acceptedValue := written && next.hasValue()
	if acceptedValue || errors.Is(err, arbiter.ErrUnknown) {
		a.sent = true
	}

	// A step may be repeated, so if the store has another record, it does not matter whether this
	// write came before it.
	reg := arbiter.Register{Version: next.version + 1, Nonce: w.Nonce, Data: w.Data}
	if found, ok := foundInstead(err, next.version); ok {
		reg = found
		err = nil
	}

	stored, err := a.received(ctx, next.version, reg, err)
	if err != nil {
		return record{}, false, err
	}

	// An only store may have lost the record, and a repeated step must not overwrite the evidence.
	// errRefused makes the proposer read again instead.
	recordChanged := !written && next.version > 0
	if recordChanged && len(a.set.Members) == 1 && !a.merged {
		return record{}, false, errRefused
	}

	return stored, written, nil
}

// foundInstead returns the register that kept a write from the given version from taking effect, or
// that replaced it.
func foundInstead(err error, from arbiter.Version) (_ arbiter.Register, ok bool) {
	if conflict, ok := errors.AsType[*arbiter.ConflictError](err); ok {
		return conflict.Found, true
	}
	if unknown, ok := errors.AsType[*arbiter.UnknownError](err); ok {
		return unknown.Found, unknown.Found.Version > from
	}

	return arbiter.Register{}, false
}

// received decodes and caches the store's response, which is reg or err. floor is a version that the
// record had before the request, so a lower one shows that the store has lost data.
func (a *acceptor) received(
	ctx context.Context, floor arbiter.Version, reg arbiter.Register, err error,
) (record, error) {
	// The record fails its checksum. If it is the only copy, a value that is marked as damaged
	// takes its place.
	if damage, ok := errors.AsType[*arbiter.DamagedError](err); ok {
		first := ballot{Generation: a.set.Generation}
		value := proposal{Ballot: first, Version: damage.Version, Damaged: true}

		return a.lost(ctx, corrupted, record{Store: a.id, Promised: first, Accepted: value, version: damage.Version})
	}

	// The key holds something other than a record.
	found, decodeErr := decodeRecord(reg)
	foreignItem := errors.Is(err, arbiter.ErrNotRegister) && !a.replica.only
	if foreignItem || decodeErr != nil {
		if err := a.verify(ctx); err != nil { // the whole store may have been replaced
			return record{}, err
		}

		return record{}, a.replica.recordDamage(a.id, a.key, corrupted)
	}

	if err != nil {
		return record{}, err
	}

	if reg.Version < floor {
		if reg.Version == 0 {
			return a.lost(ctx, deleted, found)
		}

		return a.lost(ctx, rolledBack, found)
	}

	a.store.cache.put(a.key, a.index, found)

	return found, nil
}

// lost handles a record that the store has lost. If there are other stores, this one does not count.
// If there is no other copy, lost returns remains, the record that takes its place. Callers then see
// the loss, and a recovery can replace the value.
func (a *acceptor) lost(ctx context.Context, cause problem, remains record) (record, error) {
	if err := a.verify(ctx); err != nil { // the whole store may have been replaced
		return record{}, err
	}
	if len(a.set.Members) > 1 {
		return record{}, a.replica.recordDamage(a.id, a.key, cause)
	}

	a.store.cache.with(a.key, func(e *cacheEntry) {
		e.records[a.index] = remains
		e.owned = nil // the next write must not build on this node's last value
	})

	return remains, nil
}
