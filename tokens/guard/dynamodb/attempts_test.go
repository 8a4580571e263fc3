package dynamodb

import (
	"context"
	"errors"
	"net"
	"net/http"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

type roundTrip func(*http.Request) (*http.Response, error)

func (f roundTrip) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

var (
	errDisconnected = errors.New("disconnected")
	errDial         = &net.OpError{Op: "dial", Net: "tcp", Err: errors.New("connection refused")}
)

// itemJSON returns an item as it appears in a failed condition's response.
func itemJSON(token, write string) object {
	return object{
		"id": object{"S": "k"}, "last_fencing_token": object{"N": token}, "last_fencing_write": object{"S": write},
	}
}

func TestSwapClassifiesErrors(t *testing.T) {
	resp := func(name string, body func() object) roundTrip {
		return func(r *http.Request) (*http.Response, error) { return exception(r, name, body()) }
	}
	none := func() object { return nil }
	disconnect := func(*http.Request) (*http.Response, error) { return nil, errDisconnected }
	dial := func(*http.Request) (*http.Response, error) { return nil, errDial }
	broken := func(r *http.Request) (*http.Response, error) { return respond(r, 500, object{}) }
	proxy := func(r *http.Request) (*http.Response, error) { return respond(r, 403, object{}) }
	throttled := resp("ThrottlingException", none)
	changed := resp("ConditionalCheckFailedException", func() object { return object{"Item": itemJSON("9", "x")} })
	for _, tt := range []struct {
		name      string
		responses []roundTrip // one for each attempt
		want      error       // nil: a ConflictError; errDisconnected: unknown outcome
		retried   bool
	}{
		{"condition", []roundTrip{changed}, nil, false},
		{"condition without item", []roundTrip{resp("ConditionalCheckFailedException", none)}, nil, false},
		{"condition with corrupt token", []roundTrip{resp("ConditionalCheckFailedException", func() object {
			return object{"Item": object{"id": object{"S": "k"}, "last_fencing_token": object{"S": "9"}}}
		})}, guard.ErrCorruptToken, false},
		{"disconnected, then condition", []roundTrip{disconnect, changed}, nil, true},
		{"throttled", []roundTrip{throttled, throttled, throttled}, guard.ErrBusy, false},
		{"throttled, then condition", []roundTrip{throttled, changed}, nil, false},
		{"disconnected, then throttled", []roundTrip{disconnect, throttled, throttled}, guard.ErrBusy, true},
		{"transaction on the item", []roundTrip{resp("TransactionConflictException", none)}, guard.ErrBusy, false},
		{"no permission", []roundTrip{resp("AccessDeniedException", none)}, items.ErrRejected, false},
		{"too large", []roundTrip{resp("ValidationException", none)}, items.ErrRejected, false},
		{
			"request too large", []roundTrip{
				func(r *http.Request) (*http.Response, error) { return respond(r, 413, object{}) },
			}, items.ErrRejected, false,
		},
		{
			"disconnected, then no permission",
			[]roundTrip{disconnect, resp("AccessDeniedException", none)},
			items.ErrRejected, true,
		},
		{"no connection", []roundTrip{dial, dial, dial}, guard.ErrNotSent, false},
		{"disconnected, then no connection", []roundTrip{disconnect, dial, dial}, guard.ErrNotSent, true},
		{"always disconnected", []roundTrip{disconnect, disconnect, disconnect}, errDisconnected, false},
		{"no connection, then disconnected", []roundTrip{dial, dial, disconnect}, errDisconnected, false},
		{"broken", []roundTrip{broken, broken, broken}, errDisconnected, false},
		{"response from a proxy", []roundTrip{proxy}, errDisconnected, false},
	} {
		bubble.Test(t, func(t *testing.T) {
			n := 0
			s := New(newClient("http://127.0.0.1:1", roundTrip(func(r *http.Request) (*http.Response, error) {
				n++
				return tt.responses[n-1](r)
			}), true), "documents", scope, PerItem()).store
			s.checked.Store(true)
			_, err := s.Swap(t.Context(), items.Swap{
				Key: "k", Next: items.Item{Meta: items.Meta{Scope: scope, Token: 7, WriteID: "w"}, Exists: true},
			})
			if n != len(tt.responses) {
				t.Errorf("%s: %d attempts, want %d", tt.name, n, len(tt.responses))
			}
			_, isConflict := errors.AsType[*items.ConflictError](err)
			certain := isConflict
			for _, e := range []error{guard.ErrBusy, guard.ErrNotSent, guard.ErrCorruptToken, items.ErrRejected} {
				certain = certain || errors.Is(err, e)
			}
			switch {
			case err == nil, isConflict != (tt.want == nil), certain == (tt.want == errDisconnected):
				t.Errorf("%s: got %v", tt.name, err)
			case tt.want != nil && tt.want != errDisconnected && !errors.Is(err, tt.want):
				t.Errorf("%s: got %v, want %v", tt.name, err, tt.want)
			case errors.Is(err, items.ErrRetried) != tt.retried:
				t.Errorf("%s: got %v, want retried = %v", tt.name, err, tt.retried)
			}
		})
	}
}

func TestSwapClassifiesCanceledTransactions(t *testing.T) {
	const failed = "ConditionalCheckFailed"
	for _, tt := range []struct {
		name    string
		reasons []object
		want    error // nil: a ConflictError
	}{
		{"fence", []object{{"Code": failed, "Item": itemJSON("9", "x")}, {"Code": "None"}}, items.ErrFenceMismatch},
		{"no fence", []object{{"Code": failed}, {"Code": "None"}}, items.ErrFenceMismatch},
		{
			"corrupt fence", []object{
				{"Code": failed, "Item": object{"last_fencing_token": object{"S": "7"}}}, {"Code": "None"},
			}, guard.ErrCorruptToken,
		},
		{"item", []object{{"Code": "None"}, {"Code": failed, "Item": itemJSON("9", "x")}}, nil},
		{
			"both", []object{
				{"Code": failed, "Item": itemJSON("9", "x")}, {"Code": failed, "Item": itemJSON("9", "x")},
			}, items.ErrFenceMismatch,
		},
		{
			"item and a conflict", []object{
				{"Code": "TransactionConflict"}, {"Code": failed, "Item": itemJSON("9", "x")},
			}, nil,
		},
		{"conflict", []object{{"Code": "TransactionConflict"}, {"Code": "None"}}, guard.ErrBusy},
		{"throttled", []object{{"Code": "None"}, {"Code": "ThrottlingError"}}, guard.ErrBusy},
		{"too large", []object{{"Code": "None"}, {"Code": "ValidationError"}}, items.ErrRejected},
	} {
		s := New(newClient("http://127.0.0.1:1", roundTrip(func(r *http.Request) (*http.Response, error) {
			return exception(r, "TransactionCanceledException", object{"CancellationReasons": tt.reasons})
		}), false), "documents", scope).store
		s.checked.Store(true)
		_, err := s.Swap(t.Context(), items.Swap{
			Key: "k", Next: items.Item{Meta: items.Meta{Scope: scope, Token: 7, WriteID: "w"}, Exists: true},
		})
		changed, ok := errors.AsType[*items.ConflictError](err)
		if ok != (tt.want == nil) || !ok && !errors.Is(err, tt.want) || ok && changed.Current.Token != 9 {
			t.Errorf("%s: got %v, want %v", tt.name, err, tt.want)
		}
	}
}

func TestFailureBeforeSendIsErrNotSent(t *testing.T) {
	never := roundTrip(func(*http.Request) (*http.Response, error) {
		t.Error("a request was sent")
		return nil, errDisconnected
	})
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	client := newClient("http://127.0.0.1:1", never, true)
	anonymous := sdk.New(client.Options(), func(o *sdk.Options) {
		o.Credentials = aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
			return aws.Credentials{}, errors.New("no credentials")
		})
	})
	for _, tt := range []struct {
		ctx    context.Context
		client *sdk.Client
	}{{ended, client}, {t.Context(), anonymous}} {
		g := New(tt.client, "documents", scope)
		g.store.checked.Store(true)
		ctx := guard.With(tt.ctx, guard.Fence{Scope: scope, Token: 7})
		if err := g.Put(ctx, "k", nil); !errors.Is(err, guard.ErrNotSent) || errors.Is(err, guard.ErrUnknown) {
			t.Errorf("got %v, want ErrNotSent", err)
		}
	}
}

