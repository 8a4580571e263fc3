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

// This file moves an arbiter from one set of stores to another while nodes use it (rule P9 in
// docs/design/protocol.md). Each store has a marker that names its set, with a generation that
// rises with each change.
//
// A value is safe in a majority of the set that it was written in. So a new set can take over only
// if each of its majorities overlaps each majority of the old one. The change then rewrites every
// key, which puts the value into a majority of the new set. Until it has done so, the markers list
// the old set as Earlier, and any further set must overlap that too.
//
// For example, {A, B, C} can become {A, B}, since any two of the three include A or B. But it
// cannot go on to {A} before the rewrite, because a value may be only in B and C.

// A change retries each write and each key for retryFor, with random delays that grow to the maximum.
const (
	retryFor       = 20 * time.Second
	minChangeDelay = 20 * time.Millisecond
	maxChangeDelay = time.Second
)

// apply makes stores the set, or finishes the change that did. A new store must come last, so that
// the set has no majority before the others have its marker.
func (c *change) apply(ctx context.Context, stores []*inspectedStore) error {
	next, err := c.nextMarker(stores)
	if err != nil {
		return err
	}
	if err := c.writeMarkers(ctx, stores, next); err != nil {
		return err
	}

	if c.rules.On(rules.ChangeRewrites) && len(next.Earlier) > 0 { // rules.On is always true outside tests
		if err := c.rewriteAll(ctx, stores); err != nil {
			return err
		}
	}

	// Record that the change has finished.
	next.Earlier = nil
	if err := c.writeMarkers(ctx, stores, next); err != nil {
		return err
	}

	if c.Step != nil {
		c.Step(namesOf(stores))
	}

	return nil
}

// nextMarker returns the marker that makes the stores the set. It fails if that could lose a value.
func (c *change) nextMarker(stores []*inspectedStore) (marker, error) {
	if c.isLastSet(stores) {
		return c.last, nil
	}

	known := []marker{c.last}
	for _, s := range stores {
		known = append(known, s.marker)
	}

	// The new set must follow, and overlap, every set that any of these markers mentions.
	next := marker{Arbiter: c.last.Arbiter, Members: membersOf(stores)}
	for _, m := range known {
		next.Generation = max(next.Generation, m.Generation+1)

		for _, old := range append(slices.Clone(m.Earlier), m.Members) {
			listed := slices.ContainsFunc(next.Earlier, func(set []member) bool { return slices.Equal(set, old) })
			if len(old) == 0 || listed {
				continue
			}
			if c.rules.On(rules.ChangeOverlaps) && !overlap(old, next.Members) {
				return marker{}, reject("an earlier change of the stores is unfinished: " +
					"repeat that command, or list the store that it removed")
			}

			next.Earlier = append(next.Earlier, old)
		}
	}

	return next, nil
}

// isLastSet reports whether the stores are the members of c.last, the latest set that their markers
// name, and can all be given its marker. A store cannot if a concurrent change has given it another
// set of that generation or a later one.
func (c *change) isLastSet(stores []*inspectedStore) bool {
	if len(stores) != len(c.last.Members) {
		return false
	}

	for _, s := range stores {
		compatible := s.marker.same(c.last) || s.marker.Generation < c.last.Generation
		if !c.last.has(s.marker.Self) || !compatible {
			return false
		}
	}

	return true
}

// writeMarkers gives the stores the marker next, in order. It skips those that already have that
// set with no more Earlier sets, so a finished change never becomes unfinished again.
func (c *change) writeMarkers(ctx context.Context, stores []*inspectedStore, next marker) error {
	if err := arbiter.ContextErr(ctx); err != nil {
		return err
	}

	// The arbiter may have no majority until the last write, so do not stop halfway.
	ctx = context.WithoutCancel(ctx)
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

// writeMarker replaces the marker that was read. It fails if another change has replaced it since.
func (s *inspectedStore) writeMarker(ctx context.Context, m marker) error {
	w := s.marker.replaceWith(m)

	var conflict error
	err := retrying(ctx, func(ctx context.Context) error {
		err := s.CompareAndSwap(ctx, markerKey, s.marker.version, w)
		if errors.Is(err, arbiter.ErrConflict) {
			conflict = err
			return nil // a retry would not help
		}

		return arbiter.Cause(err)
	})
	if conflict != nil {
		return fmt.Errorf("another command is changing %s: %w", s.Name, conflict)
	}
	if err != nil {
		return fmt.Errorf("cannot write to %s: %w", s.Name, err)
	}

	m.version = s.marker.version + 1
	m.nonce = w.Nonce
	s.marker = m

	return nil
}

// rewriteAll writes every register again, unchanged, in the set that the stores' markers name.
func (c *change) rewriteAll(ctx context.Context, stores []*inspectedStore) error {
	// Any one store may lack a key, so list them all.
	var keys []string
	var replicas []Replica
	for _, s := range stores {
		storeKeys, err := s.keys(ctx)
		if err != nil {
			return err
		}

		keys = append(keys, storeKeys...)
		replicas = append(replicas, s.Replica)
	}

	slices.Sort(keys)
	keys = slices.Compact(keys)

	writer := New(c.last.Arbiter, replicas, nil)
	writer.rules = c.rules
	defer writer.Close()
	defer writer.Wait() // or Close would cancel the copies to a slower store

	return forEach(ctx, keys, c.Progress, func(ctx context.Context, key string) error {
		p := proposer{Store: writer, key: key}
		_, err := p.rewrite(ctx)

		return err
	})
}

// retrying calls f until it succeeds or rejects the change, for at most retryFor. It returns the
// error of the last call.
func retrying(ctx context.Context, f func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, retryFor)
	defer cancel()

	for try := 0; ; try++ {
		tryCtx, cancelTry := context.WithTimeout(ctx, requestTimeout)
		err := f(tryCtx)
		cancelTry()
		if err == nil || errors.Is(err, ErrRejected) {
			return err
		}

		retry.Sleep(ctx, retry.FullJitter(try, minChangeDelay, maxChangeDelay))
		if ctx.Err() != nil {
			return err
		}
	}
}
