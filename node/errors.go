package node

import (
	"strings"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

func errNotMember(id string) error {
	return &leases.InvalidError{Field: "member", Value: truncate(id), Want: "the server ID of a cluster member"}
}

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
	return errs.Errorf(leases.ErrInvalid, "the cluster has no arbiter; see coordd arbiter adopt")
}
