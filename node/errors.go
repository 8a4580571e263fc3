package node

import (
	"fmt"
	"strings"

	"github.com/coordd/coordd/leases"
)

func errNotMember(id string) error {
	return &leases.InvalidError{Field: "member", Value: truncate(id), Want: "the server ID of a cluster member"}
}

// invalidError is a free-form error that matches leases.ErrInvalid.
type invalidError string

func invalidf(format string, args ...any) error { return invalidError(fmt.Sprintf(format, args...)) }

func (e invalidError) Error() string { return string(e) }

func (e invalidError) Unwrap() error { return leases.ErrInvalid }

func isAre(names []string) string {
	verb := " is"
	if len(names) > 1 {
		verb = " are"
	}
	return strings.Join(names, ", ") + verb
}

// truncate limits untrusted input that is stored in an error.
func truncate(s string) string { return s[:min(len(s), 40)] }

func errNoArbiter() error {
	return &leases.InvalidError{Field: "arbiter", Value: "none", Want: "a cluster with an arbiter: see coordd arbiter adopt"}
}

// refusal returns the error for a change of mode that would put leases at risk. Clients do not retry it.
func refusal(message string) error { return fmt.Errorf("%s%.0w", message, leases.ErrExhausted) }
