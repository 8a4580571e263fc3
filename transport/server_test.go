package transport_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func clientConn(t testing.TB, addr string, tls *transport.TLS) *grpc.ClientConn {
	t.Helper()
	cc, err := transport.NewClientConn(addr, tls, transport.TCP())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { cc.Close() })
	return cc
}

type rawStream = grpc.BidiStreamingClient[coorddv1.SessionRequest, coorddv1.SessionResponse]

// rawSession opens a stream without sending anything.
func rawSession(t testing.TB, addr string) rawStream {
	t.Helper()
	stream, err := coorddv1.NewCoorddClient(clientConn(t, addr, nil)).Session(timeout(t, 20*time.Second))
	if err != nil {
		t.Fatal(err)
	}
	return stream
}

func openRequest() *coorddv1.SessionRequest {
	id := leases.NewID()
	return &coorddv1.SessionRequest{Open: &coorddv1.Open{Session: id[:]}}
}

func calls(c ...*coorddv1.Call) *coorddv1.SessionRequest { return &coorddv1.SessionRequest{Calls: c} }

func renewal(id uint64) *coorddv1.Call {
	return &coorddv1.Call{
		Id: id, Call: &coorddv1.Call_Renew{Renew: &coorddv1.Renew{Leases: []*coorddv1.LeaseRef{{Name: "a", Token: 1}}}},
	}
}

// finalStatus reads to the end of the stream and checks that the gRPC status matches the last
// message.
func finalStatus(t *testing.T, stream rawStream) error {
	t.Helper()
	var last error
	for {
		r, err := stream.Recv()
		if err != nil {
			if last == nil && !errors.Is(err, io.EOF) {
				return wire.FromGRPC(err)
			}
			if got := wire.FromGRPC(err); last == nil || got.Error() != last.Error() {
				t.Errorf("the stream's gRPC status is %v, its last message's %v", got, last)
			}
			return last
		}
		if last = wire.FromStatus(r.Status); last != nil && (len(r.Replies) > 0 || r.Opened != nil) {
			t.Errorf("the last message is %v, want a status alone", r)
		}
	}
}

