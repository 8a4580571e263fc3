package transport_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func TestCheckReturnsTheLeadersResult(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	const token = tokens.Token(1<<32 + 7)
	var result leases.CheckResult
	leader := serve(t,
		&backend{check: func(_ context.Context, name string, n tokens.Token) (leases.CheckResult, error) {
			if name != result.Name || n != token {
				t.Errorf("the backend got a request for token %v of %q", n, name)
			}
			return result, nil
		}})
	redirect := &leases.NotLeaderError{Node: "n2", Leader: leader.addr}
	c := dial(t, transport.DialConfig{Addrs: []string{serve(t,
		&backend{check: func(context.Context, string, tokens.Token) (leases.CheckResult, error) {
			return leases.CheckResult{}, redirect
		}}).addr}})
	for _, result = range []leases.CheckResult{
		{TokenState: leases.TokenHeld, Newest: token},
		{TokenState: leases.TokenHeld, Newest: token, Broken: true},
		{TokenState: leases.TokenSuperseded, Newest: tokens.Max, Reason: leases.ReasonTransferred},
		{TokenState: leases.TokenSuperseded, Newest: token + 1},
		{TokenState: leases.TokenEnded, Newest: token, Reason: leases.ReasonExpired},
		{TokenState: leases.TokenEnded},
		{TokenState: leases.TokenNeverIssued, Newest: token - 1},
		{TokenState: leases.TokenNeverIssued},
	} {
		result.Name, result.Token = "jobs/ü", token
		if got, err := c.Check(ctx, result.Name, token); err != nil || got != result {
			t.Errorf("got %+v, %v, want %+v", got, err, result)
		}
	}
}

// fixedCheckServer returns a fixed response to Check.
type fixedCheckServer struct {
	coorddv1.UnimplementedCoorddServer
	response *coorddv1.CheckResponse // nil: unimplemented
}

func (n *fixedCheckServer) Check(ctx context.Context, r *coorddv1.CheckRequest) (*coorddv1.CheckResponse, error) {
	if n.response == nil {
		return n.UnimplementedCoorddServer.Check(ctx, r)
	}
	return n.response, nil
}

func TestMalformedCheckResponsesAreRejected(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	n := &fixedCheckServer{}
	l, err := transport.TCP().Listen(ctx, "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	coorddv1.RegisterCoorddServer(server, n)
	served := make(chan error, 1)
	go func() { served <- server.Serve(l) }()
	t.Cleanup(func() { server.Stop(); <-served })
	c := dial(t, transport.DialConfig{Addrs: []string{l.Addr().String()}})
	for _, tt := range []struct {
		response *coorddv1.CheckResponse
		wantText string
	}{
		{nil, "another release"},
		{&coorddv1.CheckResponse{}, "malformed response"},
		{&coorddv1.CheckResponse{TokenState: 5}, "malformed response"},
		{&coorddv1.CheckResponse{TokenState: -1}, "malformed response"},
		{&coorddv1.CheckResponse{TokenState: coorddv1.TokenState_TOKEN_STATE_HELD}, "malformed response"},
		{
			&coorddv1.CheckResponse{TokenState: coorddv1.TokenState_TOKEN_STATE_HELD, NewestToken: 6},
			"malformed response",
		},
		{&coorddv1.CheckResponse{TokenState: coorddv1.TokenState_TOKEN_STATE_SUPERSEDED}, "malformed response"},
		{
			&coorddv1.CheckResponse{TokenState: coorddv1.TokenState_TOKEN_STATE_SUPERSEDED, NewestToken: 5},
			"malformed response",
		},
		{
			&coorddv1.CheckResponse{
				TokenState: coorddv1.TokenState_TOKEN_STATE_SUPERSEDED, NewestToken: uint64(tokens.Max) + 1,
			}, "malformed response",
		},
		{
			&coorddv1.CheckResponse{TokenState: coorddv1.TokenState_TOKEN_STATE_ENDED, NewestToken: 6},
			"malformed response",
		},
		{
			&coorddv1.CheckResponse{TokenState: coorddv1.TokenState_TOKEN_STATE_NEVER_ISSUED, NewestToken: 6},
			"malformed response",
		},
	} {
		n.response = tt.response
		if _, err := c.Check(ctx, "a", 5); !errors.Is(err, leases.ErrUnavailable) ||
			!strings.Contains(err.Error(), tt.wantText) {
			t.Errorf("%v: got %v, want unavailable, and %q", tt.response, err, tt.wantText)
		}
	}
	for _, h := range []leases.Ref{
		{Name: "@a/", Token: 1}, {Token: 1}, {Name: "a"}, {Name: "a", Token: tokens.Max + 1},
	} {
		if _, err := c.Check(ctx, h.Name, h.Token); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("%+v: got %v, want %v", h, err, leases.ErrInvalid)
		}
	}
}
