package gateway_test

import (
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/rpc/gateway"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// cluster fakes the gRPC services. A nil function returns an empty message, and a nil stream
// function also keeps the stream open.
type cluster struct {
	coorddv1.UnimplementedCoorddServer
	coorddv1.UnimplementedCheckpointsServer
	coorddv1.UnimplementedTopicsServer
	acquire  func(context.Context, *coorddv1.AcquireRequest) (*coorddv1.AcquireResponse, error)
	withdraw func(context.Context, *coorddv1.WithdrawRequest) (*coorddv1.WithdrawResponse, error)
	renew    func(context.Context, *coorddv1.RenewRequest) (*coorddv1.RenewResponse, error)
	reclaim  func(context.Context, *coorddv1.ReclaimRequest) (*coorddv1.ReclaimResponse, error)
	release  func(context.Context, *coorddv1.ReleaseRequest) (*coorddv1.ReleaseResponse, error)
	transfer func(context.Context, *coorddv1.TransferRequest) (*coorddv1.TransferResponse, error)
	get      func(context.Context, *coorddv1.GetRequest) (*coorddv1.GetResponse, error)
	list     func(context.Context, *coorddv1.ListRequest) (*coorddv1.ListResponse, error)
	queue    func(context.Context, *coorddv1.QueueRequest) (*coorddv1.QueueResponse, error)
	check    func(context.Context, *coorddv1.CheckRequest) (*coorddv1.CheckResponse, error)
	status   func(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error)
	watch    func(*coorddv1.WatchRequest, watchStream) error

	putCheckpoint     func(context.Context, *coorddv1.PutCheckpointRequest) (*coorddv1.PutCheckpointResponse, error)
	getCheckpoint     func(context.Context, *coorddv1.GetCheckpointRequest) (*coorddv1.GetCheckpointResponse, error)
	listCheckpoints   func(context.Context, *coorddv1.ListCheckpointsRequest) (*coorddv1.ListCheckpointsResponse, error)
	resolveCheckpoint func(
		context.Context, *coorddv1.ResolveCheckpointRequest,
	) (*coorddv1.ResolveCheckpointResponse, error)
	watchCheckpoints func(*coorddv1.WatchCheckpointsRequest, checkpointStream) error
	publish          func(context.Context, *coorddv1.PublishRequest) (*coorddv1.PublishResponse, error)
	subscribe        func(*coorddv1.SubscribeRequest, messageStream) error
	listTopics       func(context.Context, *coorddv1.ListTopicsRequest) (*coorddv1.ListTopicsResponse, error)
}

type (
	watchStream      = grpc.ServerStreamingServer[coorddv1.WatchResponse]
	checkpointStream = grpc.ServerStreamingServer[coorddv1.WatchCheckpointsResponse]
	messageStream    = grpc.ServerStreamingServer[coorddv1.SubscribeResponse]
)

func call[Q, R any](ctx context.Context, f func(context.Context, *Q) (*R, error), r *Q) (*R, error) {
	if f == nil {
		return new(R), nil
	}
	return f(ctx, r)
}

func (c *cluster) Acquire(ctx context.Context, r *coorddv1.AcquireRequest) (*coorddv1.AcquireResponse, error) {
	return call(ctx, c.acquire, r)
}

func (c *cluster) Withdraw(ctx context.Context, r *coorddv1.WithdrawRequest) (*coorddv1.WithdrawResponse, error) {
	return call(ctx, c.withdraw, r)
}

func (c *cluster) Renew(ctx context.Context, r *coorddv1.RenewRequest) (*coorddv1.RenewResponse, error) {
	return call(ctx, c.renew, r)
}

func (c *cluster) Reclaim(ctx context.Context, r *coorddv1.ReclaimRequest) (*coorddv1.ReclaimResponse, error) {
	return call(ctx, c.reclaim, r)
}

func (c *cluster) Release(ctx context.Context, r *coorddv1.ReleaseRequest) (*coorddv1.ReleaseResponse, error) {
	return call(ctx, c.release, r)
}

func (c *cluster) Transfer(ctx context.Context, r *coorddv1.TransferRequest) (*coorddv1.TransferResponse, error) {
	return call(ctx, c.transfer, r)
}

func (c *cluster) Get(ctx context.Context, r *coorddv1.GetRequest) (*coorddv1.GetResponse, error) {
	return call(ctx, c.get, r)
}

func (c *cluster) List(ctx context.Context, r *coorddv1.ListRequest) (*coorddv1.ListResponse, error) {
	return call(ctx, c.list, r)
}

func (c *cluster) Queue(ctx context.Context, r *coorddv1.QueueRequest) (*coorddv1.QueueResponse, error) {
	return call(ctx, c.queue, r)
}

func (c *cluster) Check(ctx context.Context, r *coorddv1.CheckRequest) (*coorddv1.CheckResponse, error) {
	return call(ctx, c.check, r)
}

func (c *cluster) Status(ctx context.Context, r *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
	return call(ctx, c.status, r)
}

func (c *cluster) Watch(r *coorddv1.WatchRequest, stream watchStream) error {
	if c.watch != nil {
		return c.watch(r, stream)
	}
	if err := stream.Send(&coorddv1.WatchResponse{Epoch: 1, Revision: 9}); err != nil {
		return err
	}
	<-stream.Context().Done()
	return context.Cause(stream.Context())
}

func (c *cluster) PutCheckpoint(
	ctx context.Context, r *coorddv1.PutCheckpointRequest,
) (*coorddv1.PutCheckpointResponse, error) {
	return call(ctx, c.putCheckpoint, r)
}

func (c *cluster) GetCheckpoint(
	ctx context.Context, r *coorddv1.GetCheckpointRequest,
) (*coorddv1.GetCheckpointResponse, error) {
	return call(ctx, c.getCheckpoint, r)
}

func (c *cluster) ListCheckpoints(
	ctx context.Context, r *coorddv1.ListCheckpointsRequest,
) (*coorddv1.ListCheckpointsResponse, error) {
	return call(ctx, c.listCheckpoints, r)
}

func (c *cluster) ResolveCheckpoint(
	ctx context.Context, r *coorddv1.ResolveCheckpointRequest,
) (*coorddv1.ResolveCheckpointResponse, error) {
	return call(ctx, c.resolveCheckpoint, r)
}

func (c *cluster) WatchCheckpoints(r *coorddv1.WatchCheckpointsRequest, stream checkpointStream) error {
	return callStream(c.watchCheckpoints, r, stream)
}

func (c *cluster) Publish(ctx context.Context, r *coorddv1.PublishRequest) (*coorddv1.PublishResponse, error) {
	return call(ctx, c.publish, r)
}

func (c *cluster) Subscribe(r *coorddv1.SubscribeRequest, stream messageStream) error {
	return callStream(c.subscribe, r, stream)
}

func (c *cluster) ListTopics(ctx context.Context, r *coorddv1.ListTopicsRequest) (*coorddv1.ListTopicsResponse, error) {
	return call(ctx, c.listTopics, r)
}

// callStream is call for streams.
func callStream[Q, R any](
	f func(*Q, grpc.ServerStreamingServer[R]) error, r *Q, stream grpc.ServerStreamingServer[R],
) error {
	if f != nil {
		return f(r, stream)
	}
	if err := stream.Send(new(R)); err != nil {
		return err
	}
	<-stream.Context().Done()
	return context.Cause(stream.Context())
}

// testServer is a gateway and an HTTP client for it.
type testServer struct {
	*gateway.Server
	url    string
	addr   string
	client *http.Client
	log    *syncbuf.Buffer
	stop   func()
}

// serve runs a gateway for c, with the given config changes, until the test ends.
func serve(t testing.TB, c coorddv1.CoorddServer, changes ...func(*gateway.Config)) *testServer {
	t.Helper()
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := serveOn(t, l, c, changes...)
	s.Start()
	return s
}

// serveOn creates a gateway on l without starting it.
func serveOn(t testing.TB, l net.Listener, c coorddv1.CoorddServer, changes ...func(*gateway.Config)) *testServer {
	t.Helper()
	log := new(syncbuf.Buffer)
	cfg := gateway.Config{
		Listener: l, Cluster: c, Ready: func(context.Context) error { return nil },
		Log: slog.New(slog.NewTextHandler(log, nil)),
	}
	if cs, ok := c.(coorddv1.CheckpointsServer); ok {
		cfg.Checkpoints = cs
	}
	if ts, ok := c.(coorddv1.TopicsServer); ok {
		cfg.Topics = ts
	}
	for _, change := range changes {
		change(&cfg)
	}
	g, err := gateway.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	transport := new(http.Transport)
	s := &testServer{
		Server: g, addr: l.Addr().String(), url: "http://" + l.Addr().String(),
		client: &http.Client{Transport: transport}, log: log,
	}
	var once sync.Once
	s.stop = func() {
		once.Do(func() {
			transport.CloseIdleConnections()
			ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
			defer cancel()
			if err := g.Close(ctx); err != nil {
				t.Errorf("Close: %v", err)
			}
			transport.CloseIdleConnections()
		})
	}
	t.Cleanup(s.stop)
	return s
}

// request returns a request to s; a body is JSON.
func (s *testServer) request(t testing.TB, method, path, body string) *http.Request {
	t.Helper()
	var content io.Reader
	if body != "" || method == http.MethodPost {
		content = strings.NewReader(body)
	}
	r, err := http.NewRequestWithContext(t.Context(), method, s.url+path, content)
	if err != nil {
		t.Fatal(err)
	}
	if content != nil {
		r.Header.Set("Content-Type", "application/json")
	}
	return r
}

// do sends r and returns the response's status and body.
func (s *testServer) do(t testing.TB, r *http.Request) (*http.Response, string) {
	t.Helper()
	resp, err := s.client.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatalf("%s %s: response truncated after %q: %v", r.Method, r.URL, b, err)
	}
	return resp, string(b)
}

