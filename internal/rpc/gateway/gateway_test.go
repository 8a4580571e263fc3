package gateway_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/test/bufconn"

	"github.com/coordd/coordd/internal/rpc/gateway"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func TestNewRejectsMissingFields(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	whole := gateway.Config{Listener: l, Cluster: &cluster{}, Ready: func(context.Context) error { return nil }}
	for field, drop := range map[string]func(*gateway.Config){
		"listener": func(cfg *gateway.Config) { cfg.Listener = nil },
		"cluster":  func(cfg *gateway.Config) { cfg.Cluster = nil },
		"ready":    func(cfg *gateway.Config) { cfg.Ready = nil },
	} {
		cfg := whole
		drop(&cfg)
		var invalid *leases.InvalidError
		if _, err := gateway.New(cfg); !errors.As(err, &invalid) || invalid.Field != field {
			t.Errorf("without a %s: got %v, want it rejected", field, err)
		}
	}
}

func TestHealthReadinessAndMetricsAreServed(t *testing.T) {
	var mu sync.Mutex
	var reason error
	s := serve(t, &cluster{}, func(cfg *gateway.Config) {
		cfg.Ready = func(ctx context.Context) error {
			if _, ok := ctx.Deadline(); !ok {
				t.Error("Ready has no deadline")
			}
			mu.Lock()
			defer mu.Unlock()
			return reason
		}
		cfg.Metrics = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprintf(w, "up 1\n# for %s\n", r.Header.Get("Accept"))
		})
	})
	for path, want := range map[string]string{"/healthz": `{"healthy":true}`, "/readyz": `{"ready":true}`} {
		if code, body := s.get(t, path); code != http.StatusOK || body != want+"\n" {
			t.Errorf("%s: got %d %q, want 200 %s", path, code, body, want)
		}
		if resp, body := s.do(t, s.request(t, "HEAD", path, "")); resp.StatusCode != http.StatusOK || body != "" {
			t.Errorf("HEAD %s: got %d %q, want 200", path, resp.StatusCode, body)
		}
	}
	r := s.request(t, "GET", "/metrics", "")
	r.Header.Set("Accept", "text/plain")
	if resp, body := s.do(t, r); resp.StatusCode != http.StatusOK || body != "up 1\n# for text/plain\n" {
		t.Errorf("/metrics: got %d %q, want the handler's output", resp.StatusCode, body)
	}
	for err, code := range map[error]string{
		leases.ErrNoQuorum:       "NO_QUORUM",
		errors.New("no network"): "INTERNAL",
		&leases.InvalidError{Field: "join", Value: "x", Want: "y"}: "INVALID",
	} {
		mu.Lock()
		reason = err
		mu.Unlock()
		got, body := s.get(t, "/readyz")
		if f := parseError(t, body); got != http.StatusServiceUnavailable || f.Code != code ||
			f.Message != err.Error() {
			t.Errorf("not ready: got %d %+v, want 503 %s: %v", got, f, code, err)
		}
		if got, _ := s.get(t, "/healthz"); got != http.StatusOK {
			t.Errorf("/healthz meanwhile: got %d, want 200", got)
		}
	}
}

func TestCloseWithoutStart(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := serveOn(t, l, &cluster{})
	s.stop()
	if _, err := net.Dial("tcp", s.addr); err == nil {
		t.Error("the port is still open")
	}
	if err := s.Close(t.Context()); err != nil {
		t.Errorf("the second Close: %v", err)
	}
}

func TestIdleConnectionsDoNotBlockClose(t *testing.T) {
	t.Parallel()
	s := serve(t, &cluster{})
	if code, _ := s.get(t, "/v1/leases"); code != http.StatusOK {
		t.Errorf("got %d, want 200", code)
	}
	idle, err := net.Dial("tcp", s.addr) // sends nothing
	if err != nil {
		t.Fatal(err)
	}
	defer idle.Close()
	partial, err := net.Dial("tcp", s.addr) // sends a partial request
	if err != nil {
		t.Fatal(err)
	}
	defer partial.Close()
	io.WriteString(partial,
		"POST /v1/acquire HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 10\r\n\r\n{")
	s.stop()
	if _, err := net.Dial("tcp", s.addr); err == nil {
		t.Error("the port is still open")
	}
}

