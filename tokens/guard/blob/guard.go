package blobguard

import (
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Guard implements guard.Documents for one lease in one container. It is safe for concurrent use.
type Guard struct {
	*items.Documents
	store *store
}

var _ guard.Documents = (*Guard)(nil)

// Option configures a Guard.
type Option func(*items.Config)

// Field sets the metadata name of the token (default "last_fencing_token"), a case-insensitive
// ASCII identifier of at most 64 bytes. Field("x") also uses x_scope, x_write and x_deleted.
func Field(name string) Option { return func(c *items.Config) { c.Field = name } }

// WriteOnce rejects a second write of a key with the same token with guard.ErrAlreadyWritten.
func WriteOnce() Option { return func(c *items.Config) { c.WriteOnce = true } }

// RejectUnfenced rejects blobs without a token. By default the first write adds the token.
func RejectUnfenced() Option { return func(c *items.Config) { c.RejectUnfenced = true } }

// maxData limits the size of a document, because it is held in memory.
const maxData = 256 << 20

// New returns a guard for the lease named scope. It sends no requests. If an argument is invalid,
// every call on the guard returns that error. Documents are limited to 256 MiB, and even claiming a
// larger blob fails with guard.ErrInvalid.
func New(client *container.Client, scope string, options ...Option) *Guard {
	c := items.Config{Scope: scope, Field: items.DefaultField, MaxData: maxData, CheckKey: checkKey}
	for _, o := range options {
		o(&c)
	}
	if c.Err = items.ValidateField(c.Field); client == nil {
		c.Err = &guard.InvalidError{Field: "client", Value: "nil", Want: "a container client"}
	}
	s := &store{client: client, fields: newFields(c.Field), maxSize: maxData}
	c.Store = s
	return &Guard{Documents: items.New(c), store: s}
}
