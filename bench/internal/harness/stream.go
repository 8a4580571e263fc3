package harness

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// PacketSize is the size in bytes of a request or response in the baseline scenarios.
const PacketSize = 64

// The same flow control windows as in package transport.
const (
	streamWindow = 1 << 20
	connWindow   = 4 << 20
)

// echoStream is a bidirectional stream that sends back each message.
var echoStream = grpc.StreamDesc{
	StreamName: "Echo", ServerStreams: true, ClientStreams: true,
	Handler: func(_ any, stream grpc.ServerStream) error {
		for {
			var msg wrapperspb.BytesValue
			if err := stream.RecvMsg(&msg); err != nil {
				return err
			}
			if err := stream.SendMsg(&msg); err != nil {
				return err
			}
		}
	},
}

const echoService = "coordd.bench.Echo"

// ServeEcho echoes messages on gRPC streams at listen until stop is called.
func ServeEcho(listen string) (addr string, stop func(), err error) {
	l, err := net.Listen("tcp", listen)
	if err != nil {
		return "", nil, err
	}
	server := grpc.NewServer(grpc.StaticStreamWindowSize(streamWindow), grpc.StaticConnWindowSize(connWindow), grpc.WaitForHandlers(true))
	server.RegisterService(&grpc.ServiceDesc{ServiceName: echoService, HandlerType: (*any)(nil), Streams: []grpc.StreamDesc{echoStream}}, nil)
	var run sync.WaitGroup
	run.Go(func() { _ = server.Serve(l) })
	return l.Addr().String(), func() { server.Stop(); run.Wait() }, nil
}

// streams is a target whose workers share streams, each on its own connection.
type streams struct {
	open []*stream
	run  sync.WaitGroup
}

// stream carries its workers' packets, each of which starts with the worker's index. In coalesced
// mode, packets that queue up during a send share the next message, as in package transport.
type stream struct {
	conn   *grpc.ClientConn
	stream grpc.ClientStream
	cancel context.CancelFunc
	wake   chan struct{} // capacity 1; nil unless coalesced
	ended  chan struct{} // closed when receive returns

	mu      sync.Mutex // guards the fields below and serializes sends if not coalesced
	waiting []chan struct{}
	unsent  []byte
}

// OpenStreams returns a target with n streams to a ServeEcho server. A step is two round trips.
func OpenStreams(addr string, n int, coalesced bool) (Target, error) {
	s := &streams{}
	for range n {
		one, err := openStream(addr, coalesced)
		if err != nil {
			return nil, errors.Join(err, s.Close())
		}
		s.open = append(s.open, one)
		s.run.Go(one.receive)
		if one.wake != nil {
			s.run.Go(one.send)
		}
	}
	return s, nil
}

func openStream(addr string, coalesced bool) (*stream, error) {
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(streamWindow), grpc.WithStaticConnWindowSize(connWindow))
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	opened, err := conn.NewStream(ctx, &echoStream, "/"+echoService+"/"+echoStream.StreamName)
	if err != nil {
		cancel()
		return nil, errors.Join(err, conn.Close())
	}
	s := &stream{conn: conn, stream: opened, cancel: cancel, ended: make(chan struct{})}
	if coalesced {
		s.wake = make(chan struct{}, 1)
	}
	return s, nil
}

func (s *streams) Worker(_ context.Context, i int) (Worker, error) {
	one := s.open[i%len(s.open)]
	replies := make(chan struct{}, 1)
	one.mu.Lock()
	b := make([]byte, PacketSize)
	binary.BigEndian.PutUint32(b, uint32(len(one.waiting)))
	one.waiting = append(one.waiting, replies)
	one.mu.Unlock()
	ping := func(ctx context.Context) error {
		if err := one.queue(b); err != nil {
			return err
		}
		select {
		case <-replies:
			return nil
		case <-one.ended:
			return errors.New("stream closed")
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return func(ctx context.Context) (time.Duration, error) {
		began := time.Now()
		if err := ping(ctx); err != nil {
			return 0, err
		}
		took := time.Since(began)
		return took, ping(ctx)
	}, nil
}

// queue sends b directly or, in coalesced mode, hands it to the send goroutine.
func (s *stream) queue(b []byte) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.wake == nil {
		return s.stream.SendMsg(&wrapperspb.BytesValue{Value: b})
	}
	s.unsent = append(s.unsent, b...)
	select {
	case s.wake <- struct{}{}:
	default:
	}
	return nil
}

func (s *stream) send() {
	for {
		select {
		case <-s.wake:
		case <-s.ended:
			return
		}
		s.mu.Lock()
		b := s.unsent
		s.unsent = nil
		s.mu.Unlock()
		if len(b) > 0 && s.stream.SendMsg(&wrapperspb.BytesValue{Value: b}) != nil {
			return // receive fails too
		}
	}
}

func (s *stream) receive() {
	defer close(s.ended)
	for {
		var msg wrapperspb.BytesValue
		if s.stream.RecvMsg(&msg) != nil {
			return
		}
		s.mu.Lock()
		waiting := s.waiting
		s.mu.Unlock()
		for b := msg.Value; len(b) >= PacketSize; b = b[PacketSize:] {
			waiting[binary.BigEndian.Uint32(b)] <- struct{}{}
		}
	}
}

func (s *streams) Close() error {
	var errs []error
	for _, one := range s.open {
		one.cancel()
		errs = append(errs, one.conn.Close())
	}
	s.run.Wait()
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("streams: %w", err)
	}
	return nil
}
