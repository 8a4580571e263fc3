package transport_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	memberpeers "github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// badStateRequests returns checkpoint and topic requests with one invalid field each.
func badStateRequests() []badRequest {
	id := leases.NewID().String()
	longer := strings.Repeat("n", leases.MaxName+1)
	var all []badRequest
	add := func(method, field, limits string, requests ...proto.Message) {
		for _, r := range requests {
			all = append(all, badRequest{method, field, r, limits})
		}
	}
	put := func(change func(*coorddv1.PutCheckpointRequest)) proto.Message {
		r := &coorddv1.PutCheckpointRequest{Lease: "a", Key: "k", Token: 1, Writer: id, N: 1}
		change(r)
		return r
	}
	publish := func(change func(*coorddv1.PublishRequest)) proto.Message {
		r := &coorddv1.PublishRequest{Topic: "stock", Publisher: id, Count: 1}
		change(r)
		return r
	}
	resolve := func(change func(*coorddv1.ResolveCheckpointRequest)) proto.Message {
		r := &coorddv1.ResolveCheckpointRequest{Lease: "a", Key: "k", Drop: []string{dot(0, 1).String()}}
		change(r)
		return r
	}
	const size = "1 to 512 bytes"
	for name, limits := range map[string]string{
		"": size, longer: size, "a\nb": size, "@a": "a name in the domain", "@a/": "a name after the /",
	} {
		add("PutCheckpoint", "name", limits, put(func(r *coorddv1.PutCheckpointRequest) { r.Lease = name }))
		add("GetCheckpoint", "name", limits, &coorddv1.GetCheckpointRequest{Lease: name, Key: "k"})
		add("ResolveCheckpoint", "name", limits, resolve(func(r *coorddv1.ResolveCheckpointRequest) { r.Lease = name }))
	}
	for _, key := range []string{"", strings.Repeat("k", checkpoints.MaxName+1), "a b", "ü", "a\n"} {
		add("PutCheckpoint", "key", "1 to 128 bytes", put(func(r *coorddv1.PutCheckpointRequest) { r.Key = key }))
		add("GetCheckpoint", "key", "1 to 128 bytes", &coorddv1.GetCheckpointRequest{Lease: "a", Key: key})
		add("ResolveCheckpoint",
			"key", "1 to 128 bytes", resolve(func(r *coorddv1.ResolveCheckpointRequest) { r.Key = key }))
		if key != "" {
			add("ListCheckpoints",
				"key", "1 to 128 bytes", &coorddv1.ListCheckpointsRequest{AfterLease: "a", AfterKey: key})
		}
	}
	for _, x := range []string{"", "abc", id + "0", strings.Repeat("x", 32), strings.Repeat("0", 32)} {
		add("PutCheckpoint",
			"writer", "32 hexadecimal digits", put(func(r *coorddv1.PutCheckpointRequest) { r.Writer = x }))
		add("Publish",
			"publisher", "32 hexadecimal digits", publish(func(r *coorddv1.PublishRequest) { r.Publisher = x }))
	}
	for _, c := range []string{
		"1", "1.", "2.AA", "1.!", gappedContext.String() + "AA", strings.ToUpper(gappedContext.String()),
		wide(wire.MaxPosition + 1).String(), strings.Repeat("1", 500_000),
	} {
		add("PutCheckpoint", "context", "intervals", put(func(r *coorddv1.PutCheckpointRequest) { r.Context = c }))
		add("Publish", "after", "intervals", publish(func(r *coorddv1.PublishRequest) { r.After = c }))
		add("Subscribe", "from", "intervals", &coorddv1.SubscribeRequest{Topic: "stock", From: c})
		add("GetCheckpoint", "seen", "intervals", &coorddv1.GetCheckpointRequest{Lease: "a", Key: "k", Seen: c})
	}
	for _, c := range []coorddv1.Confirmation{-1, 4, 1 << 30} {
		add("PutCheckpoint",
			"confirm", "local, two-sites or all", put(func(r *coorddv1.PutCheckpointRequest) { r.Confirm = c }))
		add("Publish",
			"confirm", "local, two-sites or all", publish(func(r *coorddv1.PublishRequest) { r.Confirm = c }))
		add("ResolveCheckpoint",
			"confirm", "local, two-sites or all", resolve(func(r *coorddv1.ResolveCheckpointRequest) { r.Confirm = c }))
	}
	for _, drop := range [][]string{
		nil, {""}, {"1"}, {dot(0, 1).String(), "a:1"}, {strings.Repeat("0", 32) + ":0"}, {dot(0, 1).String() + " "},
	} {
		limits := "actor:counter"
		if drop == nil {
			limits = "siblings"
		}
		add("ResolveCheckpoint", "drop", limits, resolve(func(r *coorddv1.ResolveCheckpointRequest) { r.Drop = drop }))
	}
	add("PutCheckpoint",
		"proof", "32 hexadecimal digits", put(func(r *coorddv1.PutCheckpointRequest) { r.Proof = "abc" }))
	add("ResolveCheckpoint",
		"proof", "32 hexadecimal digits", resolve(func(r *coorddv1.ResolveCheckpointRequest) { r.Proof = "abc" }))
	add("ListCheckpoints", "prefix", "at most 512 bytes", &coorddv1.ListCheckpointsRequest{Prefix: longer})
	add("ListCheckpoints", "after", "at most 512 bytes", &coorddv1.ListCheckpointsRequest{AfterLease: longer})
	add("ListCheckpoints", "limit", "from 1 to 1000", &coorddv1.ListCheckpointsRequest{Limit: 1001},
		&coorddv1.ListCheckpointsRequest{Limit: 1<<32 - 1})
	add("WatchCheckpoints", "prefix", "at most 512 bytes", &coorddv1.WatchCheckpointsRequest{Prefix: longer})
	for _, topic := range []string{"", strings.Repeat("t", topics.MaxTopic+1), "a b", "ü", "coordd/x"} {
		add("Publish", "topic", "", publish(func(r *coorddv1.PublishRequest) { r.Topic = topic }))
		add("Subscribe", "topic", "", &coorddv1.SubscribeRequest{Topic: topic})
		if topic != "" {
			add("ListTopics", "prefix", "", &coorddv1.ListTopicsRequest{Prefix: topic})
		}
	}
	add("Publish",
		"topic", "without the reserved prefix", publish(func(r *coorddv1.PublishRequest) { r.Topic = topics.Journal }))
	return all
}

