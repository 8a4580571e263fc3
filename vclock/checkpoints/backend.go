package checkpoints

import (
	"context"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
)

// Backend stores checkpoints. It is a connection to a cluster or a node in the same process, and is
// safe for concurrent use. Any member can serve these calls, even without a quorum.
type Backend interface {
	// Put saves or deletes a value. It can safely be retried at any member.
	//
	// After ErrStale, leases.ErrInvalid, leases.ErrExhausted or leases.ErrUnavailable, nothing was
	// changed. After peers.ErrUnconfirmed, at least one member has stored the value. Put can also
	// return leases.ErrUnknownOutcome. If only the arbiter knows that the token is stale, the value
	// remains as a losing version despite ErrStale.
	Put(ctx context.Context, p Put, want peers.Confirmation) (peers.Receipt, error)
	// Get reads a key. A complete read waits for other members until ctx is done, and then returns
	// what it has, with Complete false and no error. Get returns peers.ErrBehind if the member is
	// missing dots in r.Seen and cannot fetch them.
	Get(ctx context.Context, k Key, r ReadRequest) (ReadResult, error)
	// List returns one page of the keys stored at one member.
	List(ctx context.Context, l ListRequest) (Page, error)
	// Watch calls on for each existing key whose lease name starts with prefix, then once with nil,
	// and then for each change. Rapid changes to a key may be coalesced. It runs until ctx is done
	// or on returns an error, and never returns nil.
	Watch(ctx context.Context, prefix string, on func(*View) error) error
	// Drop removes versions that conflict with the winner. Like Put, it needs the lease's newest
	// token and its proof.
	Drop(ctx context.Context, d Drop, want peers.Confirmation) (peers.Receipt, error)
}

// ReadRequest holds the options for Get.
type ReadRequest struct {
	Complete bool           // see every confirmed write; a new lease holder needs this
	Seen     vclock.Context // the result must be at least as recent as this context
}

// MaxPage is the maximum number of keys that List returns.
const MaxPage = 1000

// ListRequest selects up to Limit keys (1 to MaxPage) that sort after After. Keys that hold only
// tombstones are included if Deleted is set.
type ListRequest struct {
	Prefix  string // lease name prefix
	After   Key
	Limit   int
	Deleted bool
}

// Validate returns an error matching leases.ErrInvalid if a field is out of range.
func (l ListRequest) Validate() error {
	if err := leases.ValidateList(l.Prefix, l.After.Lease, min(l.Limit, MaxPage)); err != nil {
		return err
	}
	switch {
	case l.Limit > MaxPage:
		return leases.Invalidf("limit", l.Limit, "from 1 to %d", MaxPage)
	case l.After.Name != "":
		return validateName(l.After.Name)
	}
	return nil
}

// Page is one page of List results, sorted by key.
type Page struct {
	Entries []ListEntry
	Next    Key // After for the next page; zero on the last page
}

// ListEntry describes one key. Its versions may omit their data.
type ListEntry struct {
	View
	Bytes int // size of the winner's data
}
