package transport_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"net"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// FuzzPort checks that a node survives arbitrary bytes on its port.
func FuzzPort(f *testing.F) {
	const http2 = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	hello := append([]byte("coordd-raft/2\n\x00\x24"), make([]byte, 36)...)
	for _, seed := range []string{
		"", "P", "GET / HTTP/1.1\r\n\r\n", "\x16\x03\x01\x00\x05hello", "coordd-raft/2\n", "coordd-raft/2\n\xff\xff",
		"coordd-raft/1\n", string(hello), string(hello[:30]),
		http2, http2[:20], http2 + "\x00\x00\x00\x04\x00\x00\x00\x00\x00",
		http2 + "\xff\xff\xff\x04\x00\x00\x00\x00\x00",
		http2 + "\x00\x00\x00\x04\x00\x00\x00\x00\x00" + "\x00\x00\x04\x01\x05\x00\x00\x00\x01\x82\x84\x86\x41",
	} {
		f.Add([]byte(seed))
	}
	n := serve(f, &backend{})
	accepted := make(chan struct{})
	go func() {
		defer close(accepted)
		for {
			c, err := n.Raft().Accept()
			if err != nil {
				return
			}
			c.Close()
		}
	}()
	f.Cleanup(func() { n.stop(); <-accepted })
	client := coorddv1.NewCoorddClient(clientConn(f, n.addr, nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		conn, err := net.Dial("tcp", n.addr)
		if err != nil {
			t.Fatal(err)
		}
		conn.Write(b)
		conn.Close()
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if _, err := client.Status(ctx, &coorddv1.StatusRequest{}); err != nil {
			t.Fatalf("the node afterwards: %v", err)
		}
		raft, err := mux.DialRaft(ctx, transport.TCP().Dial, n.addr, nil, mux.Hello{To: "n1"})
		if err != nil {
			t.Fatalf("its Raft afterwards: %v", err)
		}
		raft.Close()
	})
}

// FuzzSession checks that a node survives arbitrary messages in a session stream.
func FuzzSession(f *testing.F) {
	id := leases.NewID()
	for _, m := range []*coorddv1.SessionRequest{
		{},
		{Open: &coorddv1.Open{Session: id[:]}},
		calls(renewal(1)), calls(renewal(2), renewal(1)), calls(&coorddv1.Call{Id: 3}),
		calls(&coorddv1.Call{
			Id: 1, Call: &coorddv1.Call_Acquire{
				Acquire: &coorddv1.Acquire{Name: "a", Attempt: id[:], TtlMs: 5000, WaitMs: 1<<32 - 1},
			},
		}),
		calls(&coorddv1.Call{
			Id: 1, Call: &coorddv1.Call_Withdraw{Withdraw: &coorddv1.Withdraw{Name: "a", Attempt: id[:]}},
		}),
		calls(&coorddv1.Call{Id: 1, Call: &coorddv1.Call_Reclaim{Reclaim: &coorddv1.Reclaim{
			Epoch: 2, Leases: []*coorddv1.ReclaimLease{
				{
					Lease: &coorddv1.LeaseRef{Name: "a", Token: 1}, TtlMs: 5000, Owner: &coorddv1.Owner{Label: "b"},
					Attributes: []byte{1}, AcquiredAtUnixMs: 1,
				}, {},
			},
		}}}),
		calls(&coorddv1.Call{Id: 1, Call: &coorddv1.Call_Release{Release: &coorddv1.Release{}}}),
		calls(&coorddv1.Call{
			Id: 1, Call: &coorddv1.Call_Transfer{
				Transfer: &coorddv1.Transfer{Lease: &coorddv1.LeaseRef{Name: "a", Token: 1}, To: id[:]},
			},
		}),
	} {
		b, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b, true)
		f.Add(b, false)
	}
	f.Add([]byte("\xff\xff\xff\xff"), true)
	n := serve(f, &backend{})
	cc := clientConn(f, n.addr, nil)
	opening, err := proto.Marshal(openRequest())
	if err != nil {
		f.Fatal(err)
	}
	closing, err := proto.Marshal(calls(renewal(1), renewal(1)))
	if err != nil {
		f.Fatal(err)
	}
	f.Fuzz(func(t *testing.T, b []byte, opened bool) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		stream, err := cc.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
			coorddv1.Coordd_Session_FullMethodName, grpc.ForceCodec(rawCodec{}))
		if err != nil {
			t.Fatal(err)
		}
		if opened {
			stream.SendMsg(opening)
		}
		stream.SendMsg(b)
		stream.SendMsg(closing) // a protocol violation, to end the stream
		for err == nil {
			err = stream.RecvMsg(nil)
		}
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			t.Error("the stream did not end")
		}
		if _, err := coorddv1.NewCoorddClient(cc).Status(ctx, &coorddv1.StatusRequest{}); err != nil {
			t.Fatalf("the node afterwards: %v", err)
		}
	})
}