// uncheckedFields are validated by the backend or accept any value.
var uncheckedFields = []string{
	"PutCheckpointRequest.token", "PutCheckpointRequest.n", "PutCheckpointRequest.data",
	"PutCheckpointRequest.read_token", "PublishRequest.payload", "PublishRequest.count",
	"ResolveCheckpointRequest.token", "PutCheckpointRequest.delete", "GetCheckpointRequest.complete",
	"ListCheckpointsRequest.deleted", "SubscribeRequest.follow",
	// Errors report these under another field name.
	"PutCheckpointRequest.lease", "GetCheckpointRequest.lease", "ResolveCheckpointRequest.lease",
	"ListCheckpointsRequest.after_lease", "ListCheckpointsRequest.after_key",
}

func TestInvalidStateRequestsAreRejected(t *testing.T) {
	s, b := &store{}, &topicStore{}
	cc := clientConn(t, serve(t, &backend{}, withCheckpoints(s), withTopics(b)).addr, nil)
	ctx := timeout(t, 60*time.Second)
	covered := map[string]bool{}
	for _, field := range uncheckedFields {
		covered[field] = true
	}
	for i, c := range badStateRequests() {
		covered[fieldOf(c.request, c.field)] = true
		err := invoke(ctx, cc, c.method, c.request)
		var invalid *leases.InvalidError
		if !errors.As(err, &invalid) || invalid.Field != c.field || !strings.Contains(invalid.Want, c.limits) ||
			invalid.Want == "" || len(invalid.Value) > 512 {
			t.Errorf("case %d, %s of %.200v: got %v, want field %s reported as invalid with its limits %q",
				i, c.method, c.request, err, c.field, c.limits)
		}
	}
	if n := s.takeCalls() + b.takeCalls(); n != 0 {
		t.Errorf("%d bad requests reached the backend", n)
	}
	for _, service := range stateServices(t) {
		for i := range service.Methods().Len() {
			checkCovered(t, service.Methods().Get(i).Input(), covered)
		}
	}
}

func stateServices(t *testing.T) (all []protoreflect.ServiceDescriptor) {
	t.Helper()
	for _, name := range []string{
		coorddv1.Checkpoints_ServiceDesc.ServiceName, coorddv1.Topics_ServiceDesc.ServiceName,
	} {
		d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, d.(protoreflect.ServiceDescriptor))
	}
	return all
}

// invoke calls a checkpoint or topic method. For a stream it returns the first response's error.
func invoke(ctx context.Context, cc *grpc.ClientConn, method string, req proto.Message) error {
	service := coorddv1.Checkpoints_ServiceDesc.ServiceName
	if slices.Contains([]string{"Publish", "Subscribe", "ListTopics"}, method) {
		service = coorddv1.Topics_ServiceDesc.ServiceName
	}
	stream, err := cc.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, "/"+service+"/"+method)
	if err != nil {
		return err
	}
	if err := stream.SendMsg(req); err != nil {
		return err
	}
	if err := stream.CloseSend(); err != nil {
		return err
	}
	return wire.FromGRPC(stream.RecvMsg(newResponse(service, method)))
}

func newResponse(service, method string) proto.Message {
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(service + "." + method))
	if err != nil {
		panic(err)
	}
	kind, err := protoregistry.GlobalTypes.FindMessageByName(d.(protoreflect.MethodDescriptor).Output().FullName())
	if err != nil {
		panic(err)
	}
	return kind.New().Interface()
}

