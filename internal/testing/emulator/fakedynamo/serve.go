package fakedynamo

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strings"
)

// maxBody limits the request size. An item is at most 400 KB.
const maxBody = 1 << 20

// targetPrefix precedes the operation name in the X-Amz-Target header.
const targetPrefix = "DynamoDB_20120810."

// ServeHTTP handles one DynamoDB API call.
func (t *Table) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	response, err := t.call(strings.TrimPrefix(r.Header.Get("X-Amz-Target"), targetPrefix),
		http.MaxBytesReader(w, r.Body, maxBody))
	w.Header().Set("Content-Type", "application/x-amz-json-1.0")
	if err != nil {
		w.WriteHeader(http.StatusBadRequest)
		response = err
	}
	_ = json.NewEncoder(w).Encode(response) // fails only if the client disconnected
}

// apiError is the body of an error response.
type apiError struct {
	Type    string `json:"__type"`
	Message string `json:"message"`
	Item    Item   `json:",omitempty"` // set for ConditionalCheckFailedException
}

func (e *apiError) Error() string { return e.Type + ": " + e.Message }

func newError(kind, format string, args ...any) *apiError {
	return &apiError{Type: "com.amazonaws.dynamodb.v20120810#" + kind, Message: fmt.Sprintf(format, args...)}
}

// invalid returns the error for a request that is malformed or that the fake does not support.
func invalid(format string, args ...any) *apiError {
	return newError("ValidationException", format, args...)
}

func (t *Table) call(operation string, body io.Reader) (any, *apiError) {
	var in input
	d := json.NewDecoder(body)
	d.DisallowUnknownFields()
	if err := d.Decode(&in); err != nil {
		return nil, invalid("%s: %v", operation, err)
	}
	if in.TableName != t.name {
		return nil, newError("ResourceNotFoundException", "Requested resource not found: Table: %s not found",
			in.TableName)
	}

	switch operation {
	case "GetItem":
		return t.getItem(in)
	case "PutItem":
		return t.putItem(in)
	case "DeleteItem":
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.items, in.Key.key())
		return object{}, nil
	case "Scan":
		return t.scanKeys(in)
	case "DescribeTable":
		return t.describe(), nil
	case "DescribeTimeToLive":
		return object{"TimeToLiveDescription": object{"TimeToLiveStatus": "DISABLED"}}, nil
	}
	return nil, newError("UnknownOperationException", "%q", operation)
}

// input is the union of all operations' parameters.
type input struct {
	TableName                           string
	Key, Item                           Item
	ConsistentRead                      bool
	ConditionExpression                 string
	ProjectionExpression                string
	ExpressionAttributeNames            map[string]string
	ExpressionAttributeValues           map[string]Value
	ReturnValuesOnConditionCheckFailure string
}

type object map[string]any

// getItem rejects eventually consistent reads, which are never safe for a register.
func (t *Table) getItem(in input) (any, *apiError) {
	if !in.ConsistentRead {
		return nil, invalid("GetItem without ConsistentRead may return an old item")
	}
	if len(in.Key) != 1 || in.Key.key() == "" {
		return nil, invalid("the key is %v, want %s, a string", in.Key, Key)
	}
	item := t.Get(in.Key.key())
	if item == nil {
		return object{}, nil
	}
	return object{"Item": item}, nil
}

// scanKeys returns all keys in one page.
func (t *Table) scanKeys(in input) (any, *apiError) {
	if !in.ConsistentRead || in.ProjectionExpression != Key {
		return nil, invalid("Scan needs ConsistentRead, and must project only %s", Key)
	}
	items := []Item{}
	for _, key := range t.Keys() {
		items = append(items, Item{Key: {"S": key}})
	}
	return object{"Items": items}, nil
}

// putItem rejects unconditional writes, which could overwrite another node's write.
func (t *Table) putItem(in input) (any, *apiError) {
	if in.Item.key() == "" {
		return nil, invalid("the item has no %s string attribute", Key)
	}

	cond, err := in.condition(in.ConditionExpression)
	if err != nil {
		return nil, err
	}

	old, done := t.putIf(in.Item, cond)
	if done {
		return object{}, nil
	}

	failed := newError("ConditionalCheckFailedException", "The conditional request failed")
	if in.ReturnValuesOnConditionCheckFailure == "ALL_OLD" {
		failed.Item = old
	}
	return nil, failed
}

// condition parses the write condition. It supports attribute_not_exists of the key, = and AND.
func (in *input) condition(expression string) (cond func(Item) bool, err *apiError) {
	if left, right, ok := strings.Cut(expression, " AND "); ok {
		a, errA := in.condition(left)
		b, errB := in.condition(right)
		return func(old Item) bool { return a(old) && b(old) }, cmp.Or(errA, errB)
	}

	for placeholder, name := range in.ExpressionAttributeNames {
		switch expression {
		case "attribute_not_exists(" + placeholder + ")":
			if name != Key {
				return nil, invalid("attribute_not_exists(%s): want the key", name)
			}
			return func(old Item) bool { return old == nil }, nil
		default:
			left, right, _ := strings.Cut(expression, " = ")
			if value, ok := in.ExpressionAttributeValues[right]; ok && left == placeholder {
				return func(old Item) bool { return old != nil && maps.Equal(old[name], value) }, nil
			}
		}
	}
	return nil, invalid("the condition is %q, want attribute_not_exists(#key) or #name = :value", expression)
}

// describe reports the settings that coordd arbiter init would apply.
func (t *Table) describe() any {
	return object{"Table": object{
		"TableName":                 t.name,
		"TableArn":                  "arn:aws:dynamodb:local:000000000000:table/" + t.name,
		"TableStatus":               "ACTIVE",
		"AttributeDefinitions":      []object{{"AttributeName": Key, "AttributeType": "S"}},
		"KeySchema":                 []object{{"AttributeName": Key, "KeyType": "HASH"}},
		"BillingModeSummary":        object{"BillingMode": "PAY_PER_REQUEST"},
		"DeletionProtectionEnabled": true,
	}}
}
