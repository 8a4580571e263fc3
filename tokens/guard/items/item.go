package items

import (
	"context"
	"errors"

	"github.com/coordd/coordd/tokens"
)

// Meta identifies the last write of an item. Fields can be zero if it was written without a guard.
type Meta struct {
	Scope   string // the lease name
	Token   tokens.Token
	WriteID string // random, at most 64 bytes
}

// Item is the state of one key.
type Item struct {
	Meta
	// Exists is false if the store has neither data nor a tombstone for the key.
	Exists bool
	// Version is the store's version of the item, such as an ETag, if it has one.
	Version string
	// Deleted marks a tombstone, which has metadata but no data.
	Deleted bool
	Data    []byte
}

// Swap is one conditional write.
type Swap struct {
	Key string
	// Prev is the expected state, which may be a missing item. Compare Version, or WriteID if the
	// store has no versions, or only Token if the item was written without a guard.
	Prev Item
	// Next is the state to write; its Version is ignored. A resent swap has the same Next, so the
	// write ID identifies all of its copies.
	Next Item
}

// Store is the storage backend of a guard. It must be safe for concurrent use, and must not retain
// or modify arguments or results. It should retry reads itself, because the guard fails a call when
// Load fails.
type Store interface {
	// Load returns the current state of key, or the zero Item if it is missing. It must observe
	// every acknowledged swap and everything that another Load observed. With a Fence, it must also
	// observe every swap that passed the fence check before the fence was raised, and wait or fail
	// if one is still in progress. Invalid metadata is a *guard.CorruptTokenError.
	Load(ctx context.Context, key string) (Item, error)
	// Swap atomically replaces an item and returns its new version. These errors guarantee that the
	// request never takes effect:
	//
	//   - *ConflictError: the item does not match Prev.
	//   - ErrFenceMismatch: the shared fence is not at Next.Token.
	//   - guard.ErrBusy: a transient conflict; the guard retries.
	//   - guard.ErrNotSent, ErrRejected, or one of package guard's error types.
	//
	// The outcome is unknown after any other error, and after one that also matches ErrRetried.
	Swap(ctx context.Context, s Swap) (version string, err error)
}

// Raiser is an optional extension of Store that updates the metadata of an existing item without
// rewriting its data. Raise has the same contract as Swap.
type Raiser interface {
	Raise(ctx context.Context, key string, prev Item, next Meta) (version string, err error)
}

// Fence is a token shared by all items of a scope, for stores with transactions. Each Swap must
// check that the fence equals Next.Token, and prevent it from changing until the swap ends.
type Fence interface {
	// Raise atomically sets the fence to t unless it is higher, and returns the resulting token. It
	// must be idempotent; the guard retries it after guard.ErrBusy. An invalid stored value must be
	// left unchanged and reported as a *guard.CorruptTokenError.
	Raise(ctx context.Context, t tokens.Token) (tokens.Token, error)
	// Read returns the token, or 0 if there is no fence. It must observe every acknowledged Raise.
	Read(ctx context.Context) (tokens.Token, error)
}

var (
	// ErrFenceMismatch means that the shared fence differs from the swap's token.
	ErrFenceMismatch = errors.New("fence does not match the token")
	// ErrRejected wraps a permanent error from a request that had no effect, such as a missing
	// permission or an oversized item.
	ErrRejected = errors.New("rejected by the store")
)

// ConflictError reports that the item does not match Swap.Prev.
type ConflictError struct {
	// Current is the stored item if the response included it. It must be as recent as the result of
	// a Load, because an older snapshot would look like a lost fence.
	Current *Item
}

func (e *ConflictError) Error() string { return "item was modified concurrently" }
