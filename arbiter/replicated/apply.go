package replicated

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/retry"
)

// next returns the marker that makes the stores the set. That is the last one if it has the same stores.
func (c *change) next(stores []*store) (marker, error) {
	next := marker{Arbiter: c.last.Arbiter, Members: c.membersOf(stores)}
	resume := len(stores) == len(c.last.Members) && shared(next.Members, c.last.Members) == len(stores)
	markers := []marker{c.last}
	for _, s := range stores {
		resume = resume && (s.marker.same(c.last) || s.marker.Generation < c.last.Generation)
		markers = append(markers, s.marker)
	}
	if resume {
		return c.last, nil
	}

	for _, m := range markers {
		next.Generation = max(next.Generation, m.Generation+1)
		for _, old := range append(slices.Clone(m.Earlier), m.Members) {
			if len(old) == 0 || slices.ContainsFunc(next.Earlier, func(o []member) bool {
				return slices.Equal(o, old)
			}) {
				continue
			} else if c.rules.On(rules.ChangeOverlaps) && !overlap(old, next.Members) {
				return next, reject("an earlier change of the stores is unfinished: " +
					"repeat that command, or list the store that it removed")
			}
			next.Earlier = append(next.Earlier, old)
		}
	}
	return next, nil
}

// apply makes stores the new set: it writes their markers, then rewrites every key (P9). A new store
// must come last, so that the set has no majority before the others have its marker.
func (c *change) apply(ctx context.Context, stores []*store) error {
	next, err := c.next(stores)
	if err == nil {
		err = c.writeMarkers(ctx, stores, next)
	}
	if c.rules.On(rules.ChangeRewrites) && err == nil && len(next.Earlier) > 0 {
		err = c.rewriteAll(ctx, stores)
	}

	next.Earlier = nil
	if err == nil {
		err = c.writeMarkers(ctx, stores, next)
	}
	if err == nil && c.Step != nil {
		c.Step(names(stores))
	}
	return err
}

func (c *change) writeMarkers(ctx context.Context, stores []*store, next marker) error {
	if err := arbiter.ContextErr(ctx); err != nil {
		return err
	}

	ctx = context.WithoutCancel(ctx) // the arbiter may have no majority until the last write
	for _, s := range stores {
		if s.marker.same(next) && len(s.marker.Earlier) <= len(next.Earlier) {
			continue
		}
		next.Self = s.marker.Self
		if err := s.writeMarker(ctx, next); err != nil {
			return err
		}
	}

	c.last = next
	return nil
}

// rewriteAll writes every register with a ballot of the new generation.
func (c *change) rewriteAll(ctx context.Context, stores []*store) error {
	var keys []string
	var replicas []Replica
	for _, s := range stores {
		more, err := s.keys(ctx)
		if err != nil {
			return err
		}
		keys, replicas = append(keys, more...), append(replicas, s.Replica)
	}

	set := New(c.last.Arbiter, replicas, nil)
	defer set.Close()
	defer set.Wait() // for the copies to a slower store
	set.rules = c.rules
	slices.Sort(keys)
	return forEach(ctx, slices.Compact(keys), c.Progress, func(ctx context.Context, key string) error {
		_, err := (&register{Store: set, key: key}).rewrite(ctx)
		return err
	})
}

// writeMarker replaces the marker that was read.
func (s *store) writeMarker(ctx context.Context, m marker) error {
	w := s.marker.replaceWith(m)
	var conflict error
	err := retrying(ctx, func(ctx context.Context) error {
		err := s.CompareAndSwap(ctx, markerKey, s.marker.version, w)
		if errors.Is(err, arbiter.ErrConflict) {
			conflict = err
			err = nil
		}
		return arbiter.Cause(err)
	})
	if conflict != nil {
		return fmt.Errorf("another command is changing %s: %w", s.Name, conflict)
	} else if err != nil {
		return fmt.Errorf("cannot write to %s: %w", s.Name, err)
	}

	m.version = s.marker.version + 1
	m.nonce = w.Nonce
	s.marker = m
	return nil
}

// retrying calls f until it succeeds or rejects the change, for at most retryFor.
func retrying(ctx context.Context, f func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, retryFor)
	defer cancel()
	for n := 0; ; n++ {
		try, cancel := context.WithTimeout(ctx, requestTimeout)
		err := f(try)
		cancel()
		if err == nil || errors.Is(err, ErrRejected) {
			return err
		}
		sleep(ctx, retry.FullJitter(n, 20*time.Millisecond, time.Second))
		if ctx.Err() != nil {
			return err
		}
	}
}
