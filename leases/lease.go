package leases

import (
	"time"

	"github.com/coordd/coordd/tokens"
)

// Lease is a record in the lease table. It is immutable, including Attributes, so pointers to it
// can be retained and shared between goroutines.
type Lease struct {
	Name       string
	Session    ID // the holder
	Attempt    ID // the attempt that acquired it; zero if it was reclaimed
	Token      tokens.Token
	TTL        time.Duration // in whole milliseconds
	Owner      Owner
	Attributes []byte
	AcquiredAt time.Time // UTC, whole milliseconds; informational, and zero if unknown
	// Stamp is the table revision of the grant or import. In a shard, it is the register version of
	// the last grant, renewal or reclaim.
	Stamp  uint64
	Broken bool // an operator broke it, so it cannot be renewed
}

// Ref returns the lease's name and token.
func (l *Lease) Ref() Ref { return Ref{Name: l.Name, Token: l.Token} }

// EndRecord describes a lease that has ended.
type EndRecord struct {
	Name   string
	Token  tokens.Token
	Reason EndReason    // ReasonUnknown if the lease is not in the history
	Next   tokens.Token // the next token granted for the name, or zero
}

// Err returns the record as a *NotHeldError.
func (e EndRecord) Err() error {
	return &NotHeldError{Name: e.Name, Token: e.Token, Reason: e.Reason, Next: e.Next}
}