func TestProtocolViolationsEndTheStream(t *testing.T) {
	n := serve(t, &backend{})
	many := make([]*coorddv1.Call, wire.MaxCalls+1)
	for i := range many {
		many[i] = renewal(uint64(i + 1))
	}
	long := renewal(1)
	long.GetRenew().Leases[0].Name = strings.Repeat("n", 2<<20)
	oversized := renewal(1)
	oversized.GetRenew().Leases[0].Name = strings.Repeat("n", 1<<20)
	zeros := openRequest()
	zeros.Open.Session = make([]byte, 16)
	short := openRequest()
	short.Open.Session = short.Open.Session[:15]
	foreign := openRequest()
	foreign.Open.Cluster = bytes.Repeat([]byte{9}, 16)
	halfPinned := openRequest()
	halfPinned.Open.Cluster = []byte{9}
	both := openRequest()
	both.Calls = []*coorddv1.Call{renewal(1)}
	for _, c := range []struct {
		name     string
		sent     []*coorddv1.SessionRequest
		want     error
		wantText string
	}{
		{"no Open", []*coorddv1.SessionRequest{calls(renewal(1))}, leases.ErrInvalid, "only an Open"},
		{"an empty first message", []*coorddv1.SessionRequest{{}}, leases.ErrInvalid, "only an Open"},
		{"calls with the Open", []*coorddv1.SessionRequest{both}, leases.ErrInvalid, "only an Open"},
		{"a second Open", []*coorddv1.SessionRequest{openRequest(), openRequest()}, leases.ErrInvalid, "a second Open"},
		{"no session ID", []*coorddv1.SessionRequest{zeros}, leases.ErrInvalid, "session"},
		{"a short session ID", []*coorddv1.SessionRequest{short}, leases.ErrInvalid, "15 bytes"},
		{"a short cluster ID", []*coorddv1.SessionRequest{halfPinned}, leases.ErrInvalid, "cluster"},
		{"another cluster", []*coorddv1.SessionRequest{foreign}, leases.ErrWrongCluster, cluster.String()},
		{"an id of zero", []*coorddv1.SessionRequest{openRequest(), calls(renewal(0))}, leases.ErrInvalid, "call id"},
		{
			"an id twice",
			[]*coorddv1.SessionRequest{openRequest(), calls(renewal(5)), calls(renewal(5))},
			leases.ErrInvalid, "greater than 5",
		},
		{
			"an id that goes back",
			[]*coorddv1.SessionRequest{openRequest(), calls(renewal(5), renewal(4))},
			leases.ErrInvalid, "greater than 5",
		},
		{
			"too many calls",
			[]*coorddv1.SessionRequest{openRequest(), calls(many...)},
			leases.ErrInvalid,
			"at most 512 calls",
		},
		{
			"a message that is too long",
			[]*coorddv1.SessionRequest{openRequest(), calls(oversized)},
			leases.ErrUnknownOutcome, "exceeds the limit of 1048576",
		},
		{
			"a message that is too long for a checkpoint too",
			[]*coorddv1.SessionRequest{openRequest(), calls(long)},
			leases.ErrExhausted, "2097152",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			// Lift the client's own send limit.
			cc := clientConn(t, n.addr, nil)
			stream, err := coorddv1.NewCoorddClient(cc).Session(timeout(t, 20*time.Second),
				grpc.MaxCallSendMsgSize(8<<20))
			if err != nil {
				t.Fatal(err)
			}
			for _, m := range c.sent {
				if err := stream.Send(m); err != nil {
					t.Fatal(err)
				}
			}
			if err := finalStatus(t, stream); !errors.Is(err, c.want) || !strings.Contains(err.Error(), c.wantText) {
				t.Errorf("got %v, want %v containing %q", err, c.want, c.wantText)
			}
		})
	}
}

// rawCodec sends bytes unchanged.
type rawCodec struct{}

func (rawCodec) Marshal(v any) ([]byte, error) { return v.([]byte), nil }
func (rawCodec) Unmarshal([]byte, any) error   { return nil }
func (rawCodec) Name() string                  { return "proto" }

func TestUndecodableMessagesEndTheStream(t *testing.T) {
	n := serve(t, &backend{})
	acquire := protowire.AppendString(protowire.AppendTag(nil, 1, protowire.BytesType), "\xff\xfe")
	call := protowire.AppendBytes(protowire.AppendTag(nil, 2, protowire.BytesType), acquire)
	badUTF8 := protowire.AppendBytes(protowire.AppendTag(nil, 2, protowire.BytesType), call)
	for name, msg := range map[string][]byte{"garbage": {0xff, 0xff, 0xff}, "a name that is not UTF-8": badUTF8} {
		cc := clientConn(t, n.addr, nil)
		desc := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
		stream, err := cc.NewStream(timeout(t, 10*time.Second), desc, coorddv1.Coordd_Session_FullMethodName,
			grpc.ForceCodec(rawCodec{}))
		if err != nil {
			t.Fatal(err)
		}
		if err := stream.SendMsg(msg); err != nil {
			t.Fatal(err)
		}
		for err == nil {
			err = stream.RecvMsg(nil)
		}
		if got := wire.FromGRPC(err); !strings.Contains(got.Error(), "failed to unmarshal the received message") {
			t.Errorf("%s: got %v, want an unmarshal error", name, got)
		}
	}
	if _, err := open(t, nil, n.addr).Renew(timeout(t, 10*time.Second),
		[]leases.Ref{{Name: "a", Token: 1}}); err != nil {
		t.Errorf("the node afterwards: %v", err)
	}
}

