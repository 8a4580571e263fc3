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

// add is an operation that shows how often it was carried out.
func (l *local) add(key string) types.TransactWriteItem {
	return types.TransactWriteItem{Update: &types.Update{
		TableName: &l.table, Key: attributes{"id": text(key)},
		UpdateExpression: aws.String("ADD n :one"), ExpressionAttributeValues: attributes{":one": number(1)},
	}}
}

// absent is an operation that fails where there is an item.
func (l *local) absent(key string) types.TransactWriteItem {
	return types.TransactWriteItem{Put: &types.Put{
		TableName: &l.table, Item: attributes{"id": text(key)},
		ConditionExpression:                 aws.String("attribute_not_exists(id)"),
		ReturnValuesOnConditionCheckFailure: types.ReturnValuesOnConditionCheckFailureAllOld,
	}}
}

// times is how often an add was carried out.
func (l *local) times(key string) string {
	if n, ok := l.get(key)["n"].(*types.AttributeValueMemberN); ok {
		return n.Value
	}
	return "0"
}

func (l *local) want(key, times string) {
	l.t.Helper()
	if got := l.times(key); got != times {
		l.t.Errorf("%s was written %s times, want %s", key, got, times)
	}
}

func TestTransactAllOrNone(t *testing.T) {
	l := newLocal(t)
	older, newer := l.guard(scope), l.guard(scope)
	seven, eight := holding(t, scope, 7), holding(t, scope, 8)
	if err := older.Transact(seven, l.add("a"), l.add("b"), l.add("c")); err != nil {
		t.Fatal(err)
	}

	err := older.Transact(seven, l.add("a"), l.absent("b"), l.add("c"))
	condition, ok := errors.AsType[*ConditionError](err)
	if !ok || condition.Index != 1 || describe(condition.Reason.Item["n"]) != "1" || errors.Is(err, guard.ErrUnknown) {
		t.Errorf("got %v, want the condition of item 1 and what is there", err)
	}
	if _, ok := errors.AsType[*types.TransactionCanceledException](err); !ok {
		t.Errorf("got %v, want the SDK's error in it", err)
	}

	if err := newer.Claim(eight); err != nil {
		t.Fatal(err)
	}
	stale, ok := errors.AsType[*guard.StaleError](older.Transact(seven, l.add("a"), l.add("b"), l.add("d")))
	if !ok || stale.Seen != 8 || stale.Unknown {
		t.Errorf("got %v, want a stale one that has seen 8", stale)
	}
	for key, times := range map[string]string{"a": "1", "b": "1", "c": "1", "d": "0"} {
		l.want(key, times)
	}
}

func TestTransactLostAnswers(t *testing.T) {
	for _, repeats := range []bool{true, false} {
		l := newLocal(t)
		w := new(guardtest.Injector)
		g := l.wired(scope, w, repeats)
		ctx := holding(t, scope, 7)
		if err := g.Claim(ctx); err != nil {
			t.Fatal(err)
		}
		for key, fate := range map[string]guardtest.Fault{"answer": guardtest.DropResponse, "request": guardtest.DropRequest, "late": guardtest.Delay} {
			w.Plan(first(fate))
			if err := g.Transact(ctx, l.add(key), l.add(key+"2")); err != nil {
				t.Errorf("%s: %v", key, err)
			}
			w.Plan(nil)
			w.Release()
			l.want(key, "1")
			l.want(key+"2", "1")
		}

		w.Plan(func(int) guardtest.Fault { return guardtest.DropResponse })
		if err := g.Transact(ctx, l.add("never")); !errors.Is(err, guard.ErrUnknown) {
			t.Errorf("repeats %v: got %v, want ErrUnknown", repeats, err)
		}
		l.want("never", "1")

		// An item's condition fails, and a copy is still under way.
		w.Plan(first(guardtest.Delay))
		err := g.Transact(ctx, l.absent("never"), l.add("b"))
		if _, ok := errors.AsType[*ConditionError](err); !ok || !errors.Is(err, guard.ErrUnknown) {
			t.Errorf("repeats %v: got %v, want a ConditionError that is ErrUnknown", repeats, err)
		}
		w.Plan(nil)
		w.Release()
		l.want("b", "0")
	}
}

