package checkpoints

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
)

// Backend is whatever a client saves to: a connection to a cluster, or a node in the
// same process. It is safe for concurrent use. Any member answers, with or without a
// quorum.
type Backend interface {
	// Put saves a value, or deletes it. A repeat, at whichever member, is the same Put.
	// Errors: ErrStale, ErrInvalid, ErrExhausted and ErrUnavailable, where nothing was
	// changed (nobody can be asked about the token, say); ErrUnconfirmed, where it is
	// stored at one member; ErrUnknownOutcome.
	Put(ctx context.Context, p Put, want peers.Confirmation) (peers.Receipt, error)
	// Get reads a key. A complete read waits for the others until ctx ends, and then
	// returns what there is, with Complete false and no error. ErrBehind: the member lacks
	// dots of seen, and could not get them.
	Get(ctx context.Context, k Key, r ReadRequest) (ReadResult, error)
	// List tells which keys there are at one member, whose lease begins with prefix and
	// that come after after; at most limit of them, from 1 to MaxPage. Versions are
	// without their data. Keys with nothing but tombstones only where deleted is set.
	List(ctx context.Context, l ListRequest) (Page, error)
	// Watch calls on for every key whose lease begins with prefix, then once with nil
	// when all that there was at the beginning has been told, and then for each change,
	// until ctx ends or on returns an error: it never returns nil. Of a key that changes fast only
	// the newest state is told.
	Watch(ctx context.Context, prefix string, on func(*View) error) error
	// Drop removes versions that are in conflict with the winner.
	Drop(ctx context.Context, k Key, dots []vclock.Dot, want peers.Confirmation) (peers.Receipt, error)
}

// ReadRequest is how a key is to be read.
type ReadRequest struct {
	Complete bool           // by all members of all sites but one: who takes over reads so
	Seen     vclock.Context // that the reader was shown before: the answer is not older
}

// MaxPage is how many keys a List tells at most.
const MaxPage = 1000

// ListRequest is what a List is asked for.
type ListRequest struct {
	Prefix  string // of the lease's name
	After   Key
	Limit   int
	Deleted bool
}

// Validate returns an ErrInvalid.
func (l ListRequest) Validate() error {
	if err := leases.ValidateList(l.Prefix, l.After.Lease, min(l.Limit, MaxPage)); err != nil {
		return err
	}
	switch {
	case l.Limit > MaxPage:
		return &leases.InvalidError{Field: "limit", Value: fmt.Sprint(l.Limit), Want: fmt.Sprintf("from 1 to %d", MaxPage)}
	case l.After.Name != "":
		return validateName(l.After.Name)
	}
	return nil
}

// Page is a part of a list, by key.
type Page struct {
	Entries []ListEntry
	Next    Key // the zero Key: this is the last page
}

// ListEntry is a key as a List tells it. Its versions' data need not be there.
type ListEntry struct {
	View
	Bytes int // of the winner's data
}
