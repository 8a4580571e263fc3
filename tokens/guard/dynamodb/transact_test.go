package dynamodb

import (
	"context"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/items"
)

// add returns an operation that increments a counter.
func (l *local) add(key string) types.TransactWriteItem {
	return types.TransactWriteItem{Update: &types.Update{
		TableName: &l.table, Key: attributes{"id": text(key)},
		UpdateExpression: aws.String("ADD n :one"), ExpressionAttributeValues: attributes{":one": number(1)},
	}}
}

// create returns an operation that fails if the item exists.
func (l *local) create(key string) types.TransactWriteItem {
	return types.TransactWriteItem{Put: &types.Put{
		TableName: &l.table, Item: attributes{"id": text(key)},
		ConditionExpression:                 aws.String("attribute_not_exists(id)"),
		ReturnValuesOnConditionCheckFailure: types.ReturnValuesOnConditionCheckFailureAllOld,
	}}
}

// count returns how many times add was applied.
func (l *local) count(key string) string {
	if n, ok := l.get(key)["n"].(*types.AttributeValueMemberN); ok {
		return n.Value
	}
	return "0"
}

func (l *local) wantCount(key, times string) {
	l.t.Helper()
	if got := l.count(key); got != times {
		l.t.Errorf("%s was written %s times, want %s", key, got, times)
	}
}

func TestTransactIsAtomic(t *testing.T) {
	l := newLocal(t)
	older, newer := l.guard(scope), l.guard(scope)
	seven, eight := withToken(t, scope, 7), withToken(t, scope, 8)
	if err := older.Transact(seven, l.add("a"), l.add("b"), l.add("c")); err != nil {
		t.Fatal(err)
	}

	err := older.Transact(seven, l.add("a"), l.create("b"), l.add("c"))
	condition, ok := errors.AsType[*ConditionError](err)
	if !ok || condition.Index != 1 || describe(condition.Reason.Item["n"]) != "1" || errors.Is(err, guard.ErrUnknown) {
		t.Errorf("got %v, want a ConditionError with Index 1 and the item", err)
	}
	if _, ok := errors.AsType[*types.TransactionCanceledException](err); !ok {
		t.Errorf("got %v, want the SDK's error in it", err)
	}

	if err := newer.Claim(eight); err != nil {
		t.Fatal(err)
	}
	stale, ok := errors.AsType[*guard.StaleError](older.Transact(seven, l.add("a"), l.add("b"), l.add("d")))
	if !ok || stale.Seen != 8 || stale.Unknown {
		t.Errorf("got %v, want a StaleError with Seen 8", stale)
	}
	for key, times := range map[string]string{"a": "1", "b": "1", "c": "1", "d": "0"} {
		l.wantCount(key, times)
	}
}

func TestTransactAppliesOnceDespiteLostMessages(t *testing.T) {
	for _, retries := range []bool{true, false} {
		l := newLocal(t)
		inj := new(guardtest.Injector)
		g := l.faultyGuard(scope, inj, retries)
		ctx := withToken(t, scope, 7)
		if err := g.Claim(ctx); err != nil {
			t.Fatal(err)
		}
		for key, fault := range map[string]guardtest.Fault{
			"response": guardtest.DropResponse, "request": guardtest.DropRequest, "late": guardtest.Delay,
		} {
			inj.Plan(first(fault))
			if err := g.Transact(ctx, l.add(key), l.add(key+"2")); err != nil {
				t.Errorf("%s: %v", key, err)
			}
			inj.Plan(nil)
			inj.Release()
			l.wantCount(key, "1")
			l.wantCount(key+"2", "1")
		}

		inj.Plan(func(int) guardtest.Fault { return guardtest.DropResponse })
		if err := g.Transact(ctx, l.add("never")); !errors.Is(err, guard.ErrUnknown) {
			t.Errorf("retries %v: got %v, want ErrUnknown", retries, err)
		}
		l.wantCount("never", "1")

		// A condition fails while a delayed copy is still in flight.
		inj.Plan(first(guardtest.Delay))
		err := g.Transact(ctx, l.create("never"), l.add("b"))
		if _, ok := errors.AsType[*ConditionError](err); !ok || !errors.Is(err, guard.ErrUnknown) {
			t.Errorf("retries %v: got %v, want a ConditionError that is ErrUnknown", retries, err)
		}
		inj.Plan(nil)
		inj.Release()
		l.wantCount("b", "0")
	}
}

