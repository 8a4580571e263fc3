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

// Guard implements guard.Documents for one lease in one container. It is safe for concurrent use.
type Guard struct {
	*items.Documents
	store *store
}

var _ guard.Documents = (*Guard)(nil)

// Option configures a Guard.
type Option func(*config)

type config struct {
	items.Config
	partition   string
	partitioned bool
	perDocument bool
	parallel    bool
	charge      func(op string, ru float32)
}

// Partition selects the partition to guard with a shared fence. key is 1 to 2048 bytes. The
// container's partition key must be a single path other than /id.
func Partition(key string) Option {
	return func(c *config) {
		c.partition = key
		c.partitioned = true
	}
}

// PerDocument stores a token in each document. Use it for containers that are partitioned by /id,
// where a transaction cannot span documents. Only documents that the new holder has claimed, read
// or written are protected, and Batch is unavailable.
func PerDocument() Option { return func(c *config) { c.perDocument = true } }

// Parallel sends one holder's writes concurrently instead of in sequence. Lower tokens are still
// rejected. However, a batch that timed out can be applied after a later one, and a lost response
// is more likely to end in guard.ErrUnknown.
func Parallel() Option { return func(c *config) { c.parallel = true } }

// Field sets the token field (default "last_fencing_token"), an ASCII identifier of at most 64
// bytes that starts with a letter and is not a query keyword. Field("x") also uses x_scope,
// x_write, x_deleted and x_data.
func Field(name string) Option { return func(c *config) { c.Field = name } }

// WriteOnce rejects a second write of a key with the same token with guard.ErrAlreadyWritten. It
// does not apply to Batch.
func WriteOnce() Option { return func(c *config) { c.WriteOnce = true } }

// RejectUnfenced rejects documents without a token. By default the first write adds the token.
func RejectUnfenced() Option { return func(c *config) { c.RejectUnfenced = true } }

// OnCharge calls report with the request units of every request, including failed ones. op is
// "container", "claim", "read", "write" or "batch". report runs on the goroutines that call the
// guard, and must not call the guard itself.
func OnCharge(report func(op string, ru float32)) Option {
	return func(c *config) { c.charge = report }
}

// New returns a guard for the lease named scope. It requires either Partition or PerDocument. It
// sends no requests. If an argument is invalid, every call on the guard returns that error.
func New(container *azcosmos.ContainerClient, scope string, options ...Option) *Guard {
	c := config{Config: items.Config{Scope: scope, Field: items.DefaultField}}
	for _, o := range options {
		o(&c)
	}

	s := &store{
		container: container, scope: scope, fields: newFields(c.Field),
		partition: c.partition, perDocument: c.perDocument, charge: c.charge,
	}

	c.Store, c.Err = s, c.validate(container)
	c.CheckKey = s.checkKey
	if !c.perDocument {
		s.fence = newFence(s, c.parallel)
		c.Fence = s.fence
	}
	return &Guard{Documents: items.New(c.Config), store: s}
}

// maxPartition is the size limit of a partition key in bytes.
const maxPartition = 2048

func (c *config) validate(container *azcosmos.ContainerClient) error {
	switch {
	case container == nil:
		return guard.Invalidf("container", "nil", "a container client")
	case c.partitioned == c.perDocument:
		return guard.Invalidf("options", "", "either Partition or PerDocument")
	case c.partitioned && !validPartition(c.partition):
		return guard.Invalidf("partition", fmt.Sprintf("%.40s", c.partition),
			"1 to %d bytes of UTF-8 without control characters or characters above U+FFFF", maxPartition)
	case c.perDocument && c.parallel:
		return guard.Invalidf("option", "Parallel",
			"either this option or PerDocument, which always writes in parallel")
	case c.Field == idField || c.Field == ttlField:
		return guard.Invalidf("field", c.Field, "a name other than %s and %s", idField, ttlField)
	case strings.HasPrefix(c.Field, "_"):
		return guard.Invalidf("field", c.Field, "a name without the reserved prefix _")
	}
	return items.ValidateField(c.Field)
}

// validPartition rejects keys for which the SDK's Go-style quoting is not valid JSON.
func validPartition(key string) bool {
	unsupported := func(r rune) bool { return unicode.IsControl(r) || r > 0xFFFF }
	return key != "" && len(key) <= maxPartition && utf8.ValidString(key) && !strings.ContainsFunc(key, unsupported)
}
