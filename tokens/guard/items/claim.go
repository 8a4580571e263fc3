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
	f, err := d.begin(ctx, keys...)
	switch {
	case err != nil || d.Fence != nil:
		return err
	case len(keys) == 0:
		return &guard.InvalidError{Field: "keys", Want: "at least one key for a per-document guard"}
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

// retryClaim retries an idempotent claim step after conflicts and lost responses.
func retryClaim(ctx context.Context, target string, step func() error) error {
	var last error
	lost := 0
	for n := range backoff.MaxConflicts {
		if err := backoff.Conflict(ctx, n, last); err != nil {
			return err
		}
		last = step()
		switch {
		case last == nil || isPermanent(last):
			return last
		case !isDefinite(last):
			lost++
		}
		if lost == backoff.MaxSends {
			return fmt.Errorf("no response after %d attempts to claim %s: %w", backoff.MaxSends, target, last)
		}
	}
	return fmt.Errorf("%w: cannot claim %s after %d attempts (%w)", guard.ErrBusy, target, backoff.MaxConflicts, last)
}

// raise claims an item and returns it. For a missing key it writes a tombstone to hold the token.
func (d *Documents) raise(ctx context.Context, key string, f guard.Fence) (current Item, err error) {
	err = retryClaim(ctx, strconv.Quote(key), func() error {
		if current, err = d.load(ctx, key, f); err == nil && current.Token != f.Token {
			current, err = d.raiseFrom(ctx, key, current, f)
		}
		return err
	})
	if err == nil {
		d.remember(key, current)
	}
	return current, err
}

func (d *Documents) raiseFrom(ctx context.Context, key string, current Item, f guard.Fence) (_ Item, err error) {
	next := current
	next.Meta = Meta{Scope: f.Scope, Token: f.Token, WriteID: claimID()}
	if !current.Exists {
		next.Exists = true
		next.Deleted = true
	}
	if r, ok := d.Store.(Raiser); ok && current.Exists {
		next.Version, err = r.Raise(ctx, key, current, next.Meta)
	} else {
		next.Version, err = d.Store.Swap(ctx, Swap{Key: key, Prev: current, Next: next})
	}
	return next, err
}

// isPermanent reports whether a retry would fail in the same way.
func isPermanent(err error) bool {
	var conflict *ConflictError
	return !errors.As(err, &conflict) && isDefinite(err) && !errors.Is(err, guard.ErrBusy)
}

// fenceSeen returns the highest token that this guard has seen in the shared fence.
func (d *Documents) fenceSeen() tokens.Token {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.fence
}

// raiseFence raises the shared fence to t, unless this guard has already seen it at t.
func (d *Documents) raiseFence(ctx context.Context, t tokens.Token) error {
	seen := d.fenceSeen()
	switch {
	case seen == t:
		return nil
	case seen > t:
		return &guard.StaleError{Scope: d.Config.Scope, Offered: t, Seen: seen}
	}
	if seen > 0 {
		if current, err := d.Fence.Read(ctx); err != nil {
			return err
		} else if current < seen {
			return &guard.FenceLostError{Scope: d.Config.Scope, Claimed: seen, Found: current}
		}
	}

	var current tokens.Token
	err := retryClaim(ctx, fmt.Sprintf("the fence of %q", d.Config.Scope), func() (err error) {
		current, err = d.Fence.Raise(ctx, t)
		return err
	})
	if err != nil {
		return err
	}
	return d.checkFence(current, seen, t)
}

// checkFence records the fence's current token and returns an error if t may not proceed. seen is
// the value of fenceSeen from before the request.
func (d *Documents) checkFence(current, seen, t tokens.Token) error {
	d.mu.Lock()
	d.fence = max(d.fence, current)
	d.mu.Unlock()
	switch {
	case current < seen || current < t:
		return &guard.FenceLostError{Scope: d.Config.Scope, Claimed: max(seen, t), Found: current}
	case current > t:
		return &guard.StaleError{Scope: d.Config.Scope, Offered: t, Seen: current}
	}
	return nil
}

// HighestToken implements guard.Guard.
func (d *Documents) HighestToken(ctx context.Context, keys ...string) (highest tokens.Token, err error) {
	if err := d.validate(keys); err != nil {
		return 0, err
	}
	if d.Fence != nil {
		seen := d.fenceSeen()
		current, err := d.Fence.Read(ctx)
		if err != nil {
			return 0, err
		}
		return current, d.checkFence(current, seen, current)
	}
	if len(keys) == 0 {
		return 0, &guard.InvalidError{Field: "keys", Want: "at least one key for a per-document guard"}
	}

	for _, k := range keys {
		current, err := d.load(ctx, k, guard.Fence{Scope: d.Config.Scope, Token: tokens.Max})
		if err != nil {
			return 0, err
		}
		highest = max(highest, current.Token)
	}
	return highest, nil
}

// Rescope moves items from another lease's scope to this guard's and gives them the token in ctx,
// even if it is lower. Stop the other lease's holder first, because it can write each item until
// that item is moved. Rescope is idempotent and never changes data. It returns the errors of Claim,
// or ErrUnknown if an item may have been moved.
func (d *Documents) Rescope(ctx context.Context, from string, keys ...string) error {
	f, err := d.begin(ctx, keys...)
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
	uncertain := false // an attempt may have been applied
	err := retryClaim(ctx, strconv.Quote(key), func() error {
		current, err := d.Store.Load(ctx, key)
		switch {
		case err != nil:
			return err
		case !current.Exists || current.Scope == f.Scope:
			return nil
		case current.Scope != from:
			return &guard.ScopeError{Key: key, Scope: from, Stored: current.Scope}
		}
		current, err = d.raiseFrom(ctx, key, current, f)
		if err == nil {
			d.replaceSeen(key, current)
			return nil
		}
		uncertain = uncertain || isUncertain(err)
		if errors.Is(err, ErrFenceMismatch) {
			return d.fenceMoved(ctx, f)
		}
		return err
	})
	if err != nil {
		return d.finalError(uncertain, err)
	}
	return nil
}
