package e2e

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Every method and port rejects invalid input with a clear error, and the member keeps serving.
func TestInvalidInputIsRejected(t *testing.T) {
	integration(t, heavy)
	s := startCluster(t, stableMembers())
	urls := urlsLeaderFirst(s)
	b, other := newBadInput(t, s, urls[0]), newBadInput(t, s, urls[1])
	for _, part := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"values", b.values},
		{"values at a follower", other.values},
		{"values of checkpoints and topics", b.stateValues},
		{"wire", b.wire},
		{"stream calls", b.streamCalls},
		{"stream protocol violations", b.streamViolations},
		{"JSON", b.json},
		{"requests", b.requests},
		{"connections", b.connections},
	} {
		t.Run(part.name, part.run)
		for i, url := range urls {
			g := mustAcquire(t, url, fields{"name": fmt.Sprint("after ", part.name, i)})
			post(t, url+"/v1/release", holderFields(g)).ok()
		}
		for _, m := range s.members {
			if m.exited() {
				t.Fatalf("after %s: coordd %v exited", part.name, m.args)
			}
			if logs := m.out.String(); strings.Contains(logs, "panic") {
				t.Fatalf("after %s: coordd %v printed %s", part.name, m.args, logs)
			}
		}
	}
	r := new(coorddv1.ListResponse)
	if getWithRetry(t, r, urls[0]+"/v1/leases"); len(r.Leases) > 0 {
		t.Errorf("got %v, want no leases", r.Leases)
	}
}

// badInput sends invalid input to one member.
type badInput struct {
	conn   *grpc.ClientConn
	addr   string // gRPC address
	url    string
	client *http.Client
}

// newBadInput connects to the member that serves HTTP at url.
func newBadInput(t *testing.T, s *cluster, url string) *badInput {
	t.Helper()
	b := &badInput{
		addr: s.addrs[slices.IndexFunc(s.addrs, func(addr string) bool { return httpURL(addr) == url })],
		url:  url, client: &http.Client{Transport: &http.Transport{}, Timeout: 30 * time.Second},
	}
	var err error
	if b.conn, err = transport.NewClientConn(b.addr, nil, transport.TCP()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		b.conn.Close()
		b.client.CloseIdleConnections()
	})
	return b
}

// apiMethod identifies a method in gRPC and HTTP.
type apiMethod struct {
	name, method, path string
	request            proto.Message // a valid request
}

var someID = strings.Repeat("0f", 16)

// calls lists the methods of the Coordd service, except Session.
var calls = []apiMethod{
	{
		"Acquire", "POST", "/v1/acquire", &coorddv1.AcquireRequest{
			Name: "a", Session: someID, Attempt: someID, TtlMs: 5000, Owner: &coorddv1.Owner{Label: "l"},
		},
	},
	{"Withdraw", "POST", "/v1/withdraw", &coorddv1.WithdrawRequest{Name: "a", Session: someID, Attempt: someID}},
	{"Renew", "POST", "/v1/renew", &coorddv1.RenewRequest{Name: "a", Session: someID, Token: 1}},
	{
		"Reclaim", "POST", "/v1/reclaim", &coorddv1.ReclaimRequest{
			Name: "a", Session: someID, Token: 1, Epoch: 1, TtlMs: 5000, Owner: &coorddv1.Owner{Label: "l"},
			AcquiredAtUnixMs: 1,
		},
	},
	{"Release", "POST", "/v1/release", &coorddv1.ReleaseRequest{Name: "a", Session: someID, Token: 1}},
	{"Transfer", "POST", "/v1/transfer", &coorddv1.TransferRequest{Name: "a", Session: someID, Token: 1, To: someID}},
	{"Get", "GET", "/v1/lease", &coorddv1.GetRequest{Name: "a"}},
	{"List", "GET", "/v1/leases", &coorddv1.ListRequest{Prefix: "a", After: "a", Limit: 1}},
	{"Queue", "GET", "/v1/queue", &coorddv1.QueueRequest{Name: "a"}},
	{"Check", "GET", "/v1/check", &coorddv1.CheckRequest{Name: "a", Token: 1}},
	{"Watch", "GET", "/v1/watch", &coorddv1.WatchRequest{Prefix: "a", Epoch: 1, Revision: 1}},
	{"Status", "GET", "/v1/status", &coorddv1.StatusRequest{Name: "a"}},
}

// invalidSet holds a field's invalid values and the valid range that errors must name.
type invalidSet struct {
	valid  string
	values []any
}

// badDomain is printable, so its error names the valid range of a domain instead.
const badDomain = "@a b"

// all iterates over the invalid values, each with the range that its error must name.
func (s invalidSet) all() iter.Seq2[any, string] {
	return func(yield func(any, string) bool) {
		for _, value := range s.values {
			valid := s.valid
			if value == badDomain {
				valid = "a domain of 1 to 63 letters"
			}
			if !yield(value, valid) {
				return
			}
		}
	}
}

