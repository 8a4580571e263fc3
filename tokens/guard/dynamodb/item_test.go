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

var plain = New(nil, "documents", scope).store.names

func TestConditions(t *testing.T) {
	there := func(s items.Meta) items.Item { return items.Item{Meta: s, Exists: true} }
	for _, tt := range []struct {
		name, want string
		prev       items.Item
	}{
		{"nothing there", "attribute_not_exists(#k)", items.Item{}},
		{"a known write", "#t = :pt AND #w = :pw", there(items.Meta{Scope: scope, Token: 5, WriteID: "old"})},
		{"a token alone", "#t = :pt AND attribute_exists(#k) AND attribute_not_exists(#w)", there(items.Meta{Token: 5})},
		{"no stamp", "(attribute_not_exists(#t) OR attribute_type(#t, :null)) AND attribute_exists(#k) AND attribute_not_exists(#w)", there(items.Meta{})},
	} {
		if got := plain.replaces(tt.prev); got.expression != tt.want {
			t.Errorf("%s: got %s, want %s", tt.name, got.expression, tt.want)
		}
	}
}

func TestCodec(t *testing.T) {
	stamp := items.Meta{Scope: scope, Token: 1<<53 - 1, WriteID: "w"}
	for _, want := range []items.Item{
		{Meta: stamp, Exists: true, Data: []byte("data")},
		{Meta: stamp, Exists: true, Data: []byte{}},
		{Meta: stamp, Exists: true, Deleted: true},
	} {
		got, err := plain.decode("k", plain.encode("k", want, time.Time{}))
		if err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, %v, want %+v", got, err, want)
		}
	}
	if got, err := plain.decode("k", nil); err != nil || got.Exists {
		t.Errorf("got %+v, %v, want nothing", got, err)
	}
	for field, a := range map[string]types.AttributeValue{
		plain.token: &types.AttributeValueMemberB{}, plain.scope: number(1), plain.write: &types.AttributeValueMemberL{},
	} {
		_, err := plain.decode("k", attributes{"id": text("k"), field: a})
		stored, ok := errors.AsType[*guard.CorruptTokenError](err)
		if !ok || stored.Field != field || stored.Key != "k" {
			t.Errorf("%s: got %v, want ErrCorruptToken", field, err)
		}
	}
}
