package leases

import (
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/tokens"
)

// Sentinel errors, for use with errors.Is. They are the same for remote and embedded nodes.
var (
	// ErrHeld means that the lease already has a holder. See HeldError.
	ErrHeld = errors.New("lease is held")
	// ErrNotHeld means that the given token or attempt does not hold the lease. See NotHeldError.
	ErrNotHeld = errs.Errorf(ErrLost, "lease is not held")
	// ErrLost means that the caller is no longer the holder and must stop working. It is also
	// matched by the more specific ErrNotHeld, ErrExpired, guard.ErrStale and checkpoints.ErrStale.
	ErrLost = tokens.ErrLost
	// ErrExpired means that the deadline passed on the holder's clock.
	ErrExpired = errs.Errorf(ErrLost, "lease expired")
	// ErrReleased means that the holder released the lease. It does not match ErrLost.
	ErrReleased = errors.New("lease released")
	// ErrNotLeader means that this node is not serving leases. See NotLeaderError.
	ErrNotLeader = errors.New("not the leader")
	// ErrNoQuorum means that a majority of voters cannot be reached.
	ErrNoQuorum = errors.New("no quorum")
	// ErrUnavailable means that the request had no effect and can be retried.
	ErrUnavailable = errors.New("unavailable")
	// ErrUnknownOutcome means that the request may have taken effect, or still may.
	ErrUnknownOutcome = errors.New("unknown outcome")
	// ErrWrongCluster means that the node belongs to another cluster. See WrongClusterError.
	ErrWrongCluster = errors.New("wrong cluster")
	// ErrInvalid means that an argument is invalid. See InvalidError.
	ErrInvalid = errors.New("invalid")
	// ErrUnauthenticated means that the caller's credentials are missing, invalid or expired. It also
	// matches ErrInvalid, because the request had no effect and would fail again.
	ErrUnauthenticated = errs.Errorf(ErrInvalid, "not authenticated")
	// ErrDenied means that the policy does not allow the request. It matches ErrInvalid too.
	ErrDenied = errs.Errorf(ErrInvalid, "permission denied")
	// ErrExhausted means that a resource limit was reached. See ExhaustedError.
	ErrExhausted = errors.New("exhausted")
	// ErrGrace means that new grants are paused while holders reclaim leases. See GraceError.
	ErrGrace = errors.New("grace period after a takeover")
	// ErrMissed means that the requested changes are no longer retained. See MissedError.
	ErrMissed = errors.New("changes were missed")
	// ErrClosed means that the client or node is closed.
	ErrClosed = errors.New("closed")
)

// EndReason is how a lease ended.
type EndReason uint8

// End reasons. The values are part of the snapshot format.
const (
	ReasonUnknown     EndReason = iota // never granted, or no longer in the history
	ReasonReleased                     // the holder released it
	ReasonExpired                      // it was not renewed in time
	ReasonWithdrawn                    // the holder withdrew the attempt
	ReasonBroken                       // an operator broke it
	ReasonTransferred                  // the holder passed it to a successor
)

// String returns the reason's lowercase name.
func (r EndReason) String() string {
	if r > ReasonTransferred {
		r = ReasonUnknown
	}
	return [...]string{"unknown", "released", "expired", "withdrawn", "broken", "transferred"}[r]
}

// MarshalText implements encoding.TextMarshaler.
func (r EndReason) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// HeldError describes a lease's current holder. It matches ErrHeld.
type HeldError struct {
	Name         string
	Holder       Owner         // zero if unknown, as when a wait is canceled or lasts only milliseconds
	Since        time.Time     // by the granting node's clock; zero if unknown
	MaxRemaining time.Duration // see State
	Waiters      int           // queue length
}