func (s *testServer) get(t testing.TB, path string) (int, string) {
	t.Helper()
	resp, body := s.do(t, s.request(t, http.MethodGet, path, ""))
	return resp.StatusCode, body
}

func (s *testServer) post(t testing.TB, path, body string) (int, string) {
	t.Helper()
	resp, reply := s.do(t, s.request(t, http.MethodPost, path, body))
	return resp.StatusCode, reply
}

// failure is the body of an error response.
type failure struct {
	Code, Message string
	Details       map[string]any
	Cause         string
	NextStep      string `json:"next_step"`
}

// parseError decodes an error body strictly.
func parseError(t testing.TB, body string) failure {
	t.Helper()
	var f struct{ Error *failure }
	d := json.NewDecoder(strings.NewReader(body))
	d.DisallowUnknownFields()
	if err := d.Decode(&f); err != nil || f.Error == nil || f.Error.Code == "" || f.Error.Message == "" ||
		f.Error.Details == nil || d.More() {
		t.Fatalf("got %q (%v), want an error with code, message and details", body, err)
	}
	return *f.Error
}

// within receives from c, or fails the test after 20s.
func within[T any](t testing.TB, what string, c <-chan T) T {
	t.Helper()
	select {
	case v := <-c:
		return v
	case <-time.After(20 * time.Second):
		t.Fatalf("timed out waiting for %s", what)
		panic("not reached")
	}
}
