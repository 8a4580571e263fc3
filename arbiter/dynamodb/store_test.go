package dynamodb

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/arbitertest"
	"github.com/coordd/coordd/internal/testing/ports"
)

func TestConformance(t *testing.T) {
	s := createLocal(t, nil)
	arbitertest.Run(t, func(*testing.T) arbiter.Store { return s })
	if h := s.Health(); !h.Reachable || h.RoundTrip <= 0 || h.Errors != 0 {
		t.Errorf("got health %+v", h)
	}
}

func TestRetriesRecoverLostResponses(t *testing.T) {
	n := &network{}
	s := createLocal(t, n)
	n.handle(func(l call) (*http.Response, error) {
		if l.n%3 == 0 {
			return n.dropResponse(l)
		}
		return n.next.RoundTrip(l.Request)
	})
	const key = "k"
	for v := range arbiter.Version(30) {
		w := write("x")
		if err := s.CompareAndSwap(t.Context(), key, v, w); err != nil {
			t.Fatal(err)
		}
		r, err := s.Load(t.Context(), key)
		if err != nil || r.Version != v+1 || r.Nonce != w.Nonce {
			t.Fatalf("got version %d, %v, want %d", r.Version, err, v+1)
		}
		if err := s.CompareAndSwap(t.Context(), key, v, write("y")); !errors.Is(err, arbiter.ErrConflict) {
			t.Fatalf("got %v, want a conflict", err)
		}
	}
	if got := n.count("PutItem"); got < 75 {
		t.Errorf("got only %d writes, so no response was lost", got)
	}
}

func TestOutcomeAfterLostTriesAndCompetingWrites(t *testing.T) {
	n := &network{}
	s := createLocal(t, n)
	pass := func(l call) (*http.Response, error) { return n.next.RoundTrip(l.Request) }
	before := func(l call) (*http.Response, error) { return l.drop() }
	for _, tt := range []struct {
		name    string
		tries   []func(call) (*http.Response, error)
		between int // competing writes after the first try
		want    error
		version arbiter.Version // final version of the register
		mine    bool            // whether the tested write produced that version
	}{
		{"the request is lost once", []func(call) (*http.Response, error){before, pass}, 0, nil, 2, true},
		{"the response is lost once", []func(call) (*http.Response, error){n.dropResponse, pass}, 0, nil, 2, true},
		{"the response is lost, then throttled", []func(call) (*http.Response, error){
			n.dropResponse, func(l call) (*http.Response, error) {
				return l.exception(400, "ThrottlingException")
			}, pass,
		}, 0, nil, 2, true},
		{
			"two responses are lost",
			[]func(call) (*http.Response, error){n.dropResponse, n.dropResponse, pass},
			0,
			nil, 2, true,
		},
		{
			"the request is lost, another wins",
			[]func(call) (*http.Response, error){before, pass},
			1,
			arbiter.ErrConflict, 2, false,
		},
		{
			"the request is lost, two others win",
			[]func(call) (*http.Response, error){before, pass},
			2,
			arbiter.ErrUnknown, 3, false,
		},
		{
			"the response is lost, another overwrites",
			[]func(call) (*http.Response, error){n.dropResponse, pass},
			1,
			arbiter.ErrUnknown, 3, false,
		},
		{"nothing is lost, two others win", []func(call) (*http.Response, error){
			func(l call) (*http.Response, error) { return l.exception(400, "ThrottlingException") }, pass,
		}, 2, arbiter.ErrConflict, 3, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			key := t.Name()
			n.handle(nil)
			if err := s.CompareAndSwap(t.Context(), key, 0, write("first")); err != nil {
				t.Fatal(err)
			}
			direct := openLocal(t, nil, s.table)
			n.handle(func(l call) (*http.Response, error) {
				resp, err := tt.tries[l.n-1](l)
				for range tt.between * (2 - min(l.n, 2)) {
					r, err := direct.Load(t.Context(), key)
					if err != nil {
						return nil, err
					}
					if err := direct.CompareAndSwap(t.Context(), key, r.Version, write("other")); err != nil {
						return nil, err
					}
				}
				return resp, err
			})
			mine := write("mine")
			err := s.CompareAndSwap(t.Context(), key, 1, mine)
			if !errors.Is(err, tt.want) {
				t.Errorf("got %v, want %v", err, tt.want)
			}
			r, loadErr := direct.Load(t.Context(), key)
			if loadErr != nil || r.Version != tt.version || (r.Nonce == mine.Nonce) != tt.mine {
				t.Errorf("got version %d, mine %v, %v, want %d, %v", r.Version, r.Nonce == mine.Nonce, loadErr,
					tt.version, tt.mine)
			}
			if u, ok := errors.AsType[*arbiter.UnknownError](err); ok && u.Found.Version != tt.version {
				t.Errorf("got an unknown outcome with version %d found, want %d", u.Found.Version, tt.version)
			}
			if got := n.count("PutItem"); got != len(tt.tries) {
				t.Errorf("got %d tries, want %d", got, len(tt.tries))
			}
		})
	}
}

