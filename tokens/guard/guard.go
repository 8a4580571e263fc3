package guard

import (
	"context"

	"github.com/coordd/coordd/tokens"
)

// Guard enforces the tokens of one lease at one store. Its methods read the token from ctx (see
// From) and are safe for concurrent use.
type Guard interface {
	// Scope returns the lease name.
	Scope() string
	// Claim raises the fence to the token in ctx. After it succeeds, no lower token can change the
	// data that the fence covers. Per-document guards claim the given keys and need at least one;
	// other guards ignore keys. Repeating a successful claim sends no request.
	//
	// It can return ErrStale, ErrScope, ErrCorruptToken, ErrFenceLost, ErrBusy or ErrNoToken. After
	// any other error the fence may have been raised, and it is safe to retry.
	Claim(ctx context.Context, keys ...string) error
	// HighestToken returns the fence's token, or 0 if there is none. Per-document guards return the
	// maximum over keys. It observes every completed claim by any process, and needs no token in
	// ctx.
	HighestToken(ctx context.Context, keys ...string) (tokens.Token, error)
}

// Documents is a guarded key-value store. Keys are 1 to 512 bytes of UTF-8; a store may have a
// lower limit. The caller owns all slices passed in or returned.
//
// A failed Put, Update or Delete never takes effect, unless the error matches ErrUnknown.
//
// Processes that share a token count as one holder. None of their writes undoes a later one, but a
// value that one reads can be replaced by another's write in flight, even after that process exits.
// Use Update for read-modify-write.
type Documents interface {
	Guard
	// Get claims and then reads, so no lower token can overwrite the returned value. It returns
	// ErrNotFound or the errors of Claim.
	Get(ctx context.Context, key string) ([]byte, error)
	// Put replaces the value. It returns ErrAlreadyWritten, ErrUnknown or the errors of Claim.
	Put(ctx context.Context, key string, data []byte) error
	// Update atomically replaces the value with f(old), where old is nil for a missing key. It
	// calls f again after a conflict. It returns f's error or the errors of Put.
	Update(ctx context.Context, key string, f func(old []byte) ([]byte, error)) error
	// Delete removes the value, if any, and keeps the token. It returns the errors of Put.
	Delete(ctx context.Context, key string) error
}

// Publication is a set of files in an object store that became visible atomically.
type Publication struct {
	// Scope and Token identify the holder that last published or claimed the key.
	Scope string
	Token tokens.Token
	Files []File // sorted by name
}

// File is one file of a Publication.
type File struct {
	Name   string `json:"name"`
	Object string `json:"object"` // the immutable object that holds the content
	Size   int64  `json:"size"`   // in bytes
	SHA256 string `json:"sha256"` // in hexadecimal
}
