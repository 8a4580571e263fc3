package dynamodb

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"net/http"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

const docs = "../../../docs/reference/guards.md"

// jsonBlock matches a code block tagged with the store, an operation and a name.
var jsonBlock = regexp.MustCompile("(?sm)^ *```json dynamodb ([A-Za-z]+) ([a-z-]+)\n(.*?)^ *```$")

// request is a documented request, with placeholders for tokens and write IDs.
type request struct{ operation, body string }

func readDocs(t *testing.T) map[string]request {
	t.Helper()
	text, err := os.ReadFile(docs)
	if err != nil {
		t.Fatal(err)
	}
	found := map[string]request{}
	for _, b := range jsonBlock.FindAllStringSubmatch(string(text), -1) {
		found[b[2]] = request{b[1], b[3]}
	}
	if n := strings.Count(string(text), "```json dynamodb"); len(found) != 5 || n != 5 {
		t.Fatalf("the docs have %d requests with %d names, want 5: claim, transaction, item-claim, item, repair",
			n, len(found))
	}
	return found
}

// rejection is the body of an error response.
type rejection struct {
	Type                string                           `json:"__type"`
	Item                map[string]struct{ N, S string } // the current item
	CancellationReasons []struct {
		Code string
		Item map[string]struct{ N, S string }
	}
}

// send sends a documented request and returns nil if it succeeded.
func (l *local) send(t *testing.T, r request, token, found tokens.Token, write, previous string) *rejection {
	t.Helper()
	body := strings.NewReplacer(
		`"TableName": "billing"`, `"TableName": "`+l.table+`"`,
		"4294967313", token.String(), "4294967305", found.String(), "RANDOM", write, "PREVIOUS", previous,
	).Replace(r.body)
	if !json.Valid([]byte(body)) {
		t.Fatalf("invalid JSON in the docs:\n%s", body)
	}
	status, resp := l.post(t, "DynamoDB_20120810."+r.operation, body)
	if status == http.StatusOK {
		return nil
	}
	var rej rejection
	if err := json.Unmarshal(resp, &rej); err != nil || !strings.Contains(rej.Type, "ConditionalCheckFailed") &&
		!strings.Contains(rej.Type, "TransactionCanceled") {
		t.Fatalf("%s: %s\n%s", r.operation, resp, body)
	}
	return &rej
}

func TestDocumentedRequestsShareFenceWithGuard(t *testing.T) {
	l, docs := newLocal(t), readDocs(t)
	const base = tokens.Token(4294967313)
	claim := func(token, seen tokens.Token) {
		t.Helper()
		rej := l.send(t, docs["claim"], token, 0, rand.Text(), "")
		if seen == token && rej != nil ||
			seen != token && (rej == nil || rej.Item["last_fencing_token"].N != seen.String()) {
			t.Errorf("claim with %v: got %+v, want rejected = %v with fence %v", token, rej, seen != token, seen)
		}
	}
	write := func(token tokens.Token, want bool) {
		t.Helper()
		l.remove("invoice-7")
		rej := l.send(t, docs["transaction"], token, 0, rand.Text(), "")
		if want != (rej == nil) || !want && rej.CancellationReasons[0].Code != "ConditionalCheckFailed" {
			t.Errorf("transaction with %v: got %+v, want success = %v", token, rej, want)
		}
		if written := len(l.get("invoice-7")) > 0; written != want {
			t.Errorf("transaction with %v: invoice exists = %v", token, written)
		}
	}
	write(base, false) // without a claim
	claim(base, base)
	write(base, true)
	claim(base, base)
	claim(base+2, base+2)
	claim(base+1, base+2)
	write(base, false)
	write(base+1, false)
	write(base+2, true)

	g := l.guard("nightly-billing")
	if err := g.Put(withToken(t, "nightly-billing", base+1), "x", nil); !errors.Is(err, guard.ErrStale) {
		t.Errorf("the guard with a lower token: got %v, want guard.ErrStale", err)
	}
	if err := g.Put(withToken(t, "nightly-billing", base+3), "x", nil); err != nil {
		t.Error(err)
	}
	write(base+2, false)

	claim(tokens.Max, tokens.Max) // the bogus token in the repair example
	if rej := l.send(t, docs["repair"], base+4, 0, rand.Text(), ""); rej != nil {
		t.Errorf("the repair was rejected: %+v", rej)
	}
	write(tokens.Max, false)
	claim(base+3, base+4)
	claim(base+5, base+5)
}