var (
	wrongParts = invalidSet{
		"printable UTF-8", []any{
			strings.Repeat("n", 513), badDomain, "a\x00", "a\nb", "a\x1b[0m", "a\u202eb", "a\ufeff", "\u0085",
		},
	}
	wrongIDs = invalidSet{
		"32 hexadecimal digits", []any{
			"abc", strings.Repeat("0", 31), strings.Repeat("f", 33), strings.Repeat("x", 32), strings.Repeat("0", 32),
			strings.Repeat("f", 60_000),
		},
	}
	wrongProofs = invalidSet{wrongIDs.valid, []any{"abc", strings.Repeat("x", 32), strings.Repeat("f", 60_000)}}
	wrongWords  = invalidSet{"at most 128 bytes", []any{strings.Repeat("l", 129), "a\x00", "a\tb"}}
	wrongValue  = map[string]invalidSet{
		"name":        {"1 to 512 bytes of printable UTF-8", append([]any{""}, wrongParts.values...)},
		"prefix":      wrongParts,
		"after":       wrongParts,
		"session":     {wrongIDs.valid, append([]any{""}, wrongIDs.values...)},
		"attempt":     wrongIDs,
		"proof":       wrongProofs,
		"to":          {wrongIDs.valid, append([]any{""}, wrongIDs.values...)},
		"token":       {"1 to 9007199254740991", []any{uint64(0), uint64(tokens.Max) + 1, uint64(1<<64 - 1)}},
		"ttl_ms":      {"1000 to 300000", []any{uint32(1), uint32(999), uint32(300_001), uint32(1<<32 - 1)}},
		"owner.label": wrongWords, "owner.site": wrongWords, "owner.host": wrongWords,
		"attributes":          {"at most 512 bytes", []any{bytes.Repeat([]byte{0}, 513)}},
		"acquired_at_unix_ms": {"milliseconds since 1970", []any{int64(-1), int64(253402300800000)}},
		"limit":               {"1 to 1000", []any{uint32(1001), uint32(1<<32 - 1)}},
		"epoch":               {"1 to 2097151", []any{uint32(0), tokens.MaxEpoch + 1, uint32(1<<32 - 1)}},
	}
	// uncheckedFields have no invalid values.
	uncheckedFields = []string{"wait_ms", "owner.pid", "revision", "verdict"}
)

// eachField calls f for each scalar field of m, recursively.
func eachField(
	m protoreflect.Message, prefix string, f func(name string, m protoreflect.Message, fd protoreflect.FieldDescriptor),
) {
	all := m.Descriptor().Fields()
	for i := range all.Len() {
		fd := all.Get(i)
		if fd.Kind() == protoreflect.MessageKind {
			eachField(m.Mutable(fd).Message(), prefix+string(fd.Name())+".", f)
			continue
		}
		f(prefix+string(fd.Name()), m, fd)
	}
}

// withField returns a copy of m with one field changed.
func withField(m proto.Message, field string, value any) proto.Message {
	m = proto.Clone(m)
	eachField(m.ProtoReflect(), "", func(name string, m protoreflect.Message, fd protoreflect.FieldDescriptor) {
		if name == field {
			m.Set(fd, protoreflect.ValueOf(value))
		}
	})
	return m
}

// values sends each invalid value to each method, over gRPC and HTTP.
func (b *badInput) values(t *testing.T) {
	sent := 0
	for _, c := range calls {
		eachField(proto.Clone(c.request).ProtoReflect(),
			"", func(field string, _ protoreflect.Message, _ protoreflect.FieldDescriptor) {
				w, known := wrongValue[field]
				if known == slices.Contains(uncheckedFields, field) {
					t.Errorf("%s: add invalid values for field %s to this test", c.name, field)
				}
				for value, valid := range w.all() {
					if c.name == "Status" && value == "" {
						continue // an empty name selects the cluster status
					}
					sent++
					r := withField(c.request, field, value)
					what := fmt.Sprintf("%s with %s %.60q", c.name, field, fmt.Sprint(value))
					invalid, ok := errors.AsType[*leases.InvalidError](b.call(t, c.name, r))
					if !ok || invalid.Field != field || !strings.Contains(invalid.Want, valid) ||
						len(invalid.Error()) > 1000 {
						t.Errorf("%s over gRPC: got %v, want invalid %s with range %s", what, invalid, field, valid)
					}
					b.wantInvalid(t, what, b.callHTTP(t, c, r), 400, field, valid)
				}
			})
	}
	if sent < 150 {
		t.Errorf("sent only %d invalid values", sent)
	}
}

// call makes a call over gRPC, and returns its error.
func (b *badInput) call(t *testing.T, name string, r proto.Message) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	method := "/coordd.v1." + name
	if !strings.Contains(name, "/") {
		method = "/coordd.v1.Coordd/" + name
	}
	if !slices.Contains([]string{"Watch", "Checkpoints/WatchCheckpoints", "Topics/Subscribe"}, name) {
		return b.conn.Invoke(ctx, method, r, new(dynamicpb.Message), grpc.ForceCodec(rawCodec{}))
	}
	stream, err := b.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method)
	if err != nil {
		return wire.FromGRPC(err)
	}
	if err := errors.Join(stream.SendMsg(r), stream.CloseSend()); err != nil {
		return wire.FromGRPC(err)
	}
	return wire.FromGRPC(stream.RecvMsg(new(coorddv1.WatchResponse)))
}

