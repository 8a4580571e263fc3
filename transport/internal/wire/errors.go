package wire

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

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

// errorMapping links a sentinel error to its status codes and to the codec of its typed error.
type errorMapping struct {
	sentinel error
	code     coorddv1.Code
	grpc     codes.Code
	// encode stores the typed error from err's tree, if any, in s.
	encode func(err error, s *coorddv1.Status)
	// decode returns the typed error that s carries, or nil.
	decode func(s *coorddv1.Status) error
}

// errorMappings is searched in order, so the errors with the weakest guarantees come first.
// An error also comes before the more general one that it matches, such as ErrLost or ErrInvalid.
var errorMappings = []errorMapping{
	{leases.ErrUnknownOutcome, coorddv1.Code_CODE_UNKNOWN_OUTCOME, codes.DeadlineExceeded, nil, nil},
	{peers.ErrUnconfirmed, coorddv1.Code_CODE_UNCONFIRMED, codes.DeadlineExceeded, encodeUnconfirmed, decodeUnconfirmed},
	{checkpoints.ErrStale, coorddv1.Code_CODE_STALE, codes.FailedPrecondition, encodeStale, decodeStale},
	{checkpoints.ErrIncomplete, coorddv1.Code_CODE_INCOMPLETE, codes.Unavailable, encodeIncomplete, decodeIncomplete},
	{peers.ErrBehind, coorddv1.Code_CODE_BEHIND, codes.Unavailable, encodeBehind, decodeBehind},
	{runs.ErrRecordsLost, coorddv1.Code_CODE_RECORDS_LOST, codes.FailedPrecondition, nil, nil},
	{leases.ErrGrace, coorddv1.Code_CODE_GRACE, codes.Unavailable, encodeGrace, decodeGrace},
	{leases.ErrHeld, coorddv1.Code_CODE_HELD, codes.FailedPrecondition, encodeHeld, decodeHeld},
	{leases.ErrNotHeld, coorddv1.Code_CODE_NOT_HELD, codes.NotFound, encodeNotHeld, decodeNotHeld},
	{leases.ErrWrongCluster, coorddv1.Code_CODE_WRONG_CLUSTER, codes.FailedPrecondition, encodeWrongCluster, decodeWrongCluster},
	{leases.ErrUnauthenticated, coorddv1.Code_CODE_UNAUTHENTICATED, codes.Unauthenticated, nil, nil},
	{leases.ErrDenied, coorddv1.Code_CODE_PERMISSION_DENIED, codes.PermissionDenied, nil, nil},
	{leases.ErrInvalid, coorddv1.Code_CODE_INVALID, codes.InvalidArgument, encodeInvalid, decodeInvalid},
	{leases.ErrMissed, coorddv1.Code_CODE_MISSED, codes.OutOfRange, encodeMissed, decodeMissed},
	{leases.ErrExhausted, coorddv1.Code_CODE_EXHAUSTED, codes.ResourceExhausted, encodeExhausted, decodeExhausted},
	{leases.ErrNotLeader, coorddv1.Code_CODE_NOT_LEADER, codes.FailedPrecondition, encodeNotLeader, decodeNotLeader},
	{leases.ErrNoQuorum, coorddv1.Code_CODE_NO_QUORUM, codes.Unavailable, nil, nil},
	{leases.ErrExpired, coorddv1.Code_CODE_EXPIRED, codes.Aborted, nil, nil},
	{leases.ErrReleased, coorddv1.Code_CODE_RELEASED, codes.Aborted, nil, nil},
	{leases.ErrLost, coorddv1.Code_CODE_LOST, codes.Aborted, nil, nil},
	{leases.ErrClosed, coorddv1.Code_CODE_CLOSED, codes.Unavailable, nil, nil},
	{leases.ErrUnavailable, coorddv1.Code_CODE_UNAVAILABLE, codes.Unavailable, encodeUnavailable, decodeUnavailable},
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
	i := slices.IndexFunc(errorMappings, func(r errorMapping) bool { return errors.Is(err, r.sentinel) })
	switch {
	case isInternal && err == error(internal):
		err = errors.New(internal.Reason) // the receiver adds the prefix
	case isInternal:
	case i >= 0:
		if s.Code = errorMappings[i].code; errorMappings[i].encode != nil {
			errorMappings[i].encode(err, s)
		}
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
		err := r.sentinel
		if r.decode != nil {
			if typed := r.decode(s); typed != nil {
				err = typed
			}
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
	case !ok && (errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled)) && !errors.Is(err, leases.ErrUnknownOutcome):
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
		return &leases.UnavailableError{Reason: "node does not support this call and may run another release (" + msg + ")"}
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

func encodeHeld(err error, s *coorddv1.Status) {
	var e *leases.HeldError
	if !errors.As(err, &e) {
		return
	}
	s.Details = &coorddv1.Status_HeldBy{HeldBy: &coorddv1.HeldBy{
		Name:           Truncate(e.Name, MaxDetail),
		Owner:          toOwner(e.Holder),
		SinceUnixMs:    ToUnixMillis(e.Since),
		MaxRemainingMs: MillisUp(e.MaxRemaining),
		Waiters:        toCount(e.Waiters),
	}}
}

func decodeHeld(s *coorddv1.Status) error {
	d := s.GetHeldBy()
	if d == nil {
		return nil
	}
	return &leases.HeldError{Name: d.Name, Holder: fromOwner(d.Owner), Since: fromUnixMillis(d.SinceUnixMs), MaxRemaining: fromMillis(d.MaxRemainingMs), Waiters: int(d.Waiters)}
}

func encodeNotHeld(err error, s *coorddv1.Status) {
	var e *leases.NotHeldError
	if errors.As(err, &e) {
		s.Details = &coorddv1.Status_NotHeld{NotHeld: &coorddv1.NotHeld{
			Name: Truncate(e.Name, MaxDetail), Token: uint64(e.Token), Reason: coorddv1.EndReason(e.Reason), NextToken: uint64(e.Next),
		}}
	}
}

func decodeNotHeld(s *coorddv1.Status) error {
	d := s.GetNotHeld()
	if d == nil {
		return nil
	}
	return &leases.NotHeldError{Name: d.Name, Token: tokens.Token(d.Token), Reason: fromEndReason(d.Reason), Next: tokens.Token(d.NextToken)}
}

func encodeNotLeader(err error, s *coorddv1.Status) {
	var e *leases.NotLeaderError
	if errors.As(err, &e) {
		s.Details = &coorddv1.Status_NotLeader{NotLeader: &coorddv1.NotLeader{Node: Truncate(e.Node, MaxDetail), Leader: Truncate(e.Leader, MaxDetail), Domain: Truncate(e.Domain, MaxDetail)}}
	}
}

func decodeNotLeader(s *coorddv1.Status) error {
	d := s.GetNotLeader()
	if d == nil {
		return nil
	}
	return &leases.NotLeaderError{Node: d.Node, Leader: d.Leader, Domain: d.Domain}
}

func encodeWrongCluster(err error, s *coorddv1.Status) {
	var e *leases.WrongClusterError
	if errors.As(err, &e) {
		s.Details = &coorddv1.Status_WrongCluster{WrongCluster: &coorddv1.WrongCluster{Want: e.Want[:], Got: e.Got[:]}}
	}
}

func decodeWrongCluster(s *coorddv1.Status) error {
	want, err1 := leases.IDFromBytes("expected cluster", s.GetWrongCluster().GetWant())
	got, err2 := leases.IDFromBytes("cluster", s.GetWrongCluster().GetGot())
	if err1 != nil || err2 != nil {
		return nil
	}
	return &leases.WrongClusterError{Want: want, Got: got}
}

func encodeInvalid(err error, s *coorddv1.Status) {
	var e *leases.InvalidError
	if errors.As(err, &e) {
		s.Details = &coorddv1.Status_Invalid{Invalid: &coorddv1.Invalid{Field: Truncate(e.Field, MaxDetail), Value: Truncate(e.Value, MaxDetail), Expected: Truncate(e.Want, MaxDetail)}}
	}
}

func decodeInvalid(s *coorddv1.Status) error {
	d := s.GetInvalid()
	if d == nil {
		return nil
	}
	return &leases.InvalidError{Field: d.Field, Value: d.Value, Want: d.Expected}
}

func encodeExhausted(err error, s *coorddv1.Status) {
	var e *leases.ExhaustedError
	if errors.As(err, &e) {
		s.Details = &coorddv1.Status_Exhausted{Exhausted: &coorddv1.Exhausted{Resource: Truncate(e.Resource, MaxDetail), Limit: e.Limit, Flag: Truncate(e.Flag, MaxDetail)}}
	}
}

func decodeExhausted(s *coorddv1.Status) error {
	d := s.GetExhausted()
	if d == nil {
		return nil
	}
	return &leases.ExhaustedError{Resource: d.Resource, Limit: d.Limit, Flag: d.Flag}
}

func encodeGrace(err error, s *coorddv1.Status) {
	var e *leases.GraceError
	if errors.As(err, &e) {
		s.Details = &coorddv1.Status_Grace{Grace: &coorddv1.Grace{Epoch: e.Epoch, GraceRemainingMs: MillisUp(e.Remaining)}}
	}
}

func decodeGrace(s *coorddv1.Status) error {
	d := s.GetGrace()
	if d == nil {
		return nil
	}
	return &leases.GraceError{Epoch: d.Epoch, Remaining: fromMillis(d.GraceRemainingMs)}
}

func encodeMissed(err error, s *coorddv1.Status) {
	var e *leases.MissedError
	if errors.As(err, &e) {
		s.Details = &coorddv1.Status_Missed{Missed: &coorddv1.Missed{From: toPosition(e.From), Oldest: toPosition(e.Oldest), Newest: toPosition(e.Newest)}}
	}
}

func decodeMissed(s *coorddv1.Status) error {
	d := s.GetMissed()
	if d == nil {
		return nil
	}
	return &leases.MissedError{From: fromPosition(d.From), Oldest: fromPosition(d.Oldest), Newest: fromPosition(d.Newest)}
}

func encodeStale(err error, s *coorddv1.Status) {
	var e *checkpoints.StaleError
	if errors.As(err, &e) {
		s.Details = &coorddv1.Status_Stale{Stale: &coorddv1.Stale{Lease: Truncate(e.Lease, MaxDetail), Token: uint64(e.Token), Known: uint64(e.Known)}}
	}
}

func decodeStale(s *coorddv1.Status) error {
	d := s.GetStale()
	if d == nil {
		return nil
	}
	return &checkpoints.StaleError{Lease: d.Lease, Token: tokens.Token(d.Token), Known: tokens.Token(d.Known)}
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
		if n += len(name); n > maxNames {
			break
		}
		kept = append(kept, name)
	}
	return kept
}

func encodeUnconfirmed(err error, s *coorddv1.Status) {
	var e *peers.UnconfirmedError
	if errors.As(err, &e) {
		r := ToReceipt(e.Receipt)
		if len(r.Context) > maxErrorContext {
			r.Context = ""
		}
		s.Details = &coorddv1.Status_Unconfirmed{Unconfirmed: &coorddv1.Unconfirmed{Dot: r.Dot, Context: r.Context, Confirmed: uint32(r.Confirmed), Missing: truncateNames(r.Missing)}}
	}
}

func decodeUnconfirmed(s *coorddv1.Status) error {
	d := s.GetUnconfirmed()
	if d == nil {
		return nil
	}
	r, err := parseReceipt(&coorddv1.Receipt{Dot: d.Dot, Context: d.Context, Confirmed: coorddv1.Confirmation(d.Confirmed), Missing: d.Missing})
	if err != nil {
		return nil
	}
	return &peers.UnconfirmedError{Receipt: r}
}

func encodeIncomplete(err error, s *coorddv1.Status) {
	var e *checkpoints.IncompleteError
	if errors.As(err, &e) {
		s.Details = &coorddv1.Status_Incomplete{Incomplete: &coorddv1.Incomplete{Missing: truncateNames(e.Missing)}}
	}
}

func decodeIncomplete(s *coorddv1.Status) error {
	if s.GetIncomplete() == nil {
		return nil
	}
	return &checkpoints.IncompleteError{Missing: s.GetIncomplete().Missing}
}

func encodeBehind(err error, s *coorddv1.Status) {
	var e *peers.BehindError
	if errors.As(err, &e) {
		s.Details = &coorddv1.Status_Behind{Behind: &coorddv1.Behind{Missing: truncateNames(e.Missing)}}
	}
}

func decodeBehind(s *coorddv1.Status) error {
	if s.GetBehind() == nil {
		return nil
	}
	return &peers.BehindError{Missing: s.GetBehind().Missing}
}

func encodeUnavailable(err error, s *coorddv1.Status) {
	cause, _ := errors.AsType[leases.Cause](err)
	s.Cause = string(cause)
	if e, ok := errors.AsType[*leases.CeilingError](err); ok {
		s.Details = &coorddv1.Status_Ceiling{Ceiling: &coorddv1.Ceiling{TtlMs: MillisUp(e.TTL), CeilingMs: MillisUp(e.Ceiling), Fallback: e.Fallback}}
	}
}

func decodeUnavailable(s *coorddv1.Status) error {
	if d := s.GetCeiling(); d != nil {
		return &leases.CeilingError{TTL: fromMillis(d.TtlMs), Ceiling: fromMillis(d.CeilingMs), Fallback: d.Fallback}
	}
	if s.Cause != "" {
		return leases.Cause(Truncate(s.Cause, MaxDetail))
	}
	reason, _ := errs.Cut(Truncate(s.Reason, MaxReason), s.NextStep)
	return &leases.UnavailableError{Reason: cmp.Or(reason, leases.ErrUnavailable.Error())}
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