// step is a documented request and its expected result.
type step struct {
	name, block     string
	token, found    tokens.Token
	write, previous string
	want            bool
}

func TestDocumentedItemRequestsRejectDelayedCopies(t *testing.T) {
	l, docs := newLocal(t), readDocs(t)
	docs["item-claim-fresh"] = docs["item-claim"].withCondition(t, "attribute_not_exists(#t)", ":found", ":previous")
	docs["item-claim-unsigned"] = docs["item-claim"].withCondition(t,
		"#t = :found AND attribute_not_exists(#w)", ":previous")
	docs["item-claim-absent"] = docs["item-claim-fresh"].withTombstone()
	l.runStep(t, docs, step{"claim of a missing key", "item-claim-absent", 5, 0, "0", "", true})
	if _, err := l.guard("nightly-billing", PerItem()).Get(withToken(t, "nightly-billing", 5),
		"cursor"); !errors.Is(err, guard.ErrNotFound) {
		t.Errorf("the guard after a claim of a missing key: got %v, want guard.ErrNotFound", err)
	}
	steps := []step{
		{"delayed copy of the first claim", "item-claim-absent", 5, 0, "0", "", false},
		{"write", "item", 5, 5, "a", "claim-0", true},
		{"claim", "item-claim", 7, 5, "1", "a", true},
		{"write with a lower token", "item", 5, 5, "b", "a", false},
		{"claim with a lower token", "item-claim", 6, 5, "2", "a", false},
		{"write", "item", 7, 7, "c", "claim-1", true},
		{"second write", "item", 7, 7, "d", "c", true},
		{"delayed copy of the claim", "item-claim", 7, 5, "1", "a", false},
		{"delayed copy of the first write", "item", 7, 7, "c", "claim-1", false},
		{"delayed copy of the second write", "item", 7, 7, "d", "c", false},
		{"maximum token", "item-claim", tokens.Max, 7, "3", "d", true},
	}
	for _, s := range steps {
		l.runStep(t, docs, s)
	}
	item := l.get("cursor")
	item["last_fencing_token"] = number(3)
	delete(item, "last_fencing_write")
	l.put(item)
	l.runStep(t, docs, step{"claim of an item without a write ID", "item-claim-unsigned", 4, 3, "4", "", true})
	item["last_fencing_token"] = &types.AttributeValueMemberN{Value: "1.5"}
	l.put(item)
	l.runStep(t, docs, step{"claim of an item with a fractional token", "item-claim-unsigned", 4, 1, "5", "", false})
	delete(item, "last_fencing_token")
	l.put(item)
	l.runStep(t, docs, step{"claim of an item without a token", "item-claim-fresh", 4, 0, "6", "", true})
	if err := l.guard("nightly-billing", PerItem()).Put(withToken(t, "nightly-billing", 3),
		"cursor", nil); !errors.Is(err, guard.ErrStale) {
		t.Errorf("the guard with a lower token: got %v, want guard.ErrStale", err)
	}
}

func (l *local) runStep(t *testing.T, docs map[string]request, s step) {
	t.Helper()
	rej := l.send(t, docs[s.block], s.token, s.found, s.write, s.previous)
	if (rej == nil) != s.want {
		t.Errorf("%s: got %+v, want success = %v", s.name, rej, s.want)
	}
	if rej != nil && len(rej.Item) == 0 {
		t.Errorf("%s: the error does not include the item", s.name)
	}
}

// withCondition substitutes another documented condition and removes the unused values.
func (r request) withCondition(t *testing.T, condition string, unused ...string) request {
	t.Helper()
	text, err := os.ReadFile(docs)
	if err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(string(text), "`"+condition+"`") {
		t.Errorf("the docs do not mention the condition %s", condition)
	}
	var body object
	if err := json.Unmarshal([]byte(r.body), &body); err != nil {
		t.Fatal(err)
	}
	body["ConditionExpression"] = condition
	for _, name := range unused {
		delete(body["ExpressionAttributeValues"].(object), name)
	}
	changed, err := json.Marshal(body)
	if err != nil {
		t.Fatal(err)
	}
	// Restore the spacing that send matches on.
	return request{r.operation, strings.ReplaceAll(string(changed), `"TableName":"billing"`, `"TableName": "billing"`)}
}

// withTombstone makes the claim create a tombstone.
func (r request) withTombstone() request {
	return request{
		r.operation,
		strings.NewReplacer(`#w = :w"`,
			`#w = :w, last_fencing_deleted = :true"`, `":w":`, `":true":{"BOOL":true},":w":`).Replace(r.body),
	}
}
