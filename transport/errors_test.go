package transport_test

import (
	"context"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/state/topicsync"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens/guard"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock/checkpoints"
	memberpeers "github.com/coordd/coordd/vclock/peers"
)

// sentinels lists the errors that have a status code. TestEverySentinelIsListed keeps it complete.
var sentinels = map[string]error{
	"ErrHeld": leases.ErrHeld, "ErrNotHeld": leases.ErrNotHeld, "ErrLost": leases.ErrLost,
	"ErrExpired":  leases.ErrExpired,
	"ErrReleased": leases.ErrReleased, "ErrNotLeader": leases.ErrNotLeader, "ErrNoQuorum": leases.ErrNoQuorum,
	"ErrUnavailable": leases.ErrUnavailable, "ErrUnknownOutcome": leases.ErrUnknownOutcome,
	"ErrWrongCluster": leases.ErrWrongCluster,
	"ErrInvalid":      leases.ErrInvalid, "ErrExhausted": leases.ErrExhausted, "ErrClosed": leases.ErrClosed,
	"ErrMissed": leases.ErrMissed, "ErrGrace": leases.ErrGrace, "ErrUnauthenticated": leases.ErrUnauthenticated,
	"ErrDenied": leases.ErrDenied,
	"ErrPaused": runs.ErrPaused, "ErrStale": checkpoints.ErrStale,
	"ErrIncomplete": checkpoints.ErrIncomplete, "ErrUnconfirmed": memberpeers.ErrUnconfirmed,
	"ErrBehind": memberpeers.ErrBehind,
}

// local lists the sentinels that are never sent as errors.
var local = map[string]error{
	"ErrUnreadable": format.ErrUnreadable, "ErrCorrupt": format.ErrCorrupt,
	"ErrStateLost": checkpoints.ErrStateLost, // a field of the response
	"ErrMalformed": topicsync.ErrMalformed,   // only between members
}

// unavailable lists the sentinels that are sent as leases.ErrUnavailable.
var unavailable = map[string]error{"ErrNotMember": memberpeers.ErrNotMember}

func TestEverySentinelIsListed(t *testing.T) {
	var declared []string
	for _, file := range slices.Concat(parse(t, "../leases"), parse(t, "../vclock/checkpoints"),
		parse(t, "../vclock/topics"), parse(t, "../vclock/peers")) {
		for _, decl := range file.Decls {
			vars, ok := decl.(*ast.GenDecl)
			if !ok || vars.Tok != token.VAR {
				continue
			}
			for _, spec := range vars.Specs {
				for _, name := range spec.(*ast.ValueSpec).Names {
					if strings.HasPrefix(name.Name, "Err") {
						declared = append(declared, name.Name)
					}
				}
			}
		}
	}
	if len(declared) < 18 {
		t.Errorf("found the sentinels %v, want at least 18 of them", declared)
	}
	for _, name := range declared {
		if sentinels[name] == nil && local[name] == nil && unavailable[name] == nil {
			t.Errorf("%s is not listed: add it to errorMappings and to this test", name)
		}
	}
	for name, err := range unavailable {
		for how, got := range roundTrip(t, err) {
			if !errors.Is(got, leases.ErrUnavailable) || got.Error() != err.Error() {
				t.Errorf("%s is %v (%s) on the other side, want leases.ErrUnavailable with its text", name, got, how)
			}
		}
	}
}

func parse(t *testing.T, dir string) (files []*ast.File) {
	t.Helper()
	paths, err := filepath.Glob(filepath.Join(dir, "*.go"))
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range paths {
		if strings.HasSuffix(path, "_test.go") {
			continue
		}
		f, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, f)
	}
	return files
}

// roundTrip returns err after encoding and decoding it in each supported way.
func roundTrip(t *testing.T, err error) map[string]error {
	t.Helper()
	b, failed := proto.Marshal(wire.ToStatus(err))
	if failed != nil {
		t.Fatalf("the status of %q cannot be encoded: %v", err, failed)
	}
	s := new(coorddv1.Status)
	if failed := proto.Unmarshal(b, s); failed != nil {
		t.Fatal(failed)
	}
	st := status.Convert(wire.ToGRPC(err))
	return map[string]error{
		"status":         wire.FromStatus(s),
		"gRPC":           wire.FromGRPC(st.Err()),
		"gRPC, wrapped":  wire.FromGRPC(fmt.Errorf("called n1: %w", st.Err())),
		"back and forth": wire.FromStatus(wire.ToStatus(wire.FromStatus(s))),
	}
}