func TestInvalidCallsDoNotEndTheStream(t *testing.T) {
	n := serve(t, &backend{
		acquire: func(context.Context, leases.AcquireRequest) (leases.Grant, error) {
			t.Error("a bad acquire reached the backend")
			return leases.Grant{}, nil
		},
		reclaim: func(context.Context, uint32, []leases.ReclaimRequest) ([]error, error) {
			t.Error("a bad reclaim reached the backend")
			return nil, nil
		},
	})
	id := bytes.Repeat([]byte{1}, 16)
	acquire := func(change func(*coorddv1.Acquire)) *coorddv1.Call {
		a := &coorddv1.Acquire{Name: "a", Attempt: id, TtlMs: 5000}
		change(a)
		return &coorddv1.Call{Call: &coorddv1.Call_Acquire{Acquire: a}}
	}
	renew := func(held ...*coorddv1.LeaseRef) *coorddv1.Call {
		return &coorddv1.Call{Call: &coorddv1.Call_Renew{Renew: &coorddv1.Renew{Leases: held}}}
	}
	transfer := func(held *coorddv1.LeaseRef, to []byte) *coorddv1.Call {
		return &coorddv1.Call{Call: &coorddv1.Call_Transfer{Transfer: &coorddv1.Transfer{Lease: held, To: to}}}
	}
	// An invalid lease after a valid one.
	badLease := func(change func(*coorddv1.ReclaimLease)) *coorddv1.Call {
		bad := &coorddv1.ReclaimLease{Lease: &coorddv1.LeaseRef{Name: "a", Token: 1}, TtlMs: 5000}
		good := proto.CloneOf(bad)
		change(bad)
		return &coorddv1.Call{
			Call: &coorddv1.Call_Reclaim{
				Reclaim: &coorddv1.Reclaim{Epoch: 2, Leases: []*coorddv1.ReclaimLease{good, bad}},
			},
		}
	}
	reclaim := func(epoch uint32, n int) *coorddv1.Call {
		c := badLease(func(*coorddv1.ReclaimLease) {})
		r := c.GetReclaim()
		r.Epoch, r.Leases = epoch, slices.Repeat(r.Leases[:1], n)
		return c
	}
	cases := []struct {
		name, field string
		call        *coorddv1.Call
	}{
		{"no name", "name", acquire(func(a *coorddv1.Acquire) { a.Name = "" })},
		{"a long name", "name", acquire(func(a *coorddv1.Acquire) { a.Name = strings.Repeat("n", 513) })},
		{"a domain", "name", acquire(func(a *coorddv1.Acquire) { a.Name = "@a" })},
		{"a name with a newline", "name", acquire(func(a *coorddv1.Acquire) { a.Name = "a\nb" })},
		{"no attempt", "attempt", acquire(func(a *coorddv1.Acquire) { a.Attempt = nil })},
		{"a long attempt", "attempt", acquire(func(a *coorddv1.Acquire) { a.Attempt = make([]byte, 17) })},
		{"an attempt of zeros", "attempt", acquire(func(a *coorddv1.Acquire) { a.Attempt = make([]byte, 16) })},
		{"no TTL", "ttl", acquire(func(a *coorddv1.Acquire) { a.TtlMs = 0 })},
		{"a long TTL", "ttl", acquire(func(a *coorddv1.Acquire) { a.TtlMs = 300_001 })},
		{
			"a long label", "owner label", acquire(func(a *coorddv1.Acquire) {
				a.Owner = &coorddv1.Owner{Label: strings.Repeat("l", 129)}
			}),
		},
		{"long attributes", "attributes", acquire(func(a *coorddv1.Acquire) { a.Attributes = make([]byte, 513) })},
		{"too much to renew", "leases", renew(make([]*coorddv1.LeaseRef, wire.MaxRenewLeases+1)...)},
		{"a renewal without a name", "name", renew(&coorddv1.LeaseRef{Token: 1})},
		{"a renewal without a token", "token", renew(&coorddv1.LeaseRef{Name: "a"})},
		{"a token out of range", "token", renew(&coorddv1.LeaseRef{Name: "a", Token: uint64(tokens.Max) + 1})},
		{"nothing to reclaim", "leases", reclaim(2, 0)},
		{"too much to reclaim", "leases", reclaim(2, wire.MaxReclaimLeases+1)},
		{"a reclaim without an epoch", "epoch", reclaim(0, 1)},
		{"a reclaim in an epoch out of range", "epoch", reclaim(tokens.MaxEpoch+1, 1)},
		{"a reclaim without a lease", "name", badLease(func(c *coorddv1.ReclaimLease) { c.Lease = nil })},
		{"a reclaim without a name", "name", badLease(func(c *coorddv1.ReclaimLease) { c.Lease.Name = "" })},
		{"a reclaim of an invalid name", "name", badLease(func(c *coorddv1.ReclaimLease) { c.Lease.Name = "@a/" })},
		{"a reclaim without a token", "token", badLease(func(c *coorddv1.ReclaimLease) { c.Lease.Token = 0 })},
		{
			"a reclaim of a token out of range", "token", badLease(func(c *coorddv1.ReclaimLease) {
				c.Lease.Token = uint64(tokens.Max) + 1
			}),
		},
		{"a reclaim without a TTL", "ttl", badLease(func(c *coorddv1.ReclaimLease) { c.TtlMs = 0 })},
		{"a reclaim with a long TTL", "ttl", badLease(func(c *coorddv1.ReclaimLease) { c.TtlMs = 300_001 })},
		{
			"a reclaim with a long host", "owner host", badLease(func(c *coorddv1.ReclaimLease) {
				c.Owner = &coorddv1.Owner{Host: strings.Repeat("h", 129)}
			}),
		},
		{
			"a reclaim with long attributes", "attributes", badLease(func(c *coorddv1.ReclaimLease) {
				c.Attributes = make([]byte, 513)
			}),
		},
		{
			"a reclaim of before 1970", "acquired at",
			badLease(func(c *coorddv1.ReclaimLease) { c.AcquiredAtUnixMs = -1 }),
		},
		{
			"a reclaim of after 9999", "acquired at", badLease(func(c *coorddv1.ReclaimLease) {
				c.AcquiredAtUnixMs = 1<<63 - 1
			}),
		},
		{"a release of nothing", "name", &coorddv1.Call{Call: &coorddv1.Call_Release{Release: &coorddv1.Release{}}}},
		{"a transfer of nothing", "name", transfer(nil, id)},
		{"a transfer without a token", "token", transfer(&coorddv1.LeaseRef{Name: "a"}, id)},
		{"a transfer without a successor", "to", transfer(&coorddv1.LeaseRef{Name: "a", Token: 1}, nil)},
		{"a transfer to zeros", "to", transfer(&coorddv1.LeaseRef{Name: "a", Token: 1}, make([]byte, 16))},
		{
			"a withdrawal of nothing", "attempt",
			&coorddv1.Call{Call: &coorddv1.Call_Withdraw{Withdraw: &coorddv1.Withdraw{Name: "a"}}},
		},
		{
			"a withdrawal without a name", "name",
			&coorddv1.Call{Call: &coorddv1.Call_Withdraw{Withdraw: &coorddv1.Withdraw{Attempt: id}}},
		},
		{"a call of no kind", "call", &coorddv1.Call{}},
	}
	stream := rawSession(t, n.addr)
	send := func(m *coorddv1.SessionRequest) {
		t.Helper()
		if err := stream.Send(m); err != nil {
			t.Fatal(err)
		}
	}
	send(openRequest())
	if r, err := stream.Recv(); err != nil || r.Opened == nil {
		t.Fatalf("got %v, %v, want Opened", r, err)
	}
	for i, c := range cases {
		c.call.Id = uint64(10 * (i + 1))
		send(calls(c.call))
		r, err := stream.Recv()
		if err != nil || len(r.Replies) != 1 || r.Replies[0].Id != c.call.Id {
			t.Fatalf("%s: got %v, %v, want one reply", c.name, r, err)
		}
		var invalid *leases.InvalidError
		if err := wire.FromStatus(r.Replies[0].Status); !errors.As(err, &invalid) || invalid.Field != c.field ||
			invalid.Want == "" {
			t.Errorf("%s: got %v, want field %s reported as invalid with its limits", c.name, err, c.field)
		}
	}
	send(calls(renewal(1000)))
	if r, err := stream.Recv(); err != nil || wire.FromStatus(r.Replies[0].Status) != nil {
		t.Errorf("a good call afterwards: got %v, %v", r, err)
	}
}

