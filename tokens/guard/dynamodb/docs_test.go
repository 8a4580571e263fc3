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

const docs = "../../../docs/guides/guards.md"

// Blocks of the docs begin with the store, the operation and a name.
var jsonBlock = regexp.MustCompile("(?sm)^ *```json dynamodb ([A-Za-z]+) ([a-z-]+)\n(.*?)^ *```$")

// request is one of the docs', with what stands in it for a token, and for ids of writes.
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
		t.Fatalf("the docs have %d requests of %d names, want 5: claim, transaction, item-claim, item, repair", n, len(found))
	}
	return found
}

// refusal is DynamoDB's answer to what it did not do.
type refusal struct {
	Type                string                           `json:"__type"`
	Item                map[string]struct{ N, S string } // what is there
	CancellationReasons []struct {
		Code string
		Item map[string]struct{ N, S string }
	}
}

// send sends a request of the docs. It returns nil where it was carried out.
func (l *local) send(t *testing.T, r request, mine, found tokens.Token, write, previous string) *refusal {
	t.Helper()
	body := strings.NewReplacer(
		`"TableName": "billing"`, `"TableName": "`+l.table+`"`,
		"4294967313", mine.String(), "4294967305", found.String(), "RANDOM", write, "PREVIOUS", previous,
	).Replace(r.body)
	if !json.Valid([]byte(body)) {
		t.Fatalf("the docs' JSON is none:\n%s", body)
	}
	status, answer := l.post(t, "DynamoDB_20120810."+r.operation, body)
	if status == http.StatusOK {
		return nil
	}
	var why refusal
	if err := json.Unmarshal(answer, &why); err != nil || !strings.Contains(why.Type, "ConditionalCheckFailed") && !strings.Contains(why.Type, "TransactionCanceled") {
		t.Fatalf("%s: %s\n%s", r.operation, answer, body)
	}
	return &why
}

