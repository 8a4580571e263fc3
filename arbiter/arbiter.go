package arbiter

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"time"
	"unicode/utf8"

	"github.com/coordd/coordd/internal/errs"
)

const (
	// MaxData is the size of register data, in bytes, that every Store accepts.
	MaxData = 398 << 10
	// MaxStored is the size that a Lister accepts: MaxData plus the header that replication adds. It
	// leaves room for the key and other attributes in a 400 KB DynamoDB item.
	MaxStored = MaxData + 1<<10
	// MaxKey is the maximum length of a key in bytes.
	MaxKey = 512
)

// Version increases with each write to a register. Zero means that the register does not exist.
type Version uint64

// Nonce is a random ID for one write. Retries of the write use the same nonce.
type Nonce [16]byte

// NewNonce returns a random nonce.
func NewNonce() (n Nonce) {
	rand.Read(n[:])
	return n
}

// String returns the nonce as 32 hexadecimal digits.
func (n Nonce) String() string { return hex.EncodeToString(n[:]) }

// Register is the state of one register.
type Register struct {
	Version Version
	Nonce   Nonce  // identifies the last write
	Data    []byte // must not be modified
}

// Write is the new content of a register.
type Write struct {
	Nonce Nonce
	Data  []byte // UTF-8, at most MaxData bytes; the store must not retain the slice
	By    string // the writer's name, informational; a store may omit or truncate it

	// Replaces, if not zero, is the nonce that an existing register must have. The version alone does
	// not identify a register that was deleted and written again.
	Replaces Nonce
	// Version, if not zero, is the new version instead of from+1. Only a recovery sets it. A store
	// need not recognize a retry of such a write.
	Version Version
}

// Store holds registers by key. A key is 1 to MaxKey bytes of UTF-8. Implementations must be safe
// for concurrent use and linearizable: a Load that starts after a write was acknowledged sees that
// write or a later one. Registers must never be deleted or rolled back.
//
// A call whose context is already done has no effect and returns ErrUnreachable.
type Store interface {
	// Load reads a register. One that was never written has version 0. Errors match ErrUnreachable.
	Load(ctx context.Context, key string) (Register, error)
	// CompareAndSwap writes the register if its version is from, and sets the version to from+1. To
	// retry a write, call it again with the same arguments.
	//
	// It returns nil if this call or an earlier try applied the write. ErrUnknown means that the
	// write may have been applied, or may still be applied long after the call returns. Any other
	// error (*ConflictError, ErrUnreachable, ErrTooLarge, ErrInvalid) means that this call did not
	// apply it and never will. If ctx ends first, the error matches ErrUnknown or ErrUnreachable.
	CompareAndSwap(ctx context.Context, key string, from Version, w Write) error
}

// Lister is a Store that can be one of the stores of a replicated arbiter.
type Lister interface {
	Store
	// Keys returns, in any order, at least the keys that existed when the call began. Each request
	// that it sends has a deadline, so ctx needs none.
	Keys(ctx context.Context) ([]string, error)
}

// Eraser is a store from which a temporary arbiter can be removed. Members never erase.
type Eraser interface {
	// Erase deletes the register with exactly this key, if it exists.
	Erase(ctx context.Context, key string) error
}

var (
	// ErrConflict means that the register had a different version. See ConflictError.
	ErrConflict = errors.New("register version conflict")
	// ErrUnknown means that a write may or may not take effect. See UnknownError.
	ErrUnknown = errors.New("unknown outcome")
	// ErrUnreachable means that the store did not respond, rejected the request or returned invalid
	// data. Nothing was changed.
	ErrUnreachable = errors.New("arbiter unavailable")
	// ErrNoStore means that the store's table or container does not exist. The error also matches
	// ErrUnreachable or ErrUnknown.
	ErrNoStore = errs.Errorf(nil, "the table or container does not exist; check its URL, or run coordd arbiter init "+
		"for a new arbiter, add for one lost store of several, and recover after any other loss")
	// ErrNotRegister means that another program wrote the data under a key. The error also matches
	// ErrUnreachable or ErrUnknown.
	ErrNotRegister = errors.New("not a register")
	// ErrDamaged means that a register is corrupt or lost. See DamagedError.
	ErrDamaged = errors.New("damaged register")
	// ErrTooLarge means that the data exceeds the store's limit, which is at least MaxData.
	ErrTooLarge = errors.New("register data too large")
	// ErrInvalid means that the key or the data is malformed.
	ErrInvalid = errors.New("invalid register")
	// ErrRolledBack means that a register's version is older than one the caller has seen. No write
	// can cause this: the register was deleted or restored from a backup.
	ErrRolledBack = errors.New("rolled back")
)

// ConflictError reports the register's state when a CompareAndSwap failed. It matches ErrConflict,
// and also ErrRolledBack if the version found is older than the expected one.
type ConflictError struct {
	Key   string
	From  Version // the expected version
	Found Register
}

func (e *ConflictError) Error() string {
	if err := e.Unwrap(); err != nil {
		return err.Error()
	}
	return fmt.Sprintf("register %s has version %d, expected %d", e.Key, e.Found.Version, e.From)
}

