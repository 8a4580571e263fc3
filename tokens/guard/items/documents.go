package items

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"unicode/utf8"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// Config is what a guard is made of.
type Config struct {
	Scope string // a lease's name, 1 to 512 bytes of UTF-8
	Store Store
	// Fence is the scope's; nil: each item has a token of its own.
	Fence Fence
	// Optimistic has a key that was not seen written as if nothing were there. It is for stores
	// that tell with a refusal what is there (ConflictError.Now): then that costs no read.
	Optimistic bool
	// WriteOnce has the second write of a key under one token refused.
	WriteOnce bool
	// RejectUnfenced refuses items without a token. Else they count as 0, and are adopted.
	RejectUnfenced bool
	// Field is the name of the token's field, for errors.
	Field string
	// MaxKey and MaxData bound keys and data, in bytes (default 512, and no bound).
	MaxKey, MaxData int
	// Err, of the options, is returned by every call.
	Err error
}

// Documents is a guard of one scope. It implements guard.Documents; its methods are safe
// for concurrent use.
type Documents struct {
	Config
	*memory
}

// memory is what this process has seen of a scope.
type memory struct {
	mu    sync.Mutex      // guards what follows
	fence tokens.Token    // the greatest at which this process has seen the fence
	last  map[string]Item // without data: each key as this process has seen it last
}

var _ guard.Documents = (*Documents)(nil)

// New returns a guard. Nothing is sent.
func New(c Config) *Documents {
	c.MaxKey = cmp.Or(c.MaxKey, maxKey)
	if err := validateScope(c.Scope); err != nil {
		c.Err = cmp.Or(c.Err, err)
	}
	return &Documents{Config: c, memory: &memory{last: map[string]Item{}}}
}

// WithStore returns a guard of the same items over another Store, one that keeps their data in
// another way and gives them the same versions. Both know what either has seen: a fence that
// is lost between a call of one and a call of the other is noticed.
func (d *Documents) WithStore(s Store) *Documents {
	over := *d
	over.Store = s
	return &over
}

const (
	maxKey   = 512
	maxScope = 512
	// maxLast bounds the items that are remembered, whose next write needs no read. One that is
	// forgotten is read again; that it went back would not be noticed.
	maxLast = 1 << 16
)

// validateScope checks a scope: 1 to 512 bytes of UTF-8.
func validateScope(s string) error {
	if s == "" || len(s) > maxScope || !utf8.ValidString(s) {
		return &guard.InvalidError{Field: "scope", Value: clip(s), Want: fmt.Sprintf("a lease's name, 1 to %d bytes of UTF-8", maxScope)}
	}
	return nil
}

func clip(s string) string {
	if len(s) > 40 {
		return s[:40] + "…"
	}
	return s
}

// Scope implements guard.Guard.
func (d *Documents) Scope() string { return d.Config.Scope }

// enter is what every guarded call begins with: it refuses what is malformed, takes the
// token from ctx, and raises the scope's fence to it, if there is one.
func (d *Documents) enter(ctx context.Context, keys ...string) (guard.Fence, error) {
	if err := d.validate(keys); err != nil {
		return guard.Fence{}, err
	}
	f, err := guard.From(ctx, d.Config.Scope)
	if err != nil {
		return guard.Fence{}, err
	}
	if d.Fence != nil {
		err = d.raiseFence(ctx, f.Token)
	}
	return f, err
}

func (d *Documents) validate(keys []string) error {
	if d.Err != nil {
		return d.Err
	}
	for _, k := range keys {
		if k == "" || len(k) > d.MaxKey || !utf8.ValidString(k) {
			return &guard.InvalidError{Field: "key", Value: clip(k), Want: fmt.Sprintf("1 to %d bytes of UTF-8", d.MaxKey)}
		}
	}
	return nil
}

// Get implements guard.Documents.
func (d *Documents) Get(ctx context.Context, key string) ([]byte, error) {
	f, err := d.enter(ctx, key)
	if err != nil {
		return nil, err
	}
	var found Item
	if d.Fence != nil {
		found, err = d.load(ctx, key, f)
	} else {
		found, err = d.raise(ctx, key, f)
	}
	switch {
	case err != nil:
		return nil, err
	case !found.Exists || found.Deleted:
		return nil, fmt.Errorf("%w: %q", guard.ErrNotFound, key)
	}
	return content(found), nil
}

// content is the data of an item that is there: never nil, also where it is empty, since
// nil stands for nothing.
func content(i Item) []byte {
	if i.Data == nil {
		return []byte{}
	}
	return i.Data
}

// load reads an item and judges it.
func (d *Documents) load(ctx context.Context, key string, f guard.Fence) (Item, error) {
	seen := d.seen(key).Token
	now, err := d.Store.Load(ctx, key)
	if err != nil {
		return Item{}, err
	}
	return now, d.judge(key, now, seen, f)
}

// judge says why the holder of f may not go on from an item. seen is the token that this
// process had seen there before it asked: what others have seen meanwhile may be newer.
func (d *Documents) judge(key string, now Item, seen tokens.Token, f guard.Fence) error {
	switch {
	case now.Exists && now.Scope != "" && now.Scope != f.Scope:
		return &guard.ScopeError{Key: key, Scope: f.Scope, Stored: now.Scope}
	case d.Fence == nil && now.Token < seen:
		return &guard.FenceLostError{Scope: f.Scope, Key: key, Claimed: seen, Found: now.Token}
	case now.Exists && now.Token == 0 && d.RejectUnfenced:
		return &guard.CorruptTokenError{Key: key, Field: d.Field}
	case now.Token > f.Token:
		d.remember(key, now)
		return &guard.StaleError{Scope: f.Scope, Key: key, Offered: f.Token, Seen: now.Token}
	}
	return nil
}

// seen is a key as this process has seen it last; the zero Item if it has not.
func (d *Documents) seen(key string) Item {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.last[key]
}

// remember keeps what was seen of a key, unless what was seen before has a greater token:
// answers may come in another order than the states that they tell.
func (d *Documents) remember(key string, now Item) {
	now.Data = nil
	d.mu.Lock()
	defer d.mu.Unlock()
	before, known := d.last[key]
	if now.Token < before.Token {
		return
	}
	if !known && len(d.last) == maxLast {
		for k := range d.last {
			delete(d.last, k)
			break
		}
	}
	d.last[key] = now
}

// replaceSeen is remember where the token may have become lower by this guard's own will.
func (d *Documents) replaceSeen(key string, now Item) {
	d.mu.Lock()
	delete(d.last, key)
	d.mu.Unlock()
	d.remember(key, now)
}
