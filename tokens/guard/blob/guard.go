package blobguard

import (
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Guard guards the blobs of one scope in one container. Its methods are safe for concurrent
// use.
type Guard struct {
	*items.Documents
	store *store
}

var _ guard.Documents = (*Guard)(nil)

// Option changes how a guard works.
type Option func(*items.Config)

// Field names the token in a blob's metadata (default "last_fencing_token"; scope, write id
// and the mark of tombstones then stand beside it in "last_fencing_scope",
// "last_fencing_write" and "last_fencing_deleted"); those of another name, x, are x_scope,
// x_write and x_deleted. It begins with a letter or _, then come letters, digits and _, at
// most 64 bytes in all. Blob Storage does not tell capital letters there from small ones.
func Field(name string) Option { return func(c *items.Config) { c.Field = name } }

// WriteOnce has the second write of a key under one token refused with ErrAlreadyWritten.
func WriteOnce() Option { return func(c *items.Config) { c.WriteOnce = true } }

// RejectUnfenced refuses blobs without a token. Else they count as 0, and are adopted.
func RejectUnfenced() Option { return func(c *items.Config) { c.RejectUnfenced = true } }

// maxData bounds a document, which is kept in memory. Blob Storage would take more.
const maxData = 256 << 20

// New returns the guard of a scope, a lease's name, in a container. Its client stays the
// caller's, with its credentials and repeats. Documents are at most 256 MiB; larger blobs of
// other programs are ErrInvalid, to Claim too. Nothing is sent; a bad option is returned by
// every call.
func New(client *container.Client, scope string, options ...Option) *Guard {
	c := items.Config{Scope: scope, Field: items.DefaultField, MaxData: maxData}
	for _, o := range options {
		o(&c)
	}
	if c.Err = items.ValidateField(c.Field); client == nil {
		c.Err = &guard.InvalidError{Field: "client", Value: "nil", Want: "a client of a container"}
	}
	s := &store{client: client, fields: fieldsBeside(c.Field), most: maxData}
	c.Store = s
	return &Guard{Documents: items.New(c), store: s}
}