// rawCodec sends messages or raw bytes, and discards responses.
type rawCodec struct{}

var _ encoding.Codec = rawCodec{}

func (rawCodec) Name() string { return "proto" }

func (rawCodec) Marshal(v any) ([]byte, error) {
	if raw, ok := v.([]byte); ok {
		return raw, nil
	}
	return proto.Marshal(v.(proto.Message))
}

func (rawCodec) Unmarshal([]byte, any) error { return nil }

func (b *badInput) callHTTP(t *testing.T, c apiMethod, m proto.Message) response {
	t.Helper()
	content, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: c.method == "GET"}.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	if c.method == "POST" {
		return b.request(t, c.method, c.path, string(content))
	}
	var args map[string]any
	d := json.NewDecoder(bytes.NewReader(content))
	d.UseNumber()
	if err := d.Decode(&args); err != nil {
		t.Fatal(err)
	}
	query := url.Values{}
	for name, value := range args {
		query.Set(name, fmt.Sprint(value))
	}
	return b.request(t, c.method, c.path+"?"+query.Encode(), "")
}

// request sends an HTTP request after applying the changes. A body is labeled as JSON.
func (b *badInput) request(t *testing.T, method, path, body string, changes ...func(*http.Request)) response {
	t.Helper()
	var content io.Reader
	if body != "" {
		content = strings.NewReader(body)
	}
	r, err := http.NewRequestWithContext(t.Context(), method, b.url+path, content)
	if err != nil {
		t.Fatal(err)
	}
	if body != "" {
		r.Header.Set("Content-Type", "application/json")
	}
	for _, change := range changes {
		change(r)
	}
	resp, err := b.client.Do(r)
	if err != nil {
		t.Fatalf("%s %.100s: %v", method, path, err)
	}
	defer resp.Body.Close()
	all, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return response{t, resp.StatusCode, string(all)}
}

// wantInvalid checks for an error that names the field and its valid range.
func (b *badInput) wantInvalid(t *testing.T, what string, a response, status int, field, valid string) {
	t.Helper()
	f := a.apiError()
	if a.status != status || f.Code != "INVALID" || f.Details["field"] != field ||
		!strings.Contains(fmt.Sprint(f.Details["expected"]), valid) ||
		!strings.Contains(f.Message, field) || !strings.Contains(f.Message, valid) || len(a.body) > 4000 {
		t.Errorf("%s over HTTP: got %d %.300s, want %d INVALID: %s must be %s",
			what, a.status, a.body, status, field, valid)
	}
}

// wire sends malformed and oversized protobuf messages.
func (b *badInput) wire(t *testing.T) {
	for _, c := range calls {
		// Invalid UTF-8 in each string field.
		eachField(proto.Clone(c.request).ProtoReflect(),
			"", func(field string, m protoreflect.Message, fd protoreflect.FieldDescriptor) {
				if fd.Kind() != protoreflect.StringKind {
					return
				}
				raw := protowire.AppendString(protowire.AppendTag(nil, fd.Number(), protowire.BytesType), "a\xff")
				if owner, _, within := strings.Cut(field, "."); within {
					number := c.request.ProtoReflect().Descriptor().Fields().ByName(protoreflect.Name(owner)).Number()
					raw = protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), raw)
				}
				if err := b.raw(t, c.name, raw); err == nil || !strings.Contains(err.Error(), "UTF-8") {
					t.Errorf("%s with invalid UTF-8 in %s: got %v, want a UTF-8 error", c.name, field, err)
				}
			})
		good, err := proto.Marshal(c.request)
		if err != nil {
			t.Fatal(err)
		}
		for what, raw := range map[string][]byte{
			"garbage":             []byte("\xff\xfe\xfd nonsense"),
			"a truncated message": good[:len(good)-1],
			"a length too large":  {0x0a, 0xff, 0xff, 0xff, 0xff, 0x7f, 'a'},
			"a group":             {0x0b},
			"field 0":             {0x00, 0x00},
		} {
			if err := b.raw(t, c.name, raw); err == nil || !strings.Contains(err.Error(), "unmarshal") &&
				!strings.Contains(err.Error(), "invalid") {
				t.Errorf("%s with %s: got %v, want a decoding error", c.name, what, err)
			}
		}
		if err := b.raw(t, c.name, make([]byte, 10<<20)); status.Code(err) != codes.ResourceExhausted &&
			!errors.Is(err, leases.ErrExhausted) {
			t.Errorf("%s with 10 MB: got %v, want a size error", c.name, err)
		}
	}
	later := protowire.AppendVarint(protowire.AppendTag([]byte("\x0a\x01a"), 999, protowire.VarintType), 7)
	if err := b.raw(t, "Get", later); err != nil {
		t.Errorf("a field of a later release: got %v, want it ignored", err)
	}
	if err := b.raw(t, "Nonsense", nil); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("unknown method: got %v, want ErrUnavailable", err)
	}
	ctx := metadata.AppendToOutgoingContext(t.Context(), "x", strings.Repeat("x", 1<<20))
	if err := b.conn.Invoke(ctx, "/coordd.v1.Coordd/Get", &coorddv1.GetRequest{Name: "a"},
		&coorddv1.GetResponse{}); err == nil {
		t.Error("headers of a megabyte: got no error")
	}
}

