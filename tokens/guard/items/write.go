package items

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
)

// change is what one call writes.
type change struct {
	key   string
	fence guard.Fence
	// exact says that data come of what is replaced, so that it must be known.
	exact   bool
	deleted bool
	data    func(old Item) ([]byte, error)
}

// Put implements guard.Documents.
func (d *Documents) Put(ctx context.Context, key string, data []byte) error {
	return d.write(ctx, change{key: key, data: func(Item) ([]byte, error) { return data, nil }})
}

// Update implements guard.Documents.
func (d *Documents) Update(ctx context.Context, key string, f func(old []byte) ([]byte, error)) error {
	return d.write(ctx, change{key: key, exact: true, data: func(old Item) ([]byte, error) {
		if !old.Exists || old.Deleted {
			return f(nil)
		}
		return f(bytes.Clone(content(old))) // f may change them, and a store may compare them
	}})
}

// Delete implements guard.Documents.
func (d *Documents) Delete(ctx context.Context, key string) error {
	return d.write(ctx, change{key: key, deleted: true, data: func(Item) ([]byte, error) { return nil, nil }})
}

// write carries out a change: it goes on from what is there, and does so anew where
// another write came between.
func (d *Documents) write(ctx context.Context, c change) (err error) {
	if c.fence, err = d.enter(ctx, c.key); err != nil {
		return err
	}
	prev, known := d.known(c)
	doubtful := false // an attempt may have been saved
	var last error
	for n := range backoff.MaxConflicts {
		if err := backoff.Conflict(ctx, n, last); err != nil {
			return unknownIf(doubtful, err)
		}
		if !known {
			if prev, err = d.load(ctx, c.key, c.fence); err != nil {
				return d.afterDoubt(doubtful, err)
			}
		}
		swap, err := d.prepare(c, prev)
		if err != nil {
			return unknownIf(doubtful, err)
		}
		o := d.send(ctx, swap)
		doubtful = doubtful || o.doubtful
		switch {
		case o.saved:
			d.remember(c.key, o.now)
			return nil
		case o.err != nil && (doubtful || !errors.Is(o.err, guard.ErrBusy)):
			return d.afterDoubt(doubtful, o.err)
		case doubtful && c.exact && (o.now.Token == c.fence.Token || d.Fence != nil) && !isClaim(o.now.WriteID):
			// Another write of this token is there: ours may have come before it. (It did not
			// if a claim is there, which replaces lower tokens only.) Beside a fence whatever
			// came between is of this token, also what has no stamp, or has removed the item.
			return fmt.Errorf("%w: %q was written again under the same token, and it cannot be told whether this update came before", guard.ErrUnknown, c.key)
		}
		last, prev, known = o.err, o.now, o.err == nil && !c.exact
	}
	return unknownIf(doubtful, fmt.Errorf("%w: %q, %d attempts", guard.ErrBusy, c.key, backoff.MaxConflicts))
}

// known is what a change goes on from without a read, if it can.
func (d *Documents) known(c change) (Item, bool) {
	if c.exact {
		return Item{}, false
	}
	last := d.seen(c.key)
	if last.Exists && last.Token == c.fence.Token {
		return last, true
	}
	return Item{}, d.Optimistic && !last.Exists // what was seen is looked at: it may have gone back
}

// prepare makes the swap of a change.
func (d *Documents) prepare(c change, prev Item) (Swap, error) {
	if d.WriteOnce && prev.Token == c.fence.Token && !isClaim(prev.WriteID) {
		return Swap{}, fmt.Errorf("%w: %q under %v", guard.ErrAlreadyWritten, c.key, c.fence.Token)
	}
	data, err := c.data(prev)
	switch {
	case err != nil:
		return Swap{}, err
	case d.MaxData > 0 && len(data) > d.MaxData:
		return Swap{}, &guard.InvalidError{Field: "data", Value: fmt.Sprintf("%d bytes", len(data)), Want: fmt.Sprintf("at most %d", d.MaxData)}
	}
	return Swap{
		Key: c.key, Prev: prev,
		Next: Item{
			Meta:   Meta{Scope: c.fence.Scope, Token: c.fence.Token, WriteID: writeID()},
			Exists: true, Deleted: c.deleted, Data: data,
		},
	}, nil
}

// outcome is what has come of a swap: it was saved, or with err nil it was not since now
// is there, on top of which another may be made. doubtful: a copy of it may have been
// saved before that.
type outcome struct {
	saved, doubtful bool
	now             Item
	err             error
}

