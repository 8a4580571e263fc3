package leases

import (
	"cmp"
	"fmt"
	"time"

	"github.com/coordd/coordd/tokens"
)

// State is the status of a lease name. If Held is false, the fields that describe the lease are
// zero.
//
// MaxRemaining assumes that the leader stays the same. Leases do not expire on the server while
// there is no leader, and a new leader restarts their TTLs.
type State struct {
	Name         string
	Held         bool
	Token        tokens.Token
	Owner        Owner
	Attributes   []byte
	TTL          time.Duration
	AcquiredAt   time.Time     // by the granting node's clock; informational
	MaxRemaining time.Duration // maximum time until expiry, unless renewed
	Broken       bool          // an operator broke it, so it cannot be renewed
	Waiters      int           // queue length
	Last         EndRecord     // the most recently ended lease; zero Token if unknown
}

// HeldWith reports whether the lease is held with the given token.
func (s State) HeldWith(token tokens.Token) bool { return s.Held && s.Token == token }

// MaxPage is the maximum number of leases in a Page.
const MaxPage = 1000

// ValidateList returns an *InvalidError if the arguments to Reader.List are invalid.
func ValidateList(prefix, after string, limit int) error {
	if err := cmp.Or(ValidatePart("prefix", prefix), ValidatePart("after", after)); err != nil {
		return err
	}
	if limit < 1 || limit > MaxPage {
		return &InvalidError{Field: "limit", Value: fmt.Sprint(limit), Want: fmt.Sprintf("from 1 to %d", MaxPage)}
	}
	return nil
}

// Page is part of a list of held leases, sorted by name. Each page is read at its own position, At.
//
// To follow changes after a list, watch from the first page's At. Changes that later pages already
// reflect are replayed in order. If that position may leave the history before the list completes,
// start the watch first and buffer its changes.
type Page struct {
	At     Position
	Leases []State // without Last
	Next   string  // cursor for the next page; empty on the last
}

// Waiter is a client queued for a lease.
type Waiter struct {
	Position int // 1 is the front of the queue
	ID       ID  // identifies the waiter to Transfer
	Owner    Owner
	Waiting  time.Duration // time spent in this leader's queue
}

// BreakResult is the result of breaking a lease.
type BreakResult struct {
	Ended        bool          // the name is already free
	MaxRemaining time.Duration // otherwise, the maximum time until it is
}
