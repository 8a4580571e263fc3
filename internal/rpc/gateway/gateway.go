// Package gateway serves coordd.v1 as HTTP and JSON, as described in docs/reference/http.md. The
// handlers and the OpenAPI file are generated from the routes in gateway.yaml.
//
// Requests become gRPC calls on an in-memory connection. A call is canceled when its HTTP client
// disconnects.
package gateway

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"math"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/coordd/coordd/internal/logqueue"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

const (
	// Request size limits in bytes. The query or headers may contain a long topic position.
	maxBody   = 64 << 10
	maxHeader = 64 << 10
	// readTimeout applies to the headers and again to the body. writeTimeout applies to each write.
	readTimeout  = 10 * time.Second
	writeTimeout = 30 * time.Second
	idleTimeout  = 2 * time.Minute
	readyTimeout = 5 * time.Second
	// shutdownTimeout is how long Close waits for calls, before and again after canceling them.
	shutdownTimeout = time.Second
	// pipeSize is the buffer size of the in-memory connection.
	pipeSize = 256 << 10
)

// Config configures a Server. Listener and Ready are required.
type Config struct {
	// Listener belongs to the Server once New succeeds. If it has a loopback address and there is no
	// TLS, requests with any other Host header are rejected.
	Listener net.Listener
	// TLS is nil for plaintext. With TLS, Authorizer is required and checks every request except the
	// health checks and static files. Client certificates are optional.
	TLS        *tls.Config
	Authorizer *server.Authorizer
	// Member is this node's name. Responses to API calls have it in the header Coordd-Member.
	Member string
	// ClusterID returns the ID of this node's cluster, or zero before it has one. Responses to API calls have it in
	// the header Coordd-Cluster-Id, and a call that has another ID there is rejected. Nil stands for zero.
	ClusterID func() leases.ID
	// MonitorOnly limits the Server to the health checks and metrics.
	MonitorOnly bool
	// Cluster serves the calls concurrently. It may return errors of package leases or of gRPC. It
	// is required unless MonitorOnly is set.
	Cluster coorddv1.CoorddServer
	// Checkpoints, Topics and Runs are served only if they are not nil.
	Checkpoints coorddv1.CheckpointsServer
	Topics      coorddv1.TopicsServer
	Runs        coorddv1.RunsServer
	Audit       func(runs.JobControl) // see server.AuditJobs
	// Ready backs /readyz and returns why the node cannot serve. It is called concurrently, with a
	// timeout of 5s.
	Ready   func(context.Context) error
	Health  server.HealthChecks // served at /healthz/NAME, with the same timeout
	Metrics http.Handler        // serves /metrics if not nil
	Log     *slog.Logger        // nil: silent
}

// Server serves HTTP on one port.
type Server struct {
	cfg    Config
	local  bool // the listener is plaintext and has a loopback address
	routes map[string]route

	http *http.Server
	pipe *bufconn.Listener // between conn and grpc
	grpc *grpc.Server
	conn *grpc.ClientConn

	streams, calls       context.Context // canceled by Close with server.ErrClosing
	endStreams, endCalls context.CancelCauseFunc
	serving              sync.WaitGroup // the goroutines of Start
	running              sync.WaitGroup // requests
	closing              sync.Once
	closed               chan struct{} // closed when shutdown is complete

	mu      sync.Mutex // prevents running.Add after stopped is set
	stopped bool
}

// New returns a Server that is ready to Start. A missing field yields a *leases.InvalidError.
func New(cfg Config) (*Server, error) {
	for what, missing := range map[string]bool{
		"listener": cfg.Listener == nil, "cluster": cfg.Cluster == nil && !cfg.MonitorOnly, "ready": cfg.Ready == nil,
		"authorizer": cfg.TLS != nil && cfg.Authorizer == nil,
	} {
		if missing {
			return nil, &leases.InvalidError{Field: what, Value: "nil", Want: "a value"}
		}
	}

	s, err := newServer(cfg)
	if err != nil {
		return nil, err
	}

	s.local = cfg.TLS == nil && onLoopback(cfg.Listener.Addr())
	if cfg.TLS != nil {
		// HTTP/1.1 only: on a shared HTTP/2 connection, waiting acquires could delay a renewal.
		t := cfg.Authorizer.ServerTLS(cfg.TLS)
		t.MinVersion = tls.VersionTLS13
		t.ClientAuth = tls.VerifyClientCertIfGiven
		t.NextProtos = []string{"http/1.1"}
		s.cfg.Listener = admission.NewTLSListener(cfg.Listener, t)
	}

	s.cfg.Listener = headerListener{s.cfg.Listener, s.http.ErrorLog}

	return s, nil
}