func TestTransactResolvesOutcomeAfterNewerClaim(t *testing.T) {
	for _, retries := range []bool{true, false} {
		for _, fault := range []guardtest.Fault{guardtest.DropResponse, guardtest.DropRequest} {
			l := newLocal(t)
			inj := new(guardtest.Injector)
			g, newer := l.faultyGuard(scope, inj, retries), l.guard(scope)
			ctx := withToken(t, scope, 7)
			if err := g.Claim(ctx); err != nil {
				t.Fatal(err)
			}
			inj.Plan(func(n int) guardtest.Fault {
				switch n {
				case 0:
					return fault
				case 1:
					return guardtest.Hold
				}
				return guardtest.Pass
			})
			resp := make(chan error, 1)
			go func() { resp <- g.Transact(ctx, l.add("k")) }()
			if err := inj.Await(t.Context(), 2); err != nil {
				t.Fatal(err)
			}
			if err := newer.Claim(withToken(t, scope, 8)); err != nil {
				t.Error(err)
			}
			inj.Release()
			switch err := <-resp; {
			case fault == guardtest.DropResponse:
				if err != nil {
					t.Errorf("retries %v: got %v, want success", retries, err)
				}
				l.wantCount("k", "1")
			default:
				if !errors.Is(err, guard.ErrStale) || errors.Is(err, guard.ErrUnknown) {
					t.Errorf("retries %v: got %v, want only ErrStale", retries, err)
				}
				l.wantCount("k", "0")
			}
		}
	}
}

func TestTransactReportsCorruptOrLostFence(t *testing.T) {
	l := newLocal(t)
	ctx := withToken(t, scope, 7)
	key := fencePrefix + scope
	g := l.guard(scope)
	if err := g.Transact(ctx, l.add("k")); err != nil {
		t.Fatal(err)
	}
	l.put(attributes{"id": text(key), "last_fencing_token": text("7")})
	for desc, err := range map[string]error{
		"transact": g.Transact(ctx, l.add("k")), "put": g.Put(ctx, "d", nil),
		"claim": l.guard(scope).Claim(ctx), "highest": errOf(g.HighestToken(ctx)),
	} {
		stored, ok := errors.AsType[*guard.CorruptTokenError](err)
		if !ok || stored.Key != key || stored.Value != `"7"` {
			t.Errorf("%s: got %v, want ErrCorruptToken", desc, err)
		}
	}
	l.put(attributes{"id": text(key), "last_fencing_token": &types.AttributeValueMemberNULL{Value: true}})
	if err := l.guard(scope).Claim(ctx); !errors.Is(err, guard.ErrCorruptToken) {
		t.Errorf("got %v, want ErrCorruptToken", err)
	}
	l.put(attributes{"id": text(key), "last_fencing_token": number(3)})
	if err := g.Transact(ctx, l.add("k")); !errors.Is(err, guard.ErrFenceLost) {
		t.Errorf("got %v, want ErrFenceLost", err)
	}
	l.remove(key)
	if err := g.Transact(ctx, l.add("k")); !errors.Is(err, guard.ErrFenceLost) {
		t.Errorf("got %v, want ErrFenceLost", err)
	}
	l.wantCount("k", "1")
}

func TestTransactValidatesBeforeSending(t *testing.T) {
	l := newLocal(t)
	inj := new(guardtest.Injector)
	ctx := withToken(t, scope, 7)
	g := l.faultyGuard(scope, inj, false)
	many := make([]types.TransactWriteItem, 100)
	for i := range many {
		many[i] = l.add(strings.Repeat("k", i+1))
	}
	for desc, err := range map[string]error{
		"100": g.Transact(ctx, many...), "none": g.Transact(ctx),
		"per item": l.faultyGuard(scope, inj, false, PerItem()).Transact(ctx, many[:1]...),
	} {
		if !errors.Is(err, guard.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", desc, err)
		}
	}
	if err := g.Transact(withToken(t, "another", 7), many[0]); !errors.Is(err, guard.ErrNoToken) {
		t.Errorf("got %v, want ErrNoToken", err)
	}
	if inj.Count() != 0 {
		t.Errorf("%d requests were sent", inj.Count())
	}
	if err := g.Transact(ctx, many[:99]...); err != nil {
		t.Error(err)
	}
	if err := g.Transact(ctx, l.add("k"), l.add("k")); !errors.Is(err, items.ErrRejected) ||
		errors.Is(err, guard.ErrUnknown) {
		t.Errorf("one item twice: got %v, want ErrRejected", err)
	}
}

