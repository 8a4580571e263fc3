package table

import (
	"github.com/coordd/coordd/leases"
)

// ChangeOf converts an op's result to a watch event. It returns false if there is none. revision is
// the table's revision after the op.
func ChangeOf(r Result, revision uint64) (leases.Change, bool) {
	l := r.Lease
	if l == nil {
		return leases.Change{}, false
	}

	c := leases.Change{
		Revision: revision, Name: l.Name, Token: l.Token,
		Owner: l.Owner, TTL: l.TTL, Attributes: l.Attributes, AcquiredAt: l.AcquiredAt,
	}

	switch r.Outcome {
	case Granted:
		c.Kind = leases.ChangeGranted
	case Broken:
		c.Kind = leases.ChangeBroken
	case Transferred:
		c.Kind, c.Token, c.Next = leases.ChangeTransferred, r.End.Token, l.Token
	case Freed:
		c.Kind = freedBy(r.End.Reason)
		c.Free = true
	default:
		return leases.Change{}, false
	}
	return c, true
}

func freedBy(reason leases.EndReason) leases.ChangeKind {
	switch reason {
	case leases.ReasonExpired:
		return leases.ChangeExpired
	case leases.ReasonWithdrawn:
		return leases.ChangeWithdrawn
	case leases.ReasonBroken:
		return leases.ChangeBroken
	default:
		return leases.ChangeReleased
	}
}