// Whoever sends the docs' requests is fenced, among themselves and with the guard.
func TestDocs(t *testing.T) {
	l, docs := newLocal(t), readDocs(t)
	const base = tokens.Token(4294967313)
	claim := func(mine, seen tokens.Token) {
		t.Helper()
		why := l.send(t, docs["claim"], mine, 0, rand.Text(), "")
		if seen == mine && why != nil || seen != mine && (why == nil || why.Item["last_fencing_token"].N != seen.String()) {
			t.Errorf("a claim of %v: got %+v, want it refused: %v, by %v", mine, why, seen != mine, seen)
		}
	}
	write := func(mine tokens.Token, want bool) {
		t.Helper()
		l.remove("invoice-7")
		why := l.send(t, docs["transaction"], mine, 0, rand.Text(), "")
		if want != (why == nil) || !want && why.CancellationReasons[0].Code != "ConditionalCheckFailed" {
			t.Errorf("a transaction under %v: got %+v, want it carried out: %v", mine, why, want)
		}
		if written := len(l.get("invoice-7")) > 0; written != want {
			t.Errorf("a transaction under %v: the invoice is there: %v", mine, written)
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
	if err := g.Put(holding(t, "nightly-billing", base+1), "x", nil); !errors.Is(err, guard.ErrStale) {
		t.Errorf("the guard under a lower token: got %v, want guard.ErrStale", err)
	}
	if err := g.Put(holding(t, "nightly-billing", base+3), "x", nil); err != nil {
		t.Error(err)
	}
	write(base+2, false)

	claim(tokens.Max, tokens.Max) // the docs' wrong token
	if why := l.send(t, docs["repair"], base+4, 0, rand.Text(), ""); why != nil {
		t.Errorf("the repair was refused: %+v", why)
	}
	write(tokens.Max, false)
	claim(base+3, base+4)
	claim(base+5, base+5)
}

// step is a request about the docs' item, and whether it is to be carried out.
type step struct {
	what, block     string
	mine, found     tokens.Token
	write, previous string
	want            bool
}

// Each request names what it replaces, so that late copies of claims and of writes, one after
// the other, undo nothing.
func TestDocsItem(t *testing.T) {
	l, docs := newLocal(t), readDocs(t)
	docs["item-claim-fresh"] = docs["item-claim"].without(t, "attribute_not_exists(#t)", ":found", ":previous")
	docs["item-claim-unsigned"] = docs["item-claim"].without(t, "#t = :found AND attribute_not_exists(#w)", ":previous")
	docs["item-claim-absent"] = docs["item-claim-fresh"].deleting()
	l.take(t, docs, step{"claim of nothing", "item-claim-absent", 5, 0, "0", "", true})
	if _, err := l.guard("nightly-billing", PerItem()).Get(holding(t, "nightly-billing", 5), "cursor"); !errors.Is(err, guard.ErrNotFound) {
		t.Errorf("the guard after a claim of nothing: got %v, want guard.ErrNotFound", err)
	}
	steps := []step{
		{"a late copy of it", "item-claim-absent", 5, 0, "0", "", false},
		{"write", "item", 5, 5, "a", "claim-0", true},
		{"claim", "item-claim", 7, 5, "1", "a", true},
		{"write of the lower one", "item", 5, 5, "b", "a", false},
		{"claim of the lower one", "item-claim", 6, 5, "2", "a", false},
		{"write", "item", 7, 7, "c", "claim-1", true},
		{"write on top", "item", 7, 7, "d", "c", true},
		{"a late copy of the claim", "item-claim", 7, 5, "1", "a", false},
		{"a late copy of the first write", "item", 7, 7, "c", "claim-1", false},
		{"a late copy of the second", "item", 7, 7, "d", "c", false},
		{"the greatest", "item-claim", tokens.Max, 7, "3", "d", true},
	}
	for _, s := range steps {
		l.take(t, docs, s)
	}
	item := l.get("cursor")
	item["last_fencing_token"] = number(3)
	delete(item, "last_fencing_write")
	l.put(item)
	l.take(t, docs, step{"claim of another program's", "item-claim-unsigned", 4, 3, "4", "", true})
	item["last_fencing_token"] = &types.AttributeValueMemberN{Value: "1.5"}
	l.put(item)
	l.take(t, docs, step{"claim over a fraction", "item-claim-unsigned", 4, 1, "5", "", false})
	delete(item, "last_fencing_token")
	l.put(item)
	l.take(t, docs, step{"claim of what has no token", "item-claim-fresh", 4, 0, "6", "", true})
	if err := l.guard("nightly-billing", PerItem()).Put(holding(t, "nightly-billing", 3), "cursor", nil); !errors.Is(err, guard.ErrStale) {
		t.Errorf("the guard under a lower token: got %v, want guard.ErrStale", err)
	}
}

// take sends a step's request.
func (l *local) take(t *testing.T, docs map[string]request, s step) {
	t.Helper()
	why := l.send(t, docs[s.block], s.mine, s.found, s.write, s.previous)
	if (why == nil) != s.want {
		t.Errorf("%s: got %+v, want it carried out: %v", s.what, why, s.want)
	}
	if why != nil && len(why.Item) == 0 {
		t.Errorf("%s: the refusal does not say what is there", s.what)
	}
}

// without is a request with another condition, of which the docs tell, and without the values
// that are not in it.
func (r request) without(t *testing.T, condition string, unused ...string) request {
	t.Helper()
	text, err := os.ReadFile(docs)
	if err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(string(text), "`"+condition+"`") {
		t.Errorf("the docs do not tell of the condition %s", condition)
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
	// As the docs write it, for what stands in a request's place.
	return request{r.operation, strings.ReplaceAll(string(changed), `"TableName":"billing"`, `"TableName": "billing"`)}
}

// deleting is a claim that leaves a tombstone.
func (r request) deleting() request {
	return request{r.operation, strings.NewReplacer(`#w = :w"`, `#w = :w, last_fencing_deleted = :true"`, `":w":`, `":true":{"BOOL":true},":w":`).Replace(r.body)}
}
