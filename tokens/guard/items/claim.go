package items

import (
	"context"
	"errors"
	"fmt"
	"strconv"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
)

// Claim implements guard.Guard.
func (d *Documents) Claim(ctx context.Context, keys ...string) error {
	f, err := d.enter(ctx, keys...)
	switch {
	case err != nil || d.Fence != nil:
		return err
	case len(keys) == 0:
		return &guard.InvalidError{Field: "keys", Want: "at least one: each document of this guard has a token of its own"}
	}
	for _, k := range keys {
		if d.seen(k).Token == f.Token {
			continue
		}
		if _, err := d.raise(ctx, k, f); err != nil {
			return err
		}
	}
	return nil
}

// persist repeats a step of a claim, which changes nothing when it is repeated, until it is
// certain what has come of it.
func persist(ctx context.Context, what string, step func() error) error {
	var last error
	unanswered := 0
	for n := range backoff.MaxConflicts {
		if err := backoff.Conflict(ctx, n, last); err != nil {
			return err
		}
		last = step()
		switch {
		case last == nil || final(last):
			return last
		case !certain(last):
			unanswered++
		}
		if unanswered == backoff.MaxSends {
			return fmt.Errorf("no answer to %d requests to claim %s: %w", backoff.MaxSends, what, last)
		}
	}
	return fmt.Errorf("%w: %s could not be claimed in %d attempts (%w)", guard.ErrBusy, what, backoff.MaxConflicts, last)
}

// raise makes an item's token f's, and returns the item. Where there is nothing it leaves a
// tombstone, which keeps the token.
func (d *Documents) raise(ctx context.Context, key string, f guard.Fence) (now Item, err error) {
	err = persist(ctx, strconv.Quote(key), func() error {
		if now, err = d.load(ctx, key, f); err == nil && now.Token != f.Token {
			now, err = d.raiseFrom(ctx, key, now, f)
		}
		return err
	})
	if err == nil {
		d.remember(key, now)
	}
	return now, err
}

func (d *Documents) raiseFrom(ctx context.Context, key string, now Item, f guard.Fence) (_ Item, err error) {
	next := now
	next.Meta = Meta{Scope: f.Scope, Token: f.Token, WriteID: claimID()}
	if !now.Exists {
		next.Exists, next.Deleted = true, true
	}
	if r, ok := d.Store.(Raiser); ok && now.Exists {
		next.Version, err = r.Raise(ctx, key, now, next.Meta)
	} else {
		next.Version, err = d.Store.Swap(ctx, Swap{Key: key, Prev: now, Next: next})
	}
	return next, err
}

// final reports whether nothing would come of another attempt.
func final(err error) bool {
	var changed *ConflictError
	return !errors.As(err, &changed) && certain(err) && !errors.Is(err, guard.ErrBusy)
}

// fenceSeen is the greatest token at which this process has seen the scope's fence.
func (d *Documents) fenceSeen() tokens.Token {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.fence
}

// raiseFence makes the scope's fence t, once.
func (d *Documents) raiseFence(ctx context.Context, t tokens.Token) error {
	seen := d.fenceSeen()
	switch {
	case seen == t:
		return nil
	case seen > t:
		return &guard.StaleError{Scope: d.Config.Scope, Offered: t, Seen: seen}
	}
	if seen > 0 {
		if now, err := d.Fence.Read(ctx); err != nil {
			return err
		} else if now < seen {
			return &guard.FenceLostError{Scope: d.Config.Scope, Claimed: seen, Found: now}
		}
	}
	var now tokens.Token
	err := persist(ctx, fmt.Sprintf("the fence of %q", d.Config.Scope), func() (err error) {
		now, err = d.Fence.Raise(ctx, t)
		return err
	})
	if err != nil {
		return err
	}
	return d.fenceAt(now, seen, t)
}

// fenceAt takes note of where the scope's fence is now, and says why the holder of t may
// not go on. seen is where this process had seen it before it asked.
func (d *Documents) fenceAt(now, seen, t tokens.Token) error {
	d.mu.Lock()
	d.fence = max(d.fence, now)
	d.mu.Unlock()
	switch {
	case now < seen || now < t:
		return &guard.FenceLostError{Scope: d.Config.Scope, Claimed: max(seen, t), Found: now}
	case now > t:
		return &guard.StaleError{Scope: d.Config.Scope, Offered: t, Seen: now}
	}
	return nil
}

// HighestToken implements guard.Guard.
func (d *Documents) HighestToken(ctx context.Context, keys ...string) (newest tokens.Token, err error) {
	if err := d.validate(keys); err != nil {
		return 0, err
	}
	if d.Fence != nil {
		seen := d.fenceSeen()
		now, err := d.Fence.Read(ctx)
		if err != nil {
			return 0, err
		}
		return now, d.fenceAt(now, seen, now)
	}
	if len(keys) == 0 {
		return 0, &guard.InvalidError{Field: "keys", Want: "at least one: each document of this guard has a token of its own"}
	}
	for _, k := range keys {
		now, err := d.load(ctx, k, guard.Fence{Scope: d.Config.Scope, Token: tokens.Max})
		if err != nil {
			return 0, err
		}
		newest = max(newest, now.Token)
	}
	return newest, nil
}

// Rescope moves items from the scope of another lease to this guard's, under ctx's token of
// this one, whatever the other's was. The other's holder must have been stopped: nothing
// else keeps it from writing until its items have been moved one after the other. Items
// that are here already are left as they are, so that it may be repeated. Errors: those of
// Claim, and ErrUnknown: an item may have been moved, or still may be; its data are the same.
func (d *Documents) Rescope(ctx context.Context, from string, keys ...string) error {
	f, err := d.enter(ctx, keys...)
	if err != nil {
		return err
	}
	for _, k := range keys {
		if err := d.rescope(ctx, from, k, f); err != nil {
			return err
		}
	}
	return nil
}

func (d *Documents) rescope(ctx context.Context, from, key string, f guard.Fence) error {
	doubtful := false // an attempt may have moved it
	err := persist(ctx, strconv.Quote(key), func() error {
		now, err := d.Store.Load(ctx, key)
		switch {
		case err != nil:
			return err
		case !now.Exists || now.Scope == f.Scope:
			return nil
		case now.Scope != from:
			return &guard.ScopeError{Key: key, Scope: from, Stored: now.Scope}
		}
		now, err = d.raiseFrom(ctx, key, now, f)
		if err == nil {
			d.replaceSeen(key, now)
			return nil
		}
		doubtful = doubtful || inDoubt(err)
		if errors.Is(err, ErrFenceMismatch) {
			return d.fenceMoved(ctx, f)
		}
		return err
	})
	if err != nil {
		return d.afterDoubt(doubtful, err)
	}
	return nil
}