func TestSentinelsCrossTheWire(t *testing.T) {
	for name, sentinel := range sentinels {
		for how, err := range map[string]error{
			"bare":    sentinel,
			"wrapped": fmt.Errorf("lease %q: %w", "a", sentinel),
			"joined":  errors.Join(sentinel, context.DeadlineExceeded),
		} {
			if code := status.Code(wire.ToGRPC(err)); code == codes.OK || code == codes.Unknown ||
				code == codes.Internal {
				t.Errorf("%s of %s: gRPC code %v, want a specific code", how, name, code)
			}
			for way, got := range roundTrip(t, err) {
				if !errors.Is(got, sentinel) {
					t.Errorf("%s of %s as %s: got %q, which does not match the sentinel", how, name, way, got)
				}
				if got.Error() != err.Error() {
					t.Errorf("%s of %s as %s: got the text %q, want %q", how, name, way, got, err)
				}
				for other, s := range sentinels {
					if other != name && errors.Is(got, s) && !errors.Is(sentinels[name], s) {
						t.Errorf("%s of %s as %s: got %q, which is %s too", how, name, way, got, other)
					}
				}
			}
		}
	}
}

func TestTypedErrorsCrossTheWire(t *testing.T) {
	for _, err := range []error{
		&leases.HeldError{
			Name: "a", Holder: leases.Owner{Label: "billing", Site: "aws", Host: "h7", PID: 12},
			Since: time.UnixMilli(1_700_000_000_123), MaxRemaining: 1500 * time.Millisecond, Waiters: 3,
		},
		&leases.HeldError{Name: "a"},
		&leases.NotHeldError{Name: "ü", Token: 1<<32 + 5, Reason: leases.ReasonExpired, Next: 1<<32 + 7},
		&leases.NotHeldError{Name: "a", Reason: leases.ReasonTransferred},
		&leases.NotLeaderError{Node: "n1", Leader: "10.0.0.2:7420"},
		&leases.NotLeaderError{Node: "n1"},
		&leases.UnavailableError{Reason: "the node is starting"},
		&leases.WrongClusterError{Want: leases.NewID(), Got: leases.NewID()},
		&leases.WrongClusterError{Want: leases.NewID()},
		&leases.InvalidError{Field: "ttl", Value: "2h", Want: "from 1s to 5m0s"},
		&leases.ExhaustedError{Resource: "waiters for one name", Limit: 1000, Flag: "--max-waiters-per-name"},
		&leases.MissedError{
			From: leases.Position{Epoch: 1, Revision: 5}, Oldest: leases.Position{Epoch: 2, Revision: 70},
			Newest: leases.Position{Epoch: 3, Revision: 1 << 60},
		},
		&leases.GraceError{Epoch: 2, Remaining: 303 * time.Second},
		&leases.GraceError{},
		&checkpoints.StaleError{Lease: "ü", Token: 1<<32 + 5, Known: 1<<32 + 7},
		&checkpoints.StaleError{Lease: "a", Token: 5},
		&checkpoints.IncompleteError{Missing: []string{"n2", "n3"}},
		&checkpoints.IncompleteError{},
		&memberpeers.UnconfirmedError{
			Receipt: memberpeers.Receipt{
				Dot: dot(1, 5), Context: gappedContext, Confirmed: memberpeers.Local, Missing: []string{"n2"},
			},
		},
		// a write without a version
		&memberpeers.UnconfirmedError{Receipt: memberpeers.Receipt{Confirmed: memberpeers.TwoSites}},
		&memberpeers.BehindError{Missing: []string{"n2", "n3"}},
		&memberpeers.BehindError{},
		&wire.InternalError{Reason: "unexpected failure"},
	} {
		for way, got := range roundTrip(t, err) {
			if !reflect.DeepEqual(got, err) {
				t.Errorf("%T as %s: got %#v, want %#v", err, way, got, err)
			}
		}
		wrapped := fmt.Errorf("renewing: %w", err)
		for way, got := range roundTrip(t, wrapped) {
			typed := reflect.New(reflect.TypeOf(err))
			if !errors.As(got, typed.Interface()) {
				t.Errorf("%T, wrapped, as %s: got %#v, which has none in its tree", err, way, got)
			}
			if _, internal := err.(*wire.InternalError); !internal && got.Error() != wrapped.Error() {
				t.Errorf("%T, wrapped, as %s: got the text %q, want %q", err, way, got, wrapped)
			}
		}
	}
}

