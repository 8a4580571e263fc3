package wire

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// Size limits for the strings in a status, in bytes.
const (
	MaxReason = 2048
	MaxDetail = leases.MaxName
)

// errorMapping links a sentinel error to its status codes.
type errorMapping struct {
	sentinel error
	code     coorddv1.Code
	grpc     codes.Code
}

// errorMappings is searched in order, so the errors with the weakest guarantees come first.
// An error also comes before the more general one that it matches, such as ErrLost or ErrInvalid.
var errorMappings = []errorMapping{
	{leases.ErrUnknownOutcome, coorddv1.Code_CODE_UNKNOWN_OUTCOME, codes.DeadlineExceeded},
	{peers.ErrUnconfirmed, coorddv1.Code_CODE_UNCONFIRMED, codes.DeadlineExceeded},
	{checkpoints.ErrStale, coorddv1.Code_CODE_STALE, codes.FailedPrecondition},
	{checkpoints.ErrIncomplete, coorddv1.Code_CODE_INCOMPLETE, codes.Unavailable},
	{peers.ErrBehind, coorddv1.Code_CODE_BEHIND, codes.Unavailable},
	{runs.ErrPaused, coorddv1.Code_CODE_PAUSED, codes.FailedPrecondition},
	{leases.ErrGrace, coorddv1.Code_CODE_GRACE, codes.Unavailable},
	{leases.ErrHeld, coorddv1.Code_CODE_HELD, codes.FailedPrecondition},
	{leases.ErrNotHeld, coorddv1.Code_CODE_NOT_HELD, codes.NotFound},
	{leases.ErrWrongCluster, coorddv1.Code_CODE_WRONG_CLUSTER, codes.FailedPrecondition},
	{leases.ErrUnauthenticated, coorddv1.Code_CODE_UNAUTHENTICATED, codes.Unauthenticated},
	{leases.ErrDenied, coorddv1.Code_CODE_PERMISSION_DENIED, codes.PermissionDenied},
	{leases.ErrInvalid, coorddv1.Code_CODE_INVALID, codes.InvalidArgument},
	{leases.ErrMissed, coorddv1.Code_CODE_MISSED, codes.OutOfRange},
	{leases.ErrExhausted, coorddv1.Code_CODE_EXHAUSTED, codes.ResourceExhausted},
	{leases.ErrNotLeader, coorddv1.Code_CODE_NOT_LEADER, codes.Unavailable},
	{leases.ErrNoQuorum, coorddv1.Code_CODE_NO_QUORUM, codes.Unavailable},
	{leases.ErrExpired, coorddv1.Code_CODE_EXPIRED, codes.Aborted},
	{leases.ErrReleased, coorddv1.Code_CODE_RELEASED, codes.Aborted},
	{leases.ErrLost, coorddv1.Code_CODE_LOST, codes.Aborted},
	{leases.ErrClosed, coorddv1.Code_CODE_CLOSED, codes.Unavailable},
	{leases.ErrUnavailable, coorddv1.Code_CODE_UNAVAILABLE, codes.Unavailable},
}

// mappingOf returns the first mapping that err matches, or else the one for an internal error.
func mappingOf(err error) errorMapping {
	for _, m := range errorMappings {
		if errors.Is(err, m.sentinel) {
			return m
		}
	}
	return errorMapping{nil, coorddv1.Code_CODE_INTERNAL, codes.Internal}
}

// InternalError is a remote error without a mapping: a bug, or a code from a later release. The
// request may have taken effect, so it matches leases.ErrUnknownOutcome.
type InternalError struct{ Reason string }

func (e *InternalError) Error() string { return "internal error: " + e.Reason }

// Is matches leases.ErrUnknownOutcome.
func (e *InternalError) Is(target error) bool { return target == leases.ErrUnknownOutcome }

// ToStatus encodes err, or returns nil for nil. A bare context error becomes an unknown outcome,
// and any other unmapped error becomes CODE_INTERNAL.
func ToStatus(err error) *coorddv1.Status {
	if err == nil {
		return nil
	}

	s := &coorddv1.Status{Code: coorddv1.Code_CODE_INTERNAL}
	internal, isInternal := errors.AsType[*InternalError](err)
	switch m := mappingOf(err); {
	case isInternal && err == error(internal):
		err = errors.New(internal.Reason) // the receiver adds the prefix
	case isInternal:
	case m.sentinel != nil:
		s.Code = m.code
		encodeDetails(err, s)
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		s.Code, err = coorddv1.Code_CODE_UNKNOWN_OUTCOME, noResponse(err)
	}

	cause, next := errs.Split(err)
	s.NextStep = Truncate(next, MaxReason/4)
	s.Reason = errs.Join(Truncate(cause, MaxReason-len(errs.Join("", s.NextStep))), s.NextStep)
	return s
}

