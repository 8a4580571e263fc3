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
	errCut  = errors.New("cut")
	errDial = &net.OpError{Op: "dial", Net: "tcp", Err: errors.New("refused")}
)

// stamped is an item as a refusal tells it.
func stamped(token, write string) object {
	return object{"id": object{"S": "k"}, "last_fencing_token": object{"N": token}, "last_fencing_write": object{"S": write}}
}

// What a swap's error says, of each answer and with each repeat of the SDK's before it.
func TestRefusals(t *testing.T) {
	answer := func(name string, body func() object) roundTrip {
		return func(r *http.Request) (*http.Response, error) { return exception(r, name, body()) }
	}
	none := func() object { return nil }
	cut := func(*http.Request) (*http.Response, error) { return nil, errCut }
	dial := func(*http.Request) (*http.Response, error) { return nil, errDial }
	broken := func(r *http.Request) (*http.Response, error) { return answerTo(r, 500, object{}) }
	proxy := func(r *http.Request) (*http.Response, error) { return answerTo(r, 403, object{}) }
	throttled := answer("ThrottlingException", none)
	changed := answer("ConditionalCheckFailedException", func() object { return object{"Item": stamped("9", "x")} })
	for _, tt := range []struct {
		name     string
		answers  []roundTrip // one for each attempt
		want     error       // nil: a ConflictError; errCut: nothing is certain
		repeated bool
	}{
		{"condition", []roundTrip{changed}, nil, false},
		{"condition without item", []roundTrip{answer("ConditionalCheckFailedException", none)}, nil, false},
		{"condition on what is no token", []roundTrip{answer("ConditionalCheckFailedException", func() object {
			return object{"Item": object{"id": object{"S": "k"}, "last_fencing_token": object{"S": "9"}}}
		})}, guard.ErrCorruptToken, false},
		{"cut, then condition", []roundTrip{cut, changed}, nil, true},
		{"throttled", []roundTrip{throttled, throttled, throttled}, guard.ErrBusy, false},
		{"throttled, then condition", []roundTrip{throttled, changed}, nil, false},
		{"cut, then throttled", []roundTrip{cut, throttled, throttled}, guard.ErrBusy, true},
		{"transaction on the item", []roundTrip{answer("TransactionConflictException", none)}, guard.ErrBusy, false},
		{"no permission", []roundTrip{answer("AccessDeniedException", none)}, items.ErrRejected, false},
		{"too large", []roundTrip{answer("ValidationException", none)}, items.ErrRejected, false},
		{"cut, then no permission", []roundTrip{cut, answer("AccessDeniedException", none)}, items.ErrRejected, true},
		{"no connection", []roundTrip{dial, dial, dial}, guard.ErrNotSent, false},
		{"cut, then no connection", []roundTrip{cut, dial, dial}, guard.ErrNotSent, true},
		{"cut for ever", []roundTrip{cut, cut, cut}, errCut, false},
		{"no connection, then cut", []roundTrip{dial, dial, cut}, errCut, false},
		{"broken", []roundTrip{broken, broken, broken}, errCut, false},
		{"no answer of DynamoDB's", []roundTrip{proxy}, errCut, false},
	} {
		bubble.Test(t, func(t *testing.T) {
			n := 0
			s := New(newClient("http://127.0.0.1:1", roundTrip(func(r *http.Request) (*http.Response, error) {
				n++
				return tt.answers[n-1](r)
			}), true), "documents", scope, PerItem()).store
			s.looked.Store(true)
			_, err := s.Swap(t.Context(), items.Swap{Key: "k", Next: items.Item{Meta: items.Meta{Scope: scope, Token: 7, WriteID: "w"}, Exists: true}})
			if n != len(tt.answers) {
				t.Errorf("%s: %d attempts, want %d", tt.name, n, len(tt.answers))
			}
			_, isChanged := errors.AsType[*items.ConflictError](err)
			certain := isChanged
			for _, e := range []error{guard.ErrBusy, guard.ErrNotSent, guard.ErrCorruptToken, items.ErrRejected} {
				certain = certain || errors.Is(err, e)
			}
			switch {
			case err == nil, isChanged != (tt.want == nil), certain == (tt.want == errCut):
				t.Errorf("%s: got %v", tt.name, err)
			case tt.want != nil && tt.want != errCut && !errors.Is(err, tt.want):
				t.Errorf("%s: got %v, want %v", tt.name, err, tt.want)
			case errors.Is(err, items.ErrRetried) != tt.repeated:
				t.Errorf("%s: got %v, repeated: want %v", tt.name, err, tt.repeated)
			}
		})
	}
}