// raw sends bytes as a method's request and returns the error.
func (b *badInput) raw(t *testing.T, name string, raw []byte) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	stream, err := b.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true},
		"/coordd.v1.Coordd/"+name, grpc.ForceCodec(rawCodec{}), grpc.MaxCallSendMsgSize(64<<20))
	if err != nil {
		return wire.FromGRPC(err)
	}
	_ = stream.SendMsg(raw) // RecvMsg reports the error
	_ = stream.CloseSend()
	return wire.FromGRPC(stream.RecvMsg(nil))
}

// openStream opens a session stream and sends first, unless it is nil.
func (b *badInput) openStream(
	t *testing.T, first *coorddv1.SessionRequest,
) (grpc.BidiStreamingClient[coorddv1.SessionRequest, coorddv1.SessionResponse], *coorddv1.SessionResponse) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	t.Cleanup(cancel)
	stream, err := coorddv1.NewCoorddClient(b.conn).Session(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if first == nil {
		return stream, nil
	}
	_ = stream.Send(first) // Recv reports the error
	resp, err := stream.Recv()
	if err != nil {
		t.Fatalf("%v: got %v, want a response first", first, err)
	}
	return stream, resp
}

func openRequest() *coorddv1.SessionRequest {
	id := leases.NewID()
	return &coorddv1.SessionRequest{Open: &coorddv1.Open{Session: id[:]}}
}

