package gateway_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"reflect"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/gateway"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// failing returns a cluster whose calls all return err().
func failing(err func() error) *cluster {
	return &cluster{
		acquire:  failCall[coorddv1.AcquireRequest, coorddv1.AcquireResponse](err),
		withdraw: failCall[coorddv1.WithdrawRequest, coorddv1.WithdrawResponse](err),
		renew:    failCall[coorddv1.RenewRequest, coorddv1.RenewResponse](err),
		reclaim:  failCall[coorddv1.ReclaimRequest, coorddv1.ReclaimResponse](err),
		release:  failCall[coorddv1.ReleaseRequest, coorddv1.ReleaseResponse](err),
		transfer: failCall[coorddv1.TransferRequest, coorddv1.TransferResponse](err),
		get:      failCall[coorddv1.GetRequest, coorddv1.GetResponse](err),
		list:     failCall[coorddv1.ListRequest, coorddv1.ListResponse](err),
		queue:    failCall[coorddv1.QueueRequest, coorddv1.QueueResponse](err),
		check:    failCall[coorddv1.CheckRequest, coorddv1.CheckResponse](err),
		status:   failCall[coorddv1.StatusRequest, coorddv1.StatusResponse](err),
		watch:    func(*coorddv1.WatchRequest, watchStream) error { return err() },

		putCheckpoint:     failCall[coorddv1.PutCheckpointRequest, coorddv1.PutCheckpointResponse](err),
		getCheckpoint:     failCall[coorddv1.GetCheckpointRequest, coorddv1.GetCheckpointResponse](err),
		listCheckpoints:   failCall[coorddv1.ListCheckpointsRequest, coorddv1.ListCheckpointsResponse](err),
		resolveCheckpoint: failCall[coorddv1.ResolveCheckpointRequest, coorddv1.ResolveCheckpointResponse](err),
		watchCheckpoints:  func(*coorddv1.WatchCheckpointsRequest, checkpointStream) error { return err() },
		publish:           failCall[coorddv1.PublishRequest, coorddv1.PublishResponse](err),
		subscribe:         func(*coorddv1.SubscribeRequest, messageStream) error { return err() },
		listTopics:        failCall[coorddv1.ListTopicsRequest, coorddv1.ListTopicsResponse](err),
	}
}

func failCall[Q, R any](err func() error) func(context.Context, *Q) (*R, error) {
	return func(context.Context, *Q) (*R, error) { return nil, err() }
}

// everyCall lists the method and path of each call. EVENTS is a GET for server-sent events.
var everyCall = []string{
	"POST /v1/acquire", "POST /v1/withdraw", "POST /v1/renew", "POST /v1/reclaim", "POST /v1/release",
	"POST /v1/transfer",
	"GET /v1/lease?name=a", "GET /v1/leases", "GET /v1/queue?name=a", "GET /v1/check?name=a&token=1", "GET /v1/watch",
	"GET /v1/status",
	"POST /v1/checkpoint/put", "GET /v1/checkpoint?lease=a&key=b", "GET /v1/checkpoints", "GET /v1/checkpoints/watch",
	"POST /v1/checkpoint/resolve",
	"POST /v1/publish", "GET /v1/subscribe?topic=a", "GET /v1/topics",
	"EVENTS /v1/subscribe?topic=a",
}

// send makes one of everyCall.
func (s *testServer) send(t testing.TB, call string) (*http.Response, string) {
	t.Helper()
	method, path, _ := strings.Cut(call, " ")
	body := ""
	if method == http.MethodPost {
		body = "{}"
	}
	if method == "EVENTS" {
		r := s.request(t, http.MethodGet, path, "")
		r.Header.Set("Accept", "text/event-stream")
		return s.do(t, r)
	}
	return s.do(t, s.request(t, method, path, body))
}

// sendJSON is like send, and checks that the response is JSON.
func (s *testServer) sendJSON(t testing.TB, call string) (int, string) {
	t.Helper()
	resp, reply := s.send(t, call)
	if kind := resp.Header.Get("Content-Type"); kind != "application/json" {
		t.Errorf("%s: got the Content-Type %q, want application/json", call, kind)
	}
	return resp.StatusCode, reply
}

func TestEveryCodeHasAStatus(t *testing.T) {
	for number, name := range coorddv1.Code_name {
		code := coorddv1.Code(number)
		want, ok := gateway.Statuses[code]
		if code == coorddv1.Code_CODE_UNSPECIFIED {
			if ok {
				t.Errorf("%s: got a status for the success code", name)
			}
			continue
		}
		if !ok {
			t.Errorf("%s has no HTTP status", name)
			continue
		}
		st, err := status.New(codes.Unknown, "of gRPC").WithDetails(
			&coorddv1.Status{Code: code, Reason: "why <it> is\nso"},
		)
		if err != nil {
			t.Fatal(err)
		}
		s := serve(t, failing(st.Err))
		for _, call := range everyCall {
			got, body := s.sendJSON(t, call)
			f := parseError(t, body)
			if got != want || "CODE_"+f.Code != name || f.Message != "why <it> is\nso" || len(f.Details) != 0 {
				t.Errorf("%s, %s: got %d %+v, want %d", name, call, got, f, want)
			}
		}
		s.stop()
	}
}

