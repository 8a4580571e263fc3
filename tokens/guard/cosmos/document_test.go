package cosmos

import (
	"encoding/json"
	"errors"
	"reflect"
	"strings"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

func TestCheckKey(t *testing.T) {
	for _, tt := range []struct {
		keys                []string
		shared, perDocument bool // whether that mode accepts them
	}{
		{[]string{"cobrança-7", "tenant|7", "02:00+00:00", "key-7", "a b", "a%20b"}, true, true},
		{[]string{"a/b", `a\b`, "a?b", "a#b", "a ", "\x00", ".", ".."}, false, false},
		{[]string{`a"b`, fenceID("nightly")}, false, true},
		{[]string{"\U0001F600"}, true, false},
	} {
		for _, key := range tt.keys {
			for perDocument, want := range map[bool]bool{false: tt.shared, true: tt.perDocument} {
				if err := testStore(perDocument).checkKey(key); (err == nil) != want {
					t.Errorf("%q, per document %t: got %v, want accepted %t", key, perDocument, err, want)
				}
			}
		}
	}
}

var testPath = []string{"billing", "month"}

func testStore(perDocument bool) *store {
	return &store{
		scope: "nightly", fields: newFields(items.DefaultField), partition: "2026-11", perDocument: perDocument,
	}
}

func TestDocumentEncodingRoundTrips(t *testing.T) {
	meta := items.Meta{Scope: "nightly", Token: tokens.Max, WriteID: "W1"}
	for _, tt := range []struct {
		name, data, document, back string
	}{
		{
			"object", ` {"id": "k", "n": 12345678901234567890, "billing": {"x": 1}}`,
			`{"billing":{"month":"2026-11","x":1},"id":"k","last_fencing_scope":"nightly","last_fencing_token":9007199254740991,"last_fencing_write":"W1","n":12345678901234567890}`,
			`{"billing":{"month":"2026-11","x":1},"id":"k","n":12345678901234567890}`,
		},
		{
			"a guard's own fields",
			`{"id":"k","last_fencing_token":1,"last_fencing_deleted":true,"last_fencing_data":"AA=="}`,
			`{"billing":{"month":"2026-11"},"id":"k","last_fencing_scope":"nightly","last_fencing_token":9007199254740991,"last_fencing_write":"W1"}`,
			`{"billing":{"month":"2026-11"},"id":"k"}`,
		},
		{
			"text", `7`,
			`{"billing":{"month":"2026-11"},"id":"k","last_fencing_data":"Nw==","last_fencing_scope":"nightly","last_fencing_token":9007199254740991,"last_fencing_write":"W1"}`,
			`7`,
		},
		{
			"nothing", ``,
			`{"billing":{"month":"2026-11"},"id":"k","last_fencing_data":"","last_fencing_scope":"nightly","last_fencing_token":9007199254740991,"last_fencing_write":"W1"}`,
			``,
		},
		{
			"object of another id", `{"id": "j"}`,
			`{"billing":{"month":"2026-11"},"id":"k","last_fencing_data":"eyJpZCI6ICJqIn0=","last_fencing_scope":"nightly","last_fencing_token":9007199254740991,"last_fencing_write":"W1"}`,
			`{"id": "j"}`,
		},
		{
			"invalid UTF-8", "{\"a\":\"\xff\"}",
			`{"billing":{"month":"2026-11"},"id":"k","last_fencing_data":"eyJhIjoi/yJ9","last_fencing_scope":"nightly","last_fencing_token":9007199254740991,"last_fencing_write":"W1"}`,
			"{\"a\":\"\xff\"}",
		},
	} {
		s := testStore(false)
		got, err := s.encode("k", testPath, items.Item{Meta: meta, Exists: true, Data: []byte(tt.data)})
		if err != nil || string(got) != tt.document {
			t.Errorf("%s: got %s %v, want %s", tt.name, got, err, tt.document)
			continue
		}
		back, err := s.decode("k", got, "v")
		want := items.Item{Meta: meta, Exists: true, Version: "v", Data: []byte(tt.back)}
		if err != nil || !reflect.DeepEqual(back, want) {
			t.Errorf("%s: decoded %+v %v, want %+v", tt.name, back, err, want)
		}
	}
}

func TestTombstoneEncodingRoundTrips(t *testing.T) {
	s := testStore(false)
	dead := items.Item{Meta: items.Meta{Scope: "nightly", Token: 7, WriteID: "W"}, Exists: true, Deleted: true}
	got, err := s.encode("k", testPath, dead)
	want := `{"billing":{"month":"2026-11"},"id":"k","last_fencing_deleted":true,"last_fencing_scope":"nightly","last_fencing_token":7,"last_fencing_write":"W","ttl":-1}`
	if err != nil || string(got) != want {
		t.Fatalf("got %s %v, want %s", got, err, want)
	}
	if back, err := s.decode("k", got, ""); err != nil || !reflect.DeepEqual(back, dead) {
		t.Errorf("decoded %+v %v, want %+v", back, err, dead)
	}
}

func TestPerDocumentDisablesTTL(t *testing.T) {
	s := testStore(true)
	got, err := s.encode("k", []string{"id"}, items.Item{Meta: items.Meta{Token: 7}, Data: []byte(`{"id":"k","a":1}`)})
	if want := `{"a":1,"id":"k","last_fencing_scope":"","last_fencing_token":7,"last_fencing_write":"","ttl":-1}`; err !=
		nil ||
		string(got) != want {
		t.Errorf("got %s %v, want %s", got, err, want)
	}
	if back, err := s.decode("k", got, ""); err != nil || string(back.Data) != `{"a":1,"id":"k"}` {
		t.Errorf("decoded %s %v", back.Data, err)
	}
	if _, err := s.encode("k", []string{"id"}, items.Item{Data: []byte(`{"id":"k","ttl":60}`)}); !errors.Is(err,
		guard.ErrInvalid) {
		t.Errorf("ttl 60: got %v, want ErrInvalid", err)
	}
}

func TestWrongPartitionKeyIsRejected(t *testing.T) {
	for _, data := range []string{
		`{"id":"k","billing":1}`, `{"id":"k","billing":null}`, `{"id":"k","billing":{"month":"2026-12"}}`,
		`{"id":"k","billing":{"month":7}}`,
	} {
		if _, err := testStore(false).encode("k", testPath, items.Item{Data: []byte(data)}); !errors.Is(err,
			guard.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", data, err)
		}
	}
}

func TestStoredTokensAreValidated(t *testing.T) {
	for text, want := range map[string]tokens.Token{
		`1`: 1, `9007199254740991`: tokens.Max, `5.0`: 5, `4294967297`: 1<<32 + 1, `null`: 0, ``: 0,
	} {
		doc := document{"other": json.RawMessage(`1`)}
		if text != "" {
			doc["last_fencing_token"] = json.RawMessage(text)
		}
		if got, err := testStore(false).fields.meta("k", doc); err != nil || got.Token != want {
			t.Errorf("%s: got %v %v, want %v", text, got.Token, err, want)
		}
	}
	for _, text := range []string{`0`, `-1`, `1.5`, `9007199254740992`, `1e300`, `"5"`, `true`, `{}`, `[1]`} {
		var bad *guard.CorruptTokenError
		_, err := testStore(false).fields.meta("k", document{"last_fencing_token": json.RawMessage(text)})
		if !errors.As(err, &bad) || bad.Key != "k" || bad.Field != "last_fencing_token" || bad.Value != text {
			t.Errorf("%s: got %#v, want a CorruptTokenError with that value", text, err)
		}
	}
}

func TestConditionMatchesFenceState(t *testing.T) {
	for _, tt := range []struct {
		chained bool
		prev    state
		want    string
	}{
		{true, state{17, "ABC"}, "FROM c WHERE c.last_fencing_token = 17 AND c.last_fencing_write = 'ABC'"},
		{true, state{17, ""}, "FROM c WHERE c.last_fencing_token = 17 AND NOT IS_DEFINED(c.last_fencing_write)"},
		{false, state{17, "ABC"}, "FROM c WHERE c.last_fencing_token = 17"},
		{false, state{tokens.Max, ""}, "FROM c WHERE c.last_fencing_token = 9007199254740991"},
	} {
		if got := newFence(testStore(false), false).condition(tt.prev, tt.chained); got != tt.want {
			t.Errorf("got %s, want %s", got, tt.want)
		}
	}
}

// The write ID goes into conditions unescaped, so it must be validated.
func TestFenceDocumentIsValidated(t *testing.T) {
	for text, want := range map[string]error{
		`{"last_fencing_token":5,"last_fencing_write":"' OR true"}`:   guard.ErrCorruptToken,
		`{"last_fencing_token":5,"last_fencing_write":7}`:             guard.ErrCorruptToken,
		`{"last_fencing_token":"5"}`:                                  guard.ErrCorruptToken,
		`{}`:                                                          guard.ErrCorruptToken,
		`{"last_fencing_token":5,"last_fencing_scope":"another"}`:     guard.ErrScope,
		`{"last_fencing_token":5,"last_fencing_scope":"nightly"}`:     nil,
		`{"last_fencing_token":5,"last_fencing_write":"claim-ABC-1"}`: nil,
	} {
		current, err := newFence(testStore(false), false).decodeAndRemember([]byte(text))
		if !errors.Is(err, want) || err == nil && current.token != 5 {
			t.Errorf("%s: got %v %v, want %v", text, current, err, want)
		}
	}
}

func TestInvalidOptionsFailEveryCall(t *testing.T) {
	container := dial(t, "http://127.0.0.1:1", byMonth, noRetries, nil)
	for name, options := range map[string][]Option{
		"neither":         nil,
		"both":            {Partition("p"), PerDocument()},
		"empty partition": {Partition("")},
		"long partition":  {Partition(strings.Repeat("x", 2049))},
		"control":         {Partition("a\x07")},
		"invalid UTF-8":   {Partition("\xff")},
		"emoji":           {Partition("😀")},
		"parallel":        {PerDocument(), Parallel()},
		"system field":    {Partition("p"), Field("_token")},
		"quoted field":    {Partition("p"), Field(`a"b`)},
		"injected field":  {Partition("p"), Field("a = 1 OR c.a")},
		"long field":      {Partition("p"), Field(strings.Repeat("x", 65))},
	} {
		g := New(container, "nightly", options...)
		if err := g.Put(withToken(t, "nightly", 5), "k", nil); !errors.Is(err, guard.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", name, err)
		}
		if err := g.Batch(withToken(t, "nightly", 5), nil); !errors.Is(err, guard.ErrInvalid) {
			t.Errorf("%s: Batch: got %v, want ErrInvalid", name, err)
		}
	}
	if err := New(nil, "nightly", PerDocument()).Put(withToken(t, "nightly", 5), "k", nil); !errors.Is(err,
		guard.ErrInvalid) {
		t.Errorf("no container: got %v, want ErrInvalid", err)
	}
}

func TestSessionTokenOnlyAdvances(t *testing.T) {
	var s session
	if s.token() != nil {
		t.Error("got a token before any response")
	}
	for _, tt := range []struct{ merge, want string }{
		{"", ""},
		{"0:-1#12", "0:-1#12"},
		{"0:-1#9", "0:-1#12"},
		{"0:-1#13#4=8", "0:-1#13#4=8"},
		{"1:1#5", "0:-1#13#4=8,1:1#5"},
		{"1:2#3,0:-1#14", "0:-1#14,1:2#3"},
		{"1:1#99", "0:-1#14,1:2#3"},
		{"0:strange", "0:strange,1:2#3"},
		{"nothing", "0:strange,1:2#3"},
	} {
		s.merge(tt.merge)
		if got := s.token(); got == nil && tt.want != "" || got != nil && *got != tt.want {
			t.Errorf("after %q: got %v, want %q", tt.merge, got, tt.want)
		}
	}
}

func TestOnlyTrueIsTombstone(t *testing.T) {
	for _, field := range []string{
		`"last_fencing_deleted":false`, `"last_fencing_deleted":null`, `"last_fencing_data":null`,
	} {
		got, err := testStore(false).decode("k", []byte(`{"id":"k",`+field+`}`), "")
		if err != nil || got.Deleted || string(got.Data) != `{"id":"k"}` {
			t.Errorf("%s: got %+v, %v, want the document", field, got, err)
		}
	}
}