func TestDialFailureIsUnreachable(t *testing.T) {
	s, err := open(t.Context(), Config{
		Table: "t", Region: "eu-central-1", Endpoint: "http://" + ports.Address(t), Timeout: 400 * time.Millisecond,
	}, nil, staticCredentials)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	err = s.CompareAndSwap(t.Context(), "k", 0, write("x"))
	if !errors.Is(err, arbiter.ErrUnreachable) || errors.Is(err, arbiter.ErrUnknown) {
		t.Errorf("got %v, want ErrUnreachable", err)
	}
	if !strings.Contains(err.Error(), "connection refused") {
		t.Errorf("got %v, want the dial error", err)
	}
}

func TestNoResponseIsUnknown(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body) // the server notices a disconnect only after reading the body
		<-r.Context().Done()
	}))
	defer server.Close()
	s, err := open(t.Context(), Config{
		Table: "t", Region: "eu-central-1", Endpoint: server.URL, Timeout: 400 * time.Millisecond,
	}, nil, staticCredentials)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	if err := s.CompareAndSwap(t.Context(), "k", 0, write("x")); !errors.Is(err, arbiter.ErrUnknown) {
		t.Errorf("got %v, want ErrUnknown", err)
	}
	if _, err := s.Load(t.Context(), "k"); !errors.Is(err, arbiter.ErrUnreachable) ||
		!strings.Contains(err.Error(), "call timed out after 400ms") {
		t.Errorf("got %v, want ErrUnreachable naming the timeout", err)
	}
}

func TestClosedConnectionIsUnknown(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		conn, _, err := w.(http.Hijacker).Hijack()
		if err == nil {
			conn.Close()
		}
	}))
	defer server.Close()
	s, err := open(t.Context(), Config{
		Table: "t", Region: "eu-central-1", Endpoint: server.URL, Timeout: 400 * time.Millisecond,
	}, nil, staticCredentials)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	if err := s.CompareAndSwap(t.Context(), "k", 0, write("x")); !errors.Is(err, arbiter.ErrUnknown) {
		t.Errorf("got %v, want ErrUnknown", err)
	}
}