// goodStateRequests returns a valid request for each method.
func goodStateRequests() map[string]proto.Message {
	id := leases.NewID().String()
	return map[string]proto.Message{
		"PutCheckpoint":   &coorddv1.PutCheckpointRequest{Lease: "a", Key: "k", Token: 1, Writer: id, N: 1},
		"GetCheckpoint":   &coorddv1.GetCheckpointRequest{Lease: "a", Key: "k"},
		"ListCheckpoints": &coorddv1.ListCheckpointsRequest{}, "WatchCheckpoints": &coorddv1.WatchCheckpointsRequest{},
		"ResolveCheckpoint": &coorddv1.ResolveCheckpointRequest{
			Lease: "a", Key: "k", Drop: []string{dot(0, 1).String()},
		},
		"Publish":   &coorddv1.PublishRequest{Topic: "stock"},
		"Subscribe": &coorddv1.SubscribeRequest{Topic: "stock"}, "ListTopics": &coorddv1.ListTopicsRequest{},
	}
}

func TestStateCallsHandlePanicsAndShutdown(t *testing.T) {
	t.Parallel()
	ctx := timeout(t, 30*time.Second)
	s, b := &store{}, &topicStore{}
	n := serve(t, &backend{}, withCheckpoints(s), withTopics(b))
	cc := clientConn(t, n.addr, nil)
	good := goodStateRequests()
	for _, service := range stateServices(t) {
		for i := range service.Methods().Len() {
			if name := string(service.Methods().Get(i).Name()); good[name] == nil {
				t.Errorf("%s is not tried", name)
			}
		}
	}
	for method, r := range good {
		if err := invoke(ctx, cc, method, r); err != nil {
			t.Errorf("%s: got %v, want a response", method, err)
		}
	}
	panics := func() { panic("ouch") }
	s.put = func(context.Context, checkpoints.Put, memberpeers.Confirmation) (memberpeers.Receipt, error) {
		panics()
		return memberpeers.Receipt{}, nil
	}
	s.watch = func(context.Context, string, func(*checkpoints.View) error) error { panics(); return nil }
	for _, method := range []string{"PutCheckpoint", "WatchCheckpoints"} {
		if err := invoke(ctx, cc, method, good[method]); err == nil || !strings.Contains(err.Error(), "ouch") {
			t.Errorf("%s that panics: got %v", method, err)
		}
	}
	hang := make(chan string, 8)
	wait := func(ctx context.Context, what string) error {
		hang <- what
		<-ctx.Done()
		return leases.ErrClosed
	}
	s.put = func(ctx context.Context, _ checkpoints.Put, _ memberpeers.Confirmation) (memberpeers.Receipt, error) {
		return memberpeers.Receipt{}, wait(ctx, "put")
	}
	s.get = func(ctx context.Context, _ checkpoints.Key, _ checkpoints.ReadRequest) (checkpoints.ReadResult, error) {
		return checkpoints.ReadResult{}, wait(ctx, "get")
	}
	s.watch = func(ctx context.Context, _ string, _ func(*checkpoints.View) error) error { return wait(ctx, "watch") }
	b.publish = func(ctx context.Context, _ topics.Publish, _ memberpeers.Confirmation) (memberpeers.Receipt, error) {
		return memberpeers.Receipt{}, wait(ctx, "publish")
	}
	b.subscribe = func(ctx context.Context, _ string, _ vclock.Context, _ bool, _ func(topics.Event) error) error {
		return wait(ctx, "subscribe")
	}
	want := map[string]error{
		"PutCheckpoint": leases.ErrUnknownOutcome, "GetCheckpoint": nil, "WatchCheckpoints": leases.ErrUnavailable,
		"Publish": leases.ErrUnknownOutcome,
	}
	type end struct {
		method string
		err    error
	}
	ends := make(chan end)
	for method := range want {
		go func() { ends <- end{method, invoke(ctx, cc, method, good[method])} }()
	}
	for range want {
		within(t, "a call", hang)
	}
	n.stop()
	for range want {
		e := within(t, "a call's end", ends)
		if want := want[e.method]; want != nil &&
			(!errors.Is(e.err, want) || !strings.Contains(e.err.Error(), "node is shutting down")) || e.err == nil {
			t.Errorf("%s of a node that is closing: got %v, want %v", e.method, e.err, want)
		}
	}
}

func TestSubscriptionsShareTheWatchLimit(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	n := serve(t, &backend{}, withCheckpoints(&store{}), withTopics(&topicStore{}),
		withLimits(server.Limits{UnaryAcquires: 1, Watches: 1}))
	c := dial(t, transport.DialConfig{Addrs: []string{n.addr}})
	started, ended := make(chan struct{}), make(chan error, 1)
	watching, stop := context.WithCancel(ctx)
	go func() {
		ended <- c.Checkpoints().Watch(watching, "", func(*checkpoints.View) error {
			started <- struct{}{}
			return nil
		})
	}()
	within(t, "a watch", started)
	if err := c.Topics().Subscribe(ctx, "stock", vclock.Context{}, true, nil); !errors.Is(err, leases.ErrExhausted) {
		t.Errorf("got %v, want an error that names the limit", err)
	}
	stop()
	within(t, "its end", ended)
}
