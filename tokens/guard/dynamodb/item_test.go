package dynamodb

import (
	"errors"
	"reflect"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

var defaultNames = New(nil, "documents", scope).store.names

func TestConditionMatchesPreviousItem(t *testing.T) {
	existing := func(s items.Meta) items.Item { return items.Item{Meta: s, Exists: true} }
	for _, tt := range []struct {
		name, want string
		prev       items.Item
	}{
		{"missing item", "attribute_not_exists(#k)", items.Item{}},
		{"token and write ID", "#t = :pt AND #w = :pw", existing(items.Meta{Scope: scope, Token: 5, WriteID: "old"})},
		{
			"token only", "#t = :pt AND attribute_exists(#k) AND attribute_not_exists(#w)",
			existing(items.Meta{Token: 5}),
		},
		{
			"no metadata",
			"(attribute_not_exists(#t) OR attribute_type(#t, " +
				":null)) AND attribute_exists(#k) AND attribute_not_exists(#w)", existing(items.Meta{}),
		},
	} {
		if got := defaultNames.replaces(tt.prev); got.expression != tt.want {
			t.Errorf("%s: got %s, want %s", tt.name, got.expression, tt.want)
		}
	}
}

func TestItemEncodingRoundTrips(t *testing.T) {
	meta := items.Meta{Scope: scope, Token: 1<<53 - 1, WriteID: "w"}
	for _, want := range []items.Item{
		{Meta: meta, Exists: true, Data: []byte("data")},
		{Meta: meta, Exists: true, Data: []byte{}},
		{Meta: meta, Exists: true, Deleted: true},
	} {
		got, err := defaultNames.decode("k", defaultNames.encode("k", want, time.Time{}))
		if err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, %v, want %+v", got, err, want)
		}
	}
	if got, err := defaultNames.decode("k", nil); err != nil || got.Exists {
		t.Errorf("got %+v, %v, want nothing", got, err)
	}
	for field, a := range map[string]types.AttributeValue{
		defaultNames.token: &types.AttributeValueMemberB{}, defaultNames.scope: number(1),
		defaultNames.write: &types.AttributeValueMemberL{},
	} {
		_, err := defaultNames.decode("k", attributes{"id": text("k"), field: a})
		stored, ok := errors.AsType[*guard.CorruptTokenError](err)
		if !ok || stored.Field != field || stored.Key != "k" {
			t.Errorf("%s: got %v, want ErrCorruptToken", field, err)
		}
	}
}

func TestOnlyTrueIsTombstone(t *testing.T) {
	for _, deleted := range []types.AttributeValue{
		&types.AttributeValueMemberBOOL{}, &types.AttributeValueMemberNULL{Value: true},
	} {
		got, err := defaultNames.decode("k", attributes{defaultNames.deleted: deleted, defaultNames.data: text("data")})
		if err != nil || got.Deleted || string(got.Data) != "data" {
			t.Errorf("%T: got %+v, %v, want the data", deleted, got, err)
		}
	}
}
