package guard

import (
	"context"

	"github.com/coordd/coordd/tokens"
)

// Guard is the fence of one lease name at one store. Its methods take the token from
// ctx (From) and are safe for concurrent use.
type Guard interface {
	// Scope is the lease's name.
	Scope() string
	// Claim raises the fence to ctx's token. Once it has returned nil, no lower token
	// changes anything that the fence covers. Where each document has a token of its own
	// it raises those of keys, and needs at least one; else keys are ignored. It is done
	// once per token and fence, so that repeating it costs nothing. Errors: ErrStale,
	// ErrScope, ErrCorruptToken, ErrFenceLost, ErrBusy, ErrNoToken; any other means that it is
	// not known whether the fence was raised, and may be repeated.
	Claim(ctx context.Context, keys ...string) error
	// HighestToken reads the greatest token that the fence has seen, of all keys where each
	// document has its own; 0: none. It sees every claim, of whatever process, that has
	// returned before it was called. It needs no token in ctx and changes nothing.
	HighestToken(ctx context.Context, keys ...string) (tokens.Token, error)
}

// Documents are values under keys, guarded. Keys are 1 to 512 bytes of UTF-8; a store
// may bound them further. Data belong to the caller, before and after.
//
// A Put, Update or Delete that returns nil has been saved; one with an error has changed
// nothing and will not, unless the error is ErrUnknown.
//
// All that use one token are one holder, also as several processes, or as one that was
// started anew under it: no write of theirs undoes a later one, but what one of them reads
// may change by what another, or a process that is gone, still has under way. Update is
// for that.
type Documents interface {
	Guard
	// Get claims, then reads: nothing that a lower token still writes follows what it
	// returns. Errors: those of Claim, and ErrNotFound.
	Get(ctx context.Context, key string) ([]byte, error)
	// Put writes, whatever was there. Errors: those of Claim, ErrAlreadyWritten and ErrUnknown.
	Put(ctx context.Context, key string, data []byte) error
	// Update writes what f makes of what is there, nil where there is nothing, and loses
	// no write of the same token either: f is called again for what another has written
	// meanwhile. An error of f's is returned as it is, and nothing was changed. Errors:
	// those of Put.
	Update(ctx context.Context, key string, f func(old []byte) ([]byte, error)) error
	// Delete removes; that there is nothing is no error. The token stays. Errors: those
	// of Put.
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