// The same of transactions.
func TestCancellations(t *testing.T) {
	const failed = "ConditionalCheckFailed"
	for _, tt := range []struct {
		name    string
		reasons []object
		want    error // nil: a ConflictError
	}{
		{"fence", []object{{"Code": failed, "Item": stamped("9", "x")}, {"Code": "None"}}, items.ErrFenceMismatch},
		{"no fence", []object{{"Code": failed}, {"Code": "None"}}, items.ErrFenceMismatch},
		{"fence that is none", []object{{"Code": failed, "Item": object{"last_fencing_token": object{"S": "7"}}}, {"Code": "None"}}, guard.ErrCorruptToken},
		{"item", []object{{"Code": "None"}, {"Code": failed, "Item": stamped("9", "x")}}, nil},
		{"both", []object{{"Code": failed, "Item": stamped("9", "x")}, {"Code": failed, "Item": stamped("9", "x")}}, items.ErrFenceMismatch},
		{"item and a conflict", []object{{"Code": "TransactionConflict"}, {"Code": failed, "Item": stamped("9", "x")}}, nil},
		{"conflict", []object{{"Code": "TransactionConflict"}, {"Code": "None"}}, guard.ErrBusy},
		{"throttled", []object{{"Code": "None"}, {"Code": "ThrottlingError"}}, guard.ErrBusy},
		{"too large", []object{{"Code": "None"}, {"Code": "ValidationError"}}, items.ErrRejected},
	} {
		s := New(newClient("http://127.0.0.1:1", roundTrip(func(r *http.Request) (*http.Response, error) {
			return exception(r, "TransactionCanceledException", object{"CancellationReasons": tt.reasons})
		}), false), "documents", scope).store
		s.looked.Store(true)
		_, err := s.Swap(t.Context(), items.Swap{Key: "k", Next: items.Item{Meta: items.Meta{Scope: scope, Token: 7, WriteID: "w"}, Exists: true}})
		changed, ok := errors.AsType[*items.ConflictError](err)
		if ok != (tt.want == nil) || !ok && !errors.Is(err, tt.want) || ok && changed.Current.Token != 9 {
			t.Errorf("%s: got %v, want %v", tt.name, err, tt.want)
		}
	}
}

// What never came to the HTTP client was not sent.
func TestUnsent(t *testing.T) {
	never := roundTrip(func(*http.Request) (*http.Response, error) {
		t.Error("a request was sent")
		return nil, errCut
	})
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	client := newClient("http://127.0.0.1:1", never, true)
	anonymous := sdk.New(client.Options(), func(o *sdk.Options) {
		o.Credentials = aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) { return aws.Credentials{}, errors.New("no credentials") })
	})
	for _, tt := range []struct {
		ctx    context.Context
		client *sdk.Client
	}{{ended, client}, {t.Context(), anonymous}} {
		g := New(tt.client, "documents", scope)
		g.store.looked.Store(true)
		ctx := guard.With(tt.ctx, guard.Fence{Scope: scope, Token: 7})
		if err := g.Put(ctx, "k", nil); !errors.Is(err, guard.ErrNotSent) || errors.Is(err, guard.ErrUnknown) {
			t.Errorf("got %v, want ErrNotSent", err)
		}
	}
}

// A read that gets no answer is made again, and its errors say that nothing was changed.
func TestReads(t *testing.T) {
	for _, tt := range []struct {
		name  string
		cut   int // that many answers are lost
		after func(*http.Request) (*http.Response, error)
		want  error
		reads int
	}{
		{"cut once", 1, func(r *http.Request) (*http.Response, error) {
			return answerTo(r, 200, object{"Responses": []object{{"Item": stamped("7", "w")}}})
		}, nil, 2},
		{"cut for ever", reads, nil, errCut, reads},
		{"throttled for ever", 0, func(r *http.Request) (*http.Response, error) { return exception(r, "ThrottlingException", nil) }, guard.ErrBusy, reads},
		{"no permission", 0, func(r *http.Request) (*http.Response, error) { return exception(r, "AccessDeniedException", nil) }, items.ErrRejected, 1},
		{"no connection", 0, func(*http.Request) (*http.Response, error) { return nil, errDial }, guard.ErrNotSent, 1},
	} {
		bubble.Test(t, func(t *testing.T) {
			n := 0
			s := New(newClient("http://127.0.0.1:1", roundTrip(func(r *http.Request) (*http.Response, error) {
				n++
				if n <= tt.cut {
					return nil, errCut
				}
				return tt.after(r)
			}), false), "documents", scope).store
			found, err := s.Load(t.Context(), "k")
			if !errors.Is(err, tt.want) || n != tt.reads || err == nil && found.Token != 7 {
				t.Errorf("%s: got %v, %v after %d reads, want %v after %d", tt.name, found.Token, err, n, tt.want, tt.reads)
			}
		})
	}
}