func TestEveryEndReasonRoundTrips(t *testing.T) {
	for reason := leases.ReasonUnknown; reason <= leases.ReasonTransferred; reason++ {
		got := wire.FromStatus(wire.ToStatus(&leases.NotHeldError{Name: "a", Reason: reason}))
		var e *leases.NotHeldError
		if !errors.As(got, &e) || e.Reason != reason {
			t.Errorf("got %v, want reason %v", got, reason)
		}
	}
	if name := (leases.ReasonTransferred + 1).String(); name != "unknown" {
		t.Errorf("end reason %q has no wire value", name)
	}
}

func TestUnmappedErrorsKeepTheirText(t *testing.T) {
	for way, got := range roundTrip(t, errors.New("boom")) {
		if !errors.Is(got, leases.ErrUnknownOutcome) || got.Error() != "internal error: boom" {
			t.Errorf("as %s: got %q, want an unknown outcome containing boom", way, got)
		}
	}
	if s := wire.ToStatus(errors.New("boom")); s.Code != coorddv1.Code_CODE_INTERNAL {
		t.Errorf("got code %v, want CODE_INTERNAL", s.Code)
	}
	got := wire.FromStatus(&coorddv1.Status{Code: 4711, Reason: "from a later release"})
	if !errors.Is(got, leases.ErrUnknownOutcome) || !strings.Contains(got.Error(), "4711") ||
		!strings.Contains(got.Error(), "from a later release") {
		t.Errorf("unknown code: got %q, want an unknown outcome with code and reason", got)
	}
}

func TestNilErrorRoundTrips(t *testing.T) {
	if s := wire.ToStatus(nil); s != nil {
		t.Errorf("ToStatus(nil): got %v, want nil", s)
	}
	for _, err := range []error{
		wire.FromStatus(nil), wire.FromStatus(&coorddv1.Status{}), wire.ToGRPC(nil), wire.FromGRPC(nil),
	} {
		if err != nil {
			t.Errorf("got %v, want nil", err)
		}
	}
}

func TestContextErrorsAreUnknownOutcomes(t *testing.T) {
	for _, err := range []error{
		context.Canceled, context.DeadlineExceeded, fmt.Errorf("reading: %w", context.DeadlineExceeded),
	} {
		for way, got := range roundTrip(t, err) {
			if !errors.Is(got, leases.ErrUnknownOutcome) || got.Error() == err.Error() ||
				!strings.Contains(got.Error(), "response") {
				t.Errorf("%v as %s: got %q, want an unknown outcome that mentions the missing response", err, way, got)
			}
			if bare := errors.Unwrap(err) == nil; bare && strings.Contains(got.Error(), err.Error()) {
				t.Errorf("%v as %s: got %q, want no raw context error", err, way, got)
			}
		}
	}
	for _, err := range []error{
		context.Canceled, status.FromContextError(context.DeadlineExceeded).Err(),
		status.Error(codes.Unavailable, "EOF"),
	} {
		if got := wire.FromGRPC(err); !errors.Is(got, leases.ErrUnknownOutcome) ||
			strings.Contains(got.Error(), "context ") {
			t.Errorf("%v: got %q, want an unknown outcome without the raw context error", err, got)
		}
	}
}

func TestGRPCsOwnErrorsKeepTheirText(t *testing.T) {
	for code, want := range map[codes.Code]error{
		codes.ResourceExhausted: leases.ErrExhausted, codes.InvalidArgument: leases.ErrInvalid,
		codes.Unimplemented: leases.ErrUnavailable,
		codes.Internal:      leases.ErrUnknownOutcome, codes.PermissionDenied: leases.ErrUnknownOutcome,
	} {
		got := wire.FromGRPC(status.Error(code, "such and such"))
		if !errors.Is(got, want) || !strings.Contains(got.Error(), "such and such") {
			t.Errorf("%v: got %q, want %v with the text", code, got, want)
		}
	}
	mine := status.Error(codes.NotFound, "no such method")
	if got := wire.ToGRPC(mine); status.Code(got) != codes.NotFound {
		t.Errorf("ToGRPC of a gRPC status: got %v, want it unchanged", got)
	}
}