// send sends a swap until it is certain what has come of it, always the same one.
func (d *Documents) send(ctx context.Context, s Swap) (o outcome) {
	seen := d.seen(s.Key).Token
	var last error
	for n := range backoff.MaxSends {
		if err := backoff.Resend(ctx, n, last); err != nil {
			return outcome{doubtful: o.doubtful, err: err}
		}
		version, err := d.Store.Swap(ctx, s)
		if err == nil {
			s.Next.Version = version
			return outcome{saved: true, now: s.Next}
		}
		if why := context.Cause(ctx); why != nil && certain(why) && errors.Is(err, why) &&
			(errors.Is(why, guard.ErrNotSent) || !errors.Is(err, guard.ErrNotSent)) {
			err = fmt.Errorf("no answer: %v", err) // why ctx has ended tells nothing of the request, be it a *guard.StaleError
		}
		o.doubtful = o.doubtful || inDoubt(err)
		if !certain(err) || o.doubtful && passing(err) {
			last = err
			continue
		}
		return d.refused(ctx, s, err, seen, o.doubtful)
	}
	return outcome{doubtful: true, err: fmt.Errorf("%w: no answer to %d requests to write %q: %w", guard.ErrUnknown, backoff.MaxSends, s.Key, last)}
}

// passing reports whether a refusal says nothing of the item: the store may take the
// request the next time.
func passing(err error) bool {
	return errors.Is(err, guard.ErrBusy) || errors.Is(err, guard.ErrNotSent)
}

// refused finds out what stands where a swap was refused.
func (d *Documents) refused(ctx context.Context, s Swap, refusal error, seen tokens.Token, doubtful bool) outcome {
	f := guard.Fence{Scope: s.Next.Scope, Token: s.Next.Token}
	var changed *ConflictError
	isChanged := errors.As(refusal, &changed)
	switch {
	case errors.Is(refusal, ErrFenceMismatch) && !doubtful:
		return outcome{err: d.fenceMoved(ctx, f)}
	case !isChanged && !errors.Is(refusal, ErrFenceMismatch):
		return outcome{doubtful: doubtful, err: refusal}
	}
	var now Item
	var err error
	if isChanged && changed.Current != nil {
		now = *changed.Current
	} else if now, err = d.Store.Load(ctx, s.Key); err != nil {
		return outcome{doubtful: doubtful, err: fmt.Errorf("the write of %q was refused, and what is there could not be read: %w", s.Key, err)}
	}
	if now.WriteID == s.Next.WriteID { // a copy was saved, perhaps one that a client library sent
		return outcome{saved: true, now: now}
	}
	if !isChanged {
		return outcome{doubtful: doubtful, err: d.fenceMoved(ctx, f)}
	}
	return outcome{doubtful: doubtful, now: now, err: d.judge(s.Key, now, seen, f)}
}

// fenceMoved says where the fence is that a swap was refused for.
func (d *Documents) fenceMoved(ctx context.Context, f guard.Fence) error {
	seen := d.fenceSeen()
	now, err := d.Fence.Read(ctx)
	if err != nil {
		return &guard.StaleError{Scope: f.Scope, Offered: f.Token}
	}
	if err := d.fenceAt(now, seen, f.Token); err != nil {
		return err
	}
	return fmt.Errorf("%w: the fence of %q moved and came back", guard.ErrBusy, f.Scope)
}

// certain reports whether an error of a swap's says that it has no effect.
func certain(err error) bool {
	var changed *ConflictError
	for _, e := range []error{
		ErrFenceMismatch, ErrRejected, guard.ErrBusy, guard.ErrNotSent, guard.ErrStale, guard.ErrCorruptToken, guard.ErrScope,
		guard.ErrFenceLost, guard.ErrInvalid, guard.ErrNoToken,
	} {
		if errors.Is(err, e) {
			return true
		}
	}
	return errors.As(err, &changed)
}

// inDoubt reports whether a swap that ended with err may have taken effect, or a copy of it.
func inDoubt(err error) bool { return !certain(err) || errors.Is(err, ErrRetried) }

// afterDoubt is how a write ends with err, after attempts of which one may have been saved.
func (d *Documents) afterDoubt(doubtful bool, err error) error {
	var stale *guard.StaleError
	if doubtful && errors.As(err, &stale) {
		told := *stale
		told.Unknown = true
		return &told
	}
	return unknownIf(doubtful, err)
}

func unknownIf(doubtful bool, err error) error {
	if !doubtful || errors.Is(err, guard.ErrUnknown) {
		return err
	}
	return fmt.Errorf("%w: %w", guard.ErrUnknown, err)
}