// FromStatus decodes s, or returns nil for success. The result has the same sentinel, typed error,
// text and next step as the original.
func FromStatus(s *coorddv1.Status) error {
	if s.GetCode() == coorddv1.Code_CODE_UNSPECIFIED {
		return nil
	}

	reason := Truncate(s.Reason, MaxReason)
	for _, r := range errorMappings {
		if s.Code != r.code {
			continue
		}
		err := decodeDetails(s)
		if mappingOf(err).code != s.Code { // the details are missing, or belong to another code
			err = r.sentinel
		}
		if reason == "" || reason == err.Error() { //arch:error-text it only saves a wrapper
			return err
		}
		cause, next := errs.Cut(reason, s.NextStep)
		return errs.Advise(errs.Errorf(err, "%s", cause), next)
	}
	if s.Code != coorddv1.Code_CODE_INTERNAL {
		reason = fmt.Sprintf("unknown status code %d: %s", s.Code, reason)
	}
	return &InternalError{Reason: reason}
}

// ToGRPC returns a gRPC status error with ToStatus(err) as its only detail, or nil for nil. An
// unmapped gRPC status is returned unchanged.
func ToGRPC(err error) error {
	if err == nil {
		return nil
	}

	s := ToStatus(err)
	if s.Code == coorddv1.Code_CODE_INTERNAL {
		if st, ok := status.FromError(err); ok {
			return st.Err()
		}
	}

	st := status.New(codes.Internal, s.Reason)
	for _, r := range errorMappings {
		if r.code == s.Code {
			st = status.New(r.grpc, s.Reason)
		}
	}

	detailed, detailErr := st.WithDetails(s)
	if detailErr != nil {
		return st.Err()
	}
	return detailed.Err()
}

// FromGRPC reverses ToGRPC. Timeouts and broken connections become unknown outcomes. Other errors
// that are not gRPC statuses are returned unchanged.
func FromGRPC(err error) error {
	st, ok := status.FromError(err)
	switch {
	case err == nil:
		return nil
	case !ok && (errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled)) &&
		!errors.Is(err, leases.ErrUnknownOutcome):
		return noResponse(err)
	case !ok:
		return err
	}

	for _, d := range st.Details() {
		if s, ok := d.(*coorddv1.Status); ok {
			if err := FromStatus(s); err != nil {
				return err
			}
		}
	}

	msg := Truncate(st.Message(), MaxReason)
	switch st.Code() {
	case codes.OK:
		return nil
	case codes.DeadlineExceeded:
		return fmt.Errorf("%w: %s", leases.ErrUnknownOutcome, DescribeCause(context.DeadlineExceeded))
	case codes.Canceled:
		return fmt.Errorf("%w: %s", leases.ErrUnknownOutcome, DescribeCause(context.Canceled))
	case codes.Unavailable:
		return fmt.Errorf("%w: connection lost (%s)", leases.ErrUnknownOutcome, msg)
	case codes.ResourceExhausted:
		return fmt.Errorf("%w: %s", leases.ErrExhausted, msg)
	case codes.InvalidArgument:
		return fmt.Errorf("%w: %s", leases.ErrInvalid, msg)
	case codes.Unimplemented:
		return &leases.UnavailableError{
			Reason: "node does not support this call and may run another release (" + msg + ")",
		}
	}
	return &InternalError{Reason: msg}
}

// noResponse returns the unknown outcome of a call that was cut short by the context error err.
func noResponse(err error) error {
	match := errors.Join(leases.ErrUnknownOutcome, err)
	if err == context.DeadlineExceeded || err == context.Canceled {
		return errs.Errorf(match, "%v: %s", leases.ErrUnknownOutcome, DescribeCause(err))
	}
	return errs.Errorf(match, "%v: no response (%v)", leases.ErrUnknownOutcome, err)
}

