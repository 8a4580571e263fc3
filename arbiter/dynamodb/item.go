package dynamodb

import (
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/internal/remote"
	"github.com/coordd/coordd/internal/errs"
)

// Item attributes. With the largest key and data, an item stays below DynamoDB's 400 KB limit.
const (
	keyAttribute      = "LockKey"   // string; the table's hash key
	versionAttribute  = "Version"   // number
	nonceAttribute    = "Nonce"     // string, hexadecimal
	valueAttribute    = "Value"     // string
	checksumAttribute = "Checksum"  // string, hexadecimal; covers the attributes above
	byAttribute       = "UpdatedBy" // string, informational
	atAttribute       = "UpdatedAt" // string, informational
)

// maxBy is the length in bytes at which Write.By is truncated.
const maxBy = 256

type item = map[string]types.AttributeValue

func text(s string) types.AttributeValue { return &types.AttributeValueMemberS{Value: s} }

func number(v arbiter.Version) types.AttributeValue {
	return &types.AttributeValueMemberN{Value: strconv.FormatUint(uint64(v), 10)}
}

func keyOf(key string) item { return item{keyAttribute: text(key)} }

func encode(key string, v arbiter.Version, w arbiter.Write) item {
	return item{
		keyAttribute:      text(key),
		versionAttribute:  number(v),
		nonceAttribute:    text(w.Nonce.String()),
		valueAttribute:    text(string(w.Data)),
		checksumAttribute: text(remote.Checksum(key, arbiter.Register{Version: v, Nonce: w.Nonce, Data: w.Data})),
		byAttribute:       text(strings.ToValidUTF8(w.By[:min(len(w.By), maxBy)], "")),
		atAttribute:       text(time.Now().UTC().Format(time.RFC3339)),
	}
}

// decode converts an item to a register. A missing item has version 0.
func decode(key string, i item) (arbiter.Register, error) {
	if len(i) == 0 {
		return arbiter.Register{}, nil
	}

	var r arbiter.Register
	n, _ := i[versionAttribute].(*types.AttributeValueMemberN)
	if n == nil {
		return r, invalidAttribute(i, versionAttribute, "a positive integer")
	}

	v, err := strconv.ParseUint(n.Value, 10, 64)
	if err != nil || v == 0 {
		return r, invalidAttribute(i, versionAttribute, "a positive integer")
	}

	nonce, _ := i[nonceAttribute].(*types.AttributeValueMemberS)
	if nonce == nil || len(nonce.Value) != hex.EncodedLen(len(r.Nonce)) {
		return r, invalidAttribute(i, nonceAttribute, "a string of 32 hexadecimal digits")
	}
	if _, err := hex.Decode(r.Nonce[:], []byte(nonce.Value)); err != nil {
		return r, invalidAttribute(i, nonceAttribute, "a string of 32 hexadecimal digits")
	}

	value, _ := i[valueAttribute].(*types.AttributeValueMemberS)
	if value == nil {
		return r, invalidAttribute(i, valueAttribute, "a string")
	}

	r.Version, r.Data = arbiter.Version(v), []byte(value.Value)
	sum, _ := i[checksumAttribute].(*types.AttributeValueMemberS)
	if sum == nil {
		return remote.Verify(key, r, "")
	}
	return remote.Verify(key, r, sum.Value)
}

func invalidAttribute(i item, attribute, want string) error {
	return errs.Errorf(arbiter.ErrNotRegister,
		"item is %v: attribute %s is %s, want %s; another program wrote it, so use a different table",
		arbiter.ErrNotRegister, attribute, describe(i[attribute]), want)
}

func describe(a types.AttributeValue) string {
	switch a := a.(type) {
	case nil:
		return "missing"
	case *types.AttributeValueMemberS:
		return fmt.Sprintf("the string %.40q", a.Value)
	case *types.AttributeValueMemberN:
		return fmt.Sprintf("the number %.40s", a.Value)
	default:
		return "of type " + strings.TrimPrefix(fmt.Sprintf("%T", a), "*types.AttributeValueMember")
	}
}