func TestMalformedItemsAreReported(t *testing.T) {
	s := createLocal(t, nil)
	itemWith := func(without string, other types.AttributeValue) item {
		i := encode("", 1, write("{}"))
		delete(i, without)
		if other != nil {
			i[without] = other
		}
		return i
	}
	for _, tt := range []struct {
		name string
		item item
		want string
	}{
		{"only a key", item{}, "attribute Version is missing"},
		{"no version", itemWith(versionAttribute, nil), "attribute Version is missing, want a positive integer"},
		{"a string version", itemWith(versionAttribute, text("1")), `attribute Version is the string "1"`},
		{"version 0", itemWith(versionAttribute, number(0)), "attribute Version is the number 0"},
		{
			"a negative version", itemWith(versionAttribute, &types.AttributeValueMemberN{Value: "-1"}),
			"attribute Version is the number -1",
		},
		{
			"a fractional version", itemWith(versionAttribute, &types.AttributeValueMemberN{Value: "1.5"}),
			"attribute Version is the number 1.5",
		},
		{"no nonce", itemWith(nonceAttribute, nil), "attribute Nonce is missing"},
		{
			"a short nonce", itemWith(nonceAttribute, text("abc")),
			`attribute Nonce is the string "abc", want a string of 32`,
		},
		{
			"a non-hexadecimal nonce", itemWith(nonceAttribute, text(strings.Repeat("z", 32))),
			"attribute Nonce is the string",
		},
		{"no value", itemWith(valueAttribute, nil), "attribute Value is missing"},
		{
			"a binary value", itemWith(valueAttribute, &types.AttributeValueMemberB{Value: []byte("{}")}),
			"attribute Value is of type B",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			key := t.Name()
			tt.item[keyAttribute] = text(key)
			if _, err := s.client.PutItem(t.Context(),
				&sdk.PutItemInput{TableName: &s.table, Item: tt.item}); err != nil {
				t.Fatal(err)
			}
			_, err := s.Load(t.Context(), key)
			if !errors.Is(err, arbiter.ErrUnreachable) || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("load: got %v, want it to contain %q", err, tt.want)
			}
			err = s.CompareAndSwap(t.Context(), key, 0, write("x"))
			if !errors.Is(err, arbiter.ErrUnreachable) || errors.Is(err, arbiter.ErrUnknown) ||
				!strings.Contains(err.Error(), tt.want) {
				t.Errorf("compare and swap: got %v, want it to contain %q", err, tt.want)
			}
		})
	}
	if h := s.Health(); !h.Reachable {
		t.Errorf("got health %+v, want healthy because the store responded", h)
	}
}

func TestDeletedRegisterIsReportedAsRolledBack(t *testing.T) {
	s := createLocal(t, nil)
	for v := range arbiter.Version(3) {
		if err := s.CompareAndSwap(t.Context(), "k", v, write("x")); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := s.client.DeleteItem(t.Context(),
		&sdk.DeleteItemInput{TableName: aws.String(s.table), Key: keyOf("k")}); err != nil {
		t.Fatal(err)
	}
	err := s.CompareAndSwap(t.Context(), "k", 3, write("x"))
	if !errors.Is(err, arbiter.ErrRolledBack) || !strings.Contains(err.Error(), "rolled back to version 0 from 3") {
		t.Errorf("got %v, want ErrRolledBack", err)
	}
}

func TestCanceledWriteIsUnknownOnlyIfSent(t *testing.T) {
	started := make(chan struct{}, 1)
	n := &network{}
	s := openFake(t, n, Config{Timeout: time.Minute})
	for _, tt := range []struct {
		name string
		sent bool
		want error
	}{
		{"before a connection", false, arbiter.ErrUnreachable},
		{"with the request sent", true, arbiter.ErrUnknown},
	} {
		n.handle(func(l call) (*http.Response, error) {
			started <- struct{}{}
			if tt.sent {
				return l.hang()
			}
			<-l.Context().Done()
			return nil, l.Context().Err()
		})
		ctx, cancel := context.WithCancel(t.Context())
		go func() {
			<-started
			cancel()
		}()
		err := s.CompareAndSwap(ctx, "k", 0, write("x"))
		if !errors.Is(err, tt.want) || !errors.Is(err, context.Canceled) {
			t.Errorf("%s: got %v, want %v and context.Canceled", tt.name, err, tt.want)
		}
		if h := s.Health(); !h.Reachable || h.Errors != 0 {
			t.Errorf("%s: cancellation counted as a store failure: %+v", tt.name, h)
		}
	}
}
