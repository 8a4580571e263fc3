package dynamodb

import (
	"errors"
	"fmt"
	"net/http"
	"reflect"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
)

const scope = "nightly-billing"

var modes = []struct {
	name    string
	options []Option
}{
	{"shared fence", nil},
	{"per item", []Option{PerItem()}},
}

func TestDocumentsRoundTrip(t *testing.T) {
	for _, m := range modes {
		t.Run(m.name, func(t *testing.T) {
			l := newLocal(t)
			g := l.guard(scope, m.options...)
			seven, eight := withToken(t, scope, 7), withToken(t, scope, 8)
			if _, err := g.Get(seven, "k"); !errors.Is(err, guard.ErrNotFound) {
				t.Errorf("got %v, want ErrNotFound", err)
			}
			for _, data := range []string{"a", "", "c"} {
				if err := g.Put(seven, "k", []byte(data)); err != nil {
					t.Fatal(err)
				}
				if got, err := g.Get(seven, "k"); err != nil || string(got) != data || got == nil {
					t.Errorf("got %q, %v, want %q", got, err, data)
				}
			}
			if err := g.Delete(seven, "k"); err != nil {
				t.Fatal(err)
			}
			if _, err := g.Get(seven, "k"); !errors.Is(err, guard.ErrNotFound) {
				t.Errorf("got %v, want ErrNotFound", err)
			}
			if err := g.Update(seven, "k", func(old []byte) ([]byte, error) {
				if old != nil {
					t.Errorf("got %q, want nil", old)
				}
				return []byte("d"), nil
			}); err != nil {
				t.Fatal(err)
			}
			newer := l.guard(scope, m.options...)
			if got, err := newer.Get(eight, "k"); err != nil || string(got) != "d" {
				t.Errorf("got %q, %v", got, err)
			}
			var stale *guard.StaleError
			if err := g.Put(seven, "k", []byte("e")); !errors.As(err, &stale) || stale.Seen != 8 {
				t.Errorf("got %v, want a StaleError with Seen 8", err)
			}
			if current, err := newer.HighestToken(t.Context(), "k"); current != 8 || err != nil {
				t.Errorf("got %v, %v, want 8", current, err)
			}
		})
	}
}

var corruptTokens = []types.AttributeValue{
	text("3"), text(""), &types.AttributeValueMemberBOOL{Value: true},
	&types.AttributeValueMemberN{Value: "0"}, &types.AttributeValueMemberN{Value: "-3"},
	&types.AttributeValueMemberN{Value: "1.5"}, &types.AttributeValueMemberN{Value: "9007199254740992"},
}

// This covers optimistic writes too, and items that a guard wrote earlier.
func TestCorruptItemTokenIsNotOverwritten(t *testing.T) {
	for _, m := range modes {
		t.Run(m.name, func(t *testing.T) {
			l := newLocal(t)
			writer := l.guard(scope, m.options...)
			for _, guarded := range []bool{false, true} {
				for _, v := range corruptTokens {
					key := fmt.Sprint(guarded, describe(v))
					item := attributes{"id": text(key), "data": text("old")}
					if guarded {
						if err := writer.Put(withToken(t, scope, 7), key, []byte("old")); err != nil {
							t.Fatal(err)
						}
						item = l.get(key)
					}
					item["last_fencing_token"] = v
					l.put(item)
					l.wantCorruptToken(scope, key, key, v, m.options...)
				}
			}
		})
	}
}

func TestCorruptFenceIsNotOverwritten(t *testing.T) {
	for _, v := range append(corruptTokens, &types.AttributeValueMemberNULL{Value: true}) {
		l := newLocal(t)
		if err := l.guard(scope).Claim(withToken(t, scope, 6)); err != nil {
			t.Fatal(err)
		}
		fence := l.get(fencePrefix + scope)
		fence["last_fencing_token"] = v
		l.put(fence)
		l.wantCorruptToken(scope, "k", fencePrefix+scope, v)
	}
}

// wantCorruptToken checks that Put and Get of key report the corrupt value v and leave it in place.
func (l *local) wantCorruptToken(scope, key, corruptKey string, v types.AttributeValue, options ...Option) {
	l.t.Helper()
	before := l.get(corruptKey)
	for desc, err := range map[string]error{
		"put": l.guard(scope, options...).Put(withToken(l.t, scope, 7), key, []byte("new")),
		"get": errOf(l.guard(scope, options...).Get(withToken(l.t, scope, 7), key)),
	} {
		stored, ok := errors.AsType[*guard.CorruptTokenError](err)
		if !ok || stored.Key != corruptKey || stored.Field != "last_fencing_token" || stored.Value == "" {
			l.t.Errorf("%s of %q: got %v, want ErrCorruptToken for %s", desc, key, err, describe(v))
		}
	}
	if current := l.get(corruptKey); !reflect.DeepEqual(current, before) {
		l.t.Errorf("%q changed: got %v, want %v", corruptKey, current, before)
	}
}

