package dynamodb

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard/guardtest"
)

// mutant rewrites requests to introduce a bug.
type mutant struct {
	kind  guardtest.Mutant
	next  http.RoundTripper
	fence string // key of the fence item
	field string // token attribute

	mu      sync.Mutex   // guards the fields below
	claimed tokens.Token // the highest claim that NoClaim acknowledged
}

// RoundTrip implements http.RoundTripper.
func (m *mutant) RoundTrip(r *http.Request) (*http.Response, error) {
	if m.kind == guardtest.NoClaim {
		return m.withoutClaim(r)
	}
	if !writes(r) {
		return m.next.RoundTrip(r)
	}
	request, err := decodeBody(r)
	if err != nil {
		return nil, err
	}
	parts := []object{request}
	if list, ok := request["TransactItems"].([]any); ok {
		parts = nil
		for _, i := range list {
			for _, part := range i.(object) {
				parts = append(parts, part.(object))
			}
		}
	}
	switch m.kind {
	case guardtest.NoCondition:
		unconditional(parts...)
	case guardtest.NoWriteID:
		for _, p := range parts {
			c, _ := p["ConditionExpression"].(string)
			c = strings.ReplaceAll(c, "#d = :pb", "#d = :pb OR NOT #d = :pb") // the data check would mask the bug
			p["ConditionExpression"] = strings.ReplaceAll(c, "#w = :pw", "(#w = :pw OR NOT #w = :pw)")
		}
	case guardtest.ReadThenWrite, guardtest.UnlockedFence:
		if m.kind == guardtest.UnlockedFence && len(parts) == 1 {
			break
		}
		rej, err := m.read(r, parts[0], len(parts))
		if rej != nil || err != nil {
			return rej, err
		}
		if m.kind == guardtest.ReadThenWrite {
			unconditional(parts...)
		} else {
			unconditional(parts[0])
		}
	}
	return m.send(r, request)
}

// send sends r with a new body.
func (m *mutant) send(r *http.Request, request object) (*http.Response, error) {
	body, err := json.Marshal(request)
	if err != nil {
		return nil, err
	}
	return m.next.RoundTrip(withBody(r, body))
}

// withoutClaim acknowledges claims without applying them. Only writes raise the fence, but the
// claimant's reads see it as raised.
func (m *mutant) withoutClaim(r *http.Request) (*http.Response, error) {
	reads := operation(r) == "GetItem"
	if !reads && !writes(r) {
		return m.next.RoundTrip(r)
	}
	request, err := decodeBody(r)
	if err != nil {
		return nil, err
	}
	key, _ := request["Key"].(object)
	isFence := textOf(key["id"]) == m.fence
	switch {
	case reads && isFence:
		return m.readFence(r, request)
	case isClaim(request):
		if isFence {
			m.claim(request)
		}
		return respond(r, http.StatusOK, object{})
	}
	if list, ok := request["TransactItems"].([]any); ok {
		raiseFence(list[0].(object))
	}
	return m.send(r, request)
}

func (m *mutant) claim(request object) {
	m.mu.Lock()
	defer m.mu.Unlock()
	values := request["ExpressionAttributeValues"].(object)
	m.claimed = max(m.claimed, tokenOf(values[":t"]))
}

// raiseFence turns a fence check into an update.
func raiseFence(operation object) {
	check := operation["ConditionCheck"].(object)
	delete(operation, "ConditionCheck")
	operation["Update"] = check
	check["UpdateExpression"] = "SET #t = :t"
	check["ConditionExpression"] = "attribute_not_exists(#t) OR #t <= :t"
}

// readFence returns the fence as if the claim had been applied.
func (m *mutant) readFence(r *http.Request, request object) (*http.Response, error) {
	response, err := m.send(r, request)
	if err != nil || response.StatusCode != http.StatusOK {
		return response, err
	}
	defer response.Body.Close()
	var found struct{ Item object }
	if err := json.NewDecoder(response.Body).Decode(&found); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if tokenOf(found.Item[m.field]) >= m.claimed {
		return respond(r, http.StatusOK, object{"Item": found.Item})
	}
	return respond(r, http.StatusOK,
		object{"Item": object{"id": object{"S": m.fence}, m.field: object{"N": m.claimed.String()}}})
}

func decodeBody(r *http.Request) (request object, err error) {
	defer r.Body.Close()
	err = json.NewDecoder(r.Body).Decode(&request)
	return request, err
}

// unconditional makes conditions always true. They must keep using all their placeholders.
func unconditional(parts ...object) {
	for _, p := range parts {
		p["ConditionExpression"] = fmt.Sprintf("(%s) OR NOT (%[1]s)", p["ConditionExpression"])
	}
}

// isClaim reports whether a request raises a token and changes no data.
func isClaim(p object) bool {
	values, _ := p["ExpressionAttributeValues"].(object)
	item, _ := p["Item"].(object)
	return strings.HasPrefix(textOf(values[":w"]), "claim-") ||
		strings.HasPrefix(textOf(item["last_fencing_write"]), "claim-")
}

// read checks the token with a separate GetItem, and fakes the rejection of a request with n parts
// if the token is higher (or, for UnlockedFence, different).
func (m *mutant) read(r *http.Request, p object, n int) (rej *http.Response, err error) {
	item, _ := p["Item"].(object)
	values, _ := p["ExpressionAttributeValues"].(object)
	key, _ := p["Key"].(object)
	if item != nil {
		key = object{"id": item["id"]}
	}
	offered := tokenOf(item[m.field])
	if offered == 0 {
		offered = tokenOf(values[":t"])
	}
	get := r.Clone(r.Context())
	get.Header.Set("X-Amz-Target", "DynamoDB_20120810.GetItem")
	response, err := m.send(get, object{"TableName": p["TableName"], "Key": key, "ConsistentRead": true})
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	var found struct{ Item object }
	if err := json.NewDecoder(response.Body).Decode(&found); err != nil {
		return nil, err
	}
	current := tokenOf(found.Item[m.field])
	if current < offered && m.kind == guardtest.ReadThenWrite || current == offered {
		return nil, nil
	}
	if n == 1 {
		return respond(r, http.StatusBadRequest,
			object{"__type": "com.amazonaws.dynamodb.v20120810#ConditionalCheckFailedException", "Item": found.Item})
	}
	reasons := make([]object, n)
	for i := range reasons {
		reasons[i] = object{"Code": "None"}
	}
	reasons[0] = object{"Code": "ConditionalCheckFailed", "Item": found.Item}
	return respond(r, http.StatusBadRequest, object{
		"__type": "com.amazonaws.dynamodb.v20120810#TransactionCanceledException", "CancellationReasons": reasons,
	})
}

func tokenOf(v any) tokens.Token {
	o, _ := v.(object)
	n, _ := o["N"].(string)
	t, _ := tokens.Parse(n)
	return t
}

func textOf(v any) string {
	o, _ := v.(object)
	s, _ := o["S"].(string)
	return s
}
