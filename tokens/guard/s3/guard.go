package s3guard

import (
	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/objects"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Guard implements guard.Documents for one lease in one bucket. It is safe for concurrent use.
type Guard struct {
	*items.Documents
	publications *items.Documents // the same keys, with data stored in the manifest
	store        *store
}

var _ guard.Documents = (*Guard)(nil)

// Option configures a Guard.
type Option func(*items.Config)

// Field sets the manifest's token field (default "last_fencing_token"), an ASCII identifier of at
// most 64 bytes. Field("x") also uses x_scope, x_write, x_deleted, x_data and x_files.
func Field(name string) Option { return func(c *items.Config) { c.Field = name } }

// WriteOnce rejects a second write of a key with the same token with guard.ErrAlreadyWritten.
func WriteOnce() Option { return func(c *items.Config) { c.WriteOnce = true } }

// RejectUnfenced rejects objects without a token. By default the first write adds the token.
func RejectUnfenced() Option { return func(c *items.Config) { c.RejectUnfenced = true } }

// maxData limits the size of a document, because it is held in memory.
const maxData = 256 << 20

// maxObject limits reads. It leaves room for a manifest around a file list of maxData bytes.
const maxObject = maxData + 1<<20

// New returns a guard for the lease named scope. It sends no requests. If an argument is invalid,
// every call on the guard returns that error. Documents are limited to 256 MiB, and even claiming
// an oversized object fails with guard.ErrInvalid.
func New(client *s3.Client, bucket, scope string, options ...Option) *Guard {
	c := items.Config{Scope: scope, Field: items.DefaultField, MaxData: maxData, CheckKey: objects.CheckKey}
	for _, o := range options {
		o(&c)
	}

	switch c.Err = items.ValidateField(c.Field); {
	case client == nil:
		c.Err = &guard.InvalidError{Field: "client", Value: "nil", Want: "an S3 client"}
	case bucket == "":
		c.Err = &guard.InvalidError{Field: "bucket", Value: bucket, Want: "the name of a bucket"}
	}

	s := &store{client: client, bucket: bucket, fields: newFields(c.Field), maxSize: maxObject}
	c.Store = s
	documents := items.New(c)
	return &Guard{Documents: documents, publications: documents.WithStore(inline{s}), store: s}
}
