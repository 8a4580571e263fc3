package cosmos

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Guard guards the documents of one scope in one container. Its methods are safe for
// concurrent use.
type Guard struct {
	*items.Documents
	store *store
}

var _ guard.Documents = (*Guard)(nil)

// Option changes how a guard works.
type Option func(*config)

type config struct {
	partition   string
	partitioned bool
	perDocument bool
	parallel    bool
	field       string
	writeOnce   bool
	refuse      bool
	charge      func(op string, ru float32)
}

// Partition names the partition that the guard is for, by its key: a string of 1 to 2048
// bytes. One fence document in it stands for all documents of the scope there. The
// container's partition key is one path other than /id.
func Partition(key string) Option {
	return func(c *config) { c.partition, c.partitioned = key, true }
}

// PerDocument is for containers that are partitioned by /id, where each document is a
// partition of its own and no transaction spans two: each document then has a token of its
// own. A former holder is shut out of the documents that the newer one has claimed, read or
// written, and of no others; and there is no Batch.
func PerDocument() Option { return func(c *config) { c.perDocument = true } }

// Parallel lets the writes of one holder go out side by side. Without it they go one after
// the other, and each batch, and each write of a document that was not there, names the one
// before it. The price: a late copy of a batch that timed out can land after a later one of
// the same holder, and a batch whose answer was lost stays unknown if another has followed.
// Lower tokens are refused as without it.
func Parallel() Option { return func(c *config) { c.parallel = true } }

// Field names the field of the token (default "last_fencing_token"; scope, write id,
// tombstone and data that are no JSON object stand beside it in "last_fencing_scope",
// "last_fencing_write", "last_fencing_deleted" and "last_fencing_data"); those beside
// another name, x, are x_scope and so on. It begins with a letter, then come letters,
// digits and _, at most 64 bytes in all. It is not to be a keyword of Cosmos DB's queries.
func Field(name string) Option { return func(c *config) { c.field = name } }

// WriteOnce has the second write of a key under one token refused with ErrAlreadyWritten. A Batch
// is not looked into.
func WriteOnce() Option { return func(c *config) { c.writeOnce = true } }

// RejectUnfenced refuses documents without a token. Else they count as 0, and are adopted.
func RejectUnfenced() Option { return func(c *config) { c.refuse = true } }

// OnCharge has the request charge of each request reported, in request units, those of
// refusals too. op is "container" (the first look at it), "claim", "read", "write" or
// "batch". It is called by whoever calls the guard, from several goroutines if they are
// several, and must not call the guard.
func OnCharge(report func(op string, ru float32)) Option {
	return func(c *config) { c.charge = report }
}

// New returns the guard of a scope, a lease's name, in a container. It takes Partition or
// PerDocument. The container's client stays the caller's. Nothing is sent; a bad option is
// returned by every call.
func New(container *azcosmos.ContainerClient, scope string, options ...Option) *Guard {
	c := config{field: items.DefaultField}
	for _, o := range options {
		o(&c)
	}
	s := &store{
		container: container, scope: scope, fields: fieldsBeside(c.field),
		partition: c.partition, perDocument: c.perDocument, charge: c.charge,
	}
	config := items.Config{
		Scope: scope, Store: s, Field: c.field,
		WriteOnce: c.writeOnce, RejectUnfenced: c.refuse, Err: c.fault(container),
	}
	if !c.perDocument {
		s.fence = newFence(s, c.parallel)
		config.Fence = s.fence
	}
	return &Guard{Documents: items.New(config), store: s}
}

// maxPartition bounds a partition key, in bytes.
const maxPartition = 2048

// fault says what is wrong with the options.
func (c *config) fault(container *azcosmos.ContainerClient) error {
	switch {
	case container == nil:
		return &guard.InvalidError{Field: "container", Value: "nil", Want: "a client of a container"}
	case c.partitioned == c.perDocument:
		return &guard.InvalidError{Field: "options", Want: "either Partition or PerDocument"}
	case c.partitioned && !validPartition(c.partition):
		return &guard.InvalidError{
			Field: "partition", Value: fmt.Sprintf("%.40s", c.partition),
			Want: fmt.Sprintf("1 to %d bytes of UTF-8 without control characters and characters above U+FFFF", maxPartition),
		}
	case c.perDocument && c.parallel:
		return &guard.InvalidError{Field: "option", Value: "Parallel", Want: "no PerDocument beside it, where writes of several documents are parallel anyway"}
	case c.field == idField || c.field == ttlField:
		return &guard.InvalidError{Field: "field", Value: c.field, Want: "another name than the store's own fields " + idField + " and " + ttlField}
	case strings.HasPrefix(c.field, "_"):
		return &guard.InvalidError{Field: "field", Value: c.field, Want: "a letter first: names that begin with _ are the store's own"}
	}
	return items.ValidateField(c.field)
}

// validPartition reports whether the SDK can send a partition key: it quotes them as Go
// does, which is not what JSON has for what is refused here.
func validPartition(key string) bool {
	odd := func(r rune) bool { return unicode.IsControl(r) || r > 0xFFFF }
	return key != "" && len(key) <= maxPartition && utf8.ValidString(key) && !strings.ContainsFunc(key, odd)
}