func TestConcurrentTransactionsApplyOnce(t *testing.T) {
	l := newLocal(t)
	inj := new(guardtest.Injector)
	g := l.faultyGuard(scope, inj, true)
	ctx := withToken(t, scope, 7)
	inj.Plan(func(n int) guardtest.Fault {
		if n%4 == 3 {
			return guardtest.DropResponse
		}
		return guardtest.Pass
	})
	var saved, unknown atomic.Int64
	var all sync.WaitGroup
	for range 64 {
		all.Go(func() {
			switch err := g.Transact(ctx, l.add("k")); {
			case err == nil:
				saved.Add(1)
			case errors.Is(err, guard.ErrUnknown):
				unknown.Add(1)
			default:
				t.Error(err)
			}
		})
	}
	all.Wait()
	n, err := strconv.ParseInt(l.count("k"), 10, 64)
	if err != nil || n < saved.Load() || n > saved.Load()+unknown.Load() {
		t.Errorf("counted %d (%v), want from %d to %d", n, err, saved.Load(), saved.Load()+unknown.Load())
	}
}

// scripted is a fake DynamoDB that calls transact for the nth transaction, counting from 0.
type scripted struct {
	transact func(n int, r *http.Request) (*http.Response, error)
	n        int
	tokens   map[string]bool // the ClientRequestTokens seen
}

func (s *scripted) RoundTrip(r *http.Request) (*http.Response, error) {
	switch operation(r) {
	case "DescribeTable":
		return respond(r, 200, object{"Table": object{
			"KeySchema":            []object{{"AttributeName": "id", "KeyType": "HASH"}},
			"AttributeDefinitions": []object{{"AttributeName": "id", "AttributeType": "S"}},
		}})
	case "TransactWriteItems":
		request, err := decodeBody(r)
		if err != nil {
			return nil, err
		}
		if s.tokens == nil {
			s.tokens = map[string]bool{}
		}
		s.tokens[request["ClientRequestToken"].(string)] = true
		s.n++
		return s.transact(s.n-1, r)
	}
	return respond(r, 200, object{})
}

func canceled(r *http.Request, codes ...string) (*http.Response, error) {
	reasons := make([]object, len(codes))
	for i, c := range codes {
		reasons[i] = object{"Code": c}
	}
	return exception(r, "TransactionCanceledException", object{"CancellationReasons": reasons})
}

func exception(r *http.Request, name string, body object) (*http.Response, error) {
	if body == nil {
		body = object{}
	}
	body["__type"], body["message"] = "com.amazonaws.dynamodb.v20120810#"+name, "injected error"
	return respond(r, http.StatusBadRequest, body)
}

func TestTransactRetriesWithSameRequestToken(t *testing.T) {
	for _, tt := range []struct {
		name  string
		each  func(n int, r *http.Request) (*http.Response, error)
		want  error // nil: it succeeds
		sends int
	}{
		{"conflicts", func(n int, r *http.Request) (*http.Response, error) {
			if n < 5 {
				return canceled(r, "TransactionConflict", "None")
			}
			return respond(r, 200, object{})
		}, nil, 6},
		{"throttling", func(n int, r *http.Request) (*http.Response, error) {
			switch n {
			case 0:
				return exception(r, "ThrottlingException", nil)
			case 1:
				return canceled(r, "None", "ThrottlingError")
			case 2:
				return canceled(r, "ProvisionedThroughputExceeded", "None")
			}
			return respond(r, 200, object{})
		}, nil, 4},
		{"endless conflicts", func(_ int, r *http.Request) (*http.Response, error) {
			return canceled(r, "None", "TransactionConflict")
		}, guard.ErrBusy, backoff.MaxConflicts},
		{"earlier copy in progress", func(n int, r *http.Request) (*http.Response, error) {
			if n < 3 {
				return exception(r, "TransactionInProgressException", nil)
			}
			return respond(r, 200, object{})
		}, nil, 4},
		{
			"endless server errors", func(_ int, r *http.Request) (*http.Response, error) {
				return respond(r, 500, object{})
			}, guard.ErrUnknown, backoff.MaxSends,
		},
		{"lost, then endless conflicts", func(n int, r *http.Request) (*http.Response, error) {
			if n == 0 {
				return nil, errors.New("disconnected")
			}
			return canceled(r, "TransactionConflict", "None")
		}, guard.ErrUnknown, backoff.MaxConflicts},
		{"rejected", func(_ int, r *http.Request) (*http.Response, error) {
			return exception(r, "AccessDeniedException", nil)
		}, items.ErrRejected, 1},
		{"too large", func(_ int, r *http.Request) (*http.Response, error) {
			return canceled(r, "None", "ItemCollectionSizeLimitExceeded")
		}, items.ErrRejected, 1},
		{"lost, then rejected", func(n int, r *http.Request) (*http.Response, error) {
			if n == 0 {
				return nil, errors.New("disconnected")
			}
			return exception(r, "AccessDeniedException", nil)
		}, guard.ErrUnknown, 2},
	} {
		bubble.Test(t, func(t *testing.T) {
			s := &scripted{transact: tt.each}
			g := New(newClient("http://127.0.0.1:1", s, false), "documents", scope)
			err := g.Transact(withToken(t, scope, 7), types.TransactWriteItem{
				Delete: &types.Delete{TableName: aws.String("others"), Key: attributes{"id": text("k")}},
			})
			if !errors.Is(err, tt.want) || s.n != tt.sends || len(s.tokens) != 1 {
				t.Errorf("%s: got %v after %d requests with %d request tokens, want %v after %d with one",
					tt.name, err, s.n, len(s.tokens), tt.want, tt.sends)
			}
			if errors.Is(err, guard.ErrUnknown) &&
				(errors.Is(err, guard.ErrBusy) || errors.Is(err, items.ErrRejected)) {
				t.Errorf("%s: %v also matches an error that implies no effect", tt.name, err)
			}
		})
	}
}

