package leases

import (
	"time"

	"github.com/coordd/coordd/tokens"
)

// Lease is a lease as the Table holds it. Once it is in a table it is never
// changed: the table hands it out by pointer, and whoever gets one may keep it
// and read it at any time, but must not write to it, nor to its Attributes.
type Lease struct {
	Name       string
	Session    ID // who holds it
	Attempt    ID // under which it was granted: a repeat of it gets the same token; zero if it was reclaimed
	Token      tokens.Token
	TTL        time.Duration // in whole milliseconds
	Owner      Owner
	Attributes []byte
	AcquiredAt time.Time // UTC, whole milliseconds, for people only; zero if not known
	// Stamp is the table's revision as of the grant or the import; in a shard the
	// version of its register with which the lease was last granted, renewed or reclaimed.
	Stamp  uint64
	Broken bool // an operator has ended it: it is renewed no more
}

// Ref is the lease's name and token.
func (l *Lease) Ref() Ref { return Ref{Name: l.Name, Token: l.Token} }

// EndRecord is what is remembered of a lease that has ended.
type EndRecord struct {
	Name   string
	Token  tokens.Token
	Reason EndReason    // ReasonUnknown: no such lease is remembered
	Next   tokens.Token // what the name was granted under next; zero: not yet
}

// Err is the *NotHeldError that tells of the ending.
func (e EndRecord) Err() error {
	return &NotHeldError{Name: e.Name, Token: e.Token, Reason: e.Reason, Next: e.Next}
}
