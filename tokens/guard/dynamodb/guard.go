package dynamodb

import (
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Guard implements guard.Documents for one lease in one table. It is safe for concurrent use.
type Guard struct {
	*items.Documents
	store *store
}

var _ guard.Documents = (*Guard)(nil)

// Option configures a Guard.
type Option func(*config)

type config struct {
	items.Config
	names    names
	perItem  bool
	expiring bool
	keep     time.Duration
}

// Field sets the token attribute (default "last_fencing_token"), an ASCII identifier of at most 64
// bytes. With Field("x"), the scope and write ID are stored in x_scope and x_write.
func Field(name string) Option { return func(c *config) { c.names.setToken(name) } }

// Key sets the name of the table's string hash key (default "id"), 1 to 255 bytes of UTF-8.
func Key(name string) Option { return func(c *config) { c.names.key = name } }

// Data sets the name of the data attribute (default "data"), 1 to 255 bytes of UTF-8. The guard
// writes binary values and also reads strings.
func Data(name string) Option { return func(c *config) { c.names.data = name } }

// PerItem stores a token in each item instead of a shared fence. Writes need no transaction and do
// not conflict across items. Only items that the new holder has claimed, read or written are
// protected, and Transact is unavailable.
func PerItem() Option { return func(c *config) { c.perItem = true } }

// WriteOnce rejects a second write of a key with the same token with guard.ErrAlreadyWritten.
func WriteOnce() Option { return func(c *config) { c.WriteOnce = true } }

// RejectUnfenced rejects items without a token. By default the first write adds the token.
func RejectUnfenced() Option { return func(c *config) { c.RejectUnfenced = true } }

// minKeep exceeds the lifetime of a request signature, so tombstones outlive delayed writes.
const minKeep = time.Hour

// ExpireTombstones lets DynamoDB delete tombstones after keep, which must be at least an hour. It
// stores the expiry, in Unix seconds by the local clock, in attribute; enable the table's TTL on
// it. It cannot be combined with PerItem, where the tombstone holds the fence.
func ExpireTombstones(attribute string, keep time.Duration) Option {
	return func(c *config) {
		c.expiring = true
		c.names.expires = attribute
		c.keep = keep
	}
}

// New returns a guard for the lease named scope. It sends no requests. If an argument is invalid,
// every call on the guard returns that error.
func New(client *sdk.Client, table, scope string, options ...Option) *Guard {
	c := config{Config: items.Config{Scope: scope, Optimistic: true, MaxData: maxData}}
	c.names = names{key: "id", data: "data"}
	c.names.setToken(items.DefaultField)
	for _, o := range options {
		o(&c)
	}
	s := &store{client: client, table: table, names: c.names, scope: scope, fenced: !c.perItem, keep: c.keep}
	c.Store, c.Field, c.Err = s, c.names.token, c.validate(table)
	if s.fenced {
		c.Fence = (*fence)(s)
	}
	return &Guard{Documents: items.New(c.Config), store: s}
}

var tableName = regexp.MustCompile(`^[A-Za-z0-9_.:/-]{3,1000}$`) // a name or an ARN

func (c *config) validate(table string) error {
	if !tableName.MatchString(table) {
		return guard.Invalidf("table", table, "the name or the ARN of a table")
	}
	if err := items.ValidateField(c.names.token); err != nil {
		return err
	}

	given := []string{c.names.key, c.names.data}
	if c.expiring {
		given = append(given, c.names.expires)
	}

	for _, n := range given {
		if n == "" || len(n) > 255 || !utf8.ValidString(n) {
			return guard.Invalidf("attribute", n, "1 to 255 bytes of UTF-8")
		}
	}

	all := c.names.all()
	slices.Sort(all)
	if unique := slices.Compact(slices.Clone(all)); len(unique) < len(all) {
		return guard.Invalidf("attributes", strings.Join(all, " "),
			"distinct names for key, data, token, scope, write ID, tombstone and expiry")
	}

	switch {
	case c.expiring && c.perItem:
		return guard.Invalidf("option", "ExpireTombstones",
			"either this option or PerItem, whose tombstones must never expire")
	case c.expiring && c.keep < minKeep:
		return guard.Invalidf("keep", c.keep.String(), "at least %v", minKeep)
	}
	return nil
}

// names holds the attribute names.
type names struct{ key, data, token, scope, write, deleted, expires string }

// setToken sets the token attribute and the names derived from it.
func (n *names) setToken(token string) {
	n.token = token
	n.scope, n.write = items.MetaFields(token)
	n.deleted = strings.TrimSuffix(n.write, "_write") + "_deleted"
}

func (n names) all() []string {
	all := []string{n.key, n.data, n.token, n.scope, n.write, n.deleted}
	if n.expires != "" {
		all = append(all, n.expires)
	}
	return all
}
