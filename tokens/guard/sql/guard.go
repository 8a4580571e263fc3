package sqlguard

import (
	"cmp"
	"database/sql"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Guard is the fence of one lease in a database. It is a guard.Documents, over a table of
// their own, and guards transactions on the caller's tables. Its methods are safe for
// concurrent use.
type Guard struct {
	*items.Documents
	db      *sql.DB
	dialect Dialect
	sql     statements
	schema  string
	slots   slots
}

var _ guard.Documents = (*Guard)(nil)

// Option changes what New returns. None of them bears on transactions.
type Option func(*items.Config, *table)

// Table names the table of documents (default coordd_document): the keys of one table are
// of all scopes together. An existing one is adopted if it has the columns of Schema, of
// these types.
func Table(name string) Option {
	return func(c *items.Config, t *table) {
		t.name = name
		c.Err = cmp.Or(c.Err, items.ValidateField(name))
	}
}

// Field names the token's column in the table of documents (default last_fencing_token),
// and with it those of scope and write id, name_scope and name_write (default
// last_fencing_scope and last_fencing_write).
func Field(name string) Option {
	return func(c *items.Config, t *table) {
		c.Field, t.token = name, name
		t.scope, t.write = items.MetaFields(name)
		c.Err = cmp.Or(c.Err, items.ValidateField(name))
	}
}

// WriteOnce has the second write of a document under one token refused with
// guard.ErrAlreadyWritten.
func WriteOnce() Option { return func(c *items.Config, _ *table) { c.WriteOnce = true } }

// RejectUnfenced has documents without a token refused with guard.ErrCorruptToken. Else they are
// adopted by the first write.
func RejectUnfenced() Option { return func(c *items.Config, _ *table) { c.RejectUnfenced = true } }

func configure(opts []Option) (c items.Config, t table) {
	t.name = "coordd_document"
	Field(items.DefaultField)(&c, &t)
	for _, o := range opts {
		o(&c, &t)
	}
	return c, t
}

// New returns the guard of a scope, a lease's name. db stays the caller's, with its
// settings; it has to reach the one server that takes writes. Nothing is sent. A dialect, a
// scope or an option that is out of bounds is an error of every call.
func New(db *sql.DB, dialect Dialect, scope string, opts ...Option) *Guard {
	c, t := configure(opts)
	g := &Guard{db: db, dialect: dialect, sql: dialect.statements(t), schema: Schema(dialect, opts...)}
	c.Scope, c.Store, c.Fence = scope, documents{g}, fence{g}
	c.Err = cmp.Or(c.Err, dialect.validate())
	g.Documents = items.New(c)
	return g
}
