package items

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
)

// change describes one Put, Update or Delete.
type change struct {
	key   string
	fence guard.Fence
	// needsOld is set if the new data depends on the old data.
	needsOld bool
	deleted  bool
	data     func(old Item) ([]byte, error)
}

// Put implements guard.Documents.
func (d *Documents) Put(ctx context.Context, key string, data []byte) error {
	return d.write(ctx, change{key: key, data: func(Item) ([]byte, error) { return data, nil }})
}

// Update implements guard.Documents.
func (d *Documents) Update(ctx context.Context, key string, f func(old []byte) ([]byte, error)) error {
	return d.write(ctx, change{key: key, needsOld: true, data: func(old Item) ([]byte, error) {
		if !old.Exists || old.Deleted {
			return f(nil)
		}
		return f(bytes.Clone(content(old))) // f may modify data that the store compares
	}})
}

// Delete implements guard.Documents.
func (d *Documents) Delete(ctx context.Context, key string) error {
	return d.write(ctx, change{key: key, deleted: true, data: func(Item) ([]byte, error) { return nil, nil }})
}

// write applies a change with compare-and-swap and retries after conflicts.
func (d *Documents) write(ctx context.Context, c change) (err error) {
	if c.fence, err = d.begin(ctx, c.key); err != nil {
		return err
	}

	prev, known := d.assumedState(c)
	uncertain := false // an attempt may have been applied
	var last error
	for n := range backoff.MaxConflicts {
		if err := backoff.Conflict(ctx, n, last); err != nil {
			return unknownIf(uncertain, err)
		}
		if !known {
			if prev, err = d.load(ctx, c.key, c.fence); err != nil {
				return d.finalError(uncertain, err)
			}
		}
		swap, err := d.prepare(c, prev)
		if err != nil {
			return unknownIf(uncertain, err)
		}
		o := d.send(ctx, swap)
		uncertain = uncertain || o.uncertain
		switch {
		case o.saved:
			d.remember(c.key, o.current)
			return nil
		case o.err != nil && (uncertain || !errors.Is(o.err, guard.ErrBusy)):
			return d.finalError(uncertain, o.err)
		case uncertain && c.needsOld && (o.current.Token == c.fence.Token || d.Fence != nil) &&
			!isClaim(o.current.WriteID):
			// Another write with this token may have replaced ours, so a retry could apply the
			// update twice. A claim cannot have, because it replaces only lower tokens. With a
			// shared fence any intervening write has this token, even one that left no metadata or
			// no item.
			return fmt.Errorf("%w: another write to %q with the same token may have followed this update",
				guard.ErrUnknown, c.key)
		}
		last = o.err
		prev = o.current
		known = o.err == nil && !c.needsOld
	}
	return unknownIf(uncertain, fmt.Errorf("%w: cannot write %q after %d attempts",
		guard.ErrBusy, c.key, backoff.MaxConflicts))
}

// assumedState returns the state to base c on, or false if the item must be read first.
func (d *Documents) assumedState(c change) (Item, bool) {
	if c.needsOld {
		return Item{}, false
	}
	last := d.seen(c.key)
	if last.Exists && last.Token == c.fence.Token {
		return last, true
	}
	return Item{}, d.Optimistic && !last.Exists // reread a cached item to detect a rollback
}

func (d *Documents) prepare(c change, prev Item) (Swap, error) {
	if d.WriteOnce && prev.Token == c.fence.Token && !isClaim(prev.WriteID) {
		return Swap{}, fmt.Errorf("%w: key %q, token %v", guard.ErrAlreadyWritten, c.key, c.fence.Token)
	}

	data, err := c.data(prev)
	switch {
	case err != nil:
		return Swap{}, err
	case d.MaxData > 0 && len(data) > d.MaxData:
		return Swap{}, guard.Invalidf("data", fmt.Sprintf("%d bytes", len(data)), "at most %d", d.MaxData)
	}
	return Swap{
		Key: c.key, Prev: prev,
		Next: Item{
			Meta:   Meta{Scope: c.fence.Scope, Token: c.fence.Token, WriteID: writeID()},
			Exists: true, Deleted: c.deleted, Data: data,
		},
	}, nil
}

// outcome is the result of a swap. If it was not saved and err is nil, the caller can retry from
// current. uncertain means that an earlier copy may have been applied.
type outcome struct {
	saved, uncertain bool
	current          Item
	err              error
}