func TestCanceledTransactIsUnknownOnlyAfterLostResponse(t *testing.T) {
	for _, lostOne := range []bool{true, false} {
		bubble.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(withToken(t, scope, 7))
			s := &scripted{transact: func(n int, r *http.Request) (*http.Response, error) {
				if n == 0 && lostOne {
					return nil, errors.New("disconnected")
				}
				if n == 2 {
					cancel()
				}
				return canceled(r, "TransactionConflict", "None")
			}}
			g := New(newClient("http://127.0.0.1:1", s, false), "documents", scope)
			err := g.Transact(ctx, types.TransactWriteItem{
				Delete: &types.Delete{TableName: aws.String("others"), Key: attributes{"id": text("k")}},
			})
			if !errors.Is(err, context.Canceled) || errors.Is(err, guard.ErrUnknown) != lostOne {
				t.Errorf("lost %v: got %v", lostOne, err)
			}
		})
	}
}

// Transact does not change the write ID, so Update must compare the data.
func TestUpdateDetectsConcurrentTransact(t *testing.T) {
	l := newLocal(t)
	g, ctx := l.guard(scope), withToken(t, scope, 7)
	set := func(key, data string) error {
		return g.Transact(ctx, types.TransactWriteItem{Update: &types.Update{
			TableName: &l.table, Key: attributes{"id": text(key)}, UpdateExpression: aws.String("SET #d = :d"),
			ExpressionAttributeNames:  map[string]string{"#d": "data"},
			ExpressionAttributeValues: attributes{":d": text(data)},
		}})
	}
	for key, before := range map[string]func(key string) error{
		"no metadata":   func(key string) error { return set(key, "a") },
		"no data":       func(key string) error { return g.Transact(ctx, l.add(key)) },
		"empty":         func(key string) error { return g.Put(ctx, key, nil) },
		"invalid UTF-8": func(key string) error { return g.Put(ctx, key, []byte{0xff}) },
		"large":         func(key string) error { return g.Put(ctx, key, make([]byte, maxData-1)) },
	} {
		wipe := func(old []byte) ([]byte, error) {
			clear(old) // the function may modify its argument
			return old, nil
		}
		if err := errors.Join(before(key), before(key+" alone"), g.Update(ctx, key+" alone", wipe)); err != nil {
			t.Fatalf("%s: %v", key, err)
		}
		between := sync.OnceValue(func() error { return set(key, "b") })
		if err := g.Update(ctx, key, func(old []byte) ([]byte, error) {
			return append(old, '+'), between()
		}); err != nil {
			t.Fatalf("%s: %v", key, err)
		}
		if got, err := g.Get(ctx, key); string(got) != "b+" || err != nil {
			t.Errorf("%s: got %.9q, %v, want b+", key, got, err)
		}
	}
}
