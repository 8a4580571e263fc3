package leases

import (
	"fmt"

	"github.com/coordd/coordd/tokens"
)

// TokenState is the status of a fencing token.
type TokenState uint8

// Token states. The values are part of the wire protocol.
const (
	TokenHeld        TokenState = iota + 1 // it is the current holder's token
	TokenSuperseded                        // a higher token was issued for the name
	TokenEnded                             // its lease has ended; see CheckResult.Reason
	TokenNeverIssued                       // it was never issued for the name
)

var tokenStates = [...]string{
	TokenHeld: "held", TokenSuperseded: "superseded", TokenEnded: "ended", TokenNeverIssued: "never",
}

// String returns the state's lowercase name.
func (s TokenState) String() string {
	if int(s) < len(tokenStates) && tokenStates[s] != "" {
		return tokenStates[s]
	}
	return fmt.Sprintf("token state %d", uint8(s))
}

// MarshalText implements encoding.TextMarshaler.
func (s TokenState) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// CheckResult is the status of a fencing token at one moment. It is advisory, because the token can
// be superseded right afterwards. Only a guard at the data store can reject stale writes.
type CheckResult struct {
	Name       string
	Token      tokens.Token
	TokenState TokenState
	// Newest is the highest token known for the name, or zero.
	Newest tokens.Token
	// Reason is how the token's lease ended. With TokenEnded and ReasonUnknown, the token may never
	// have been issued for this name.
	Reason EndReason
	// Broken means that the lease is still held but can no longer be renewed.
	Broken bool
}