func TestUnaryCallsHaveTypedErrors(t *testing.T) {
	ctx := timeout(t, 10*time.Second)
	want := &leases.NotLeaderError{Node: "n1", Leader: "127.0.0.1:1"}
	n := serve(t, &backend{}, func(cfg *server.Config) {
		cfg.Status = func(_ context.Context, r *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
			if r.Name == "panic" {
				panic("ouch")
			}
			return nil, want
		}
	})
	client := coorddv1.NewCoorddClient(clientConn(t, n.addr, nil))
	_, err := client.Status(ctx, &coorddv1.StatusRequest{})
	var got *leases.NotLeaderError
	if !errors.As(err, &got) || *got != *want {
		t.Errorf("got %v, want %v", err, want)
	}
	if _, err := client.Status(ctx, &coorddv1.StatusRequest{Name: "@a/"}); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("a bad name: got %v, want invalid", err)
	}
	var internal *wire.InternalError
	if _, err := client.Status(ctx, &coorddv1.StatusRequest{Name: "panic"}); !errors.As(err, &internal) ||
		!strings.Contains(err.Error(), "ouch") {
		t.Errorf("a panic: got %v, want an internal error containing ouch", err)
	}
	if r, err := peerv1.NewPeerClient(clientConn(t, n.addr, nil)).Hello(ctx, &peerv1.HelloRequest{}); err != nil ||
		r.LeaderId != "test" {
		t.Errorf("the peer service: got %v, %v", r, err)
	}
	if _, err := peerv1.NewPeerClient(clientConn(t, n.addr, nil)).Join(ctx, &peerv1.JoinRequest{}); !errors.Is(err,
		leases.ErrUnavailable) || !strings.Contains(err.Error(), "another release") {
		t.Errorf("a call that the node does not know: got %v, want unavailable", err)
	}
}

