package gateway_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"runtime"
	"strings"
	"testing"

	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// hanging returns a cluster whose calls report their start, block until canceled, and report their
// end.
func hanging(started, ended chan<- string) *cluster {
	return &cluster{
		acquire:  hang[coorddv1.AcquireRequest, coorddv1.AcquireResponse]("acquire", started, ended),
		withdraw: hang[coorddv1.WithdrawRequest, coorddv1.WithdrawResponse]("withdraw", started, ended),
		renew:    hang[coorddv1.RenewRequest, coorddv1.RenewResponse]("renew", started, ended),
		reclaim:  hang[coorddv1.ReclaimRequest, coorddv1.ReclaimResponse]("reclaim", started, ended),
		release:  hang[coorddv1.ReleaseRequest, coorddv1.ReleaseResponse]("release", started, ended),
		transfer: hang[coorddv1.TransferRequest, coorddv1.TransferResponse]("transfer", started, ended),
		get:      hang[coorddv1.GetRequest, coorddv1.GetResponse]("lease", started, ended),
		list:     hang[coorddv1.ListRequest, coorddv1.ListResponse]("leases", started, ended),
		queue:    hang[coorddv1.QueueRequest, coorddv1.QueueResponse]("queue", started, ended),
		check:    hang[coorddv1.CheckRequest, coorddv1.CheckResponse]("check?", started, ended),
		status:   hang[coorddv1.StatusRequest, coorddv1.StatusResponse]("status", started, ended),
		watch: func(r *coorddv1.WatchRequest, stream watchStream) error {
			for range r.Revision { // lines to send before blocking
				if err := stream.Send(&coorddv1.WatchResponse{}); err != nil {
					return err
				}
			}
			_, err := hang[coorddv1.WatchRequest, coorddv1.WatchResponse]("watch", started, ended)(stream.Context(), r)
			return err
		},

		putCheckpoint: hang[coorddv1.PutCheckpointRequest, coorddv1.PutCheckpointResponse]("checkpoint/put",
			started, ended),
		getCheckpoint: hang[coorddv1.GetCheckpointRequest, coorddv1.GetCheckpointResponse]("checkpoint?",
			started, ended),
		listCheckpoints: hang[coorddv1.ListCheckpointsRequest, coorddv1.ListCheckpointsResponse]("checkpoints",
			started, ended),
		resolveCheckpoint: hang[coorddv1.ResolveCheckpointRequest, coorddv1.ResolveCheckpointResponse]("resolve",
			started, ended),
		watchCheckpoints: func(r *coorddv1.WatchCheckpointsRequest, stream checkpointStream) error {
			_, err := hang[coorddv1.WatchCheckpointsRequest, coorddv1.WatchCheckpointsResponse]("checkpoints/watch",
				started, ended)(stream.Context(), r)
			return err
		},
		publish: hang[coorddv1.PublishRequest, coorddv1.PublishResponse]("publish", started, ended),
		subscribe: func(r *coorddv1.SubscribeRequest, stream messageStream) error {
			if r.From == "" { // with a position, block before the first response
				if err := stream.Send(&coorddv1.SubscribeResponse{}); err != nil {
					return err
				}
			}
			_, err := hang[coorddv1.SubscribeRequest, coorddv1.SubscribeResponse]("subscribe", started,
				ended)(stream.Context(), r)
			return err
		},
		listTopics: hang[coorddv1.ListTopicsRequest, coorddv1.ListTopicsResponse]("topics", started, ended),
	}
}

func hang[Q, R any](name string, started, ended chan<- string) func(context.Context, *Q) (*R, error) {
	return func(ctx context.Context, _ *Q) (*R, error) {
		started <- name
		<-ctx.Done()
		ended <- name
		return nil, ctx.Err()
	}
}

