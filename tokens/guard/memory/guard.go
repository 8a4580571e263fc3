package memory

import (
	"cmp"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Guard implements guard.Documents for one lease.
type Guard struct{ *items.Documents }

var _ guard.Documents = (*Guard)(nil)

// Option configures a Guard.
type Option func(*options)

type options struct {
	items.Config
	perDocument bool
}

// PerDocument gives each document its own token, as the object store guards do. By default one
// fence covers the whole scope.
func PerDocument() Option { return func(o *options) { o.perDocument = true } }

// WriteOnce rejects a second write of a key with the same token with guard.ErrAlreadyWritten.
func WriteOnce() Option { return func(o *options) { o.WriteOnce = true } }

// RejectUnfenced rejects documents without a token with guard.ErrCorruptToken. By default the first
// write adds the token.
func RejectUnfenced() Option { return func(o *options) { o.RejectUnfenced = true } }

// Field sets the name of the token field in errors (default last_fencing_token).
func Field(name string) Option {
	return func(o *options) {
		o.Field = name
		o.Err = cmp.Or(o.Err, items.ValidateField(name))
	}
}

// New returns a guard on s for the lease named scope.
func New(s *Store, scope string, opts ...Option) *Guard {
	o := options{Config: items.Config{Scope: scope, Field: items.DefaultField}}
	for _, option := range opts {
		option(&o)
	}
	v := &view{store: s, scope: scope, field: o.Field, fenced: !o.perDocument}
	o.Store = v
	if v.fenced {
		o.Fence = v
	}
	return &Guard{items.New(o.Config)}
}