func TestUnaryErrorsDistinguishUnsentRequests(t *testing.T) {
	entered := make(chan struct{}, 1)
	n := serve(t, &backend{}, func(cfg *server.Config) {
		cfg.Status = func(ctx context.Context, _ *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
			entered <- struct{}{}
			<-ctx.Done()
			return nil, ctx.Err()
		}
	})
	for name, addr := range map[string]string{"rejected": ports.Address(t), "hanging": hungAddr(t)} {
		_, err := coorddv1.NewCoorddClient(clientConn(t, addr, nil)).Status(timeout(t, 100*time.Millisecond),
			&coorddv1.StatusRequest{})
		if !errors.Is(err, leases.ErrUnavailable) || strings.Contains(err.Error(), "rpc error") {
			t.Errorf("%s: got %v, want unavailable", name, err)
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	go func() { <-entered; cancel() }()
	_, err := coorddv1.NewCoorddClient(clientConn(t, n.addr, nil)).Status(ctx, &coorddv1.StatusRequest{})
	if !errors.Is(err, leases.ErrUnknownOutcome) || errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("canceled in flight: got %v, want an unknown outcome", err)
	}
	if _, ok := grpcstatus.FromError(err); ok {
		t.Errorf("got the gRPC status %v, want an error of package leases", err)
	}
}

func TestUnknownMethodAndNoQuorumAreUnavailable(t *testing.T) {
	n := serve(t, &backend{}, func(cfg *server.Config) {
		cfg.Status = func(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
			return nil, leases.ErrNoQuorum
		}
	})
	err := clientConn(t, n.addr, nil).Invoke(timeout(t, 10*time.Second),
		"/coordd.v1.Coordd/Nonsense", &coorddv1.StatusRequest{}, &coorddv1.StatusResponse{})
	if !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("an unknown method: got %v, want unavailable", err)
	}
	if code := grpcstatus.Code(wire.ToGRPC(leases.ErrNoQuorum)); code != codes.Unavailable {
		t.Errorf("no quorum: got %v, want Unavailable", code)
	}
}

