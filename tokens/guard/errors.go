package guard

import (
	"errors"
	"fmt"
	"strings"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/tokens"
)

// Errors returned by guards; test for them with errors.Is. An error can match several. A failed
// write changed no data unless its error matches ErrUnknown, so test for that one first.
var (
	// ErrStale means that the store has seen a higher token. It also matches leases.ErrLost, which
	// covers every way to lose a lease.
	ErrStale = errs.Errorf(tokens.ErrLost, "stale fencing token")
	// ErrUnknown means that the call may have taken effect, or still may. Any other error that it
	// wraps describes only the last attempt.
	ErrUnknown = errors.New("unknown outcome")
	// ErrBusy means that every attempt conflicted with another write.
	ErrBusy = errors.New("too many concurrent writes")
	// ErrNotFound means that the key does not exist or was deleted.
	ErrNotFound = errors.New("document not found")
	// ErrAlreadyWritten means that a write-once guard has already written the key with this token.
	ErrAlreadyWritten = errors.New("already written with this token")
	// ErrCorruptToken means that the stored token field does not hold a valid token.
	ErrCorruptToken = errors.New("invalid stored token")
	// ErrFenceLost means that the fence is missing or lower than this process last saw it, for
	// example after a manual delete or a restore from backup.
	ErrFenceLost = errors.New("fence lost")
	// ErrScope means that the resource belongs to another lease.
	ErrScope = errors.New("scope mismatch")
	// ErrNoToken means that the context has no token for the guard's scope. No request was sent.
	ErrNoToken = errors.New("no fencing token")
	// ErrInvalid means that a key, name, value or option is not acceptable.
	ErrInvalid = errors.New("invalid")
	// ErrNotSent means that the request never left this process.
	ErrNotSent = errors.New("request not sent")
)

// StaleError reports that the store has seen a higher token.
type StaleError struct {
	Scope string
	// Key is the document that has the higher token. It is empty if the scope's fence has it.
	Key string
	// Offered is the caller's token.
	Offered tokens.Token
	// Seen is the higher token, read after the rejection, or 0 if that read failed.
	Seen tokens.Token
	// Unknown is set if an earlier attempt of the call may have been applied.
	Unknown bool
}

func (e *StaleError) Error() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%v %v for lease %q", ErrStale, e.Offered, e.Scope)
	if e.Key != "" {
		fmt.Fprintf(&b, ", key %q", e.Key)
	}
	if e.Seen != 0 {
		fmt.Fprintf(&b, ": the store has seen %v", e.Seen)
	} else {
		b.WriteString(": the store has seen a higher token")
	}
	if e.Seen.Epoch() > e.Offered.Epoch() {
		b.WriteString(
			" from a later epoch (authority moved, or the cluster was re-created with too low a --first-epoch)",
		)
	}
	if e.Unknown {
		b.WriteString("; an earlier attempt may have been applied")
	}
	return b.String()
}

// Is matches ErrStale and leases.ErrLost, and also ErrUnknown if e.Unknown is set.
func (e *StaleError) Is(target error) bool {
	return errors.Is(ErrStale, target) || e.Unknown && target == ErrUnknown
}

// CorruptTokenError reports a stored token field that does not hold a valid token.
type CorruptTokenError struct {
	Key, Field string
	// Value is the stored value, truncated to 40 bytes. It is empty if the field is missing.
	Value string
}

func (e *CorruptTokenError) Error() string {
	if e.Value == "" {
		return fmt.Sprintf("%v: %q has no field %s, which RejectUnfenced requires", ErrCorruptToken, e.Key, e.Field)
	}
	return fmt.Sprintf("%v: field %s of %q is %s, want an integer from 1 to %d; repair it manually",
		ErrCorruptToken, e.Field, e.Key, e.Value, uint64(tokens.Max))
}

// Is matches ErrCorruptToken.
func (e *CorruptTokenError) Is(target error) bool { return target == ErrCorruptToken }

// FenceLostError reports a fence that was deleted or lowered.
type FenceLostError struct {
	Scope, Key string
	// Claimed is the highest token this process saw. Found is the stored token, or 0 if missing.
	Claimed, Found tokens.Token
}

func (e *FenceLostError) Error() string {
	where := fmt.Sprintf("for lease %q", e.Scope)
	if e.Key != "" {
		where += fmt.Sprintf(", key %q", e.Key)
	}
	found := "found no token"
	if e.Found != 0 {
		found = "found token " + e.Found.String()
	}
	return fmt.Sprintf("%v %s: %s, expected at least %v; stop all former holders, then restore the fence",
		ErrFenceLost, where, found, e.Claimed)
}

// Is matches ErrFenceLost.
func (e *FenceLostError) Is(target error) bool { return target == ErrFenceLost }

// ScopeError reports a resource that belongs to another lease.
type ScopeError struct {
	Key           string
	Scope, Stored string // the expected and the stored scope
}

func (e *ScopeError) Error() string {
	return fmt.Sprintf("%v: %q belongs to lease %q, not %q; to move it, stop its holder and call Rescope",
		ErrScope, e.Key, e.Stored, e.Scope)
}

// Is matches ErrScope.
func (e *ScopeError) Is(target error) bool { return target == ErrScope }

// NoTokenError reports that no valid token is available for a scope.
type NoTokenError struct {
	Scope string
	// Others lists the scopes that the context does have tokens for.
	Others []string
	// Invalid is the token in the context if it is out of range.
	Invalid tokens.Token
	// Cause is an optional explanation.
	Cause string
}

func (e *NoTokenError) Error() string {
	switch {
	case e.Cause != "":
		return fmt.Sprintf("%v: %s", ErrNoToken, e.Cause)
	case e.Invalid != 0:
		return fmt.Sprintf("%v for lease %q: %d is outside the range 1 to %d", ErrNoToken, e.Scope, uint64(e.Invalid),
			uint64(tokens.Max))
	case len(e.Others) > 0:
		return fmt.Sprintf("%v for lease %q: the context has tokens only for %q", ErrNoToken, e.Scope, e.Others)
	}
	return fmt.Sprintf("%v for lease %q: use the lease's Context or guard.With", ErrNoToken, e.Scope)
}

// Is matches ErrNoToken.
func (e *NoTokenError) Is(target error) bool { return target == ErrNoToken }

// InvalidError reports an unacceptable key, name, value or option. Want describes the valid ones.
type InvalidError struct{ Field, Value, Want string }

// Invalidf returns an *InvalidError. It formats value as fmt.Sprint does, and want as fmt.Sprintf does.
func Invalidf(field string, value any, want string, args ...any) *InvalidError {
	return &InvalidError{Field: field, Value: fmt.Sprint(value), Want: fmt.Sprintf(want, args...)}
}

func (e *InvalidError) Error() string {
	return fmt.Sprintf("%v %s %q: want %s", ErrInvalid, e.Field, e.Value, e.Want)
}

// Is matches ErrInvalid.
func (e *InvalidError) Is(target error) bool { return target == ErrInvalid }
