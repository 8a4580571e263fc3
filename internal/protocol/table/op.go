package table

import (
	"cmp"
	"fmt"
	"math"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// Kind is the type of an Op. The values are part of the log format.
type Kind uint8

// Op kinds.
const (
	KindBootstrap  Kind = iota + 1 // sets the cluster ID and first epoch
	KindAcquire                    // grants a lease if its name is free
	KindWithdraw                   // ends the lease held by an attempt
	KindRelease                    // ends a lease at its holder's request
	KindExpire                     // ends a lease whose deadline has passed
	KindBump                       // starts a higher epoch
	KindBreak                      // blocks renewals of a lease, or ends it immediately
	KindTransfer                   // ends a lease and grants the name to a successor
	KindImportPart                 // stages leases for an import
	KindImport                     // replaces all leases with the staged ones in a higher epoch
	KindAdopt                      // adds an arbiter, which all later leaders must use
	KindRenew                      // shards only: resets a lease's TTL
	KindReclaim                    // shards only: restores a lease from an earlier epoch
	KindDelegate                   // grants a domain, or replaces its delegation
	KindReserve                    // reserves a block of tokens for a domain
)

var kinds = [...]string{
	KindBootstrap: "bootstrap", KindAcquire: "acquire", KindWithdraw: "withdraw", KindRelease: "release",
	KindExpire: "expire", KindBump: "bump", KindBreak: "break", KindTransfer: "transfer",
	KindImportPart: "import part", KindImport: "import", KindAdopt: "adopt", KindRenew: "renew",
	KindReclaim: "reclaim", KindDelegate: "delegate", KindReserve: "reserve",
}

// String returns the kind's lowercase name.
func (k Kind) String() string {
	if k.known() {
		return kinds[k]
	}
	return fmt.Sprintf("kind %d", uint8(k))
}

func (k Kind) known() bool { return KindBootstrap <= k && k <= KindReserve }

// Level returns the feature level that introduced kind k. A leader proposes an op only if the cluster
// has reached its level.
func (k Kind) Level() uint32 { return 1 }

// Op is a command to a Table. The comments list the kinds that use each field. Other kinds ignore
// the field and do not encode it.
type Op struct {
	Kind Kind
	// Epoch must match the table's epoch. For Bootstrap, Bump, ImportPart and Import, it is the
	// epoch to start.
	Epoch     uint32
	Name      string       // all except Bootstrap, Bump, ImportPart, Import and Adopt
	Session   leases.ID    // Acquire, Withdraw, Release, Transfer, Renew, Reclaim, Delegate, Reserve
	Attempt   leases.ID    // Acquire, Withdraw, Delegate; for Transfer, the successor's attempt
	Token     tokens.Token // Release, Expire, Break, Transfer, Renew, Reclaim, Reserve; Delegate: to replace, or 0
	Successor leases.ID    // Transfer: the successor's session
	Now       bool         // Break: free the name immediately
	Stamp     uint64       // Expire: in a shard, the stamp observed for a full TTL; otherwise 0

	// Acquire, Transfer, Reclaim and Delegate store these in the lease. TTL is in whole milliseconds.
	// AcquiredAt is the proposer's wall-clock time. It is optional and informational, and is stored
	// as UTC milliseconds between 1970 and 9999.
	TTL        time.Duration
	Owner      leases.Owner
	Attributes []byte
	AcquiredAt time.Time

	Quota *quotas.Quota // Acquire, Transfer, Reclaim: for the proposer's CheckQuota; neither encoded nor applied

	Cluster       leases.ID // Bootstrap
	InitialVoters uint32    // Bootstrap: number of initial members

	// Bootstrap (zero without an arbiter), Adopt
	Shards leases.Shards
	Leases []*leases.Lease // ImportPart: at most MaxPart
	Count  uint32          // Import: expected number of staged leases; Reserve: 1 to MaxBlock tokens
}

// MaxPart is the maximum number of leases per ImportPart. Larger entries would delay heartbeats.
const MaxPart = 128

// maxOpTTL is the encoding's limit. Clients are limited to leases.MaxTTL.
const maxOpTTL = math.MaxUint32 * time.Millisecond

// Validate returns a *leases.InvalidError if op cannot be encoded or stored. It is looser than
// request validation, whose definition of printable text can change between releases. All nodes
// must agree on whether an op in the log is valid.
func (op Op) Validate() error {
	if err := op.invalid(); err != nil {
		return err
	}
	return nil
}

func (op *Op) invalid() *leases.InvalidError {
	switch op.Kind {
	case KindBootstrap:
		return cmp.Or(required("cluster", op.Cluster),
			positive("initial voters", uint64(op.InitialVoters), math.MaxUint32), op.invalidShards())
	case KindBump, KindImport:
		return nil
	case KindAcquire:
		return cmp.Or(nameSize(op.Name), required("session", op.Session), required("attempt", op.Attempt),
			op.invalidLeaseFields())
	case KindWithdraw:
		return cmp.Or(nameSize(op.Name), required("session", op.Session), required("attempt", op.Attempt))
	case KindRelease, KindRenew:
		return cmp.Or(nameSize(op.Name), required("session", op.Session), positiveToken(op.Token))
	case KindExpire, KindBreak:
		return cmp.Or(nameSize(op.Name), positiveToken(op.Token))
	case KindTransfer:
		return cmp.Or(
			nameSize(op.Name), required("session", op.Session), positiveToken(op.Token),
			required("successor", op.Successor), required("attempt", op.Attempt), op.invalidLeaseFields())
	case KindReclaim:
		return cmp.Or(nameSize(op.Name), required("session", op.Session), positiveToken(op.Token),
			op.invalidLeaseFields())
	case KindDelegate:
		return cmp.Or(nameSize(op.Name), required("session", op.Session), required("attempt", op.Attempt),
			positiveToken(max(op.Token, 1)), op.invalidLeaseFields())
	case KindReserve:
		return cmp.Or(nameSize(op.Name), required("session", op.Session), positiveToken(op.Token),
			positive("count", uint64(op.Count), MaxBlock))
	case KindImportPart:
		return op.invalidPart()
	case KindAdopt:
		return invalidShards(op.Shards)
	default:
		return &leases.InvalidError{Field: "op", Value: op.Kind.String(), Want: "a supported kind"}
	}
}

func (op *Op) invalidLeaseFields() *leases.InvalidError {
	return invalidLeaseFields(op.TTL, op.Owner, op.Attributes)
}

func invalidLeaseFields(ttl time.Duration, o leases.Owner, attributes []byte) *leases.InvalidError {
	return cmp.Or(
		wholeTTL(ttl), size("owner label", len(o.Label), 0, leases.MaxLabel), size("owner site", len(o.Site), 0,
			leases.MaxLabel),
		size("owner host", len(o.Host), 0, leases.MaxLabel), size("attributes", len(attributes), 0,
			leases.MaxAttributes))
}

func (op *Op) invalidShards() *leases.InvalidError {
	if op.Shards == (leases.Shards{}) {
		return nil
	}
	return invalidShards(op.Shards)
}

func (op *Op) invalidPart() *leases.InvalidError {
	if len(op.Leases) > MaxPart {
		return leases.Invalidf("leases", len(op.Leases), "at most %d", MaxPart)
	}
	for _, l := range op.Leases {
		if err := invalidLease(l); err != nil {
			return err
		}
	}
	return nil
}

func nameSize(name string) *leases.InvalidError { return size("name", len(name), 1, leases.MaxName) }

func positiveToken(t tokens.Token) *leases.InvalidError {
	return positive("token", uint64(t), uint64(tokens.Max))
}

func required(field string, id leases.ID) *leases.InvalidError {
	if id.IsZero() {
		return &leases.InvalidError{Field: field, Value: "none", Want: "16 bytes that are not all zero"}
	}
	return nil
}

func size(field string, n, minimum, limit int) *leases.InvalidError {
	if n < minimum || n > limit {
		return leases.Invalidf(field, fmt.Sprintf("%d bytes", n), "%d to %d bytes", minimum, limit)
	}
	return nil
}

func positive(field string, n, limit uint64) *leases.InvalidError {
	if n == 0 || n > limit {
		return &leases.InvalidError{Field: field, Value: fmt.Sprint(n), Want: fmt.Sprintf("1 to %d", limit)}
	}
	return nil
}

func wholeTTL(d time.Duration) *leases.InvalidError {
	if d <= 0 || d > maxOpTTL || d%time.Millisecond != 0 {
		return leases.Invalidf("ttl", d.String(), "whole milliseconds up to %v", maxOpTTL)
	}
	return nil
}

// Outcome is the effect of an Op.
type Outcome uint8

// Outcomes. Granted, Freed, Broken, Transferred, Bootstrapped, Bumped, Imported, Adopted, Renewed,
// Reclaimed and Reserved increment the revision. Staged changes only the pending import. The others
// change nothing.
const (
	// Ignored means that the op is invalid, or that it or its name does not apply to this table.
	Ignored Outcome = iota
	// Granted means that Result.Lease is a new lease.
	Granted
	// Repeated means that an identical Acquire, Break or Adopt was already applied.
	Repeated
	// Mismatch means that a retry differs from the original in Result.Field, or that an Import has
	// the wrong count.
	Mismatch
	// Rejected means that Result.Lease holds the name with a different attempt, token or stamp.
	Rejected
	// TokensExhausted means that the token counter or the epoch has reached its maximum.
	TokensExhausted
	// Freed means that the op ended Result.Lease, as described by Result.End.
	Freed
	// Absent means that the lease is not held. Result.End has its history, if any.
	Absent
	// Bootstrapped means that the table now belongs to a cluster.
	Bootstrapped
	// Bumped means that a higher epoch has started.
	Bumped
	// StaleEpoch means that the op's epoch does not match, or is too low to start.
	StaleEpoch
	// NotBootstrapped means that the table does not belong to a cluster yet.
	NotBootstrapped
	// Broken means that Result.Lease is now broken but still held.
	Broken
	// Transferred means that Result.Lease replaced the lease in Result.End.
	Transferred
	// Staged means that the leases were added to the pending import.
	Staged
	// Imported means that the staged leases replaced the table's leases.
	Imported
	// Adopted means that the cluster now has an arbiter.
	Adopted
	// Renewed means that Result.Lease has a new stamp.
	Renewed
	// Reclaimed means that Result.Lease was restored with its old token and a new stamp.
	Reclaimed
	// ShardFull means that a shard would exceed its size limit, or a domain MaxDomainLeases.
	ShardFull
	// Closed means that the shard no longer accepts reclaims.
	Closed
	// Reserved means that Result.Block belongs to the domain's holder.
	Reserved
)

var outcomes = [...]string{
	Ignored: "ignored", Granted: "granted", Repeated: "repeated", Mismatch: "mismatch", Rejected: "rejected",
	TokensExhausted: "tokens exhausted",
	Freed:           "freed", Absent: "absent", Bootstrapped: "bootstrapped", Bumped: "bumped",
	StaleEpoch:      "stale epoch",
	NotBootstrapped: "not bootstrapped",
	Broken:          "broken", Transferred: "transferred", Staged: "staged", Imported: "imported", Adopted: "adopted",
	Renewed: "renewed", Reclaimed: "reclaimed", ShardFull: "shard full", Closed: "closed", Reserved: "reserved",
}

// String returns the outcome's lowercase name.
func (o Outcome) String() string {
	if int(o) < len(outcomes) {
		return outcomes[o]
	}
	return fmt.Sprintf("outcome %d", uint8(o))
}

// Result is the result of applying an Op.
type Result struct {
	Outcome Outcome
	Lease   *leases.Lease    // see Outcome
	End     leases.EndRecord // Freed, Absent, Transferred
	Field   string           // Mismatch: "ttl", "owner", "attributes", "count" or "shards"
	Block   Block            // Reserved, and a Delegate op that was granted; may be empty in the latter
}

// invalidLease returns an error if l cannot be encoded or stored.
func invalidLease(l *leases.Lease) *leases.InvalidError {
	if l == nil {
		return &leases.InvalidError{Field: "lease", Value: "none", Want: "a lease"}
	}
	return cmp.Or(nameSize(l.Name), required("session", l.Session), positiveToken(l.Token),
		invalidLeaseFields(l.TTL, l.Owner, l.Attributes))
}

func invalidShards(s leases.Shards) *leases.InvalidError {
	switch {
	case s.Count < 1 || s.Count > leases.MaxShards:
		return leases.Invalidf("shards", s.Count, "1 to %d", leases.MaxShards)
	case s.Bytes < leases.MinShardBytes || s.Bytes > leases.MaxShardBytes:
		return leases.Invalidf("shard bytes", s.Bytes, "%d to %d", leases.MinShardBytes, leases.MaxShardBytes)
	}
	return nil
}