// newServer sets up everything but the listener.
func newServer(cfg Config) (*Server, error) {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}

	s := &Server{cfg: cfg, pipe: bufconn.Listen(pipeSize), closed: make(chan struct{})}
	s.streams, s.endStreams = context.WithCancelCause(context.Background())
	s.calls, s.endCalls = context.WithCancelCause(context.Background())
	s.grpc = server.NewGRPC(cfg.Log, append(cfg.Authorizer.InternalOptions(), server.AuditJobs(cfg.Audit, true))...)
	if cfg.Cluster != nil {
		coorddv1.RegisterCoorddServer(s.grpc, cfg.Cluster)
	}
	if cfg.Checkpoints != nil {
		coorddv1.RegisterCheckpointsServer(s.grpc, cfg.Checkpoints)
	}
	if cfg.Topics != nil {
		coorddv1.RegisterTopicsServer(s.grpc, cfg.Topics)
	}
	if cfg.Runs != nil {
		coorddv1.RegisterRunsServer(s.grpc, cfg.Runs)
	}

	var err error
	if s.conn, err = s.dial(); err != nil {
		return nil, err
	}
	if s.routes, err = s.newRoutes(); err != nil {
		s.conn.Close()
		return nil, err
	}

	s.http = &http.Server{
		Handler:                      http.HandlerFunc(s.serve),
		DisableGeneralOptionsHandler: true,
		ReadHeaderTimeout:            readTimeout,
		IdleTimeout:                  idleTimeout,
		MaxHeaderBytes:               maxHeader,
		ConnState:                    trackHeader,
		ErrorLog:                     log.New(errorLog{logqueue.Throttle(cfg.Log, 1, time.Second, nil)}, "", 0),
	}
	return s, nil
}

// errorLog receives the lines of net/http, such as failed TLS handshakes.
type errorLog struct{ log *slog.Logger }

func (l errorLog) Write(line []byte) (int, error) {
	if text := strings.TrimSpace(string(line)); !strings.HasSuffix(text, ": EOF") { // a TCP probe
		l.log.Warn(text)
	}
	return len(line), nil
}

// dial connects to s.grpc. It sets no size limit, because the service limits its own responses.
func (s *Server) dial() (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///gateway",
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return s.pipe.DialContext(ctx)
		}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.ForceCodecV2(wire.Codec{})),
	)
}

// Start serves in the background. It must be called at most once, and not after Close.
func (s *Server) Start() {
	s.serving.Go(func() { s.logServeError("gRPC", s.grpc.Serve(s.pipe)) })
	s.serving.Go(func() { s.logServeError("HTTP", s.http.Serve(s.cfg.Listener)) })
}

func (s *Server) logServeError(what string, err error) {
	if err != nil && !errors.Is(err, http.ErrServerClosed) && !errors.Is(err, grpc.ErrServerStopped) &&
		!errors.Is(err, net.ErrClosed) {
		s.cfg.Log.Error("gateway stopped serving", "protocol", what, "err", err)
	}
}

// Close stops accepting requests. It ends watches immediately and other calls after a second, and
// waits for them until ctx is done. It is idempotent and may be called without Start.
func (s *Server) Close(ctx context.Context) error {
	s.closing.Do(func() {
		s.mu.Lock()
		s.stopped = true
		s.mu.Unlock()
		s.endStreams(server.ErrClosing)
		go func() {
			defer close(s.closed)
			s.close()
		}()
	})

	select {
	case <-s.closed:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("waiting for HTTP requests to finish: %w", context.Cause(ctx))
	}
}

func (s *Server) close() {
	s.shutdown()
	s.endCalls(server.ErrClosing)
	s.shutdown()
	s.http.Close()
	if s.cfg.Listener != nil {
		s.cfg.Listener.Close() // in case Start was never called
	}
	s.running.Wait()
	s.conn.Close()
	s.grpc.Stop()
	s.serving.Wait()
	s.pipe.Close()
}

// shutdown waits briefly for requests to finish.
func (s *Server) shutdown() {
	ctx, cancel := context.WithTimeout(context.Background(), shutdownTimeout)
	defer cancel()
	s.http.Shutdown(ctx)
}

// enter returns server.ErrClosing after Close. Otherwise the caller must call running.Done.
func (s *Server) enter() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stopped {
		return server.ErrClosing
	}
	s.running.Add(1)
	return nil
}