// streamCalls sends invalid calls on one stream. Each gets an error, and the stream stays open.
func (b *badInput) streamCalls(t *testing.T) {
	stream, first := b.openStream(t, openRequest())
	if first.GetOpened() == nil {
		t.Fatalf("got %v, want it opened", first)
	}
	id, long := leases.NewID(), strings.Repeat("n", 513)
	held := &coorddv1.LeaseRef{Name: "a", Token: 1}
	acquire := func(change func(*coorddv1.Acquire)) *coorddv1.Call {
		a := &coorddv1.Acquire{Name: "a", Attempt: id[:], TtlMs: 5000}
		change(a)
		return &coorddv1.Call{Call: &coorddv1.Call_Acquire{Acquire: a}}
	}
	withdraw := func(name string, attempt []byte) *coorddv1.Call {
		return &coorddv1.Call{Call: &coorddv1.Call_Withdraw{Withdraw: &coorddv1.Withdraw{Name: name, Attempt: attempt}}}
	}
	renew := func(held ...*coorddv1.LeaseRef) *coorddv1.Call {
		return &coorddv1.Call{Call: &coorddv1.Call_Renew{Renew: &coorddv1.Renew{Leases: held}}}
	}
	reclaim := func(epoch uint32, claimed ...*coorddv1.ReclaimLease) *coorddv1.Call {
		return &coorddv1.Call{Call: &coorddv1.Call_Reclaim{Reclaim: &coorddv1.Reclaim{Epoch: epoch, Leases: claimed}}}
	}
	claimed := func(change func(*coorddv1.ReclaimLease)) *coorddv1.ReclaimLease {
		c := &coorddv1.ReclaimLease{Lease: &coorddv1.LeaseRef{Name: "a", Token: 1}, TtlMs: 5000}
		change(c)
		return c
	}
	release := func(held *coorddv1.LeaseRef) *coorddv1.Call {
		return &coorddv1.Call{Call: &coorddv1.Call_Release{Release: &coorddv1.Release{Lease: held}}}
	}
	transfer := func(held *coorddv1.LeaseRef, to []byte) *coorddv1.Call {
		return &coorddv1.Call{Call: &coorddv1.Call_Transfer{Transfer: &coorddv1.Transfer{Lease: held, To: to}}}
	}
	type bad struct {
		field, valid string
		call         *coorddv1.Call
	}
	all := []bad{
		{"call", "Acquire, Withdraw, Renew, Reclaim, Release or Transfer", &coorddv1.Call{}},
		{"name", "1 to 512 bytes", acquire(func(a *coorddv1.Acquire) { a.Name = "" })},
		{"name", "1 to 512 bytes", acquire(func(a *coorddv1.Acquire) { a.Name = long })},
		{"name", "1 to 512 bytes", acquire(func(a *coorddv1.Acquire) { a.Name = "a\x00" })},
		{"name", "1 to 512 bytes", acquire(func(a *coorddv1.Acquire) { a.Name = "a\x00" })},
		{"name", "a name in the domain", acquire(func(a *coorddv1.Acquire) { a.Name = "@a" })},
		{"ttl", "1s to 5m0s", acquire(func(a *coorddv1.Acquire) { a.TtlMs = 0 })},
		{"ttl", "1s to 5m0s", acquire(func(a *coorddv1.Acquire) { a.TtlMs = 999 })},
		{"ttl", "1s to 5m0s", acquire(func(a *coorddv1.Acquire) { a.TtlMs = 1<<32 - 1 })},
		{"attributes", "at most 512 bytes", acquire(func(a *coorddv1.Acquire) { a.Attributes = make([]byte, 513) })},
		{
			"owner label", "at most 128 bytes", acquire(func(a *coorddv1.Acquire) {
				a.Owner = &coorddv1.Owner{Label: long}
			}),
		},
		{
			"owner site", "at most 128 bytes", acquire(func(a *coorddv1.Acquire) {
				a.Owner = &coorddv1.Owner{Site: "\x07"}
			}),
		},
		{
			"owner host", "at most 128 bytes", acquire(func(a *coorddv1.Acquire) {
				a.Owner = &coorddv1.Owner{Host: long}
			}),
		},
		{"leases", "at most 1024", renew(slices.Repeat([]*coorddv1.LeaseRef{held}, 1025)...)},
		{"name", "1 to 512 bytes", renew(held, &coorddv1.LeaseRef{Token: 1})},
		{"token", "1 to 9007199254740991", renew(held, &coorddv1.LeaseRef{Name: "a"})},
		{"epoch", "1 to 2097151", reclaim(0, claimed(func(*coorddv1.ReclaimLease) {}))},
		{"epoch", "1 to 2097151", reclaim(1<<32-1, claimed(func(*coorddv1.ReclaimLease) {}))},
		{"leases", "1 to 256 leases", reclaim(1)},
		{
			"leases", "1 to 256 leases",
			reclaim(1, slices.Repeat([]*coorddv1.ReclaimLease{claimed(func(*coorddv1.ReclaimLease) {})}, 257)...),
		},
		{"name", "1 to 512 bytes", reclaim(1, claimed(func(c *coorddv1.ReclaimLease) { c.Lease = nil }))},
		{
			"token", "1 to 9007199254740991",
			reclaim(1, claimed(func(c *coorddv1.ReclaimLease) { c.Lease.Token = 1 << 53 })),
		},
		{"ttl", "1s to 5m0s", reclaim(1, claimed(func(c *coorddv1.ReclaimLease) { c.TtlMs = 0 }))},
		{
			"attributes", "at most 512 bytes",
			reclaim(1, claimed(func(c *coorddv1.ReclaimLease) { c.Attributes = make([]byte, 513) })),
		},
		{
			"owner label", "at most 128 bytes",
			reclaim(1, claimed(func(c *coorddv1.ReclaimLease) { c.Owner = &coorddv1.Owner{Label: long} })),
		},
		{
			"acquired at", "milliseconds since 1970",
			reclaim(1, claimed(func(c *coorddv1.ReclaimLease) { c.AcquiredAtUnixMs = -1 })),
		},
		{"name", "1 to 512 bytes", release(nil)},
		{"token", "1 to 9007199254740991", release(&coorddv1.LeaseRef{Name: "a"})},
		{"token", "1 to 9007199254740991", release(&coorddv1.LeaseRef{Name: "a", Token: 1<<64 - 1})},
		{"name", "1 to 512 bytes", transfer(nil, id[:])},
		{"token", "1 to 9007199254740991", transfer(&coorddv1.LeaseRef{Name: "a", Token: 1 << 53}, id[:])},
		{"name", "1 to 512 bytes", withdraw("", id[:])},
		{"name", "1 to 512 bytes", withdraw(long, id[:])},
	}
	for _, bytes := range [][]byte{nil, id[:15], append(id[:], 0), make([]byte, 16), make([]byte, 100_000)} {
		all = append(all,
			bad{"attempt", "16", acquire(func(a *coorddv1.Acquire) { a.Attempt = bytes })},
			bad{"attempt", "16", withdraw("a", bytes)},
			bad{"to", "", transfer(held, bytes)})
	}
	for i, c := range all {
		c.call.Id = uint64(i + 1)
		if err := stream.Send(&coorddv1.SessionRequest{Calls: []*coorddv1.Call{c.call}}); err != nil {
			t.Fatal(err)
		}
		resp, err := stream.Recv()
		if err != nil || len(resp.Replies) != 1 {
			t.Fatalf("%.100v: got %v and %v, want a reply", c.call, resp, err)
		}
		reply := resp.Replies[0]
		invalid, ok := errors.AsType[*leases.InvalidError](wire.FromStatus(reply.Status))
		if !ok || reply.Id != c.call.Id || invalid.Field != c.field || invalid.Want == "" ||
			!strings.Contains(invalid.Want, c.valid) || len(reply.Status.Reason) > 1000 {
			t.Errorf("%.100v: got %v, want invalid %s with range %s", c.call, reply, c.field, c.valid)
		}
	}
	if err := stream.Send(&coorddv1.SessionRequest{
		Calls: []*coorddv1.Call{{Id: 1000, Call: withdraw("a", id[:]).Call}},
	}); err != nil {
		t.Fatal(err)
	}
	if resp, err := stream.Recv(); err != nil ||
		resp.GetReplies()[0].GetStatus().GetCode() != coorddv1.Code_CODE_UNSPECIFIED {
		t.Errorf("valid call: got %v and %v, want success", resp, err)
	}
}

