package sqlguard

import (
	"cmp"
	"context"
	"database/sql"
	"time"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Guard guards the transactions of one lease in one database, and implements guard.Documents. It is
// safe for concurrent use.
type Guard struct {
	*items.Documents
	db      *sql.DB
	dialect Dialect
	sql     statements
	schema  string
	slots   slots
	idle    time.Duration // 0 if the guard sets no timeout
}

var _ guard.Documents = (*Guard)(nil)

// Option configures a Guard. Only IdleTimeout affects WithinTx and Protect.
type Option func(*items.Config, *settings)

type settings struct {
	table
	idle time.Duration
}

// Table sets the document table (default coordd_document). All scopes in a table share one key
// space. An existing table works if it has the columns in Schema.
func Table(name string) Option {
	return func(c *items.Config, t *settings) {
		t.name = name
		c.Err = cmp.Or(c.Err, items.ValidateField(name))
	}
}

// Field sets the token column of the document table (default last_fencing_token). With Field("x"),
// the scope and write ID are stored in x_scope and x_write.
func Field(name string) Option {
	return func(c *items.Config, t *settings) {
		c.Field = name
		t.token = name
		t.scope, t.write = items.MetaFields(name)
		c.Err = cmp.Or(c.Err, items.ValidateField(name))
	}
}

// WriteOnce rejects a second write of a key with the same token with guard.ErrAlreadyWritten.
func WriteOnce() Option { return func(c *items.Config, _ *settings) { c.WriteOnce = true } }

// RejectUnfenced rejects documents without a token with guard.ErrCorruptToken. By default the first
// write adds the token.
func RejectUnfenced() Option { return func(c *items.Config, _ *settings) { c.RejectUnfenced = true } }

func configure(opts []Option) (c items.Config, t settings) {
	t.name = "coordd_document"
	t.idle = defaultIdleTimeout
	Field(items.DefaultField)(&c, &t)
	for _, o := range opts {
		o(&c, &t)
	}
	return c, t
}

// New returns a guard for the lease named scope. db must connect to the primary server. New sends
// no requests. If an argument is invalid, every call on the guard returns that error.
func New(db *sql.DB, dialect Dialect, scope string, opts ...Option) *Guard {
	c, t := configure(opts)
	g := &Guard{db: db, dialect: dialect, sql: dialect.statements(t), schema: Schema(dialect, opts...)}
	if dialect != SQLite {
		g.idle = t.idle
	}
	c.Scope = scope
	c.Store = documents{g}
	c.Fence = fence{g}
	c.Err = cmp.Or(c.Err, dialect.validate())
	g.Documents = items.New(c)
	return g
}

// withRetry runs a standalone statement, retries conflicts and classifies the error.
func (g *Guard) withRetry(ctx context.Context, statement func() error) error {
	if err := g.checkNotNested(ctx); err != nil {
		return err
	}
	last := statement()
	for n := 1; n < backoff.MaxConflicts && g.dialect.classify(last) == busy; n++ {
		if err := backoff.Conflict(ctx, n, last); err != nil {
			return err
		}
		last = statement()
	}
	return g.dialect.wrap(last)
}
