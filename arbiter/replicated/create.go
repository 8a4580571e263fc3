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

func newID() string { return arbiter.NewNonce().String() }

// inspectAll is inspect for a change that needs every store of a complete list.
func inspectAll(ctx context.Context, o Options, replicas []Replica) (*change, error) {
	if len(replicas) == 0 || len(replicas) > MaxStores {
		return nil, reject("an arbiter needs 1 to %d stores, not %d", MaxStores, len(replicas))
	}
	c, err := inspect(ctx, o, replicas, nil)
	if err != nil {
		return nil, err
	}
	return c, unreachable(c.stores)
}

// Init makes one to three empty stores an arbiter, and returns its random ID. The given registers, by key, have
// version 1 before any call can succeed. If the stores already form an arbiter, Init only returns its ID. After an
// error, Init can be called again. Use package setup to create an arbiter for a cluster.
func Init(ctx context.Context, replicas []Replica, registers map[string][]byte, o Options) (id string, _ error) {
	c, err := inspectAll(ctx, o, replicas)
	if err == nil && c.last.Generation == 0 && c.ID == AnyID {
		err = c.create(ctx, registers)
	} else if err == nil {
		err = c.requireSet(c.stores)
	}
	if err != nil {
		return "", err
	}

	set, missing := c.members(c.stores)
	if len(missing) > 0 {
		return "", c.missingError(missing[0])
	}

	for _, s := range c.stores {
		if !slices.Contains(set, s) {
			return "", reject("the arbiter already exists without %s: run coordd arbiter add for it", s.Name)
		}
	}
	return c.last.Arbiter, c.apply(ctx, set)
}

// create writes the registers, and then the first set (P12). New IDs void whatever an interrupted call has written.
func (c *change) create(ctx context.Context, registers map[string][]byte) error {
	// Concurrent calls use the same order, so one fails at the first store.
	slices.SortFunc(c.stores, func(a, b *store) int { return strings.Compare(a.Name, b.Name) })
	for _, s := range c.stores {
		if err := s.requireEmpty(ctx); err != nil {
			return err
		}
	}
	if err := c.confirm(Plan{Stores: names(c.stores)}); err != nil {
		return err
	} else if err := c.resetAll(ctx, c.stores); err != nil {
		return err
	}

	nonce := arbiter.NewNonce()
	err := forEach(ctx, slices.Collect(maps.Keys(registers)), c.Progress, func(ctx context.Context, key string) error {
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
	return c.writeMarkers(ctx, c.stores, marker{Arbiter: newID(), Generation: 1, Members: c.membersOf(c.stores)})
}

// resetAll gives each of the stores a new ID. This also finds two URLs for one empty store.
func (c *change) resetAll(ctx context.Context, stores []*store) error {
	for _, s := range stores {
		err := s.reset(ctx)
		if conflict, ok := errors.AsType[*arbiter.ConflictError](err); ok {
			for _, o := range c.stores {
				if o.marker.nonce == conflict.Found.Nonce {
					return reject("%s and %s are the same store: pass only one of their URLs", o.Name, s.Name)
				}
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// Recover makes the stores the arbiter with Options.ID, even if most of its stores are lost. It keeps what the
// remaining ones hold, so any register may be rolled back or missing afterwards. It discards the contents of the
// others, even if they belong to another arbiter. No node may be running. After an error, call it again.
func Recover(ctx context.Context, replicas []Replica, o Options) error {
	c, err := inspectAll(ctx, o, replicas)
	if err != nil {
		return err
	}

	set, _ := c.members(c.stores)
	rest := slices.DeleteFunc(slices.Clone(c.stores), func(s *store) bool { return slices.Contains(set, s) })
	for _, s := range set {
		if err := s.clearDamaged(ctx); err != nil {
			return err
		}
	}
	if err := c.resetAll(ctx, rest); err != nil {
		return err
	} else if len(set) == 0 {
		set = rest
		rest = nil
	}
	if c.ID == AnyID {
		c.ID = cmp.Or(c.last.Arbiter, newID())
	}

	// The remaining stores form a set of their own first. Otherwise empty ones could outvote them.
	next := marker{Arbiter: c.ID, Generation: c.last.Generation + 1, Members: c.membersOf(set)}
	// The change is unfinished, so that a repeated call keeps the stores that do not have this marker yet.
	next.Earlier = [][]member{next.Members}
	err = c.writeMarkers(ctx, set, next)
	for i := 0; i <= len(rest) && err == nil; i++ {
		err = c.apply(ctx, slices.Concat(set, rest[:i]))
	}
	return err
}

// Peek returns the ID of the arbiter that one store belongs to, and its copy of a register, which may be outdated or
// unconfirmed. Either is zero if it is missing or damaged, or if the store does not exist. Peek changes nothing.
func Peek(ctx context.Context, r Replica, key string) (id string, reg arbiter.Register, _ error) {
	s := New(AnyID, []Replica{r}, nil)
	defer s.Close()
	err := retrying(ctx, func(ctx context.Context) error {
		raw, err := s.replicas[0].Load(ctx, key)
		if errors.Is(err, arbiter.ErrNoStore) {
			return nil
		} else if err != nil && !errors.Is(err, arbiter.ErrDamaged) {
			return arbiter.Cause(err)
		}
		stored, _ := decodeRecord(raw)
		m, err := s.replicas[0].readMarker(ctx)
		id, reg = m.Arbiter, stored.Accepted.register()
		return err
	})
	return id, reg, err
}