// Is matches ErrConflict.
func (e *ConflictError) Is(target error) bool { return target == ErrConflict }

// Unwrap returns the result of RolledBack if the version found is older, or else nil.
func (e *ConflictError) Unwrap() error {
	if e.Found.Version < e.From {
		return RolledBack(e.Key, e.From, e.Found.Version)
	}
	return nil
}

// RolledBack returns an error that matches ErrRolledBack and names both versions.
func RolledBack(key string, seen, found Version) error {
	return errs.Errorf(ErrRolledBack, "register %s was %v to version %d from %d; run coordd arbiter recover",
		key, ErrRolledBack, found, seen)
}

// DamagedError describes a corrupt or lost register. It matches ErrDamaged and ErrUnreachable.
type DamagedError struct {
	Key     string
	Version Version // as stored; a write from this version replaces the register
	Problem string
}

func (e *DamagedError) Error() string {
	return fmt.Sprintf("register %s %s; %s", e.Key, e.Problem, e.NextStep())
}

// NextStep returns the advice at the end of the error's text.
func (e *DamagedError) NextStep() string { return "run coordd arbiter recover" }

// Is matches ErrDamaged and ErrUnreachable.
func (e *DamagedError) Is(target error) bool { return target == ErrDamaged || target == ErrUnreachable }

// UnknownError reports why the outcome of a write is unknown. It matches ErrUnknown.
type UnknownError struct {
	Key string
	// Found is the state observed after the write was sent, or zero if none was. A version above
	// from+1 means that the write can no longer take effect, although it may already have.
	Found Register
	Err   error
}

func (e *UnknownError) Error() string {
	return fmt.Sprintf("write to register %s: %v: %v", e.Key, ErrUnknown, e.Err)
}

// Is matches ErrUnknown.
func (e *UnknownError) Is(target error) bool { return target == ErrUnknown }

// Unwrap returns the error of the last try.
func (e *UnknownError) Unwrap() error { return e.Err }

// Unreachable returns an error that matches ErrUnreachable and err.
func Unreachable(key string, err error) error {
	return fmt.Errorf("register %s: %w: %w", key, ErrUnreachable, err)
}

// Cause strips the key and the outcome from a store's error. It returns nil only if err is nil.
func Cause(err error) error {
	if unknown, ok := errors.AsType[*UnknownError](err); ok && unknown.Err != nil {
		return unknown.Err
	}
	if multi, ok := err.(interface{ Unwrap() []error }); ok {
		if parts := multi.Unwrap(); len(parts) == 2 && parts[0] == ErrUnreachable {
			return parts[1]
		}
	}
	return err
}

// ContextErr returns the cause of ctx's end, or nil if ctx is not done. It wraps the two standard
// context errors in plainer messages. Use context.WithTimeoutCause to name a specific timeout.
func ContextErr(ctx context.Context) error {
	switch cause := context.Cause(ctx); cause {
	case context.Canceled:
		return errs.Errorf(cause, "request canceled")
	case context.DeadlineExceeded:
		return errs.Errorf(cause, "timed out waiting for a response")
	default:
		return cause
	}
}

// Validate checks a register's key and data. Errors match ErrTooLarge or ErrInvalid.
func Validate(key string, data []byte) error {
	switch {
	case key == "":
		return fmt.Errorf("%w: key is empty", ErrInvalid)
	case len(key) > MaxKey:
		return fmt.Errorf("%w: key %.40q… is %d bytes (limit %d)", ErrInvalid, key, len(key), MaxKey)
	case !utf8.ValidString(key):
		return fmt.Errorf("%w: key %q is not UTF-8", ErrInvalid, key)
	case !utf8.Valid(data):
		return fmt.Errorf("write to %s: %w: data is not UTF-8", key, ErrInvalid)
	case len(data) > MaxStored:
		return fmt.Errorf("write to %s: %w: %d bytes (limit %d)", key, ErrTooLarge, len(data), MaxStored)
	}
	return nil
}

// Values of Health.Provider.
const (
	AWS   = "aws"
	Azure = "azure"
)

// Health summarizes a store's recent calls for status output and metrics.
type Health struct {
	Store     string // such as "DynamoDB table coordd in eu-central-1"
	Site      string // where the store runs, such as "aws"; empty if unknown
	Provider  string // AWS or Azure if only that cloud offers this kind of store; otherwise empty
	Reachable bool   // whether the last call succeeded
	RoundTrip time.Duration
	Errors    uint64 // total number of failed calls
	SlowCalls uint64 // total number of calls that succeeded after more than a second; set only in Stores
	Err       error  // the last error; nil while the store is reachable

	// ID is that of an arbiter from package replicated, if known. AnyID means that the node requires none.
	ID    string
	AnyID bool
	// Stores describes each store of an arbiter from package replicated, even if there is only one. The
	// arbiter needs a majority of those that are not Unused. A store that has no vote, because it was
	// wiped or this node has no URL for it, is not Reachable.
	Stores []Health
	// Unused marks a store that the node lists but that is not part of the arbiter. Its failure is harmless.
	Unused bool
}