// A newer holder comes while a transaction is without answer. Whether it was carried out
// before that is told.
func TestTransactLostThenStale(t *testing.T) {
	for _, repeats := range []bool{true, false} {
		for _, fate := range []guardtest.Fault{guardtest.DropResponse, guardtest.DropRequest} {
			l := newLocal(t)
			w := new(guardtest.Injector)
			g, newer := l.wired(scope, w, repeats), l.guard(scope)
			ctx := holding(t, scope, 7)
			if err := g.Claim(ctx); err != nil {
				t.Fatal(err)
			}
			w.Plan(func(n int) guardtest.Fault {
				switch n {
				case 0:
					return fate
				case 1:
					return guardtest.Hold
				}
				return guardtest.Pass
			})
			answer := make(chan error, 1)
			go func() { answer <- g.Transact(ctx, l.add("k")) }()
			if err := w.Await(t.Context(), 2); err != nil {
				t.Fatal(err)
			}
			if err := newer.Claim(holding(t, scope, 8)); err != nil {
				t.Error(err)
			}
			w.Release()
			switch err := <-answer; {
			case fate == guardtest.DropResponse:
				if err != nil {
					t.Errorf("repeats %v: got %v, and it was carried out", repeats, err)
				}
				l.want("k", "1")
			default:
				if !errors.Is(err, guard.ErrStale) || errors.Is(err, guard.ErrUnknown) {
					t.Errorf("repeats %v: got %v, want ErrStale alone", repeats, err)
				}
				l.want("k", "0")
			}
		}
	}
}