func TestStatusesAreValidUTF8AndBounded(t *testing.T) {
	bad := strings.Repeat("\xff", 100) + strings.Repeat("ü", 5000)
	for _, err := range []error{
		errors.New(bad),
		fmt.Errorf("%s: %w", bad, leases.ErrNoQuorum),
		&leases.InvalidError{Field: bad, Value: bad, Want: bad},
		&leases.HeldError{
			Name: bad, Holder: leases.Owner{Label: bad, Site: bad, Host: bad}, MaxRemaining: leases.Forever,
			Waiters: -1,
		},
		&leases.NotHeldError{Name: bad},
		&leases.NotLeaderError{Node: bad, Leader: bad},
		&leases.ExhaustedError{Resource: bad, Flag: bad},
		&checkpoints.StaleError{Lease: bad},
		&checkpoints.IncompleteError{Missing: slices.Repeat([]string{bad}, 100)},
		&memberpeers.BehindError{Missing: slices.Repeat([]string{bad}, 100)},
		&memberpeers.UnconfirmedError{
			Receipt: memberpeers.Receipt{
				Dot: dot(1, 5), Context: wide(1000), Missing: slices.Repeat([]string{bad}, 100),
			},
		},
	} {
		b, failed := proto.Marshal(wire.ToStatus(err))
		if failed != nil {
			t.Errorf("%T: %v", err, failed)
		}
		if len(b) > 4500 {
			t.Errorf("%T: got a status of %d bytes, want at most 4500", err, len(b))
		}
		if got := wire.FromStatus(wire.ToStatus(err)); !utf8.ValidString(got.Error()) {
			t.Errorf("%T: got a text that is not UTF-8", err)
		}
	}
}

// Rounding down would make clients retry before the grace period ends.
func TestGraceRemainingIsRoundedUp(t *testing.T) {
	for _, want := range []struct{ from, to time.Duration }{
		{time.Second + time.Nanosecond, time.Second + time.Millisecond},
		{time.Nanosecond, time.Millisecond},
		{time.Second, time.Second},
		{-time.Second, 0},
		{leases.Forever, (1<<32 - 1) * time.Millisecond},
	} {
		got := wire.FromStatus(wire.ToStatus(&leases.GraceError{Epoch: 2, Remaining: want.from}))
		var grace *leases.GraceError
		if !errors.As(got, &grace) || grace.Remaining != want.to || grace.Epoch != 2 {
			t.Errorf("%v: got %+v, want %v", want.from, grace, want.to)
		}
	}
}

func TestMaxRemainingIsRoundedUp(t *testing.T) {
	got := wire.FromStatus(wire.ToStatus(&leases.HeldError{Name: "a", MaxRemaining: time.Second + time.Nanosecond}))
	var held *leases.HeldError
	if !errors.As(got, &held) || held.MaxRemaining < time.Second+time.Nanosecond {
		t.Errorf("got %v, want at least 1s and 1ns", held)
	}
}

func TestCauseAndNextStepSurviveForwarding(t *testing.T) {
	for _, match := range []error{
		leases.CausePolicyChanged, leases.CauseNoIssuerKeys, leases.ErrUnavailable, leases.ErrDenied,
	} {
		sent := errs.Errorf(match, "lease %q failed; try again", "a; b")
		for how, got := range roundTrip(t, wire.FromGRPC(wire.ToGRPC(sent))) {
			if cause, next := errs.Split(got); !errors.Is(got, match) || cause != `lease "a; b" failed` ||
				next != "try again" {
				t.Errorf("%v (%s): got %q and %q in %#v", match, how, cause, next, got)
			}
		}
	}
	long := wire.FromStatus(wire.ToStatus(errs.Errorf(leases.ErrUnavailable, "%9000s; try again", "x")))
	if _, next := errs.Split(long); next != "try again" {
		t.Errorf("got the step %q after a long cause", next)
	}
}

// A follower relays its failed search for the leader.
func TestRelayedSearchErrorKeepsItsType(t *testing.T) {
	sent := errs.Errorf(&leases.UnavailableError{Reason: "timed out"}, "no serving node at n1:7420 (timed out)")
	got := wire.FromStatus(wire.ToStatus(sent))
	if _, ok := errors.AsType[*leases.UnavailableError](got); !ok || got.Error() != sent.Error() {
		t.Errorf("got %#v, want an UnavailableError with the text %q", got, sent)
	}
}

func TestErrLostCoversEveryLoss(t *testing.T) {
	for _, err := range []error{
		leases.ErrLost, leases.ErrExpired, leases.ErrNotHeld, &leases.NotHeldError{Name: "job"},
		checkpoints.ErrStale, &checkpoints.StaleError{Lease: "job"}, guard.ErrStale, &guard.StaleError{Scope: "job"},
	} {
		all := roundTrip(t, err)
		all["local"] = err
		for how, got := range all {
			if !errors.Is(got, leases.ErrLost) {
				t.Errorf("%v (%s) does not match ErrLost", err, how)
			}
		}
	}
}
