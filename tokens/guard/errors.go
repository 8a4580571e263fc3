package guard

import (
	"errors"
	"fmt"
	"strings"

	"github.com/coordd/coordd/tokens"
)

// What can be wrong with a guarded call. The typed errors below match them by errors.Is.
var (
	// ErrStale: a newer holder has been here. Nothing was changed, unless the error is
	// ErrUnknown as well: then an earlier attempt of the same call may have been saved
	// before the newer holder came.
	ErrStale = errors.New("stale fencing token")
	// ErrUnknown: the call may have taken effect, or still may. Whatever else the error
	// matches tells of its last attempt only.
	ErrUnknown = errors.New("unknown outcome")
	// ErrBusy: others wrote at the same time, again and again. Nothing was changed.
	ErrBusy = errors.New("too many concurrent writes")
	// ErrNotFound: there is nothing under that key.
	ErrNotFound = errors.New("no such document")
	// ErrAlreadyWritten: the guard is write-once per token, and this one has written.
	ErrAlreadyWritten = errors.New("already written under this token")
	// ErrCorruptToken: what stands in the token's field is no token. Nothing was changed.
	ErrCorruptToken = errors.New("the stored token is none")
	// ErrFenceLost: the fence is gone, or lower than this process has seen it: it was
	// deleted by hand, or set back by a backup. Nothing was changed.
	ErrFenceLost = errors.New("the fence is lost")
	// ErrScope: the resource belongs to another lease. Nothing was changed.
	ErrScope = errors.New("fenced under another lease")
	// ErrNoToken: the context carries no token of the guard's lease. Nothing was sent.
	ErrNoToken = errors.New("no fencing token")
	// ErrInvalid: a key, a name, data or an option is out of bounds. Nothing was changed.
	ErrInvalid = errors.New("invalid")
	// ErrNotSent: the request never left this process, so it has no effect.
	ErrNotSent = errors.New("not sent")
)

// StaleError is a refusal: the resource has seen a greater token.
type StaleError struct {
	Scope string
	// Key is the document's where each has a token of its own, else empty.
	Key string
	// Offered is the token of this call.
	Offered tokens.Token
	// Seen is the greater one, as it was read after the refusal; 0 if it could not be read.
	Seen tokens.Token
	// Unknown says that an earlier attempt of this call may have been saved before.
	Unknown bool
}

func (e *StaleError) Error() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%v %v of %q", ErrStale, e.Offered, e.Scope)
	if e.Key != "" {
		fmt.Fprintf(&b, " for %q", e.Key)
	}
	if e.Seen != 0 {
		fmt.Fprintf(&b, ": the store has seen %v", e.Seen)
	} else {
		b.WriteString(": the store has seen a greater one")
	}
	if e.Seen.Epoch() > e.Offered.Epoch() {
		b.WriteString(", of a later epoch: authority has changed since, or this cluster was founded anew with too small a --first-epoch")
	}
	if e.Unknown {
		b.WriteString("; an earlier attempt may have been saved before that")
	}
	return b.String()
}

// Is matches ErrStale and, where an earlier attempt may have been saved, ErrUnknown.
func (e *StaleError) Is(target error) bool {
	return target == ErrStale || e.Unknown && target == ErrUnknown
}

// CorruptTokenError is a value in the token's field that is no token.
type CorruptTokenError struct {
	Key, Field string
	// Value is what was found, as text, at most 40 bytes of it; empty: nothing, where the
	// guard refuses that.
	Value string
}

func (e *CorruptTokenError) Error() string {
	if e.Value == "" {
		return fmt.Sprintf("%v: %q has no field %s, and this guard refuses what was written without a token", ErrCorruptToken, e.Key, e.Field)
	}
	return fmt.Sprintf("%v: field %s of %q is %s: want an integer from 1 to %d; repair it by hand", ErrCorruptToken, e.Field, e.Key, e.Value, uint64(tokens.Max))
}

// Is matches ErrCorruptToken.
func (e *CorruptTokenError) Is(target error) bool { return target == ErrCorruptToken }

// FenceLostError is a fence that has gone back.
type FenceLostError struct {
	Scope, Key string
	// Claimed is what this process has claimed or seen; Found is what is there, 0: nothing.
	Claimed, Found tokens.Token
}

func (e *FenceLostError) Error() string {
	where := fmt.Sprintf("of %q", e.Scope)
	if e.Key != "" {
		where += fmt.Sprintf(" for %q", e.Key)
	}
	found := "it is gone"
	if e.Found != 0 {
		found = "it is at " + e.Found.String()
	}
	return fmt.Sprintf("%v %s: %s, and was at %v; it was deleted or set back: see that no former holder runs, then raise it by hand", ErrFenceLost, where, found, e.Claimed)
}

// Is matches ErrFenceLost.
func (e *FenceLostError) Is(target error) bool { return target == ErrFenceLost }

// ScopeError is a resource that is fenced under another lease's name.
type ScopeError struct {
	Key           string
	Scope, Stored string // the guard's, and the one that was found
}

func (e *ScopeError) Error() string {
	return fmt.Sprintf("%v: %q is under %q, this guard is of %q; stop the other's holder and use Rescope to move it", ErrScope, e.Key, e.Stored, e.Scope)
}

// Is matches ErrScope.
func (e *ScopeError) Is(target error) bool { return target == ErrScope }

// NoTokenError is a context without the token of a guard's lease.
type NoTokenError struct {
	Scope string
	// Others are the scopes of the tokens that the context carries instead.
	Others []string
	// Invalid is what was given as a token and is none.
	Invalid tokens.Token
	// Cause tells more, where it is known.
	Cause string
}

func (e *NoTokenError) Error() string {
	switch {
	case e.Cause != "":
		return fmt.Sprintf("%v: %s", ErrNoToken, e.Cause)
	case e.Invalid != 0:
		return fmt.Sprintf("%v of %q: %d is out of bounds: 1 to %d", ErrNoToken, e.Scope, uint64(e.Invalid), uint64(tokens.Max))
	case len(e.Others) > 0:
		return fmt.Sprintf("%v of %q: the context has those of %q only", ErrNoToken, e.Scope, e.Others)
	}
	return fmt.Sprintf("%v of %q: the context has none; use the lease's Context, or guard.With", ErrNoToken, e.Scope)
}

// Is matches ErrNoToken.
func (e *NoTokenError) Is(target error) bool { return target == ErrNoToken }

// InvalidError is a key, name or option that is out of bounds.
type InvalidError struct{ Field, Value, Want string }

func (e *InvalidError) Error() string {
	return fmt.Sprintf("%v %s %q: want %s", ErrInvalid, e.Field, e.Value, e.Want)
}

// Is matches ErrInvalid.
func (e *InvalidError) Is(target error) bool { return target == ErrInvalid }