func errOf[T any](_ T, err error) error { return err }

// The guard honors a token written by another program, and a claim preserves other attributes.
func TestLegacyItemsAreAccepted(t *testing.T) {
	l := newLocal(t)
	l.put(attributes{"id": text("none"), "data": text("old"), "color": text("red")})
	l.put(attributes{
		"id": text("null"), "data": text("old"), "last_fencing_token": &types.AttributeValueMemberNULL{Value: true},
	})
	l.put(attributes{"id": text("three"), "data": text("old"), "last_fencing_token": number(3)})
	l.put(attributes{"id": text("nine"), "data": text("old"), "last_fencing_token": number(9)})
	g := l.guard(scope, PerItem())
	ctx := withToken(t, scope, 7)
	for _, key := range []string{"none", "null", "three"} {
		if got, err := g.Get(ctx, key); err != nil || string(got) != "old" {
			t.Errorf("%s: got %q, %v", key, got, err)
		}
		if err := l.guard(scope, PerItem()).Put(ctx, key+" blind", []byte("new")); err != nil {
			t.Error(err)
		}
	}
	if got, _ := l.get("none")["color"].(*types.AttributeValueMemberS); got == nil || got.Value != "red" {
		t.Errorf("the claim changed another attribute: %v", l.get("none"))
	}
	if err := g.Put(ctx, "nine", nil); !errors.Is(err, guard.ErrStale) {
		t.Errorf("got %v, want ErrStale", err)
	}
	l.put(attributes{"id": text("map"), "data": &types.AttributeValueMemberM{}})
	if err := g.Put(ctx, "map", nil); !errors.Is(err, guard.ErrInvalid) || errors.Is(err, guard.ErrUnknown) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

func TestPutSurvivesLostMessages(t *testing.T) {
	for _, m := range modes {
		for _, retries := range []bool{true, false} {
			t.Run(m.name+", retries "+strconv.FormatBool(retries), func(t *testing.T) {
				l := newLocal(t)
				inj := new(guardtest.Injector)
				g := l.faultyGuard(scope, inj, retries, m.options...)
				ctx := withToken(t, scope, 7)
				if err := g.Claim(ctx, "k"); err != nil {
					t.Fatal(err)
				}
				inj.Plan(first(guardtest.DropResponse))
				if err := g.Put(ctx, "k", []byte("a")); err != nil {
					t.Error(err)
				}
				inj.Plan(first(guardtest.DropRequest))
				if err := g.Put(ctx, "k", []byte("b")); err != nil {
					t.Error(err)
				}
				inj.Plan(first(guardtest.Delay))
				if err := g.Put(ctx, "k", []byte("c")); err != nil {
					t.Error(err)
				}
				inj.Plan(nil)
				if err := g.Put(ctx, "k", []byte("d")); err != nil {
					t.Error(err)
				}
				inj.Release()
				if got, err := g.Get(ctx, "k"); err != nil || string(got) != "d" {
					t.Errorf("got %q, %v: the delayed copy undid a later write", got, err)
				}
			})
		}
	}
}

// first injects f into the first request only.
func first(f guardtest.Fault) func(int) guardtest.Fault {
	return func(n int) guardtest.Fault {
		if n == 0 {
			return f
		}
		return guardtest.Pass
	}
}

func TestOnlyTombstonesExpire(t *testing.T) {
	l := newLocal(t)
	ctx := withToken(t, scope, 7)
	g := l.guard(scope, ExpireTombstones("gone_at", 24*time.Hour))
	if err := g.Put(ctx, "k", []byte("a")); err != nil {
		t.Fatal(err)
	}
	if err := g.Delete(ctx, "k"); err != nil {
		t.Fatal(err)
	}
	item := l.get("k")
	at, err := strconv.ParseInt(describe(item["gone_at"]), 10, 64)
	if left := time.Until(time.Unix(at, 0)); err != nil || left < 23*time.Hour || left > 25*time.Hour {
		t.Errorf("got %v, want gone_at in a day", item)
	}
	if _, ok := l.get(fencePrefix + scope)["gone_at"]; ok {
		t.Error("the fence expires")
	}
	l.remove("k") // simulates TTL expiry
	if err := g.Put(ctx, "k", []byte("b")); err != nil {
		t.Error(err)
	}
	if item := l.get("k"); item["gone_at"] != nil || item["last_fencing_deleted"] != nil {
		t.Errorf("got %v", item)
	}
}

func TestInvalidOptionsFailEveryCall(t *testing.T) {
	for _, tt := range []struct {
		name, table string
		options     []Option
	}{
		{"table", "", nil},
		{"field", "documents", []Option{Field("a-b")}},
		{"key", "documents", []Option{Key("")}},
		{"data", "documents", []Option{Data(strings.Repeat("d", 256))}},
		{"duplicate attribute", "documents", []Option{Data("id")}},
		{"attribute collides with scope", "documents", []Option{Field("x"), Data("x_scope")}},
		{"tombstones", "documents", []Option{ExpireTombstones("at", time.Minute)}},
		{"tombstones without name", "documents", []Option{ExpireTombstones("", time.Hour)}},
		{"tombstones per item", "documents", []Option{ExpireTombstones("at", time.Hour), PerItem()}},
	} {
		g := New(newClient("http://127.0.0.1:1", nil, false), tt.table, scope, tt.options...)
		ctx := withToken(t, scope, 7)
		for desc, err := range map[string]error{
			"put": g.Put(ctx, "k", nil), "transact": g.Transact(ctx), "check": g.Check(ctx),
			"highest": errOf(g.HighestToken(ctx, "k")),
		} {
			if !errors.Is(err, guard.ErrInvalid) {
				t.Errorf("%s: %s: got %v, want ErrInvalid", tt.name, desc, err)
			}
		}
	}
}

func TestKeysOfFencesAreReserved(t *testing.T) {
	l := newLocal(t)
	ctx := withToken(t, scope, 7)
	for _, m := range modes {
		g := l.guard(scope, m.options...)
		for desc, err := range map[string]error{
			"put": g.Put(ctx, fencePrefix+scope, nil), "get": errOf(g.Get(ctx, fencePrefix+scope)),
			"delete": g.Delete(ctx, fencePrefix+"x"),
		} {
			if !errors.Is(err, guard.ErrInvalid) || !strings.Contains(err.Error(), "key") {
				t.Errorf("%s, %s: got %v, want ErrInvalid", m.name, desc, err)
			}
		}
	}
}

func TestCustomAttributesAndMaximumSizes(t *testing.T) {
	l := newLocal(t)
	g := l.guard(scope, Field("fence"), Data("the body: #1"))
	ctx := withToken(t, scope, 7)
	key := strings.Repeat("k", 512)
	if err := g.Put(ctx, key, make([]byte, maxData)); err != nil {
		t.Fatal(err)
	}
	item := l.get(key)
	for _, name := range []string{"id", "the body: #1", "fence", "fence_scope", "fence_write"} {
		if item[name] == nil {
			t.Errorf("no attribute %s", name)
		}
	}
	if err := g.Put(ctx, key, make([]byte, maxData+1)); !errors.Is(err, guard.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

// DynamoDB rejects concurrent transactions on one item. DynamoDB Local serializes them, so the test
// injects the conflicts.
func TestUpdateRetriesTransactionConflicts(t *testing.T) {
	l := newLocal(t)
	next := newTransport(t)
	var n atomic.Int64
	client := newClient(l.endpoint, roundTrip(func(r *http.Request) (*http.Response, error) {
		switch k := n.Add(1); {
		case operation(r) == "TransactWriteItems" && k%3 != 0:
			return canceled(r, "TransactionConflict", "None")
		case operation(r) == "UpdateItem" && k%2 == 0:
			return exception(r, "TransactionConflictException", nil)
		}
		return next.RoundTrip(r)
	}), false)
	g := New(client, l.table, scope)
	ctx := withToken(t, scope, 7)
	var all sync.WaitGroup
	for range 8 {
		all.Go(func() {
			if err := g.Update(ctx, "k", func(old []byte) ([]byte, error) {
				return append(old, 'x'), nil
			}); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	if got, err := l.guard(scope).Get(ctx, "k"); string(got) != "xxxxxxxx" || err != nil {
		t.Errorf("got %q, %v, want 8 updates", got, err)
	}
}

func TestRescopeKeepsData(t *testing.T) {
	for _, m := range modes {
		l := newLocal(t)
		if err := l.guard("old", m.options...).Put(withToken(t, "old", 9), "k", []byte("a")); err != nil {
			t.Fatal(err)
		}
		g, ctx := l.guard(scope, m.options...), withToken(t, scope, 7)
		if err := g.Put(ctx, "k", nil); !errors.Is(err, guard.ErrScope) {
			t.Errorf("%s: got %v, want ErrScope", m.name, err)
		}
		if err := g.Rescope(ctx, "old", "k"); err != nil {
			t.Errorf("%s: %v", m.name, err)
		}
		if got, err := g.Get(ctx, "k"); err != nil || string(got) != "a" {
			t.Errorf("%s: got %q, %v", m.name, got, err)
		}
	}
}

func TestClaimKeepsForeignScope(t *testing.T) {
	l := newLocal(t)
	l.put(attributes{"id": text(fencePrefix + scope), defaultNames.token: number(5), defaultNames.scope: text("other")})
	err := l.guard(scope).Claim(withToken(t, scope, 7))
	if got, _ := defaultNames.decode("", l.get(fencePrefix+scope)); !errors.Is(err, guard.ErrScope) ||
		got.Scope != "other" || got.Token != 5 {
		t.Errorf("got %v and the fence %+v, want ErrScope and no change", err, got)
	}
}