// streamViolations violates the stream protocol, which must close the stream.
func (b *badInput) streamViolations(t *testing.T) {
	id, other := leases.NewID(), leases.NewID()
	for _, c := range []struct {
		what, field string
		first       *coorddv1.SessionRequest
	}{
		{"nothing", "first message", &coorddv1.SessionRequest{}},
		{"calls before Open", "first message", &coorddv1.SessionRequest{Calls: []*coorddv1.Call{{Id: 1}}}},
		{
			"calls together with Open", "first message",
			&coorddv1.SessionRequest{Open: &coorddv1.Open{Session: id[:]}, Calls: []*coorddv1.Call{{Id: 1}}},
		},
		{"no session", "session", &coorddv1.SessionRequest{Open: &coorddv1.Open{}}},
		{"a short session", "session", &coorddv1.SessionRequest{Open: &coorddv1.Open{Session: id[:15]}}},
		{"a long session", "session", &coorddv1.SessionRequest{Open: &coorddv1.Open{Session: make([]byte, 100_000)}}},
		{"zeros", "session", &coorddv1.SessionRequest{Open: &coorddv1.Open{Session: make([]byte, 16)}}},
		{"a short cluster", "cluster", &coorddv1.SessionRequest{Open: &coorddv1.Open{Session: id[:], Cluster: id[:1]}}},
	} {
		stream, first := b.openStream(t, c.first)
		invalid, ok := errors.AsType[*leases.InvalidError](wire.FromStatus(first.GetStatus()))
		if !ok || invalid.Field != c.field || invalid.Want == "" {
			t.Errorf("%s: got %v, want invalid %s", c.what, first, c.field)
		}
		if _, err := stream.Recv(); !errors.Is(wire.FromGRPC(err), leases.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", c.what, err)
		}
	}
	_, first := b.openStream(t, &coorddv1.SessionRequest{Open: &coorddv1.Open{Session: id[:], Cluster: other[:]}})
	if err := wire.FromStatus(first.GetStatus()); !errors.Is(err, leases.ErrWrongCluster) ||
		!strings.Contains(err.Error(), other.String()) {
		t.Errorf("another cluster: got %v, want ErrWrongCluster", first)
	}

	for what, c := range map[string]struct {
		field    string
		messages []*coorddv1.SessionRequest
	}{
		"second Open": {"message", []*coorddv1.SessionRequest{openRequest()}},
		"too many calls": {
			"message", []*coorddv1.SessionRequest{{Calls: slices.Repeat([]*coorddv1.Call{{Id: 1}}, 513)}},
		},
		"call ID 0":         {"call id", []*coorddv1.SessionRequest{{Calls: []*coorddv1.Call{{}}}}},
		"duplicate call ID": {"call id", []*coorddv1.SessionRequest{{Calls: []*coorddv1.Call{{Id: 7}, {Id: 7}}}}},
		"decreasing call ID": {
			"call id", []*coorddv1.SessionRequest{
				{Calls: []*coorddv1.Call{{Id: 7}}}, {Calls: []*coorddv1.Call{{Id: 6}}},
			},
		},
	} {
		stream, _ := b.openStream(t, openRequest())
		for _, m := range c.messages {
			_ = stream.Send(m) // Recv reports the error
		}
		var err error
		for err == nil {
			_, err = stream.Recv()
		}
		if invalid, ok := errors.AsType[*leases.InvalidError](wire.FromGRPC(err)); !ok ||
			invalid.Field != c.field || invalid.Want == "" {
			t.Errorf("%s: got %v, want invalid %s", what, err, c.field)
		}
	}
	for what, raw := range map[string][]byte{"garbage": []byte("\xff\xfe nonsense"), "10 MB": make([]byte, 10<<20)} {
		if err := b.raw(t, "Session", raw); err == nil || errors.Is(err, io.EOF) {
			t.Errorf("%s: got %v, want an error status", what, err)
		}
	}
	for range 50 { // streams that send nothing
		ctx, cancel := context.WithCancel(t.Context())
		if _, err := coorddv1.NewCoorddClient(b.conn).Session(ctx); err != nil {
			t.Fatal(err)
		}
		cancel()
	}
}