func TestReferenceListsEveryCode(t *testing.T) {
	doc, err := os.ReadFile("../../../docs/reference/http.md")
	if err != nil {
		t.Fatal(err)
	}
	rows := regexp.MustCompile("(?m)^\\| `([A-Z_]+)` \\| (\\d+) \\|").FindAllStringSubmatch(string(doc), -1)
	if len(rows) != len(gateway.Statuses) {
		t.Errorf("got %d rows, want %d", len(rows), len(gateway.Statuses))
	}
	for _, row := range rows {
		code, ok := coorddv1.Code_value["CODE_"+row[1]]
		if got, _ := strconv.Atoi(row[2]); !ok || got != gateway.Statuses[coorddv1.Code(code)] {
			t.Errorf("%s: documented as %s, want %d", row[1], row[2], gateway.Statuses[coorddv1.Code(code)])
		}
	}
}

func TestErrorsHaveDetails(t *testing.T) {
	owner := leases.Owner{Label: "billing", Host: "host7", PID: 12}
	for _, tt := range []struct {
		err     error
		status  int
		code    string
		details map[string]any
	}{
		{
			&leases.HeldError{
				Name: "a", Holder: owner, Since: time.UnixMilli(1767225600000),
				MaxRemaining: 1500 * time.Microsecond, Waiters: 2,
			},
			409, "HELD",
			map[string]any{
				"name": "a", "owner": map[string]any{"label": "billing", "site": "", "host": "host7", "pid": 12.0},
				"since_unix_ms": "1767225600000", "max_remaining_ms": 2.0, "waiters": 2.0,
			},
		},
		{
			&leases.NotHeldError{Name: "a", Token: tokens.Max, Reason: leases.ReasonBroken}, 404, "NOT_HELD",
			map[string]any{"name": "a", "token": "9007199254740991", "reason": "END_REASON_BROKEN", "next_token": "0"},
		},
		{
			&leases.NotLeaderError{Node: "n1", Leader: "10.0.0.1:7420"}, 503, "NOT_LEADER",
			map[string]any{"node": "n1", "leader": "10.0.0.1:7420", "domain": ""},
		},
		{
			&leases.NotLeaderError{Node: "n1", Leader: "10.0.0.1:7420", Domain: "@a"}, 503, "NOT_LEADER",
			map[string]any{"node": "n1", "leader": "10.0.0.1:7420", "domain": "@a"},
		},
		{
			&leases.InvalidError{Field: "ttl_ms", Value: "1", Want: "more"}, 400, "INVALID",
			map[string]any{"field": "ttl_ms", "value": "1", "expected": "more"},
		},
		{
			&leases.ExhaustedError{Resource: "waiters", Limit: 7, Flag: "--max-waiters"}, 429, "EXHAUSTED",
			map[string]any{"resource": "waiters", "limit": "7", "flag": "--max-waiters"},
		},
		{
			&leases.MissedError{
				From: leases.Position{Epoch: 1, Revision: 2}, Oldest: leases.Position{Epoch: 1, Revision: 5},
				Newest: leases.Position{Epoch: 1, Revision: 9},
			},
			410, "MISSED",
			map[string]any{
				"from":   map[string]any{"epoch": 1.0, "revision": "2"},
				"oldest": map[string]any{"epoch": 1.0, "revision": "5"},
				"newest": map[string]any{"epoch": 1.0, "revision": "9"},
			},
		},
		{
			&leases.GraceError{Epoch: 2, Remaining: 4001 * time.Millisecond}, 503, "GRACE",
			map[string]any{"epoch": 2.0, "grace_remaining_ms": 4001.0},
		},
		{
			&checkpoints.StaleError{Lease: "a", Token: 5, Known: 7}, 409, "STALE",
			map[string]any{"lease": "a", "token": "5", "known": "7"},
		},
		{
			&peers.UnconfirmedError{
				Receipt: peers.Receipt{
					Dot: vclock.Dot{Actor: vclock.Actor{1}, Counter: 2}, Confirmed: peers.Local,
					Missing: []string{"n2"},
				},
			}, 504, "UNCONFIRMED",
			map[string]any{
				"dot": "01" + strings.Repeat("0", 30) + ":2", "context": "", "confirmed": 1.0, "missing": []any{"n2"},
			},
		},
		{
			&checkpoints.IncompleteError{Missing: []string{"n2"}}, 503, "INCOMPLETE",
			map[string]any{"missing": []any{"n2"}},
		},
		{&peers.BehindError{}, 503, "BEHIND", map[string]any{"missing": []any{}}},
		{leases.ErrNoQuorum, 503, "NO_QUORUM", map[string]any{}},
		{
			fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, leases.ErrUnavailable), 504, "UNKNOWN_OUTCOME",
			map[string]any{},
		},
		{errors.New("a fault"), 500, "INTERNAL", map[string]any{}},
		{errs.Errorf(leases.CauseNoIssuerKeys, "no keys; see the log"), 503, "UNAVAILABLE", map[string]any{}},
		{fmt.Errorf("%w: no details", leases.ErrInvalid), 400, "INVALID", map[string]any{}},
	} {
		s := serve(t, failing(func() error { return tt.err }))
		for _, call := range everyCall {
			got, body := s.sendJSON(t, call)
			f := parseError(t, body)
			if got != tt.status || f.Code != tt.code || !reflect.DeepEqual(f.Details, tt.details) ||
				f.Message != tt.err.Error() {
				t.Errorf("%v, %s: got %d %+v, want %d %s %v", tt.err, call, got, f, tt.status, tt.code, tt.details)
			}
			cause, _ := errors.AsType[leases.Cause](tt.err)
			if _, next := errs.Split(tt.err); f.NextStep != next || f.Cause != string(cause) {
				t.Errorf("%v, %s: got %+v, want the cause %q and the step %q", tt.err, call, f, cause, next)
			}
		}
		s.stop()
	}
}

