// Package tokens defines the fencing token, a number that increases with each grant of a lease. Send a
// lease's [Token] with each write. A resource that records the highest token it has seen can then
// reject writes from former holders:
//
//	if token < highest {
//		return errStale
//	}
//	highest = token
//
// The comparison and the write must be one atomic step. [github.com/coordd/coordd/tokens/guard]
// does that for common databases and object stores. Use this package directly to pass a token between
// programs, with [Token.String] and [Parse], or to check it in a resource of your own.
//
// Compare only tokens of the same lease name.
package tokens

import (
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
)

// Token is a fencing token: epoch·2³² + counter. It is below 2⁵³, so a float64 represents it
// exactly. Zero means no token. The tokens of a lease name strictly increase, and a cluster never
// issues a token twice.
type Token uint64

const (
	// Max is the highest token.
	Max Token = 1<<53 - 1
	// MaxEpoch is the highest epoch that fits in a token.
	MaxEpoch uint32 = 1<<21 - 1
	// MaxCounter is the highest counter that fits in a token.
	MaxCounter uint32 = 1<<32 - 1
)

// ErrInvalid is matched by every error that Parse and the unmarshalers return.
var ErrInvalid = errors.New("invalid fencing token")

// ErrLost is leases.ErrLost, which means that the caller is no longer the holder. It is defined
// here so that guards can match it.
var ErrLost = errors.New("lease lost")

// New returns the token for an epoch and counter. It panics if epoch exceeds MaxEpoch.
func New(epoch, counter uint32) Token {
	if epoch > MaxEpoch {
		panic(fmt.Sprintf("tokens: epoch %d exceeds %d", epoch, MaxEpoch))
	}
	return Token(epoch)<<32 | Token(counter)
}

// Epoch returns the epoch in which the token was issued.
func (t Token) Epoch() uint32 { return uint32(t >> 32) }

// Counter returns the token's sequence number within its epoch.
func (t Token) Counter() uint32 { return uint32(t) }

// String returns the token in decimal, the form that all interfaces use.
func (t Token) String() string { return strconv.FormatUint(uint64(t), 10) }

// Parse parses a decimal token from 1 to Max, without a sign or leading zeros.
func Parse(s string) (Token, error) {
	n, err := strconv.ParseUint(s, 10, 64)
	if err != nil || n == 0 || n > uint64(Max) || s[0] == '0' {
		return 0, fmt.Errorf("%w %.40q: want a decimal number from 1 to %d", ErrInvalid, s, uint64(Max))
	}
	return Token(n), nil
}

// MarshalText encodes the token in decimal, and zero as empty text.
func (t Token) MarshalText() ([]byte, error) {
	if t == 0 {
		return nil, nil
	}
	return []byte(t.String()), nil
}

// UnmarshalText is the inverse of MarshalText.
func (t *Token) UnmarshalText(b []byte) error {
	if len(b) == 0 {
		*t = 0
		return nil
	}
	v, err := Parse(string(b))
	if err != nil {
		return err
	}
	*t = v
	return nil
}

// UnmarshalJSON accepts a decimal string or a number. A JSON null leaves t unchanged.
func (t *Token) UnmarshalJSON(b []byte) error {
	if string(b) == "null" {
		return nil
	}
	if len(b) == 0 || b[0] != '"' {
		return t.UnmarshalText(b)
	}
	var s string
	if err := json.Unmarshal(b, &s); err != nil {
		return fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	return t.UnmarshalText([]byte(s))
}
