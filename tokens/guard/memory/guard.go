package memory

import (
	"cmp"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Guard is the guard of one lease's name. It implements guard.Documents.
type Guard struct{ *items.Documents }

var _ guard.Documents = (*Guard)(nil)

// Option changes what New returns.
type Option func(*options)

type options struct {
	field                                  string
	writeOnce, refuseUnfenced, perDocument bool
	fault                                  error
}

// PerDocument gives each document a token of its own, as guards of object stores do. Else
// one fence stands for all documents of the scope.
func PerDocument() Option { return func(o *options) { o.perDocument = true } }

// WriteOnce has the second write of a key under one token refused with guard.ErrAlreadyWritten.
func WriteOnce() Option { return func(o *options) { o.writeOnce = true } }

// RejectUnfenced refuses documents without a token with guard.ErrCorruptToken. Else they are
// adopted by the first write.
func RejectUnfenced() Option { return func(o *options) { o.refuseUnfenced = true } }

// Field names the token's field (default last_fencing_token), which errors tell.
func Field(name string) Option {
	return func(o *options) {
		o.field = name
		o.fault = cmp.Or(o.fault, items.ValidateField(name))
	}
}

// New returns the guard of a scope, the lease's name, over a store.
func New(s *Store, scope string, opts ...Option) *Guard {
	o := options{field: items.DefaultField}
	for _, option := range opts {
		option(&o)
	}
	v := &view{store: s, scope: scope, field: o.field, fenced: !o.perDocument}
	c := items.Config{
		Scope: scope, Store: v, Field: o.field, Err: o.fault,
		WriteOnce: o.writeOnce, RejectUnfenced: o.refuseUnfenced,
	}
	if v.fenced {
		c.Fence = v
	}
	return &Guard{items.New(c)}
}