func TestCloseReportsEachCallsOutcome(t *testing.T) {
	t.Parallel()
	arrived := make(chan string, 20)
	quick := make(chan struct{})
	c := &cluster{
		acquire: func(ctx context.Context, _ *coorddv1.AcquireRequest) (*coorddv1.AcquireResponse, error) {
			arrived <- "acquire"
			<-ctx.Done()
			return nil, ctx.Err()
		},
		list: func(ctx context.Context, _ *coorddv1.ListRequest) (*coorddv1.ListResponse, error) {
			arrived <- "list"
			<-ctx.Done()
			return nil, ctx.Err()
		},
		renew: func(context.Context, *coorddv1.RenewRequest) (*coorddv1.RenewResponse, error) {
			arrived <- "renew"
			<-quick
			return &coorddv1.RenewResponse{}, nil
		},
	}
	s := serve(t, c)
	type reply struct {
		code int
		body string
	}
	send := func(r *http.Request) <-chan reply {
		got := make(chan reply, 1)
		go func() {
			resp, err := s.client.Do(r)
			if err != nil {
				got <- reply{body: err.Error()}
				return
			}
			defer resp.Body.Close()
			b, err := io.ReadAll(resp.Body)
			if err != nil {
				b = append(b, err.Error()...)
			}
			got <- reply{resp.StatusCode, string(b)}
		}()
		return got
	}
	acquire := send(s.request(t, "POST", "/v1/acquire", "{}"))
	list := send(s.request(t, "GET", "/v1/leases", ""))
	renew := send(s.request(t, "POST", "/v1/renew", "{}"))
	for range 3 {
		within(t, "the calls' arrival", arrived)
	}
	var watches []<-chan reply
	for range 5 {
		watches = append(watches, send(s.request(t, "GET", "/v1/watch", "")))
	}
	first := s.watch(t, "/v1/watch")
	first.next(t)

	closed := make(chan struct{})
	go func() {
		defer close(closed)
		s.stop()
	}()
	if f := parseError(t, first.next(t)); f.Code != "UNAVAILABLE" || f.Message != "node is shutting down" {
		t.Errorf("a watch: got %+v as its last line, want a shutdown error", f)
	}
	first.ended(t)
	close(quick)
	if got := within(t, "the renewal's response", renew); got.code != http.StatusOK {
		t.Errorf("a quick call: got %d %s, want 200", got.code, got.body)
	}
	if got := within(t, "the acquire's response", acquire); got.code != http.StatusGatewayTimeout ||
		parseError(t, got.body).Code != "UNKNOWN_OUTCOME" || !strings.Contains(got.body, "node is shutting down") {
		t.Errorf("an acquire: got %d %s, want 504 UNKNOWN_OUTCOME", got.code, got.body)
	}
	if got := within(t, "the list's response", list); got.code != http.StatusServiceUnavailable ||
		parseError(t, got.body).Code != "UNAVAILABLE" {
		t.Errorf("a list: got %d %s, want 503 UNAVAILABLE", got.code, got.body)
	}
	for _, w := range watches { // some may not have arrived in time
		if got := within(t, "a watch's end", w); got.code == http.StatusOK &&
			!strings.Contains(got.body, "node is shutting down") {
			t.Errorf("a watch: got %d %s, want a shutdown error", got.code, got.body)
		}
	}
	within(t, "the end of Close", closed)
}

func TestCloseHonorsItsDeadline(t *testing.T) {
	t.Parallel()
	stuck, entered := make(chan struct{}), make(chan struct{})
	s := serve(t, &cluster{release: func(context.Context, *coorddv1.ReleaseRequest) (*coorddv1.ReleaseResponse, error) {
		close(entered)
		<-stuck // ignores its context
		return nil, leases.ErrUnavailable
	}})
	responded := make(chan struct{})
	go func() {
		defer close(responded)
		if resp, err := s.client.Do(s.request(t, "POST", "/v1/release", "{}")); err == nil {
			resp.Body.Close()
		}
	}()
	within(t, "the call's arrival", entered)
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if err := s.Close(ctx); !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "to finish") {
		t.Errorf("got %v, want an error about the unfinished calls", err)
	}
	within(t, "the call's end", responded) // the client is not kept waiting
	close(stuck)
	s.stop()
}

func TestListenerFailureIsLogged(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := serveOn(t, brokenListener{l}, &cluster{})
	s.Start()
	for deadline := time.Now().Add(20 * time.Second); !strings.Contains(s.log.String(),
		"out of order"); <-time.After(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("got the log %q, want the accept error", s.log)
		}
	}
	s.stop()
}

type brokenListener struct{ net.Listener }

func (brokenListener) Accept() (net.Conn, error) { return nil, errors.New("out of order") }

func TestOnlyHealthChecksAndStaticFilesArePublic(t *testing.T) {
	s, err := gateway.New(gateway.Config{
		Listener: bufconn.Listen(1), Cluster: &cluster{}, Ready: func(context.Context) error { return nil },
		Metrics: http.NotFoundHandler(),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close(t.Context())
	public := regexp.MustCompile(`^/(|healthz|readyz|v1/openapi\.json|ui/?|ui/\w+\.(js|css|svg))$`)
	for _, path := range s.PublicPaths() {
		if !public.MatchString(path) {
			t.Errorf("%s needs no credentials", path)
		}
	}
}
