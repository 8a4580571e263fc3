// Package peers defines how many members must store a checkpoint or a message before the write
// succeeds, and the errors if too few can be reached. Pass a [Confirmation] to the calls of
// [github.com/coordd/coordd/client] that save or publish, and test their errors for [ErrUnconfirmed]
// and [ErrBehind]. The default, [Auto], suits most programs.
package peers

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
)

// Member identifies a cluster member.
type Member struct {
	ID   string // server ID, in the form name.incarnation
	Name string
	Site string
}

// Confirmation specifies which members must store a write before it is acknowledged.
type Confirmation uint8

const (
	// TwoSites waits for a member at another site, or for a second member if there is one site.
	// The only member of a cluster satisfies it alone.
	TwoSites Confirmation = iota
	// Local waits only for the member that received the request.
	Local
	// All waits for every member.
	All
	// Auto is the default. It is TwoSites, except that a checkpoint put settles for OneSite if the
	// cluster has an arbiter and one of its two sites does not respond.
	Auto
	// OneSite occurs only in receipts. Two members of one site (or its only member) have the write,
	// and the arbiter has a record of it. No complete read misses it, but losing the site loses it.
	OneSite
)

// String returns "two-sites", "local", "all", "auto" or "one-site".
func (c Confirmation) String() string {
	if c > OneSite {
		return "unknown"
	}
	return [...]string{TwoSites: "two-sites", Local: "local", All: "all", Auto: "auto", OneSite: "one-site"}[c]
}

// ParseConfirmation is the inverse of Confirmation.String for the levels that can be requested.
func ParseConfirmation(s string) (Confirmation, error) {
	for _, c := range []Confirmation{TwoSites, Local, All, Auto} {
		if c.String() == s {
			return c, nil
		}
	}
	return 0, leases.Invalidf("confirmation", s[:min(len(s), 40)], "auto, local, two-sites or all")
}

// Receipt describes a stored write.
type Receipt struct {
	Dot       vclock.Dot
	Context   vclock.Context // context for the writer's next write
	Confirmed Confirmation   // the level that was reached
	Missing   []string       // names of members not known to have stored the write; see also Arbiter
}

// Arbiter stands for the arbiter in lists of missing members. It is not a valid member name. If a
// Local checkpoint write succeeds and lists it, a loss of the members' data can go undetected.
const Arbiter = "the arbiter"

// PausedArbiter replaces Arbiter in the result of a read while a recovery pauses restores.
const PausedArbiter = "the arbiter (paused after a recovery until coordd job resume)"

var (
	// ErrUnconfirmed means that a write was stored but did not reach the requested confirmation. It
	// can be retried at any member. See UnconfirmedError.
	ErrUnconfirmed = errors.New("stored but not confirmed")
	// ErrBehind means that the member is missing data that the caller has seen or that a read must
	// include, and cannot reach all members that might have it. Nothing was changed. See BehindError.
	ErrBehind = errors.New("member is behind")
)

// ErrNotMember means that a node rejected a write because it is not a cluster member.
var ErrNotMember error = &leases.UnavailableError{Reason: "this node is not a cluster member"}

// UnconfirmedError carries the receipt of an unconfirmed write.
type UnconfirmedError struct{ Receipt Receipt }

func (e *UnconfirmedError) Error() string {
	return fmt.Sprintf("%v by %s; replication continues in the background", ErrUnconfirmed, Names(e.Receipt.Missing))
}

// Is matches ErrUnconfirmed.
func (e *UnconfirmedError) Is(target error) bool { return target == ErrUnconfirmed }

// NeedsArbiter reports whether err is an UnconfirmedError that lists Arbiter. A retry can succeed at
// another member, or once the arbiter returns.
func NeedsArbiter(err error) bool {
	e, ok := errors.AsType[*UnconfirmedError](err)
	return ok && slices.Contains(e.Receipt.Missing, Arbiter)
}

// BehindError names the members that might have the missing data.
type BehindError struct{ Missing []string }

func (e *BehindError) Error() string {
	return fmt.Sprintf("%v: cannot fetch missing data from %s; retry or use another member",
		ErrBehind, Names(e.Missing))
}

// Is matches ErrBehind.
func (e *BehindError) Is(target error) bool { return target == ErrBehind }

// Names formats a list of member names for an error message.
func Names(names []string) string {
	if len(names) == 0 {
		return "any other member"
	}
	return strings.Join(names, ", ")
}