func (e *HeldError) Error() string {
	s := fmt.Sprintf("lease %q is held", e.Name)
	if e.Holder != (Owner{}) {
		s += " by " + e.Holder.String()
	}
	if !e.Since.IsZero() {
		s += " since " + e.Since.UTC().Format(time.RFC3339)
	}
	if e.MaxRemaining > 0 {
		s += fmt.Sprintf(", expires within %v unless renewed", e.MaxRemaining.Round(time.Millisecond))
	}
	if e.Waiters > 0 {
		s += fmt.Sprintf("; %d waiting", e.Waiters)
	}
	return s
}

// Is matches ErrHeld.
func (e *HeldError) Is(target error) bool { return target == ErrHeld }

// NotHeldError describes how a lease ended. It matches ErrNotHeld.
type NotHeldError struct {
	Name   string
	Token  tokens.Token // zero if the request identified an attempt
	Reason EndReason
	Next   tokens.Token // the next token granted for the name; zero if none is known
}

func (e *NotHeldError) Error() string {
	s := fmt.Sprintf("lease %q is not held", e.Name)
	if e.Token != 0 {
		s += fmt.Sprintf(" under token %v", e.Token)
	}

	switch e.Reason {
	case ReasonUnknown:
	case ReasonExpired:
		s += ": it has expired"
	case ReasonBroken:
		s += ": an operator has broken it"
	default:
		s += ": it was " + e.Reason.String()
	}
	if e.Next != 0 {
		s += fmt.Sprintf("; superseded by token %v", e.Next)
	}
	return s
}

// Is matches ErrNotHeld and ErrLost.
func (e *NotHeldError) Is(target error) bool { return errors.Is(ErrNotHeld, target) }

// NotLeaderError redirects a request to the leader, or to a domain's delegate. It matches
// ErrNotLeader.
type NotLeaderError struct {
	Node   string // the responding node
	Leader string // the address to use; empty if unknown
	Domain string // set if the address is this domain's delegate
}

func (e *NotLeaderError) Error() string {
	switch {
	case e.Domain != "":
		return fmt.Sprintf("node %s is not the delegate of %s; retry at %s", e.Node, e.Domain, e.Leader)
	case e.Leader == "":
		return fmt.Sprintf("node %s is not the leader and no leader is known", e.Node)
	}
	return fmt.Sprintf("node %s is not the leader; retry at %s", e.Node, e.Leader)
}

// Is matches ErrNotLeader.
func (e *NotLeaderError) Is(target error) bool { return target == ErrNotLeader }

// UnavailableError is a transient failure of a request that had no effect. It matches
// ErrUnavailable.
type UnavailableError struct{ Reason string }

func (e *UnavailableError) Error() string { return e.Reason }

// Is matches ErrUnavailable.
func (e *UnavailableError) Is(target error) bool { return target == ErrUnavailable }

// Cause identifies a transient failure that needs its own handling. Test for one with errors.Is. It
// also matches ErrUnavailable.
type Cause string

// Causes. The values are part of the gRPC and HTTP APIs.
const (
	// CausePolicyChanged means that a healthy member ended a stream to apply a new policy.
	CausePolicyChanged Cause = "policy_changed"
	// CauseNoIssuerKeys means that a member cannot verify the caller's token, although others might.
	CauseNoIssuerKeys Cause = "no_issuer_keys"
)

func (c Cause) Error() string { return string(c) }

// Is matches ErrUnavailable.
func (c Cause) Is(target error) bool { return target == ErrUnavailable }

// CeilingError rejects an acquire whose TTL is above the TTL ceiling, which cannot rise in fallback
// mode or during an arbiter outage. A shorter TTL works at once. It matches ErrUnavailable.
type CeilingError struct {
	TTL, Ceiling time.Duration
	Fallback     bool // the cause is fallback mode, not an arbiter outage
}

func (e *CeilingError) Error() string {
	when := "during an arbiter outage"
	if e.Fallback {
		when = "in fallback mode"
	}
	return fmt.Sprintf("cannot raise the TTL ceiling to %v %s; %s", e.TTL, when, e.NextStep())
}

