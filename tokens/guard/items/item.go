package items

import (
	"context"
	"errors"

	"github.com/coordd/coordd/tokens"
)

// Meta is what stands beside the data of an item: who wrote it last.
type Meta struct {
	Scope   string       // the lease's name; empty: written without a guard
	Token   tokens.Token // 0: the same
	WriteID string       // random id of the write, at most 64 bytes; empty: the same
}

// Item is the state of one key.
type Item struct {
	Meta
	// Exists is false where the store has nothing under the key.
	Exists bool
	// Version is the store's own (an ETag), where it has one.
	Version string
	// Deleted items are tombstones: they have no data, and keep the stamp.
	Deleted bool
	Data    []byte
}

// Swap is one conditional write.
type Swap struct {
	Key string
	// Prev is what is replaced: exactly that version, and where there was nothing only
	// nothing. The version is Version, or Write where the store has none, or Token alone
	// where the item was written without a guard.
	Prev Item
	// Next is what is written, all of it but Version. In a swap that is sent again it is the
	// same, and so is its write id: that tells the copies of one swap from all other writes.
	Next Item
}

// Store keeps items. Its methods are safe for concurrent use. It does not keep what it is
// given, or change it; what it returns, data too, is its caller's alone. What it may repeat
// without harm it repeats itself: an error of Load ends the call.
type Store interface {
	// Load reads the newest state of a key; with nothing there it returns the zero Item. It
	// sees every swap that was answered before, all that another Load has seen, and beside a
	// Fence each swap that was let through before the fence was raised, answered or not: one
	// that is still being carried out then is waited for, or is an error. What stands in the
	// fields of the stamp and is none is a *guard.CorruptTokenError.
	Load(ctx context.Context, key string) (Item, error)
	// Swap replaces an item in one atomic step and returns its new version. These errors
	// say that it certainly has no effect, now or later:
	//
	//   - a *ConflictError: the item is not the one that was to be replaced;
	//   - ErrFenceMismatch: the scope's fence is not at Next.Token;
	//   - what matches guard.ErrBusy: others were in the way, try again;
	//   - what matches guard.ErrNotSent, ErrRejected, or is a typed error of guard's.
	//
	// With any other error the request may have taken effect, or still may; and so may an
	// earlier copy of it with one that matches ErrRetried as well.
	Swap(ctx context.Context, s Swap) (version string, err error)
}

// Raiser is a Store that changes the stamp of an item that exists without its data. Raise
// is as Swap says, with Prev's data in place of Next's.
type Raiser interface {
	Raise(ctx context.Context, key string, prev Item, next Meta) (version string, err error)
}

// Fence is the one token of a scope, in stores with transactions. Each Swap of the store
// beside it checks that the fence is exactly at Next.Token, and keeps others from
// raising it until its own end.
type Fence interface {
	// Raise makes the fence's token t, unless it is greater, in one atomic step, and
	// returns the one that it has then. It may be repeated, and is where others were in the
	// way (guard.ErrBusy). What is there and no token is a *guard.CorruptTokenError, and stays.
	Raise(ctx context.Context, t tokens.Token) (tokens.Token, error)
	// Read returns the token as every Raise that was answered before has left it; 0: there
	// is no fence.
	Read(ctx context.Context) (tokens.Token, error)
}

var (
	// ErrFenceMismatch: the fence of the scope is not at the token of the swap.
	ErrFenceMismatch = errors.New("the fence is not at this token")
	// ErrRejected: the store has answered that it did nothing, and would not the next time
	// (no permission, too large, malformed). It is wrapped around the store's own error.
	ErrRejected = errors.New("refused by the store")
)

// ConflictError is the refusal of a swap whose Prev is not there any more.
type ConflictError struct {
	// Current is what is there, where the store has told it with the refusal, else nil. It is
	// as new as what a Load after the refusal finds: from an older snapshot it would look
	// as if the item had gone back.
	Current *Item
}

func (e *ConflictError) Error() string { return "the item has changed" }