// send resends s unchanged until the store gives a definite response or the attempts run out.
func (d *Documents) send(ctx context.Context, s Swap) (o outcome) {
	seen := d.seen(s.Key).Token
	var last error
	for n := range backoff.MaxSends {
		if err := backoff.Resend(ctx, n, last); err != nil {
			return outcome{uncertain: o.uncertain, err: err}
		}
		version, err := d.Store.Swap(ctx, s)
		if err == nil {
			s.Next.Version = version
			return outcome{saved: true, current: s.Next}
		}
		if cause := context.Cause(ctx); cause != nil && isDefinite(cause) && errors.Is(err, cause) &&
			(errors.Is(cause, guard.ErrNotSent) || !errors.Is(err, guard.ErrNotSent)) {
			err = fmt.Errorf("no response: %v", err) // not %w: the context's cause must not pass for a rejection
		}
		o.uncertain = o.uncertain || isUncertain(err)
		if !isDefinite(err) || o.uncertain && isTransient(err) {
			last = err
			continue
		}
		return d.resolveRejection(ctx, s, err, seen, o.uncertain)
	}
	return outcome{
		uncertain: true, err: fmt.Errorf("%w: no response after %d attempts to write %q: %w",
			guard.ErrUnknown, backoff.MaxSends, s.Key, last),
	}
}

// isTransient reports whether err is unrelated to the item's state, so that a retry may succeed.
func isTransient(err error) bool {
	return errors.Is(err, guard.ErrBusy) || errors.Is(err, guard.ErrNotSent)
}

// resolveRejection determines the outcome of a rejected swap from the current state of the item.
func (d *Documents) resolveRejection(
	ctx context.Context, s Swap, rejection error, seen tokens.Token, uncertain bool,
) outcome {
	f := guard.Fence{Scope: s.Next.Scope, Token: s.Next.Token}
	conflict, isConflict := errors.AsType[*ConflictError](rejection)
	switch {
	case errors.Is(rejection, ErrFenceMismatch) && !uncertain:
		return outcome{err: d.fenceMoved(ctx, f)}
	case !isConflict && !errors.Is(rejection, ErrFenceMismatch):
		return outcome{uncertain: uncertain, err: rejection}
	}

	var current Item
	var err error
	if isConflict && conflict.Current != nil {
		current = *conflict.Current
	} else if current, err = d.Store.Load(ctx, s.Key); err != nil {
		return outcome{uncertain: uncertain, err: fmt.Errorf("read %q after a rejected write: %w", s.Key, err)}
	}
	if current.WriteID == s.Next.WriteID { // an earlier copy was applied
		return outcome{saved: true, current: current}
	}
	if !isConflict {
		return outcome{uncertain: uncertain, err: d.fenceMoved(ctx, f)}
	}
	return outcome{uncertain: uncertain, current: current, err: d.checkItem(s.Key, current, seen, f)}
}

// fenceMoved reads the fence after a mismatch and returns the corresponding error.
func (d *Documents) fenceMoved(ctx context.Context, f guard.Fence) error {
	seen := d.fenceSeen()
	current, err := d.Fence.Read(ctx)
	if err != nil {
		return &guard.StaleError{Scope: f.Scope, Offered: f.Token}
	}
	if err := d.checkFence(current, seen, f.Token); err != nil {
		return err
	}
	return fmt.Errorf("%w: the fence of %q changed during the write", guard.ErrBusy, f.Scope)
}

// isDefinite reports whether err guarantees that the request had no effect.
func isDefinite(err error) bool {
	_, conflict := errors.AsType[*ConflictError](err)
	return conflict || errs.IsAny(err, ErrFenceMismatch, ErrRejected, guard.ErrBusy, guard.ErrNotSent, guard.ErrStale,
		guard.ErrCorruptToken, guard.ErrScope, guard.ErrFenceLost, guard.ErrInvalid, guard.ErrNoToken)
}

// isUncertain reports whether any copy of a failed swap may have been applied.
func isUncertain(err error) bool { return !isDefinite(err) || errors.Is(err, ErrRetried) }

// finalError makes err match ErrUnknown if an attempt may have been applied.
func (d *Documents) finalError(uncertain bool, err error) error {
	if stale, ok := errors.AsType[*guard.StaleError](err); ok && uncertain {
		marked := *stale
		marked.Unknown = true
		return &marked
	}
	return unknownIf(uncertain, err)
}

func unknownIf(uncertain bool, err error) error {
	if !uncertain || errors.Is(err, guard.ErrUnknown) {
		return err
	}
	return fmt.Errorf("%w: %w", guard.ErrUnknown, err)
}