func TestRetryAfterIsSetAtALimit(t *testing.T) {
	s := serve(t, failing(func() error { return wire.ToGRPC(&leases.ExhaustedError{Resource: "waiters"}) }))
	for _, call := range everyCall {
		if resp, _ := s.send(t, call); resp.Header.Get("Retry-After") != "1" {
			t.Errorf("%s: got %d and the headers %v, want Retry-After", call, resp.StatusCode, resp.Header)
		}
	}
}

func TestRetryAfterIsSetOnlyForAcquiresInGracePeriod(t *testing.T) {
	for _, tt := range []struct {
		err  error
		want string // for an acquire
	}{
		{&leases.GraceError{Epoch: 2, Remaining: 4 * time.Second}, "4"},
		{&leases.GraceError{Epoch: 2, Remaining: 4*time.Second + 1}, "5"},
		{&leases.GraceError{Epoch: 2, Remaining: time.Millisecond}, "1"},
		{&leases.GraceError{Epoch: 2}, "0"},
		{leases.ErrGrace, ""}, // no duration
		{&leases.UnavailableError{Reason: "starting"}, ""},
	} {
		s := serve(t, failing(func() error { return wire.ToGRPC(tt.err) }))
		for _, call := range everyCall {
			want := ""
			if call == "POST /v1/acquire" {
				want = tt.want
			}
			resp, _ := s.send(t, call)
			if got := strings.Join(resp.Header.Values("Retry-After"),
				", "); resp.StatusCode != http.StatusServiceUnavailable || got != want {
				t.Errorf("%v, %s: got %d and Retry-After %q, want 503 and %q", tt.err, call, resp.StatusCode, got, want)
			}
		}
		s.stop()
	}
}

func TestGRPCErrorsUseTheSameFormat(t *testing.T) {
	for _, tt := range []struct {
		err    error
		status int
		code   string
	}{
		{status.Error(codes.Unavailable, "the connection is gone"), 504, "UNKNOWN_OUTCOME"},
		{status.Error(codes.Unimplemented, "no such call"), 503, "UNAVAILABLE"},
		{status.Error(codes.ResourceExhausted, "too long"), 429, "EXHAUSTED"},
		{status.Error(codes.Internal, "a fault"), 500, "INTERNAL"},
		{context.DeadlineExceeded, 504, "UNKNOWN_OUTCOME"},
		{context.Canceled, 504, "UNKNOWN_OUTCOME"},
	} {
		s := serve(t, failing(func() error { return tt.err }))
		for _, call := range everyCall {
			if got, body := s.sendJSON(t, call); got != tt.status || parseError(t, body).Code != tt.code {
				t.Errorf("%v, %s: got %d %s, want %d %s", tt.err, call, got, body, tt.status, tt.code)
			}
		}
		s.stop()
	}
}

func TestPanicsAreErrors(t *testing.T) {
	s := serve(t, failing(func() error { panic("ouch") }))
	for _, call := range everyCall {
		got, body := s.sendJSON(t, call)
		if f := parseError(t, body); got != http.StatusInternalServerError || f.Code != "INTERNAL" ||
			!strings.Contains(f.Message, "ouch") {
			t.Errorf("%s: got %d %+v, want 500 and the panic value", call, got, f)
		}
	}
	if n := strings.Count(s.log.String(), "ouch"); n < len(everyCall) {
		t.Errorf("got %d lines in the log, want one for each of %d calls: %s", n, len(everyCall), s.log)
	}
}
