package dynamodb

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Guard guards the documents of one scope in one table. Its methods are safe for
// concurrent use.
type Guard struct {
	*items.Documents
	store *store
}

var _ guard.Documents = (*Guard)(nil)

// Option changes how a guard works.
type Option func(*config)

type config struct {
	names     names
	writeOnce bool
	refuse    bool
	perItem   bool
	expiring  bool
	keep      time.Duration
}

// Field names the attribute of the token (default "last_fencing_token"; the scope and the
// write id then stand beside it in "last_fencing_scope" and "last_fencing_write"); those of
// another name, x, are x_scope and x_write. It begins with a letter or _, then come
// letters, digits and _, at most 64 bytes in all.
func Field(name string) Option { return func(c *config) { c.names.stamp(name) } }

// Key names the table's hash key, a string (default "id"): 1 to 255 bytes of UTF-8.
func Key(name string) Option { return func(c *config) { c.names.key = name } }

// Data names the attribute that documents are kept in, as binary (default "data"): 1 to 255
// bytes of UTF-8. What is there as a string is read as its UTF-8.
func Data(name string) Option { return func(c *config) { c.names.data = name } }

// PerItem gives each document a token of its own, in place of one fence for the scope: a
// write costs no transaction, and many may be under way at a time. A former holder is
// then shut out of the documents that the newer one has claimed, read or written, and of
// no others; and there is no Transact.
func PerItem() Option { return func(c *config) { c.perItem = true } }

// WriteOnce has the second write of a key under one token refused with ErrAlreadyWritten.
func WriteOnce() Option { return func(c *config) { c.writeOnce = true } }

// RejectUnfenced refuses items without a token. Else they count as 0, and are adopted.
func RejectUnfenced() Option { return func(c *config) { c.refuse = true } }

// minKeep is well above the time for which DynamoDB takes a signed request, so that no late
// copy of a write finds the tombstone gone.
const minKeep = time.Hour

// ExpireTombstones writes into an attribute of tombstones, as a number of seconds since
// 1970, when they may be deleted: keep after the Delete, at least an hour, by this
// machine's clock. The table's time to live has to be switched on for that attribute. It
// is not for PerItem, where the tombstone is the fence.
func ExpireTombstones(attribute string, keep time.Duration) Option {
	return func(c *config) {
		c.expiring = true
		c.names.expires, c.keep = attribute, keep
	}
}

// New returns the guard of a scope, a lease's name, in a table whose key is one string (Key).
// The client stays the caller's. Nothing is sent; a bad option is returned by every call.
func New(client *sdk.Client, table, scope string, options ...Option) *Guard {
	c := config{names: names{key: "id", data: "data"}}
	c.names.stamp(items.DefaultField)
	for _, o := range options {
		o(&c)
	}
	s := &store{client: client, table: table, names: c.names, scope: scope, fenced: !c.perItem, keep: c.keep}
	config := items.Config{
		Scope: scope, Store: s, Optimistic: true,
		WriteOnce: c.writeOnce, RejectUnfenced: c.refuse, Field: c.names.token,
		MaxData: maxData, Err: c.fault(table),
	}
	if s.fenced {
		config.Fence = (*fence)(s)
	}
	return &Guard{Documents: items.New(config), store: s}
}

var tables = regexp.MustCompile(`^[A-Za-z0-9_.:/-]{3,1000}$`) // a name or an ARN

// fault says what is wrong with the options.
func (c *config) fault(table string) error {
	if !tables.MatchString(table) {
		return &guard.InvalidError{Field: "table", Value: table, Want: "the name or the ARN of a table"}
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
			return &guard.InvalidError{Field: "attribute", Value: n, Want: "1 to 255 bytes of UTF-8"}
		}
	}
	all := c.names.all()
	slices.Sort(all)
	if unique := slices.Compact(slices.Clone(all)); len(unique) < len(all) {
		return &guard.InvalidError{Field: "attributes", Value: strings.Join(all, " "), Want: "each a name of its own: key, data, token, scope, write id, tombstone and expiry"}
	}
	switch {
	case c.expiring && c.perItem:
		return &guard.InvalidError{Field: "option", Value: "ExpireTombstones", Want: "no PerItem beside it: there the tombstone keeps the token, and must never be deleted"}
	case c.expiring && c.keep < minKeep:
		return &guard.InvalidError{Field: "keep", Value: c.keep.String(), Want: fmt.Sprintf("at least %v", minKeep)}
	}
	return nil
}

// names are those of the attributes.
type names struct{ key, data, token, scope, write, deleted, expires string }

// stamp names what stands beside the data by the name of the token's attribute.
func (n *names) stamp(token string) {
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
