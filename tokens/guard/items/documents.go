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

// Config configures a guard. Scope and Store are required.
type Config struct {
	Scope string // the lease name, 1 to 512 bytes of UTF-8
	Store Store
	// Fence is the scope's shared fence. If it is nil, each item has its own token.
	Fence Fence
	// Optimistic skips the read before the first write of a key and assumes that it is missing. Use
	// it with stores that set ConflictError.Current.
	Optimistic bool
	// WriteOnce rejects a second write of a key with the same token.
	WriteOnce bool
	// RejectUnfenced rejects items without a token. By default they count as token 0.
	RejectUnfenced bool
	// Field is the name of the token field, used in errors.
	Field string
	// MaxKey (default 512) and MaxData (default unlimited) are size limits in bytes.
	MaxKey, MaxData int
	// CheckKey, if set, returns a *guard.InvalidError for a key that the store cannot use as it is.
	CheckKey func(key string) error
	// Err, if set, is returned by every call. Constructors use it to report invalid options.
	Err error
}

// Documents implements guard.Documents for one scope. It is safe for concurrent use.
type Documents struct {
	Config
	*cache
}

// cache holds the state that a guard has observed in the store.
type cache struct {
	mu    sync.Mutex      // guards the fields below
	fence tokens.Token    // highest token seen in the shared fence
	last  map[string]Item // last seen state by key, without data
}

var _ guard.Documents = (*Documents)(nil)

// New returns a guard. It sends no requests.
func New(c Config) *Documents {
	c.MaxKey = cmp.Or(c.MaxKey, maxKey)
	if err := validateScope(c.Scope); err != nil {
		c.Err = cmp.Or(c.Err, err)
	}
	return &Documents{Config: c, cache: &cache{last: map[string]Item{}}}
}

// WithStore returns a guard that accesses the same items through s, which may encode data
// differently but must report the same versions. The two guards share a cache, so either detects
// the loss of a fence that the other saw.
func (d *Documents) WithStore(s Store) *Documents {
	clone := *d
	clone.Store = s
	return &clone
}

const (
	maxKey   = 512
	maxScope = 512
	// maxCached limits the cache. An evicted item needs a read before its next write, and a
	// rollback of its token goes undetected.
	maxCached = 1 << 16
)

func validateScope(s string) error {
	if s == "" || len(s) > maxScope || !utf8.ValidString(s) {
		return guard.Invalidf("scope", fmt.Sprintf("%.40s", s), "a lease name of 1 to %d bytes of UTF-8", maxScope)
	}
	return nil
}

// Scope implements guard.Guard.
func (d *Documents) Scope() string { return d.Config.Scope }

// begin validates keys, reads the token from ctx and claims the shared fence, if there is one.
func (d *Documents) begin(ctx context.Context, keys ...string) (guard.Fence, error) {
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
			return guard.Invalidf("key", fmt.Sprintf("%.40s", k), "1 to %d bytes of UTF-8", d.MaxKey)
		}

		if d.CheckKey != nil {
			if err := d.CheckKey(k); err != nil {
				return err
			}
		}
	}
	return nil
}

// Get implements guard.Documents.
func (d *Documents) Get(ctx context.Context, key string) ([]byte, error) {
	f, err := d.begin(ctx, key)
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

// content returns the data of an existing item. It is never nil, because nil means missing.
func content(i Item) []byte {
	if i.Data == nil {
		return []byte{}
	}
	return i.Data
}

func (d *Documents) load(ctx context.Context, key string, f guard.Fence) (Item, error) {
	seen := d.seen(key).Token
	current, err := d.Store.Load(ctx, key)
	if err != nil {
		return Item{}, err
	}
	return current, d.checkItem(key, current, seen, f)
}

// checkItem returns an error if the holder of f may not use the item. seen must be the cached token
// from before the request, because concurrent calls may have cached a newer state since.
func (d *Documents) checkItem(key string, current Item, seen tokens.Token, f guard.Fence) error {
	switch {
	case current.Exists && current.Scope != "" && current.Scope != f.Scope:
		return &guard.ScopeError{Key: key, Scope: f.Scope, Stored: current.Scope}
	case d.Fence == nil && current.Token < seen:
		return &guard.FenceLostError{Scope: f.Scope, Key: key, Claimed: seen, Found: current.Token}
	case current.Exists && current.Token == 0 && d.RejectUnfenced:
		return &guard.CorruptTokenError{Key: key, Field: d.Field}
	case current.Token > f.Token:
		d.remember(key, current)
		return &guard.StaleError{Scope: f.Scope, Key: key, Offered: f.Token, Seen: current.Token}
	}
	return nil
}

// seen returns the cached state of key, or the zero Item.
func (d *Documents) seen(key string) Item {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.last[key]
}

// remember caches an item. It keeps a higher cached token, as responses can arrive out of order.
func (d *Documents) remember(key string, current Item) {
	current.Data = nil
	d.mu.Lock()
	defer d.mu.Unlock()
	before, known := d.last[key]
	if current.Token < before.Token {
		return
	}
	if !known && len(d.last) == maxCached {
		for k := range d.last {
			delete(d.last, k)
			break
		}
	}

	d.last[key] = current
}

// replaceSeen caches an item even if its token is lower, which Rescope allows.
func (d *Documents) replaceSeen(key string, current Item) {
	d.mu.Lock()
	delete(d.last, key)
	d.mu.Unlock()
	d.remember(key, current)
}
