package leases

import (
	"fmt"

	"github.com/coordd/coordd/tokens"
)

// TokenState says what a fencing token is worth.
type TokenState uint8

// The standings. Their numbers are those of the wire.
const (
	TokenHeld        TokenState = iota + 1 // the lease is held under it
	TokenSuperseded                        // a greater token was handed out for the name
	TokenEnded                             // its lease has ended; see Check.Why
	TokenNeverIssued                       // it was certainly never handed out for the name
)

var standings = [...]string{TokenHeld: "held", TokenSuperseded: "superseded", TokenEnded: "ended", TokenNeverIssued: "never"}

// String is one word.
func (s TokenState) String() string {
	if int(s) < len(standings) && standings[s] != "" {
		return standings[s]
	}
	return fmt.Sprintf("standing %d", uint8(s))
}

// MarshalText is String.
func (s TokenState) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// CheckResult is what a cluster tells of a fencing token: what was certain at one moment.
// It is advice. The token may be superseded right after, so what counts is the check
// of the store that is written to, which remembers the greatest token it has seen.
type CheckResult struct {
	Name       string
	Token      tokens.Token
	TokenState TokenState
	// Newest is the greatest token that is known to have been handed out for the name;
	// zero: none is.
	Newest tokens.Token
	// Reason is how the token's own lease ended. Where it is ReasonUnknown, a token whose
	// standing is TokenEnded may never have been handed out for this name.
	Reason EndReason
	// Broken: the lease is held, and an operator has broken it: it is renewed no more.
	Broken bool
}
