package dynamodb

import (
	"fmt"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// maxData leaves room for the key and metadata within the 400 KB item limit.
const maxData = 400_000

type attributes = map[string]types.AttributeValue

func text(s string) types.AttributeValue { return &types.AttributeValueMemberS{Value: s} }

func number(t tokens.Token) types.AttributeValue {
	return &types.AttributeValueMemberN{Value: t.String()}
}

// encode converts i to attributes. A zero expires means that a tombstone is permanent.
func (n names) encode(key string, i items.Item, expires time.Time) attributes {
	a := attributes{
		n.key:   text(key),
		n.token: number(i.Token),
		n.scope: text(i.Scope),
		n.write: text(i.WriteID),
	}
	if !i.Deleted {
		a[n.data] = &types.AttributeValueMemberB{Value: append([]byte{}, i.Data...)} // must not be nil
		return a
	}

	a[n.deleted] = &types.AttributeValueMemberBOOL{Value: true}
	if !expires.IsZero() {
		a[n.expires] = &types.AttributeValueMemberN{Value: strconv.FormatInt(expires.Unix(), 10)}
	}
	return a
}

// decode is the inverse of encode. Empty attributes mean a missing item.
func (n names) decode(key string, a attributes) (i items.Item, err error) {
	if len(a) == 0 {
		return items.Item{}, nil
	}

	i.Exists = true
	if i.Token, err = n.decodeToken(key, a); err != nil {
		return items.Item{}, err
	}

	for field, to := range map[string]*string{n.scope: &i.Scope, n.write: &i.WriteID} {
		switch v := a[field].(type) {
		case nil:
		case *types.AttributeValueMemberS:
			*to = v.Value
		default:
			return items.Item{}, &guard.CorruptTokenError{Key: key, Field: field, Value: describe(v)}
		}
	}
	if d, ok := a[n.deleted].(*types.AttributeValueMemberBOOL); ok && d.Value {
		i.Deleted = true
		return i, nil
	}

	switch v := a[n.data].(type) {
	case nil:
		i.Data = []byte{}
	case *types.AttributeValueMemberB:
		i.Data = append([]byte{}, v.Value...)
	case *types.AttributeValueMemberS:
		i.Data = []byte(v.Value)
	default:
		return items.Item{}, guard.Invalidf("attribute "+n.data+" of item", key,
			"a binary or string value, got %s", describe(v))
	}
	return i, nil
}

// decodeToken returns the item's token, or 0 if the attribute is missing or NULL.
func (n names) decodeToken(key string, a attributes) (tokens.Token, error) {
	switch v := a[n.token].(type) {
	case nil, *types.AttributeValueMemberNULL:
		return 0, nil
	case *types.AttributeValueMemberN:
		if t, err := tokens.Parse(v.Value); err == nil {
			return t, nil
		}
	}
	return 0, &guard.CorruptTokenError{Key: key, Field: n.token, Value: describe(a[n.token])}
}

// describe formats an attribute value for an error, truncated to 40 characters.
func describe(v types.AttributeValue) string {
	switch v := v.(type) {
	case *types.AttributeValueMemberN:
		return fmt.Sprintf("%.40s", v.Value)
	case *types.AttributeValueMemberS:
		return fmt.Sprintf("%.38q", v.Value)
	}
	return "a value of type " + strings.TrimPrefix(fmt.Sprintf("%T", v), "*types.AttributeValueMember")
}

// condition is a condition expression with its placeholders.
type condition struct {
	expression string
	names      map[string]string
	values     attributes // nil if there are none
}

// replaces returns the condition that the stored item is prev.
func (n names) replaces(prev items.Item) condition {
	if !prev.Exists {
		return condition{expression: "attribute_not_exists(#k)", names: map[string]string{"#k": n.key}}
	}
	return n.hasMeta(prev.Meta)
}

// requireData extends c to require the given data, in any form that decode accepts.
func (n names) requireData(c *condition, data []byte) {
	c.names["#d"], c.values[":pb"] = n.data, &types.AttributeValueMemberB{Value: data}
	forms := "#d = :pb"
	if utf8.Valid(data) {
		forms += " OR #d = :ps"
		c.values[":ps"] = text(string(data))
	}
	if len(data) == 0 {
		forms += " OR attribute_not_exists(#d)"
	}
	c.expression += " AND (" + forms + ")"
}

// hasMeta returns the condition that the item exists with the given metadata.
func (n names) hasMeta(s items.Meta) condition {
	c := condition{names: map[string]string{"#t": n.token, "#w": n.write}, values: attributes{}}
	if s.Token != 0 {
		c.expression, c.values[":pt"] = "#t = :pt", number(s.Token)
	} else {
		c.expression, c.values[":null"] = "(attribute_not_exists(#t) OR attribute_type(#t, :null))", text("NULL")
	}
	if s.WriteID != "" {
		c.expression += " AND #w = :pw"
		c.values[":pw"] = text(s.WriteID)
	} else {
		c.expression += " AND attribute_exists(#k) AND attribute_not_exists(#w)"
		c.names["#k"] = n.key
	}
	return c
}