// encodeDetails stores in s the typed error from err's tree that belongs to s.Code, if any.
// It is a flat switch with one case for each code.
//
//gocyclo:ignore
func encodeDetails(err error, s *coorddv1.Status) {
	detail := func(text string) string { return Truncate(text, MaxDetail) }
	switch s.Code {
	case coorddv1.Code_CODE_HELD:
		if e, ok := errors.AsType[*leases.HeldError](err); ok {
			s.Details = &coorddv1.Status_HeldBy{HeldBy: &coorddv1.HeldBy{
				Name: detail(e.Name), Owner: toOwner(e.Holder), SinceUnixMs: ToUnixMillis(e.Since),
				MaxRemainingMs: MillisUp(e.MaxRemaining), Waiters: toCount(e.Waiters),
			}}
		}
	case coorddv1.Code_CODE_NOT_HELD:
		if e, ok := errors.AsType[*leases.NotHeldError](err); ok {
			s.Details = &coorddv1.Status_NotHeld{NotHeld: &coorddv1.NotHeld{
				Name: detail(e.Name), Token: uint64(e.Token), Reason: coorddv1.EndReason(e.Reason),
				NextToken: uint64(e.Next),
			}}
		}
	case coorddv1.Code_CODE_NOT_LEADER:
		if e, ok := errors.AsType[*leases.NotLeaderError](err); ok {
			d := &coorddv1.NotLeader{Node: detail(e.Node), Leader: detail(e.Leader), Domain: detail(e.Domain)}
			s.Details = &coorddv1.Status_NotLeader{NotLeader: d}
		}
	case coorddv1.Code_CODE_WRONG_CLUSTER:
		if e, ok := errors.AsType[*leases.WrongClusterError](err); ok {
			s.Details = &coorddv1.Status_WrongCluster{
				WrongCluster: &coorddv1.WrongCluster{Want: e.Want[:], Got: e.Got[:]},
			}
		}
	case coorddv1.Code_CODE_INVALID:
		if e, ok := errors.AsType[*leases.InvalidError](err); ok {
			d := &coorddv1.Invalid{Field: detail(e.Field), Value: detail(e.Value), Expected: detail(e.Want)}
			s.Details = &coorddv1.Status_Invalid{Invalid: d}
		}
	case coorddv1.Code_CODE_EXHAUSTED:
		if e, ok := errors.AsType[*leases.ExhaustedError](err); ok {
			d := &coorddv1.Exhausted{Resource: detail(e.Resource), Limit: e.Limit, Flag: detail(e.Flag)}
			s.Details = &coorddv1.Status_Exhausted{Exhausted: d}
		}
	case coorddv1.Code_CODE_GRACE:
		if e, ok := errors.AsType[*leases.GraceError](err); ok {
			s.Details = &coorddv1.Status_Grace{
				Grace: &coorddv1.Grace{Epoch: e.Epoch, GraceRemainingMs: MillisUp(e.Remaining)},
			}
		}
	case coorddv1.Code_CODE_MISSED:
		if e, ok := errors.AsType[*leases.MissedError](err); ok {
			d := &coorddv1.Missed{From: toPosition(e.From), Oldest: toPosition(e.Oldest), Newest: toPosition(e.Newest)}
			s.Details = &coorddv1.Status_Missed{Missed: d}
		}
	case coorddv1.Code_CODE_STALE:
		if e, ok := errors.AsType[*checkpoints.StaleError](err); ok {
			d := &coorddv1.Stale{Lease: detail(e.Lease), Token: uint64(e.Token), Known: uint64(e.Known)}
			s.Details = &coorddv1.Status_Stale{Stale: d}
		}
	case coorddv1.Code_CODE_UNCONFIRMED:
		if e, ok := errors.AsType[*peers.UnconfirmedError](err); ok {
			s.Details = &coorddv1.Status_Unconfirmed{Unconfirmed: toUnconfirmed(ToReceipt(e.Receipt))}
		}
	case coorddv1.Code_CODE_INCOMPLETE:
		if e, ok := errors.AsType[*checkpoints.IncompleteError](err); ok {
			s.Details = &coorddv1.Status_Incomplete{Incomplete: &coorddv1.Incomplete{Missing: truncateNames(e.Missing)}}
		}
	case coorddv1.Code_CODE_BEHIND:
		if e, ok := errors.AsType[*peers.BehindError](err); ok {
			s.Details = &coorddv1.Status_Behind{Behind: &coorddv1.Behind{Missing: truncateNames(e.Missing)}}
		}
	case coorddv1.Code_CODE_UNAVAILABLE:
		cause, _ := errors.AsType[leases.Cause](err)
		s.Cause = string(cause)
		if e, ok := errors.AsType[*leases.CeilingError](err); ok {
			d := &coorddv1.Ceiling{TtlMs: MillisUp(e.TTL), CeilingMs: MillisUp(e.Ceiling), Fallback: e.Fallback}
			s.Details = &coorddv1.Status_Ceiling{Ceiling: d}
		}
	}
}