// json sends malformed request bodies.
func (b *badInput) json(t *testing.T) {
	for _, c := range calls {
		if c.method == "GET" {
			b.queries(t, c)
			continue
		}
		bodies := map[string]string{ // body to expected error text
			`null`: "unexpected token", `[]`: "unexpected token", `"a"`: "unexpected token", `7`: "unexpected token",
			`name=a`: "invalid value",
			`{`:      "unexpected EOF", `{}{}`: "unexpected token", `{"name":"a"`: "unexpected EOF",
			`{"name":"a",}`: "unexpected token", "\xff": "invalid",
			`{"nonsense":1}`: `unknown field "nonsense"`, `{"NAME":"a"}`: `unknown field "NAME"`,
			`{"name":"a","name":"a"}`: `duplicate field "name"`,
			`{"name":"\ud800"}`:       "unexpected EOF", "{\"name\":\"\xff\"}": "UTF-8",
			"{\"name\":\"a\nb\"}": "invalid character",
			strings.Repeat(`{"owner":`, 6000) + `1` + strings.Repeat(`}`, 6000): `field "owner"`,
			strings.Repeat(`[`, 60_000):                                         "unexpected token",
		}
		eachField(proto.Clone(c.request).ProtoReflect(),
			"", func(field string, _ protoreflect.Message, fd protoreflect.FieldDescriptor) {
				types := []string{`{}`, `[]`, `[1]`, `true`, `{"a":1}`}
				switch fd.Kind() {
				case protoreflect.StringKind, protoreflect.BytesKind:
					types = append(types, `1`, `1.5`)
				case protoreflect.Int64Kind:
					types = append(types, `"x"`, `""`, `1.5`, `1e999`, `"0x1"`, `9223372036854775808`)
				default:
					types = append(types, `"x"`, `""`, `-1`, `1.5`, `1e999`, `"0x1"`, `" 1"`, `18446744073709551616`,
						`"99999999999999999999999999"`)
				}
				for _, value := range types {
					body := fmt.Sprintf(`{%q:%s}`, field, value)
					if object, inner, within := strings.Cut(field, "."); within {
						body = fmt.Sprintf(`{%q:{%q:%s}}`, object, inner, value)
					}
					bodies[body] = fd.JSONName()
				}
			})
		for _, body := range slices.Sorted(maps.Keys(bodies)) {
			a := b.request(t, c.method, c.path, body)
			f := a.apiError()
			if a.status != 400 || f.Code != "INVALID" || f.Details["field"] != "body" ||
				!strings.HasPrefix(f.Message, "invalid body: ") || !strings.Contains(f.Message, bodies[body]) {
				t.Errorf("%s %.100q: got %d %s, want 400 INVALID containing %q",
					c.path, body, a.status, a.body, bodies[body])
			}
		}
		b.wantInvalid(t, c.path+" with an empty body", b.request(t, "POST", c.path, ""), 415,
			"content-type", "application/json")
		long := `{"name":"` + strings.Repeat("n", 10<<20) + `"}`
		b.wantInvalid(t, c.path+" with 10 MB", b.request(t, "POST", c.path, long), 413, "body", "at most 65536 bytes")
		inChunks := func(r *http.Request) { r.ContentLength = -1 }
		b.wantInvalid(t, c.path+" with 10 MB in chunks", b.request(t, "POST", c.path, long, inChunks), 413,
			"body", "at most 65536 bytes")
		for _, kind := range []string{
			"", "text/plain", "text/json", "application/x-www-form-urlencoded", "multipart/form-data; boundary=x",
			"application/jsonp", "application/json, x", "\t;;;", strings.Repeat("x", 8000),
		} {
			as := func(r *http.Request) { r.Header.Set("Content-Type", kind) }
			b.wantInvalid(t, fmt.Sprintf("%s as %.40q", c.path, kind),
				b.request(t, "POST", c.path, `{"name":"a"}`, as), 415, "content-type", "application/json")
		}
		b.wantInvalid(t, c.path+" with a query", b.request(t, "POST", c.path+"?name=a", `{}`), 400,
			"query parameter", "no parameters")
	}
}

// queries sends malformed query strings.
func (b *badInput) queries(t *testing.T, c apiMethod) {
	for query, field := range map[string]string{
		"nonsense=1": "query parameter", "NAME=a": "query parameter", "a;b": "query", "%zz": "query",
		"&&&x":                     "query parameter",
		strings.Repeat("x&", 5000): "query parameter", strings.Repeat("=&", 5000): "query parameter",
	} {
		b.wantInvalid(t, c.path+"?"+query, b.request(t, "GET", c.path+"?"+query, ""), 400, field, "")
	}
	eachField(proto.Clone(c.request).ProtoReflect(),
		"", func(field string, _ protoreflect.Message, fd protoreflect.FieldDescriptor) {
			b.wantInvalid(t, field+" twice", b.request(t, "GET", c.path+"?"+field+"=a&"+field+"=a", ""), 400, field,
				"one value")
			if fd.Kind() == protoreflect.StringKind {
				b.wantInvalid(t, field+" not UTF-8", b.request(t, "GET", c.path+"?"+field+"=%ff", ""), 400,
					field, "UTF-8")
				return
			}
			for _, value := range []string{"", "x", "-1", "1.5", "0x1", "1e3", "%201", "18446744073709551616"} {
				a := b.request(t, "GET", c.path+"?"+field+"="+value, "")
				if f := a.apiError(); a.status != 400 || f.Code != "INVALID" || f.Details["field"] != "query" ||
					!strings.Contains(f.Message, field) {
					t.Errorf("%s with %s=%s: got %d %s, want 400 INVALID that names it",
						c.path, field, value, a.status, a.body)
				}
			}
		})
	b.wantInvalid(t, c.path+" with a body", b.request(t, "GET", c.path, `{"name":"a"}`), 400, "body", "none with GET")
}