// FuzzUnary checks that any unary request either succeeds or is rejected as invalid.
func FuzzUnary(f *testing.F) {
	service := server.NewService(server.ServiceConfig{
		Backend: &backend{
			get: func(_ context.Context, name string) (leases.State, error) { return leases.State{Name: name}, nil },
		},
		Status: func(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
			return &coorddv1.StatusResponse{}, nil
		},
	})
	f.Cleanup(func() {
		if err := service.Close(context.Background()); err != nil {
			f.Error(err)
		}
	})
	methods := coorddv1.Coordd_ServiceDesc.Methods
	add := func(method string, r proto.Message) {
		b, err := proto.Marshal(r)
		if err != nil {
			f.Fatal(err)
		}
		for i, m := range methods {
			if m.MethodName == method {
				f.Add(uint8(i), b)
			}
		}
	}
	for _, b := range badRequests() {
		add(b.method, b.request)
	}
	id := leases.NewID().String()
	add("Acquire", &coorddv1.AcquireRequest{
		Name: "a", TtlMs: 5000, WaitMs: 1<<32 - 1, Owner: &coorddv1.Owner{Label: "b"}, Attributes: []byte{1},
	})
	add("Renew", &coorddv1.RenewRequest{Name: "a", Session: id, Token: 1})
	add("Reclaim", &coorddv1.ReclaimRequest{
		Name: "a", Session: id, Token: 1, Epoch: 2, TtlMs: 5000, Owner: &coorddv1.Owner{Label: "b"},
		Attributes: []byte{1}, AcquiredAtUnixMs: 1,
	})
	add("Transfer", &coorddv1.TransferRequest{Name: "a", Session: id, Token: 1, To: id})
	f.Fuzz(func(t *testing.T, method uint8, b []byte) {
		m := methods[int(method)%len(methods)]
		undecodable := errors.New("no such message")
		decode := func(r any) error {
			if proto.Unmarshal(b, r.(proto.Message)) != nil {
				return undecodable
			}
			return nil
		}
		resp, err := m.Handler(service, t.Context(), decode, nil)
		switch {
		case err == undecodable:
		case err == nil && resp == nil:
			t.Errorf("%s: neither response nor error", m.MethodName)
		case err != nil && !errors.Is(wire.FromGRPC(err), leases.ErrInvalid):
			t.Errorf("%s: got %v, want success or an invalid error", m.MethodName, err)
		}
	})
}

// FuzzResponses checks that a client never returns an invalid name or token from a response.
func FuzzResponses(f *testing.F) {
	node := &rawServer{}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		f.Fatal(err)
	}
	s := grpc.NewServer(grpc.ForceServerCodec(rawCodec{}), grpc.UnknownServiceHandler(node.handle))
	var serving sync.WaitGroup
	serving.Go(func() { s.Serve(l) })
	f.Cleanup(func() { s.Stop(); serving.Wait() })
	c := dial(f, transport.DialConfig{Addrs: []string{l.Addr().String()}})
	for _, r := range []proto.Message{
		&coorddv1.GetResponse{
			Lease: &coorddv1.LeaseStatus{
				Name: "a", Held: true, Token: 1, Last: &coorddv1.NotHeld{Token: 1, Reason: 99},
			},
		},
		&coorddv1.ListResponse{Epoch: 1, Leases: []*coorddv1.LeaseStatus{{Name: "a", Held: true, Token: 1 << 60}}},
		&coorddv1.QueueResponse{Waiters: []*coorddv1.Waiter{{Id: leases.NewID().String(), WaitingMs: 1 << 63}}},
		&coorddv1.WatchResponse{Revision: 5, Changes: []*coorddv1.Change{{Kind: 300, Name: "a", Token: 1}}},
	} {
		b, err := proto.Marshal(r)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		node.set(b)
		ctx := timeout(t, 20*time.Second)
		check := func(name string, token tokens.Token) {
			if err := (leases.Ref{Name: name, Token: token}).Validate(); err != nil {
				t.Error(err)
			}
		}
		if s, err := c.Get(ctx, "a"); err == nil && s.Held {
			check(s.Name, s.Token)
		}
		if p, err := c.List(ctx, "", "", 1); err == nil {
			for _, s := range p.Leases {
				if s.Held {
					check(s.Name, s.Token)
				}
			}
		}
		if q, err := c.Queue(ctx, "a"); err == nil {
			for _, w := range q {
				if w.ID.IsZero() || w.Waiting < 0 {
					t.Errorf("got the waiter %+v", w)
				}
			}
		}
		err := c.Watch(ctx, "", leases.Position{}, func(b leases.Batch) error {
			for _, c := range b.Changes {
				check(c.Name, c.Token)
			}
			return nil
		})
		if !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("Watch: got %v, want unavailable at the end", err)
		}
	})
}

// rawServer responds to every call with the same bytes.
type rawServer struct {
	mu    sync.Mutex // guards bytes
	bytes []byte
}

func (a *rawServer) set(b []byte) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.bytes = bytes.Clone(b)
}

func (a *rawServer) handle(_ any, stream grpc.ServerStream) error {
	if err := stream.RecvMsg(nil); err != nil {
		return err
	}
	a.mu.Lock()
	b := a.bytes
	a.mu.Unlock()
	return stream.SendMsg(b)
}

// FuzzStatus checks that any status decodes to an error that can be encoded again.
func FuzzStatus(f *testing.F) {
	for _, err := range sentinels {
		b, _ := proto.Marshal(wire.ToStatus(err))
		f.Add(b)
	}
	for _, err := range []error{
		&leases.HeldError{Name: "a", Holder: leases.Owner{Label: "b"}, Waiters: 3},
		&leases.GraceError{Epoch: 2, Remaining: time.Minute},
	} {
		b, _ := proto.Marshal(wire.ToStatus(err))
		f.Add(b)
	}
	f.Add(binary.AppendUvarint([]byte{8}, 1<<40))
	f.Fuzz(func(t *testing.T, b []byte) {
		s := new(coorddv1.Status)
		if proto.Unmarshal(b, s) != nil {
			return
		}
		err := wire.FromStatus(s)
		if (err == nil) != (s.Code == coorddv1.Code_CODE_UNSPECIFIED) {
			t.Fatalf("%v: got the error %v", s, err)
		}
		if err == nil {
			return
		}
		if _, failed := proto.Marshal(wire.ToStatus(err)); failed != nil {
			t.Fatalf("%v: its error has no status: %v", s, failed)
		}
	})
}
