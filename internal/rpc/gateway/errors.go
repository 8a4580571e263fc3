package gateway

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// statuses maps codes to HTTP statuses. HTTP-level errors, such as an unknown path, use
// CODE_INVALID with a more specific status.
var statuses = map[coorddv1.Code]int{
	coorddv1.Code_CODE_HELD:              http.StatusConflict,
	coorddv1.Code_CODE_NOT_HELD:          http.StatusNotFound,
	coorddv1.Code_CODE_NOT_LEADER:        http.StatusServiceUnavailable,
	coorddv1.Code_CODE_NO_QUORUM:         http.StatusServiceUnavailable,
	coorddv1.Code_CODE_UNAVAILABLE:       http.StatusServiceUnavailable,
	coorddv1.Code_CODE_UNKNOWN_OUTCOME:   http.StatusGatewayTimeout,
	coorddv1.Code_CODE_WRONG_CLUSTER:     http.StatusConflict,
	coorddv1.Code_CODE_INVALID:           http.StatusBadRequest,
	coorddv1.Code_CODE_EXHAUSTED:         http.StatusTooManyRequests,
	coorddv1.Code_CODE_CLOSED:            http.StatusServiceUnavailable,
	coorddv1.Code_CODE_LOST:              http.StatusGone,
	coorddv1.Code_CODE_EXPIRED:           http.StatusGone,
	coorddv1.Code_CODE_RELEASED:          http.StatusGone,
	coorddv1.Code_CODE_MISSED:            http.StatusGone,
	coorddv1.Code_CODE_GRACE:             http.StatusServiceUnavailable,
	coorddv1.Code_CODE_PAUSED:            http.StatusConflict,
	coorddv1.Code_CODE_STALE:             http.StatusConflict,
	coorddv1.Code_CODE_UNCONFIRMED:       http.StatusGatewayTimeout,
	coorddv1.Code_CODE_INCOMPLETE:        http.StatusServiceUnavailable,
	coorddv1.Code_CODE_BEHIND:            http.StatusServiceUnavailable,
	coorddv1.Code_CODE_UNAUTHENTICATED:   http.StatusUnauthorized,
	coorddv1.Code_CODE_PERMISSION_DENIED: http.StatusForbidden,
	coorddv1.Code_CODE_INTERNAL:          http.StatusInternalServerError,
}

// errorBody returns the JSON body of an error response.
func errorBody(s *coorddv1.Status) []byte {
	var body struct {
		Error struct {
			Code     string          `json:"code"`
			Message  string          `json:"message"`
			Details  json.RawMessage `json:"details"`
			Cause    string          `json:"cause,omitempty"`
			NextStep string          `json:"next_step,omitempty"`
		} `json:"error"`
	}

	body.Error.Code = strings.TrimPrefix(s.Code.String(), "CODE_")
	body.Error.Message = s.Reason
	body.Error.Cause = s.Cause
	body.Error.NextStep = s.NextStep
	body.Error.Details = json.RawMessage("{}")
	if d := wire.Details(s); d != nil {
		if b, err := marshal(d); err == nil {
			body.Error.Details = b
		}
	}

	var out bytes.Buffer
	e := json.NewEncoder(&out)
	e.SetEscapeHTML(false)
	if err := e.Encode(body); err != nil {
		panic(fmt.Sprintf("gateway: cannot encode error: %v", err)) // unreachable
	}
	return bytes.TrimSpace(out.Bytes())
}

// reject responds with err and an explicit HTTP status.
func reject(w http.ResponseWriter, status int, err error) {
	writeJSON(w, status, errorBody(wire.ToStatus(err)))
}

// handleError responds with an error from a call or from grpc-gateway itself.
func handleError(
	ctx context.Context, _ *runtime.ServeMux, _ runtime.Marshaler, w http.ResponseWriter, r *http.Request, err error,
) {
	st := status.Convert(canceledError(ctx, r.Method, err))
	s := toStatus(st)
	if st.Code() == codes.InvalidArgument && len(st.Details()) == 0 { // a parse error from grpc-gateway
		s = parseErrorStatus(r.Method, st.Message())
	}
	retryAfter(ctx, w.Header(), s)
	writeStatus(w, s)
}

func writeStatus(w http.ResponseWriter, s *coorddv1.Status) {
	code, ok := statuses[s.Code]
	if !ok {
		code = http.StatusInternalServerError
	}
	switch code {
	case http.StatusUnauthorized:
		w.Header().Set("WWW-Authenticate", `Bearer realm="coordd"`)
	case http.StatusTooManyRequests:
		w.Header().Set("Retry-After", "1") // only a minimum: other clients decide when there is room again
	}
	writeJSON(w, code, errorBody(s))
}

// retryAfter sets Retry-After for an acquire rejected during a grace period. Renewals and reclaims
// do not get it, because they must not wait for the period to end.
func retryAfter(ctx context.Context, h http.Header, s *coorddv1.Status) {
	method, _ := runtime.RPCMethod(ctx)
	if g := s.GetGrace(); g != nil && method == coorddv1.Coordd_Acquire_FullMethodName {
		h.Set("Retry-After", strconv.FormatUint((uint64(g.GraceRemainingMs)+999)/1000, 10))
	}
}

// handleStreamError returns the error that becomes a stream's last line.
func handleStreamError(ctx context.Context, err error) *status.Status {
	return status.Convert(canceledError(ctx, http.MethodGet, err))
}

// canceledError replaces the error of a call that was canceled by Close, or because its caller's
// credentials ended. A write's outcome is unknown.
func canceledError(ctx context.Context, method string, err error) error {
	cause := context.Cause(ctx)
	if status.Code(err) != codes.Canceled || !errors.Is(cause, leases.ErrUnavailable) &&
		!errors.Is(cause, leases.ErrUnauthenticated) {
		return err
	}
	if method == http.MethodGet {
		return wire.ToGRPC(cause)
	}
	return wire.ToGRPC(fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, cause))
}

// toStatus returns the coordd status in st, or derives one from the gRPC code.
func toStatus(st *status.Status) *coorddv1.Status {
	for _, d := range st.Details() {
		if s, ok := d.(*coorddv1.Status); ok && s.Code != coorddv1.Code_CODE_UNSPECIFIED {
			return s
		}
	}
	return wire.ToStatus(wire.FromGRPC(st.Err()))
}

// parseErrorStatus returns the status for a body or query that cannot be parsed.
func parseErrorStatus(method, reason string) *coorddv1.Status {
	where := "body"
	if method == http.MethodGet {
		where = "query"
	}
	s := wire.ToStatus(fmt.Errorf("%w %s: %s", leases.ErrInvalid, where, reason))
	s.Details = &coorddv1.Status_Invalid{Invalid: &coorddv1.Invalid{Field: where}}
	return s
}