func TestLoadRetriesTransientErrors(t *testing.T) {
	for _, tt := range []struct {
		name    string
		dropped int // number of responses to drop
		after   func(*http.Request) (*http.Response, error)
		want    error
		reads   int
	}{
		{"disconnected once", 1, func(r *http.Request) (*http.Response, error) {
			return respond(r, 200, object{"Responses": []object{{"Item": itemJSON("7", "w")}}})
		}, nil, 2},
		{"always disconnected", maxReads, nil, errDisconnected, maxReads},
		{
			"always throttled", 0, func(r *http.Request) (*http.Response, error) {
				return exception(r, "ThrottlingException", nil)
			}, guard.ErrBusy, maxReads,
		},
		{
			"no permission", 0, func(r *http.Request) (*http.Response, error) {
				return exception(r, "AccessDeniedException", nil)
			}, items.ErrRejected, 1,
		},
		{"no connection", 0, func(*http.Request) (*http.Response, error) { return nil, errDial }, guard.ErrNotSent, 1},
	} {
		bubble.Test(t, func(t *testing.T) {
			n := 0
			s := New(newClient("http://127.0.0.1:1", roundTrip(func(r *http.Request) (*http.Response, error) {
				n++
				if n <= tt.dropped {
					return nil, errDisconnected
				}
				return tt.after(r)
			}), false), "documents", scope).store
			found, err := s.Load(t.Context(), "k")
			if !errors.Is(err, tt.want) || n != tt.reads || err == nil && found.Token != 7 {
				t.Errorf("%s: got %v, %v after %d reads, want %v after %d",
					tt.name, found.Token, err, n, tt.want, tt.reads)
			}
		})
	}
}
