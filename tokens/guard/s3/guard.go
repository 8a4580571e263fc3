package s3guard

import (
	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Guard guards the objects of one scope in one bucket. Its methods are safe for concurrent
// use.
type Guard struct {
	*items.Documents
	publications *items.Documents // the same keys, whose data are in the manifest
	store        *store
}

var _ guard.Documents = (*Guard)(nil)

// Option changes how a guard works.
type Option func(*items.Config)

// Field names the token in a manifest (default "last_fencing_token"; beside it stand scope,
// write id, mark of tombstones, data and files, in "last_fencing_scope",
// "last_fencing_write", "last_fencing_deleted", "last_fencing_data" and
// "last_fencing_files"); those beside another name, x, are x_scope and so on. It begins with
// a letter or _, then come letters, digits and _, at most 64 bytes in all.
func Field(name string) Option { return func(c *items.Config) { c.Field = name } }

// WriteOnce has the second write of a key under one token refused with ErrAlreadyWritten.
func WriteOnce() Option { return func(c *items.Config) { c.WriteOnce = true } }

// RejectUnfenced refuses objects without a token. Else they count as 0, and are adopted.
func RejectUnfenced() Option { return func(c *items.Config) { c.RejectUnfenced = true } }

// maxData bounds a document, which is kept in memory. S3 would take more.
const maxData = 256 << 20

// maxObject bounds what is read as a whole: data, or a manifest with a list of files.
const maxObject = maxData + 1<<20

// New returns the guard of a scope, a lease's name, in a bucket. The client stays the
// caller's, with its credentials and repeats. Documents are at most 256 MiB; larger objects of
// other programs are ErrInvalid, to Claim too. Nothing is sent; a bad option is returned by
// every call.
func New(client *s3.Client, bucket, scope string, options ...Option) *Guard {
	c := items.Config{Scope: scope, Field: items.DefaultField, MaxData: maxData}
	for _, o := range options {
		o(&c)
	}
	switch c.Err = items.ValidateField(c.Field); {
	case client == nil:
		c.Err = &guard.InvalidError{Field: "client", Value: "nil", Want: "a client of S3"}
	case bucket == "":
		c.Err = &guard.InvalidError{Field: "bucket", Value: bucket, Want: "the name of a bucket"}
	}
	s := &store{client: client, bucket: bucket, fields: fieldsBeside(c.Field), most: maxObject}
	c.Store = s
	documents := items.New(c)
	return &Guard{Documents: documents, publications: documents.WithStore(inline{s}), store: s}
}
