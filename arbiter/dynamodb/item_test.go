package dynamodb

import (
	"errors"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/arbiter"
)

func TestEncodeTruncatesWriterName(t *testing.T) {
	w := arbiter.Write{Data: []byte("{}"), By: "x" + strings.Repeat("ü", maxBy)}
	by := encode("k", 1, w)[byAttribute].(*types.AttributeValueMemberS).Value
	if len(by) != maxBy-1 || !utf8.ValidString(by) || !strings.HasPrefix(w.By, by) {
		t.Errorf("got %d bytes, valid UTF-8 %v, want a valid %d-byte prefix", len(by), utf8.ValidString(by), maxBy-1)
	}
}

func TestItemRoundTrip(t *testing.T) {
	w := write(`{"a":"ü"}`)
	r, err := decode("k", encode("k", 1<<60, w))
	if err != nil || r.Version != 1<<60 || r.Nonce != w.Nonce || string(r.Data) != string(w.Data) {
		t.Errorf("got %+v, %v", r, err)
	}
}

func TestChangedItemIsDamaged(t *testing.T) {
	for attribute, value := range (item{
		versionAttribute: number(5), nonceAttribute: text(arbiter.NewNonce().String()),
		valueAttribute: text("qayroll"), checksumAttribute: nil,
	}) {
		i := encode("k", 4, write("payroll"))
		i[attribute] = value
		if _, err := decode("k", i); !errors.Is(err, arbiter.ErrDamaged) {
			t.Errorf("%s: got %v, want %v", attribute, err, arbiter.ErrDamaged)
		}
	}
}