// decodeDetails returns the typed error that s carries, or nil.
func decodeDetails(s *coorddv1.Status) error {
	switch d := Details(s).(type) {
	case *coorddv1.HeldBy:
		return &leases.HeldError{
			Name: d.Name, Holder: fromOwner(d.Owner), Since: fromUnixMillis(d.SinceUnixMs),
			MaxRemaining: FromMillis(d.MaxRemainingMs), Waiters: int(d.Waiters),
		}
	case *coorddv1.NotHeld:
		return &leases.NotHeldError{
			Name: d.Name, Token: tokens.Token(d.Token), Reason: fromEndReason(d.Reason),
			Next: tokens.Token(d.NextToken),
		}
	case *coorddv1.NotLeader:
		return &leases.NotLeaderError{Node: d.Node, Leader: d.Leader, Domain: d.Domain}
	case *coorddv1.WrongCluster:
		want, err1 := leases.IDFromBytes("expected cluster", d.Want)
		got, err2 := leases.IDFromBytes("cluster", d.Got)
		if err1 == nil && err2 == nil {
			return &leases.WrongClusterError{Want: want, Got: got}
		}
	case *coorddv1.Invalid:
		return &leases.InvalidError{Field: d.Field, Value: d.Value, Want: d.Expected}
	case *coorddv1.Exhausted:
		return &leases.ExhaustedError{Resource: d.Resource, Limit: d.Limit, Flag: d.Flag}
	case *coorddv1.Grace:
		return &leases.GraceError{Epoch: d.Epoch, Remaining: FromMillis(d.GraceRemainingMs)}
	case *coorddv1.Missed:
		return &leases.MissedError{
			From: fromPosition(d.From), Oldest: fromPosition(d.Oldest), Newest: fromPosition(d.Newest),
		}
	case *coorddv1.Stale:
		return &checkpoints.StaleError{Lease: d.Lease, Token: tokens.Token(d.Token), Known: tokens.Token(d.Known)}
	case *coorddv1.Unconfirmed:
		r := &coorddv1.Receipt{
			Dot: d.Dot, Context: d.Context, Confirmed: coorddv1.Confirmation(d.Confirmed), Missing: d.Missing,
		}
		if receipt, err := parseReceipt(r); err == nil {
			return &peers.UnconfirmedError{Receipt: receipt}
		}
	case *coorddv1.Incomplete:
		return &checkpoints.IncompleteError{Missing: d.Missing}
	case *coorddv1.Behind:
		return &peers.BehindError{Missing: d.Missing}
	case *coorddv1.Ceiling:
		return &leases.CeilingError{TTL: FromMillis(d.TtlMs), Ceiling: FromMillis(d.CeilingMs), Fallback: d.Fallback}
	case nil:
		if s.Cause != "" {
			return leases.Cause(Truncate(s.Cause, MaxDetail))
		}
		if reason, _ := errs.Cut(Truncate(s.Reason, MaxReason), s.NextStep); reason != "" {
			return &leases.UnavailableError{Reason: reason}
		}
	}
	return nil
}

// Details returns the detail message of s, or nil.
func Details(s *coorddv1.Status) proto.Message {
	m := s.ProtoReflect()
	f := m.WhichOneof(m.Descriptor().Oneofs().ByName("details"))
	if f == nil || !m.Get(f).Message().IsValid() {
		return nil
	}
	return m.Get(f).Message().Interface()
}

// A status travels in a size-limited header. Member lists are truncated to maxNames bytes. A
// context longer than maxErrorContext bytes is omitted, and the client rebuilds it.
const (
	maxNames        = 1024
	maxErrorContext = 3072
)

func truncateNames(all []string) (kept []string) {
	n := 0
	for _, name := range all {
		name = Truncate(name, MaxDetail)
		n += len(name)
		if n > maxNames {
			break
		}
		kept = append(kept, name)
	}
	return kept
}

func toUnconfirmed(r *coorddv1.Receipt) *coorddv1.Unconfirmed {
	if len(r.Context) > maxErrorContext {
		r.Context = ""
	}
	return &coorddv1.Unconfirmed{
		Dot: r.Dot, Context: r.Context, Confirmed: uint32(r.Confirmed), Missing: truncateNames(r.Missing),
	}
}

// DescribeCause describes the cause of a canceled context for users.
func DescribeCause(cause error) string {
	switch cause {
	case context.DeadlineExceeded:
		return "timed out waiting for a response"
	case context.Canceled:
		return "canceled while waiting for a response"
	}
	return cause.Error()
}

// ReadError converts the error of a request without side effects. A missing response then means
// that the node is unavailable, not that the outcome is unknown.
func ReadError(err error) error {
	if !errors.Is(err, leases.ErrUnknownOutcome) && !errors.Is(err, leases.ErrClosed) {
		return err
	}
	if err == leases.ErrUnknownOutcome {
		return &leases.UnavailableError{Reason: "no response"}
	}
	return errs.Recast(err, leases.ErrUnknownOutcome, leases.ErrUnavailable)
}
