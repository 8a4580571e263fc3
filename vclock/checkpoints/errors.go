package checkpoints

import (
	"errors"
	"fmt"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/peers"
)

// Sentinels. Those of package leases are used beside them: ErrInvalid, ErrExhausted
// for a bound, ErrUnavailable where nothing was changed, ErrUnknownOutcome; and those of package
// peers: ErrUnconfirmed, ErrBehind.
var (
	// ErrStale: a greater token of the lease is known, or its token was never granted.
	ErrStale = errors.New("stale token")
	// ErrIncomplete: what was read may lack confirmed versions.
	ErrIncomplete = errors.New("incomplete read")
)

// StaleError says that a token is not its lease's newest grant. Nothing was changed.
type StaleError struct {
	Lease string
	Token tokens.Token // that was offered
	Known tokens.Token // the newest that is known; 0: none was ever granted
}

func (e *StaleError) Error() string {
	if e.Known == 0 {
		return fmt.Sprintf("%v: lease %q was never granted token %v", ErrStale, e.Lease, e.Token)
	}
	return fmt.Sprintf("%v: %v of lease %q: the newest that is known is %v", ErrStale, e.Token, e.Lease, e.Known)
}

// Is matches ErrStale.
func (e *StaleError) Is(target error) bool { return target == ErrStale }

// IncompleteError says whose answers are missing.
type IncompleteError struct{ Missing []string }

func (e *IncompleteError) Error() string {
	return fmt.Sprintf("%v: not heard, or not synced yet: %s", ErrIncomplete, peers.Names(e.Missing))
}

// Is matches ErrIncomplete.
func (e *IncompleteError) Is(target error) bool { return target == ErrIncomplete }