// raw sends a request on a new connection.
func (s *testServer) raw(t testing.TB, method, path, body string) *net.TCPConn {
	t.Helper()
	conn, err := net.Dial("tcp", s.addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	events := ""
	if method == "EVENTS" {
		method, events = "GET", "Accept: text/event-stream\r\n"
	}
	head := fmt.Sprintf("%s %s HTTP/1.1\r\nHost: localhost\r\n%s", method, path, events)
	if method == "POST" {
		head += fmt.Sprintf("Content-Type: application/json\r\nContent-Length: %d\r\n", len(body))
	}
	if _, err := io.WriteString(conn, head+"\r\n"+body); err != nil {
		t.Fatal(err)
	}
	return conn.(*net.TCPConn)
}

func TestDisconnectCancelsEveryCall(t *testing.T) {
	started, ended := make(chan string, 1), make(chan string, 1)
	s := serve(t, hanging(started, ended))
	for how, disconnect := range map[string]func(*net.TCPConn){
		"closed":      func(c *net.TCPConn) { c.Close() },
		"reset":       func(c *net.TCPConn) { c.SetLinger(0); c.Close() },
		"half-closed": func(c *net.TCPConn) { c.CloseWrite() },
	} {
		for _, call := range append(everyCall,
			"GET /v1/watch?revision=1", "GET /v1/watch?revision=100", "EVENTS /v1/subscribe?from=x") {
			method, path, _ := strings.Cut(call, " ")
			conn := s.raw(t, method, path, "{}")
			name := within(t, call, started)
			if !strings.Contains(path, name) {
				t.Fatalf("%s: got the call %s", call, name)
			}
			disconnect(conn)
			if got := within(t, call+"'s end, "+how, ended); got != name {
				t.Errorf("%s, %s: got the end of %s", call, how, got)
			}
		}
	}
}

// If the service did not see the disconnect, it does not withdraw the grant. The gateway must then
// write the response.
func TestGrantIsWrittenUnlessServiceSawDisconnect(t *testing.T) {
	granted := make(chan bool, 1)
	started := make(chan struct{}, 1)
	s := serve(t,
		&cluster{acquire: func(ctx context.Context, r *coorddv1.AcquireRequest) (*coorddv1.AcquireResponse, error) {
			started <- struct{}{}
			for range r.WaitMs {
				runtime.Gosched()
			}
			err := ctx.Err()
			granted <- err == nil
			return &coorddv1.AcquireResponse{Name: r.Name}, err
		}})
	connected := 0
	for i := range 1000 {
		conn := s.raw(t, "POST", "/v1/acquire", fmt.Sprintf(`{"wait_ms": %d}`, i%50))
		<-started
		conn.CloseWrite()
		reply, err := io.ReadAll(conn)
		if err != nil {
			t.Fatal(err)
		}
		conn.Close()
		if !within(t, "the call's end", granted) {
			continue
		}
		if connected++; !strings.HasPrefix(string(reply), "HTTP/1.1 200 ") {
			t.Fatalf("got %q, want the grant", reply)
		}
	}
	t.Logf("%d of 1000 callers were still connected", connected)
	if connected == 0 {
		t.Error("every caller disconnected too early")
	}
}

func TestPartialRequestIsNotForwarded(t *testing.T) {
	s := serve(t, unusedCluster(t))
	const request = "POST /v1/acquire HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n" +
		"Content-Length: 12\r\n\r\n{\"name\":\"a\"}"
	for n := 1; n < len(request); n++ {
		conn, err := net.Dial("tcp", s.addr)
		if err != nil {
			t.Fatal(err)
		}
		io.WriteString(conn, request[:n])
		conn.Close()
	}
	s.stop() // waits for all of them
}

func TestDisconnectDuringWriteEndsWatch(t *testing.T) {
	ended := make(chan error, 1)
	s := serve(t, &cluster{watch: func(_ *coorddv1.WatchRequest, stream watchStream) error {
		m := &coorddv1.WatchResponse{Changes: []*coorddv1.Change{{Name: strings.Repeat("n", 100_000)}}}
		for {
			if err := stream.Send(m); err != nil {
				<-stream.Context().Done()
				ended <- err
				return err
			}
		}
	}})
	conn := s.raw(t, "GET", "/v1/watch", "")
	if _, err := io.ReadFull(conn, make([]byte, 1000)); err != nil {
		t.Fatal(err)
	}
	conn.Close()
	within(t, "the watch's end", ended)
	if log := s.log.String(); log != "" {
		t.Errorf("a disconnect was logged: %s", log)
	}
}