// NextStep returns the advice at the end of the error's text.
func (e *CeilingError) NextStep() string {
	return fmt.Sprintf("wait, or use a TTL of at most %v", e.Ceiling)
}

// Is matches ErrUnavailable.
func (e *CeilingError) Is(target error) bool { return target == ErrUnavailable }

// WrongClusterError matches ErrWrongCluster.
type WrongClusterError struct{ Want, Got ID }

func (e *WrongClusterError) Error() string {
	if e.Got.IsZero() {
		return fmt.Sprintf("wrong cluster: the node has not joined a cluster, expected %v", e.Want)
	}
	return fmt.Sprintf("wrong cluster: the node belongs to %v, expected %v", e.Got, e.Want)
}

// Is matches ErrWrongCluster.
func (e *WrongClusterError) Is(target error) bool { return target == ErrWrongCluster }

// InvalidError describes an invalid argument. It matches ErrInvalid.
type InvalidError struct{ Field, Value, Want string }

// Invalidf returns an *InvalidError. It formats value as fmt.Sprint does, and want as fmt.Sprintf does.
func Invalidf(field string, value any, want string, args ...any) *InvalidError {
	return &InvalidError{Field: field, Value: fmt.Sprint(value), Want: fmt.Sprintf(want, args...)}
}

func (e *InvalidError) Error() string {
	return fmt.Sprintf("invalid %s %q: want %s", e.Field, e.Value, e.Want)
}

// Is matches ErrInvalid.
func (e *InvalidError) Is(target error) bool { return target == ErrInvalid }

// ExhaustedError describes a limit that was reached. It matches ErrExhausted.
type ExhaustedError struct {
	Resource string
	Limit    uint64
	Flag     string // the server flag or policy key that sets the limit; empty if it is fixed
}

func (e *ExhaustedError) Error() string {
	return errs.Join(fmt.Sprintf("limit of %d reached: %s", e.Limit, e.Resource), e.NextStep())
}

// NextStep returns the advice at the end of the error's text, if any.
func (e *ExhaustedError) NextStep() string {
	if e.Flag == "" {
		return ""
	}
	return "raise " + e.Flag
}

// Is matches ErrExhausted.
func (e *ExhaustedError) Is(target error) bool { return target == ErrExhausted }

// ResourceClients is the Resource of an ExhaustedError for the number of clients. Its text is part of the
// gRPC and HTTP APIs.
const ResourceClients = "connected clients"

// IsClientLimit reports whether err refuses a new client because the cluster, or the client's policy rule, has
// too many. Such a client should retry less often than a holder renews.
func IsClientLimit(err error) bool {
	e, ok := errors.AsType[*ExhaustedError](err)
	return ok && e.Resource == ResourceClients
}

// MissedError means that a watch position is too old, or is not in the node's history. List the
// leases again and watch from the list's position. It matches ErrMissed.
type MissedError struct {
	From   Position // the requested position
	Oldest Position // the oldest position that a watch can start from
	Newest Position
}

func (e *MissedError) Error() string {
	reason := fmt.Sprintf("this node's history starts at %v", e.Oldest)
	if e.From.Revision >= e.Oldest.Revision {
		reason = "that position is not in this node's history"
	}
	return fmt.Sprintf("changes since %v are not available: %s (now at %v); list the leases again and watch from there",
		e.From, reason, e.Newest)
}

// Is matches ErrMissed.
func (e *MissedError) Is(target error) bool { return target == ErrMissed }

// GraceError reports the grace period after a takeover in Epoch. In response to a renewal, it means
// that the holder must reclaim the lease. It matches ErrGrace.
type GraceError struct {
	Epoch     uint32
	Remaining time.Duration // maximum time until new grants resume, by the responding node's clock
}

func (e *GraceError) Error() string {
	return fmt.Sprintf("grace period after the takeover in epoch %d: new grants resume within %v",
		e.Epoch, e.Remaining.Round(time.Millisecond))
}

// Is matches ErrGrace.
func (e *GraceError) Is(target error) bool { return target == ErrGrace }
