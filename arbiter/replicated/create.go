package replicated

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/coordd/coordd/arbiter"
)

// Init and Recover make stores an arbiter when there is no working majority to build on: because
// the arbiter is new, or because most of its stores have lost their data. Nodes never do that
// themselves. To them, wiped stores must look like an outage, or they would start a second cluster
// (rule P12 in docs/design/protocol.md).
//
// A store belongs to an arbiter once its marker, a register of its own, names the arbiter's ID and
// set of stores. Giving a store a new ID of its own voids all that it held (P10).

// Init makes one to three empty stores an arbiter, and returns its random ID. The given registers, by
// key, have version 1 before any call can succeed. If the stores already form an arbiter, Init only
// returns its ID. After an error, Init can be called again. Use package setup to create an arbiter
// for a cluster.
func Init(ctx context.Context, replicas []Replica, registers map[string][]byte, opts Options) (id string, _ error) {
	c, err := inspectAll(ctx, opts, replicas)
	if err != nil {
		return "", err
	}

	// Create an arbiter only if no marker names one, and the caller does not expect a particular
	// one.
	if !c.last.hasSet() && c.ID == AnyID {
		if err := c.create(ctx, registers); err != nil {
			return "", err
		}
	}

	// The arbiter must now exist, and consist of exactly these stores.
	if err := c.requireSet(c.stores); err != nil {
		return "", err
	}

	set, missing := c.findMembers(c.stores)
	if len(missing) > 0 {
		return "", c.missingError(missing[0])
	}
	for _, s := range c.stores {
		if !slices.Contains(set, s) {
			return "", reject("the arbiter already exists without %s: run coordd arbiter add for it", s.Name)
		}
	}

	// An interrupted call may not have written all markers.
	return c.last.Arbiter, c.apply(ctx, set)
}

// inspectAll is inspect for a change that needs every store of a complete list.
func inspectAll(ctx context.Context, opts Options, replicas []Replica) (*change, error) {
	if len(replicas) == 0 || len(replicas) > MaxStores {
		return nil, reject("an arbiter needs 1 to %d stores, not %d", MaxStores, len(replicas))
	}

	c, err := inspect(ctx, opts, replicas, nil)
	if err != nil {
		return nil, err
	}
	if err := requireReachable(c.stores...); err != nil {
		return nil, err
	}

	return c, nil
}

// create writes the registers, and only then the first set, so that no node sees an arbiter without
// them (P12).
func (c *change) create(ctx context.Context, registers map[string][]byte) error {
	// Concurrent calls use the same order, so one fails at the first store.
	slices.SortFunc(c.stores, func(a, b *inspectedStore) int { return strings.Compare(a.Name, b.Name) })

	for _, s := range c.stores {
		if err := s.requireEmpty(ctx); err != nil {
			return err
		}
	}
	if err := c.confirm(Plan{Stores: namesOf(c.stores)}); err != nil {
		return err
	}

	// New IDs void whatever an interrupted call has written.
	if err := c.resetAll(ctx, c.stores); err != nil {
		return err
	}

	nonce := arbiter.NewNonce()
	keys := slices.Collect(maps.Keys(registers))
	err := forEach(ctx, keys, c.Progress, func(ctx context.Context, key string) error {
		for _, s := range c.stores {
			if err := s.seed(ctx, key, arbiter.Write{Nonce: nonce, Data: registers[key]}); err != nil {
				return fmt.Errorf("%s: %w", s.Name, arbiter.Cause(err))
			}
		}

		return nil
	})
	if err != nil {
		return err
	}

	first := marker{Arbiter: newID(), Generation: 1, Members: membersOf(c.stores)}

	return c.writeMarkers(ctx, c.stores, first)
}

// newID returns a random ID for an arbiter.
func newID() string { return arbiter.NewNonce().String() }

// resetAll gives each of the stores a new ID.
func (c *change) resetAll(ctx context.Context, stores []*inspectedStore) error {
	for _, s := range stores {
		if err := s.reset(ctx); err != nil {
			return c.resetError(s, err)
		}
	}

	return nil
}

// resetError explains why a store could not be reset. Two URLs for one empty store show only now: the
// second write of the marker conflicts with the first.
func (c *change) resetError(store *inspectedStore, err error) error {
	conflict, ok := errors.AsType[*arbiter.ConflictError](err)
	if !ok {
		return err
	}

	for _, other := range c.stores {
		if other.marker.nonce == conflict.Found.Nonce {
			return rejectSameStore(other, store)
		}
	}

	return err
}

// Recover makes the stores the arbiter with Options.ID, even if most of its stores are lost. It keeps
// what the remaining ones hold, so any register may be rolled back or missing afterwards. It discards
// the contents of the others, even if they belong to another arbiter. No node may be running. After
// an error, call it again.
func Recover(ctx context.Context, replicas []Replica, opts Options) error {
	c, err := inspectAll(ctx, opts, replicas)
	if err != nil {
		return err
	}

	// Repair the stores that remain from the arbiter, and empty the others.
	set, _ := c.findMembers(c.stores)
	for _, s := range set {
		if err := s.clearDamaged(ctx); err != nil {
			return err
		}
	}

	empty := slices.DeleteFunc(slices.Clone(c.stores), func(s *inspectedStore) bool { return slices.Contains(set, s) })
	if err := c.resetAll(ctx, empty); err != nil {
		return err
	}

	if len(set) == 0 { // nothing remains, so the empty stores can start together
		set = empty
		empty = nil
	}
	if c.ID == AnyID {
		c.ID = cmp.Or(c.last.Arbiter, newID())
	}

	// The remaining stores form a set of their own first. Otherwise empty ones could outvote them.
	// Earlier, which lists the sets whose values are still to be copied, marks the change as
	// unfinished, so that a repeated call keeps the stores that do not have this marker yet.
	next := marker{Arbiter: c.ID, Generation: c.last.Generation + 1, Members: membersOf(set)}
	next.Earlier = [][]member{next.Members}
	if err := c.writeMarkers(ctx, set, next); err != nil {
		return err
	}

	// Finish that change, and then add the empty stores one at a time. If A remains, and B and C
	// are empty, the sets are {A}, {A, B} and {A, B, C}.
	for added := range len(empty) + 1 {
		if err := c.apply(ctx, slices.Concat(set, empty[:added])); err != nil {
			return err
		}
	}

	return nil
}

// Peek returns the ID of the arbiter that one store belongs to, and its copy of a register, which may
// be outdated or unconfirmed. Either is zero if it is missing, or if the store does not exist. So is
// a damaged register, but a damaged marker is an error. Peek changes nothing.
func Peek(ctx context.Context, r Replica, key string) (id string, reg arbiter.Register, _ error) {
	reader := New(AnyID, []Replica{r}, nil)
	defer reader.Close()

	store := reader.replicas[0]
	err := retrying(ctx, func(ctx context.Context) error {
		raw, err := store.Load(ctx, key)
		if errors.Is(err, arbiter.ErrNoStore) {
			return nil
		}
		if err != nil && !errors.Is(err, arbiter.ErrDamaged) {
			return arbiter.Cause(err)
		}

		stored, _ := decodeRecord(raw) // zero if it is damaged
		reg = stored.Accepted.register()

		m, err := store.readMarker(ctx)
		id = m.Arbiter

		return err
	})

	return id, reg, err
}