func TestServerCloseWithoutStart(t *testing.T) {
	n := launch(t, &backend{})
	n.stop()
	if _, err := net.Dial("tcp", n.addr); err == nil {
		t.Error("the port is still open")
	}
	if err := n.Close(t.Context()); err != nil {
		t.Errorf("the second Close: %v", err)
	}
}

func TestServerCloseHonorsItsDeadline(t *testing.T) {
	b := &backend{}
	n := serve(t, b)
	s := open(t, nil, n.addr)
	stuck, entered := make(chan struct{}), make(chan struct{})
	b.acquire = func(context.Context, leases.AcquireRequest) (leases.Grant, error) {
		close(entered)
		<-stuck // ignores its context
		return leases.Grant{}, leases.ErrUnavailable
	}
	go s.Acquire(context.Background(), acquireRequest("a"))
	within(t, "the acquire's arrival", entered)
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if err := n.Close(ctx); !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "to finish") {
		t.Errorf("got %v, want an error about the unfinished calls", err)
	}
	close(stuck)
	n.stop()
	within(t, "Done", s.Done())
}

func TestStalledClientsDoNotBlockServerClose(t *testing.T) {
	n := serve(t, &backend{})
	stalled := rawSession(t, n.addr)
	if err := stalled.Send(openRequest()); err != nil {
		t.Fatal(err)
	}
	unopened := rawSession(t, n.addr) // never opens its session
	defer unopened.CloseSend()
	if _, err := dial(t, transport.DialConfig{Addrs: []string{n.addr}}).Status(t.Context(), ""); err != nil {
		t.Fatal(err)
	}
	start := time.Now()
	n.stop()
	if took := time.Since(start); took > 8*time.Second {
		t.Errorf("it took %v", took)
	}
}

func TestRaftConnectionsAreVerifiedAndClosed(t *testing.T) {
	n := serve(t, &backend{}, func(cfg *server.Config) {
		cfg.AcceptRaft = func(h mux.Hello) error {
			if h.To != "n1.1" {
				return errors.New("this is n1.1")
			}
			return nil
		}
	})
	ctx := timeout(t, 10*time.Second)
	_, err := mux.DialRaft(ctx, transport.TCP().Dial, n.addr, nil,
		mux.Hello{Cluster: cluster, Group: cluster, To: "n1.0", From: "n2.1"})
	var rejected *mux.RejectedError
	if !errors.As(err, &rejected) || rejected.Reason != "this is n1.1" {
		t.Errorf("for another server: got %v, want it rejected", err)
	}
	conn, err := mux.DialRaft(ctx, transport.TCP().Dial, n.addr, nil,
		mux.Hello{Cluster: cluster, Group: cluster, To: "n1.1", From: "n2.1"})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	accepted, err := n.Raft().Accept()
	if err != nil {
		t.Fatal(err)
	}
	reading := make(chan error, 1)
	go func() {
		_, err := accepted.Read(make([]byte, 1))
		reading <- err
	}()
	n.stop()
	if err := within(t, "the end of the read", reading); err == nil {
		t.Error("a Raft connection outlives the server")
	}
	if _, err := n.Raft().Accept(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Accept afterwards: got %v, want closed", err)
	}
}