func TestTransactFence(t *testing.T) {
	l := newLocal(t)
	ctx := holding(t, scope, 7)
	key := fencePrefix + scope
	g := l.guard(scope)
	if err := g.Transact(ctx, l.add("k")); err != nil {
		t.Fatal(err)
	}
	l.put(attributes{"id": text(key), "last_fencing_token": text("7")})
	for what, err := range map[string]error{
		"transact": g.Transact(ctx, l.add("k")), "put": g.Put(ctx, "d", nil),
		"claim": l.guard(scope).Claim(ctx), "newest": second(g.HighestToken(ctx)),
	} {
		stored, ok := errors.AsType[*guard.CorruptTokenError](err)
		if !ok || stored.Key != key || stored.Value != `"7"` {
			t.Errorf("%s: got %v, want ErrCorruptToken", what, err)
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
	l.want("k", "1")
}

// What is out of bounds is refused before anything is sent.
func TestTransactBounds(t *testing.T) {
	l := newLocal(t)
	w := new(guardtest.Injector)
	ctx := holding(t, scope, 7)
	g := l.wired(scope, w, false)
	many := make([]types.TransactWriteItem, 100)
	for i := range many {
		many[i] = l.add(strings.Repeat("k", i+1))
	}
	for what, err := range map[string]error{
		"100": g.Transact(ctx, many...), "none": g.Transact(ctx), "per item": l.wired(scope, w, false, PerItem()).Transact(ctx, many[:1]...),
	} {
		if !errors.Is(err, guard.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", what, err)
		}
	}
	if err := g.Transact(holding(t, "another", 7), many[0]); !errors.Is(err, guard.ErrNoToken) {
		t.Errorf("got %v, want ErrNoToken", err)
	}
	if w.Count() != 0 {
		t.Errorf("%d requests were sent", w.Count())
	}
	if err := g.Transact(ctx, many[:99]...); err != nil {
		t.Error(err)
	}
	if err := g.Transact(ctx, l.add("k"), l.add("k")); !errors.Is(err, items.ErrRejected) || errors.Is(err, guard.ErrUnknown) {
		t.Errorf("one item twice: got %v, want ErrRejected", err)
	}
}

// A guard of 64 goroutines, with a quarter of the answers lost: each transaction that is said
// to be carried out was, once.
func TestTransactCounts(t *testing.T) {
	l := newLocal(t)
	w := new(guardtest.Injector)
	g := l.wired(scope, w, true)
	ctx := holding(t, scope, 7)
	w.Plan(func(n int) guardtest.Fault {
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
	n, err := strconv.ParseInt(l.times("k"), 10, 64)
	if err != nil || n < saved.Load() || n > saved.Load()+unknown.Load() {
		t.Errorf("counted %d (%v), want from %d to %d", n, err, saved.Load(), saved.Load()+unknown.Load())
	}
}

// scripted answers in DynamoDB's place: the n-th request of its kind, from 0.
type scripted struct {
	transact func(n int, r *http.Request) (*http.Response, error)
	n        int
	tokens   map[string]bool // ClientRequestToken of each
}

func (s *scripted) RoundTrip(r *http.Request) (*http.Response, error) {
	switch operation(r) {
	case "DescribeTable":
		return answerTo(r, 200, object{"Table": object{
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
	return answerTo(r, 200, object{})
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
	body["__type"], body["message"] = "com.amazonaws.dynamodb.v20120810#"+name, "so it is"
	return answerTo(r, http.StatusBadRequest, body)
}

// Other transactions and throttling are waited out, within bounds and under one token.
func TestTransactConflicts(t *testing.T) {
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
			return answerTo(r, 200, object{})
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
			return answerTo(r, 200, object{})
		}, nil, 4},
		{"conflicts for ever", func(_ int, r *http.Request) (*http.Response, error) {
			return canceled(r, "None", "TransactionConflict")
		}, guard.ErrBusy, backoff.MaxConflicts},
		{"an earlier copy is under way", func(n int, r *http.Request) (*http.Response, error) {
			if n < 3 {
				return exception(r, "TransactionInProgressException", nil)
			}
			return answerTo(r, 200, object{})
		}, nil, 4},
		{"never an answer", func(_ int, r *http.Request) (*http.Response, error) { return answerTo(r, 500, object{}) }, guard.ErrUnknown, backoff.MaxSends},
		{"lost, then conflicts for ever", func(n int, r *http.Request) (*http.Response, error) {
			if n == 0 {
				return nil, errors.New("cut")
			}
			return canceled(r, "TransactionConflict", "None")
		}, guard.ErrUnknown, backoff.MaxConflicts},
		{"refused", func(_ int, r *http.Request) (*http.Response, error) {
			return exception(r, "AccessDeniedException", nil)
		}, items.ErrRejected, 1},
		{"too large", func(_ int, r *http.Request) (*http.Response, error) {
			return canceled(r, "None", "ItemCollectionSizeLimitExceeded")
		}, items.ErrRejected, 1},
		{"lost, then refused", func(n int, r *http.Request) (*http.Response, error) {
			if n == 0 {
				return nil, errors.New("cut")
			}
			return exception(r, "AccessDeniedException", nil)
		}, guard.ErrUnknown, 2},
	} {
		bubble.Test(t, func(t *testing.T) {
			s := &scripted{transact: tt.each}
			g := New(newClient("http://127.0.0.1:1", s, false), "documents", scope)
			err := g.Transact(holding(t, scope, 7), types.TransactWriteItem{Delete: &types.Delete{TableName: aws.String("others"), Key: attributes{"id": text("k")}}})
			if !errors.Is(err, tt.want) || s.n != tt.sends || len(s.tokens) != 1 {
				t.Errorf("%s: got %v after %d requests of %d tokens, want %v after %d of one", tt.name, err, s.n, len(s.tokens), tt.want, tt.sends)
			}
			if errors.Is(err, guard.ErrUnknown) && (errors.Is(err, guard.ErrBusy) || errors.Is(err, items.ErrRejected)) {
				t.Errorf("%s: %v says that nothing was changed", tt.name, err)
			}
		})
	}
}

// When ctx ends it is said whether anything may have been written.
func TestTransactEnds(t *testing.T) {
	for _, lostOne := range []bool{true, false} {
		bubble.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(holding(t, scope, 7))
			s := &scripted{transact: func(n int, r *http.Request) (*http.Response, error) {
				if n == 0 && lostOne {
					return nil, errors.New("cut")
				}
				if n == 2 {
					cancel()
				}
				return canceled(r, "TransactionConflict", "None")
			}}
			g := New(newClient("http://127.0.0.1:1", s, false), "documents", scope)
			err := g.Transact(ctx, types.TransactWriteItem{Delete: &types.Delete{TableName: aws.String("others"), Key: attributes{"id": text("k")}}})
			if !errors.Is(err, context.Canceled) || errors.Is(err, guard.ErrUnknown) != lostOne {
				t.Errorf("lost %v: got %v", lostOne, err)
			}
		})
	}
}

// Transact leaves no write id, yet an Update does not lose the data that it has written.
func TestTransactWithinAnUpdate(t *testing.T) {
	l := newLocal(t)
	g, ctx := l.guard(scope), holding(t, scope, 7)
	set := func(key, data string) error {
		return g.Transact(ctx, types.TransactWriteItem{Update: &types.Update{
			TableName: &l.table, Key: attributes{"id": text(key)}, UpdateExpression: aws.String("SET #d = :d"),
			ExpressionAttributeNames: map[string]string{"#d": "data"}, ExpressionAttributeValues: attributes{":d": text(data)},
		}})
	}
	for key, before := range map[string]func(key string) error{
		"no stamp": func(key string) error { return set(key, "a") },
		"no data":  func(key string) error { return g.Transact(ctx, l.add(key)) },
		"empty":    func(key string) error { return g.Put(ctx, key, nil) },
		"no text":  func(key string) error { return g.Put(ctx, key, []byte{0xff}) },
		"large":    func(key string) error { return g.Put(ctx, key, make([]byte, maxData-1)) },
	} {
		wipe := func(old []byte) ([]byte, error) {
			clear(old) // they are the caller's
			return old, nil
		}
		if err := errors.Join(before(key), before(key+" alone"), g.Update(ctx, key+" alone", wipe)); err != nil {
			t.Fatalf("%s: %v", key, err)
		}
		between := sync.OnceValue(func() error { return set(key, "b") })
		if err := g.Update(ctx, key, func(old []byte) ([]byte, error) { return append(old, '+'), between() }); err != nil {
			t.Fatalf("%s: %v", key, err)
		}
		if got, err := g.Get(ctx, key); string(got) != "b+" || err != nil {
			t.Errorf("%s: got %.9q, %v, want b+", key, got, err)
		}
	}
}
