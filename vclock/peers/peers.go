// Package peers has what the exchanges between members have in common: who the members
// are, how far a change has come among them, and what is said when that is not far enough.
package peers

import (
	"errors"
	"fmt"
	"strings"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
)

// Member is a member of the cluster's newest configuration.
type Member struct {
	ID   string // server id, name.incarnation
	Name string
	Site string
}

// Confirmation is how far a change has to have come before it is answered. It means
// memories of processes.
type Confirmation uint8

const (
	// TwoSites: a member of another site has joined it; where there is one site, another
	// member.
	TwoSites Confirmation = iota
	// Local: the member that was asked has it.
	Local
	// All: every member has joined it.
	All
)

// String returns the confirmation's word, which ParseConfirmation reads.
func (c Confirmation) String() string {
	switch c {
	case TwoSites:
		return "two-sites"
	case Local:
		return "local"
	case All:
		return "all"
	}
	return "unknown"
}

// ParseConfirmation reads a confirmation's word.
func ParseConfirmation(s string) (Confirmation, error) {
	for _, c := range []Confirmation{TwoSites, Local, All} {
		if c.String() == s {
			return c, nil
		}
	}
	return 0, &leases.InvalidError{Field: "confirmation", Value: s[:min(len(s), 40)], Want: "local, two-sites or all"}
}

// Receipt tells what became of a change.
type Receipt struct {
	Dot       vclock.Dot
	Context   vclock.Context // what its writer goes on from
	Confirmed Confirmation   // that was reached
	Missing   []string       // names of members that have not joined it, as far as is known
}

var (
	// ErrUnconfirmed: the change is stored here, but the confirmation that was asked for
	// was not reached. It may be repeated, at any member. See *UnconfirmedError.
	ErrUnconfirmed = errors.New("stored here only")
	// ErrBehind: the member lacks what the caller has seen elsewhere, and not all who may
	// have it were heard. Nothing was changed. See *BehindError.
	ErrBehind = errors.New("behind")
)

// ErrNotMember: a change at a node that is no member. Nothing was changed.
var ErrNotMember error = &leases.UnavailableError{Reason: "this node is not a member by the newest configuration that it has applied: ask another one"}

// UnconfirmedError says how far a change has come.
type UnconfirmedError struct{ Receipt Receipt }

func (e *UnconfirmedError) Error() string {
	return fmt.Sprintf("%v: not confirmed by %s; it is passed on as soon as they are heard", ErrUnconfirmed, Names(e.Receipt.Missing))
}

// Is matches ErrUnconfirmed.
func (e *UnconfirmedError) Is(target error) bool { return target == ErrUnconfirmed }

// BehindError says who may have what a member lacks.
type BehindError struct{ Missing []string } // names of members that were not heard

func (e *BehindError) Error() string {
	return fmt.Sprintf("%v: this member lacks what you have seen elsewhere, and has not heard %s; ask again, or another member", ErrBehind, Names(e.Missing))
}

// Is matches ErrBehind.
func (e *BehindError) Is(target error) bool { return target == ErrBehind }

// Names lists members for people.
func Names(names []string) string {
	if len(names) == 0 {
		return "any other member"
	}
	return strings.Join(names, ", ")
}
