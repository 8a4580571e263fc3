package harness

import (
	"context"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// packetSize is the size in bytes of an echoed message.
const packetSize = 64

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

// ServeEcho echoes messages on gRPC streams at addr. It returns only if it fails.
func ServeEcho(addr string) error {
	l, err := net.Listen("tcp", addr)
	if err != nil {
		return err
	}
	server := grpc.NewServer(grpc.StaticStreamWindowSize(streamWindow), grpc.StaticConnWindowSize(connWindow))
	server.RegisterService(&grpc.ServiceDesc{
		ServiceName: echoService, HandlerType: (*any)(nil), Streams: []grpc.StreamDesc{echoStream},
	}, nil)
	return server.Serve(l)
}

// OpenEcho returns a target in which each worker has a stream to a ServeEcho server. A step is two
// round trips.
func OpenEcho(addr string) (*Target, error) {
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(streamWindow), grpc.WithStaticConnWindowSize(connWindow))
	if err != nil {
		return nil, err
	}
	return &Target{
		Worker:  func(context.Context, int) (Worker, error) { return echoWorker(conn) },
		Closers: []func() error{conn.Close},
	}, nil
}

// echoWorker receives in a separate goroutine, as a client that multiplexes requests must. The stream and
// the goroutine end when conn is closed.
func echoWorker(conn *grpc.ClientConn) (Worker, error) {
	stream, err := conn.NewStream(context.Background(), &echoStream, "/"+echoService+"/"+echoStream.StreamName)
	if err != nil {
		return nil, err
	}

	responses := make(chan error, 2) // one response and the final error
	go func() {
		for err := error(nil); err == nil; responses <- err {
			err = stream.RecvMsg(new(wrapperspb.BytesValue))
		}
	}()

	packet := make([]byte, packetSize)
	ping := func(ctx context.Context) error {
		if err := stream.SendMsg(&wrapperspb.BytesValue{Value: packet}); err != nil {
			return err
		}
		select {
		case err := <-responses:
			return err
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return Timed(ping, ping), nil
}
