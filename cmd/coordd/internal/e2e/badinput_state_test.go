package e2e

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

var someDot = someID + ":1"

// stateCalls lists the methods of the Checkpoints and Topics services.
var stateCalls = []apiMethod{
	{
		"Checkpoints/PutCheckpoint", "POST", "/v1/checkpoint/put",
		&coorddv1.PutCheckpointRequest{Lease: "a", Key: "k", Token: 1, Writer: someID, N: 1, Data: []byte("x")},
	},
	{"Checkpoints/GetCheckpoint", "GET", "/v1/checkpoint", &coorddv1.GetCheckpointRequest{Lease: "a", Key: "k"}},
	{"Checkpoints/ListCheckpoints", "GET", "/v1/checkpoints", &coorddv1.ListCheckpointsRequest{Prefix: "a", Limit: 1}},
	{"Checkpoints/WatchCheckpoints", "GET", "/v1/checkpoints/watch", &coorddv1.WatchCheckpointsRequest{Prefix: "a"}},
	{
		"Checkpoints/ResolveCheckpoint", "POST", "/v1/checkpoint/resolve",
		&coorddv1.ResolveCheckpointRequest{Lease: "a", Key: "k", Drop: []string{someDot}},
	},
	{
		"Topics/Publish", "POST", "/v1/publish", &coorddv1.PublishRequest{
			Topic: "t", Payload: []byte("x"), Publisher: someID, Count: 1,
		},
	},
	{"Topics/Subscribe", "GET", "/v1/subscribe", &coorddv1.SubscribeRequest{Topic: "t"}},
	{"Topics/ListTopics", "GET", "/v1/topics", &coorddv1.ListTopicsRequest{Prefix: "t"}},
}

// invalidStateValues lists their invalid values by field. as is set if errors use another name for
// the field.
var (
	wrongContexts = invalidSet{
		"a value from an earlier response", []any{"soon", "1.x", "2.AA", strings.Repeat("A", 50_000)},
	}
	invalidStateValues = map[string]struct {
		invalidSet
		as string
	}{
		"lease": {
			invalidSet{"1 to 512 bytes of printable UTF-8", append([]any{""}, wrongParts.values...)}, "name",
		},
		"key": {
			invalidSet{
				fmt.Sprintf("1 to %d bytes of printable ASCII", checkpoints.MaxName),
				[]any{"", strings.Repeat("k", 129), "a b", "\x00", "ä"},
			}, "",
		},
		"read_token": {invalidSet{"0 to 9007199254740991", []any{uint64(tokens.Max) + 1}}, "read token"},
		"writer":     {invalidSet{wrongIDs.valid, append([]any{""}, wrongIDs.values...)}, ""},
		"proof":      {invalidSet{"acquire", append([]any{"", someID}, wrongProofs.values...)}, ""},
		"n":          {invalidSet{"1 to ", []any{uint64(0), uint64(1 << 63)}}, ""},
		"context":    {wrongContexts, ""},
		"seen":       {wrongContexts, ""},
		"after":      {wrongContexts, ""},
		"from":       {wrongContexts, ""},
		"confirm":    {invalidSet{"", []any{protoreflect.EnumNumber(4), protoreflect.EnumNumber(-1)}}, "confirm"},
		"prefix":     {wrongParts, ""},

		"Topics/ListTopics.prefix": {invalidSet{"", []any{strings.Repeat("t", topics.MaxTopic+1), "a b", "\x00"}}, ""},
		"after_lease":              {wrongParts, "after"},
		"limit":                    {invalidSet{"1 to 1000", []any{uint32(1001), uint32(1<<32 - 1)}}, ""},
		"topic": {
			invalidSet{"", []any{"", strings.Repeat("t", topics.MaxTopic+1), "a b", "\x00", "coordd/other"}}, "",
		},
		"publisher": {invalidSet{wrongIDs.valid, append([]any{""}, wrongIDs.values...)}, ""},
		"count": {
			invalidSet{"16 random bytes and a count of 1 to ", []any{uint64(0), uint64(1<<64 - 1)}}, "id",
		},
	}
	// uncheckedStateFields have no invalid values. Stale tokens and oversized data are different
	// errors.
	uncheckedStateFields = []string{"token", "delete", "data", "complete", "after_key", "deleted", "payload", "follow"}
)

// stateValues sends each invalid value to each method, over gRPC and HTTP. Nothing may be stored.
func (b *badInput) stateValues(t *testing.T) {
	held := mustAcquire(t, b.url, fields{"name": "a"}) // for a valid token
	defer func() { post(t, b.url+"/v1/release", holderFields(held)).ok() }()
	for _, c := range stateCalls {
		c.request = withField(withField(c.request, "token", held.Token), "proof", held.Proof)
		all := c.request.ProtoReflect().Descriptor().Fields()
		for i := range all.Len() {
			fd := all.Get(i)
			field := string(fd.Name())
			if c.name == "Checkpoints/ResolveCheckpoint" && field == "drop" {
				b.wrongDots(t, c)
				continue
			}
			w, known := invalidStateValues[c.name+"."+field]
			if !known {
				w, known = invalidStateValues[field]
			}
			if known == slices.Contains(uncheckedStateFields, field) {
				t.Errorf("%s: add invalid values for field %s to this test", c.name, field)
			}
			for value, valid := range w.all() {
				b.wantInvalidOnBoth(t, fmt.Sprintf("%s with %s %.60q", c.name, field, fmt.Sprint(value)),
					apiMethod{c.name, c.method, c.path, withField(c.request, field, value)}, cmp.Or(w.as, field), valid)
			}
		}
	}
	long := apiMethod{
		"Topics/Publish", "POST", "/v1/publish", &coorddv1.PublishRequest{
			Topic: "t", Payload: bytes.Repeat([]byte("x"), topics.MaxPayload+1),
		},
	}
	if err := b.call(t, long.name, long.request); !errors.Is(err, leases.ErrExhausted) {
		t.Errorf("oversized message: got %v, want ErrExhausted", err)
	}
	for _, path := range []string{"/v1/topics", "/v1/checkpoints?deleted=true"} {
		if a := b.request(t, "GET", path, ""); a.status != 200 || strings.Contains(a.body, `"t"`) ||
			strings.Contains(a.body, `"lease"`) {
			t.Errorf("%s: got %d %s, want nothing stored", path, a.status, a.body)
		}
	}
}

func (b *badInput) wrongDots(t *testing.T, c apiMethod) {
	for _, drop := range [][]string{nil, {"soon"}, {someID}, {someID + ":0"}, {someDot, "x:1"}} {
		r := &coorddv1.ResolveCheckpointRequest{Lease: "a", Key: "k", Drop: drop}
		b.wantInvalidOnBoth(t, fmt.Sprintf("%s with drop %.60q", c.name, drop),
			apiMethod{c.name, c.method, c.path, r}, "drop", "")
	}
}

func (b *badInput) wantInvalidOnBoth(t *testing.T, what string, c apiMethod, field, valid string) {
	t.Helper()
	invalid, ok := errors.AsType[*leases.InvalidError](b.call(t, c.name, c.request))
	if !ok || invalid.Field != field || !strings.Contains(invalid.Want, valid) || len(invalid.Error()) > 1000 {
		t.Errorf("%s over gRPC: got %v, want invalid %s with range %s", what, invalid, field, valid)
	}
	b.wantInvalid(t, what, b.callHTTP(t, c, c.request), 400, field, valid)
}