// requests sends unknown methods, paths and hosts.
func (b *badInput) requests(t *testing.T) {
	pages := []apiMethod{
		{method: "GET", path: "/healthz"},
		{method: "GET", path: "/readyz"},
		{method: "GET", path: "/metrics"},
		{method: "GET", path: "/v1/openapi.json"},
	}
	for _, c := range slices.Concat(calls, pages) {
		for _, method := range []string{"GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "FOO"} {
			if method != c.method {
				b.wantInvalid(t, method+" "+c.path, b.request(t, method, c.path, ""), 405, "method", c.method)
			}
		}
		for _, path := range []string{
			c.path + "/", "/" + c.path, c.path + "x", strings.ToUpper(c.path), c.path + "%2f", c.path + "/..",
			"/v2" + c.path, c.path + strings.Repeat("/x", 4000),
		} {
			b.wantInvalid(t, fmt.Sprintf("%.40s", path), b.request(t, c.method, path, ""), 404,
				"path", "/v1/openapi.json")
		}
		for _, host := range []string{"example.com", "localhost.example.com", "10.0.0.1:7421", "0"} {
			as := func(r *http.Request) { r.Host = host }
			b.wantInvalid(t, c.path+" at "+host, b.request(t, c.method, c.path, "", as), 403, "host", "loopback")
		}
	}
}

// connections sends data that is not a valid HTTP request.
func (b *badInput) connections(t *testing.T) {
	port := strings.TrimPrefix(b.url, "http://")
	for what, c := range map[string]struct {
		sent   string
		status int // 0 if the connection is closed
	}{
		"a long header": {
			"GET / HTTP/1.1\r\nHost: localhost\r\nX: " + strings.Repeat("x", 1<<20) + "\r\n\r\n", 431,
		},
		"many headers": {
			"GET / HTTP/1.1\r\nHost: localhost\r\n" + strings.Repeat("X: y\r\n", 100_000) + "\r\n", 431,
		},
		"a long line": {
			"GET /v1/lease?name=" + strings.Repeat("n", 1<<20) + " HTTP/1.1\r\nHost: localhost\r\n\r\n", 431,
		},
		"nonsense":            {"nonsense\r\n\r\n", 400},
		"bytes":               {"\x00\x01\x02\x03\r\n\r\n", 400},
		"TLS":                 {"\x16\x03\x01\x00\x05hello\r\n\r\n", 400},
		"no Host":             {"GET /healthz HTTP/1.1\r\n\r\n", 400},
		"a control character": {"GET /v1/lease?name=\x00 HTTP/1.1\r\nHost: localhost\r\n\r\n", 400},
		"a length below 0":    {"POST /v1/acquire HTTP/1.1\r\nHost: localhost\r\nContent-Length: -1\r\n\r\n", 400},
		"two lengths": {
			"POST /v1/acquire HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n{}", 400,
		},
		"a length and chunks": {
			"POST /v1/acquire HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 5\r\n" +
				"Transfer-Encoding: chunked\r\n\r\nzzz\r\n", 400,
		},
		"malformed chunks": {
			"POST /v1/acquire HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nTransfer-Encoding: " +
				"chunked\r\n\r\nzzz\r\n", 400,
		},
		"gRPC without HTTP/2": {
			"POST /coordd.v1.Coordd/Get HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/grpc\r\n\r\n", 404,
		},
		"HTTP/2":   {"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 403},
		"HTTP/1.0": {"GET /healthz HTTP/1.0\r\nHost: localhost\r\n\r\n", 200},
	} {
		if got := sendRaw(t, port, c.sent); got != c.status {
			t.Errorf("%s: got %d, want %d", what, got, c.status)
		}
	}
	// The gRPC and Raft port must reject other protocols.
	for _, sent := range []string{
		"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n\r\n", "nonsense\r\n\r\n", strings.Repeat("\x00", 1<<16),
		"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nnonsense", "\x16\x03\x01\x00\x05hello",
	} {
		if got := sendRaw(t, b.addr, sent); got == 200 {
			t.Errorf("%.20q to the clients' port: got %d", sent, got)
		}
	}
	for _, addr := range []string{port, b.addr} {
		for range 300 { // connections that stall mid-request
			c, err := net.Dial("tcp", addr)
			if err != nil {
				t.Fatal(err)
			}
			defer c.Close()
			_, _ = io.WriteString(c, "POST /v1/acq")
		}
	}
	if a := b.request(t, "GET", "/v1/leases", ""); a.status != 200 {
		t.Errorf("with stalled connections: got %d %s, want 200", a.status, a.body)
	}
}

// sendRaw sends bytes and returns the HTTP status, or 0 if there is no response.
func sendRaw(t *testing.T, addr, sent string) (status int) {
	t.Helper()
	c, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	go func() { // the server may close the connection before the write ends
		_, _ = io.WriteString(c, sent)
		_ = c.(*net.TCPConn).CloseWrite()
	}()
	if err := c.SetReadDeadline(time.Now().Add(30 * time.Second)); err != nil {
		t.Fatal(err)
	}
	resp, err := http.ReadResponse(bufio.NewReader(c), nil)
	if err != nil {
		return 0
	}
	resp.Body.Close()
	return resp.StatusCode
}
