package replicated

import (
	"context"
	"slices"
)

// Add and Remove change an arbiter's set of stores by one, while nodes keep using it (rule P9 in
// docs/design/protocol.md). Each store records the set in its marker. The functions here decide
// from the markers whether a change is possible, and whether it is new or continues one that was
// interrupted. change.apply then writes the new markers and copies the registers.

// Add makes a store part of the arbiter, while nodes keep running. The store must be empty, or one
// that was removed from this arbiter. If it has the name of a store that has lost its data, it
// replaces that store. replicas must include all other stores of the arbiter. After an error that
// does not match ErrRejected, call Add again.
func Add(ctx context.Context, replicas []Replica, added Replica, opts Options) error {
	c, err := inspect(ctx, opts, replicas, &added)
	if err != nil {
		return err
	}

	staying := c.stores[:len(replicas)]
	store := c.stores[len(replicas)]
	if err := c.requireSet(staying); err != nil {
		return err
	}
	if err := requireReachable(store); err != nil {
		return err
	}

	// Adding a store voids its contents, so refuse one that serves another arbiter, or that has
	// continued as a separate one.
	foreign := store.marker.Arbiter != c.last.Arbiter || store.marker.splitFrom(c.last)
	if store.marker.hasSet() && foreign {
		return reject("cannot add %s: %v", store.Name, noVoteError(store.marker, c.last))
	}

	// The only member that may be missing is the one that this store replaces.
	set, missing := c.findMembers(c.stores)
	for _, m := range missing {
		if !store.isNamed(m) {
			return c.missingError(m)
		}
	}

	if slices.Contains(set, store) {
		return c.apply(ctx, set) // an earlier call added it, but may not have finished
	}
	if len(set) == MaxStores {
		return reject("the arbiter already has %d stores: run coordd arbiter remove first", MaxStores)
	}
	if !store.marker.hasSet() {
		if err := store.requireEmpty(ctx); err != nil {
			return err
		}
	}

	// While one of three stores is replaced, the other two are the only majority.
	eachNeeded := len(set) == 2 && len(missing) > 0
	if err := c.verify(ctx, set, eachNeeded); err != nil {
		return err
	}
	if err := c.confirm(Plan{Stores: append(namesOf(set), store.Name), Added: store.Name}); err != nil {
		return err
	}

	return c.add(ctx, set, store)
}

// add makes the writes of Add. set holds the intact stores of the arbiter.
func (c *change) add(ctx context.Context, set []*inspectedStore, store *inspectedStore) error {
	// Finish an interrupted change, or remove the store that is being replaced.
	if err := c.apply(ctx, set); err != nil {
		return err
	}

	// In a set of two, a damaged record (a store's copy of a register) would leave its key without
	// a majority. In a set of one, a rewrite turns it into an intact record of a damaged value,
	// which can be copied.
	if len(set) == 1 {
		if err := c.rewriteAll(ctx, set); err != nil {
			return err
		}
	}

	if err := store.reset(ctx); err != nil {
		return err
	}

	return c.apply(ctx, append(set, store))
}

// Remove takes a store out of the arbiter, while nodes keep running. The store need not respond.
// replicas must include all other stores of the arbiter. After an error that does not match
// ErrRejected, call Remove again.
//
// If two callers who cannot reach each other's store each remove one of two stores, the result is two
// arbiters. Remove cannot detect that.
func Remove(ctx context.Context, replicas []Replica, removed Replica, opts Options) error {
	c, err := inspect(ctx, opts, replicas, &removed)
	if err != nil {
		return err
	}

	staying := c.stores[:len(replicas)]
	store := c.stores[len(replicas)]
	if err := c.requireSet(staying); err != nil {
		return err
	}

	// The only member that may be missing from the others is the one to remove. If it is down or was
	// wiped, only its name identifies it.
	set, missing := c.findMembers(staying)
	for _, m := range missing {
		if m.ID != store.marker.Self && !store.isNamed(m) {
			return c.missingError(m)
		}
	}

	switch {
	case len(set) == 0:
		return reject("cannot remove %s: the other store was removed first, so this one is the whole arbiter",
			store.Name)
	case len(missing) == 0:
		return c.apply(ctx, set) // an earlier call removed it, but may not have finished
	case store.marker.splitFrom(marker{Arbiter: c.last.Arbiter, Members: membersOf(set)}):
		return reject("cannot remove %s: it has already continued without the other store; "+
			"use it, and add the other store again", store.Name)
	}

	set, next, err := c.planRemoval(set, staying)
	if err != nil {
		return err
	}

	// Check the remaining records, unless one store is left and there is no choice but to use it.
	// That is the case if the removed store is not intact: it is down, or has lost its ID.
	intact := store.marker.Self == missing[0].ID
	checkRecords := len(set) == 2 || intact
	if err := c.verify(ctx, set, checkRecords); err != nil {
		return err
	}
	if err := c.confirm(Plan{Stores: namesOf(set), Removed: store.Name, Responds: store.err == nil}); err != nil {
		return err
	}

	// Of two stores, tell the removed one first, so that a concurrent removal of the other store
	// fails.
	if len(set) == 1 && intact {
		next.Self = store.marker.Self
		if err := store.writeMarker(ctx, next); err != nil {
			return err
		}
	}

	return c.apply(ctx, set)
}

// planRemoval returns the stores that form the set after a removal, and its marker. Normally those
// are the remaining members.
//
// But a store may fail during the removal of another. The one member that then remains may lack
// some values. If the departing store is among the listed ones, its records still count, so it
// stays. For example, B fails while C is being removed from {A, B, C}. Removing B then gives {A,
// C}, because A alone may lack a value that was written to B and C.
func (c *change) planRemoval(remaining, listed []*inspectedStore) ([]*inspectedStore, marker, error) {
	next, err := c.nextMarker(remaining)
	if err == nil {
		return remaining, next, nil
	}

	set := slices.Clone(remaining)
	earlierMembers := slices.Concat(c.last.Earlier...)
	for _, s := range listed {
		if !slices.Contains(set, s) && containsID(earlierMembers, s.marker.Self) {
			set = append(set, s)
		}
	}
	if len(set) != 2 {
		return nil, marker{}, err
	}

	next, err = c.nextMarker(set)

	return set, next, err
}
