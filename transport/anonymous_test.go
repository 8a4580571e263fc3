package transport_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/gateway"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// costlyStep stands for a computation of 1 ms, and notes whether two ever overlap.
type costlyStep struct {
	running, calls atomic.Int32
	overlapped     atomic.Bool
}

func (s *costlyStep) run() {
	if s.calls.Add(1); s.running.Add(1) > 1 {
		s.overlapped.Store(true)
	}
	time.Sleep(time.Millisecond)
	s.running.Add(-1)
}

// Enabled and Handle make each warning a step.
func (s *costlyStep) Enabled(_ context.Context, l slog.Level) bool { return l >= slog.LevelWarn }
func (s *costlyStep) Handle(context.Context, slog.Record) error    { s.run(); return nil }
func (s *costlyStep) WithAttrs([]slog.Attr) slog.Handler           { return s }
func (s *costlyStep) WithGroup(string) slog.Handler                { return s }

// recordingConn keeps what it writes.
type recordingConn struct {
	net.Conn
	written bytes.Buffer
}

func (c *recordingConn) Write(p []byte) (int, error) {
	c.written.Write(p)
	return c.Conn.Write(p)
}

func TestStrangersComputeOneAtATime(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(2)) // one slot
	type setup struct {
		*testing.T
		step        *costlyStep
		member      *transport.TLS
		host, other *memnet.Host
		gate        *admission.Gate
	}
	serve := func(s setup, authorizer *server.Authorizer) {
		s.Cleanup(serveOn(s.T, s.host, &backend{}, func(cfg *server.Config) {
			cfg.Listener, cfg.TLS, cfg.Authorizer = s.gate.Listener(cfg.Listener), s.member, authorizer
		}))
	}
	for name, start := range map[string]func(setup) (attack func()){
		"client certificates": func(s setup) func() {
			s.member.Server.VerifyConnection = func(tls.ConnectionState) error { s.step.run(); return nil }
			s.member.Client.VerifyConnection = func(tls.ConnectionState) error { time.Sleep(time.Second); return nil }
			serve(s, nil)
			return func() {
				conn, err := mux.Dial(s.Context(), s.other.Dial, "n1:7420", s.member.Client, mux.ProtoGRPC)
				if err == nil {
					conn.Read(make([]byte, 1))
					conn.Close()
				}
			}
		},
		"second ClientHellos, sent early": func(s setup) func() {
			certificate := s.member.Server.GetCertificate
			s.member.Server.GetCertificate = func(h *tls.ClientHelloInfo) (*tls.Certificate, error) {
				s.step.run()
				return certificate(h)
			}
			s.member.Server.CurvePreferences = []tls.CurveID{tls.CurveP256}
			s.member.Client.CurvePreferences = []tls.CurveID{tls.X25519, tls.CurveP256}
			serve(s, nil)
			conn, _ := s.other.Dial(s.Context(), "n1:7420")
			defer conn.Close()
			first := &recordingConn{Conn: conn}
			tls.Client(first, s.member.Client).Handshake()
			return func() {
				conn, _ := s.other.Dial(s.Context(), "n1:7420")
				defer conn.Close()
				conn.Write(first.written.Bytes())
				io.Copy(io.Discard, conn)
			}
		},
		"gRPC calls": func(s setup) func() {
			file := filepath.Join(s.TempDir(), "policy.yaml")
			os.WriteFile(file, []byte("rules: [{subjects: ['cert:a'], names: [a], verbs: [read]}]"), 0o600)
			policy, err := auth.LoadPolicy(file)
			if err != nil {
				s.Fatal(err)
			}
			serve(s, server.NewAuthorizer(policy, slog.New(s.step)))
			s.member.Client.GetClientCertificate = nil
			conn, _ := grpc.NewClient("passthrough:///127.0.0.1",
				grpc.WithTransportCredentials(credentials.NewTLS(s.member.Client)),
				grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
					return s.other.Dial(ctx, "n1:7420")
				}))
			s.Cleanup(func() { conn.Close() })
			return func() { coorddv1.NewCoorddClient(conn).Renew(s.Context(), &coorddv1.RenewRequest{}) }
		},
		"HTTP requests": func(s setup) func() {
			l, _ := s.host.Listen(s.Context(), "n1:7421")
			g, err := gateway.New(gateway.Config{
				Listener: s.gate.Listener(l), MonitorOnly: true,
				Ready: func(context.Context) error { s.step.run(); return nil },
			})
			if err != nil {
				s.Fatal(err)
			}
			g.Start()
			s.Cleanup(func() { g.Close(context.Background()) })
			return func() {
				conn, _ := s.other.Dial(s.Context(), "n1:7421")
				defer conn.Close()
				io.WriteString(conn, "GET /readyz HTTP/1.0\r\n\r\n")
				io.Copy(io.Discard, conn)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := memnet.New(1)
				s := setup{
					t, new(costlyStep), newTestCA(t).load("n1"), f.Host("n1"), f.Host("stranger"),
					admission.NewGate(64, (*auth.Policy)(nil).CheckRevoked, slog.New(slog.DiscardHandler)),
				}
				s.member.Client.ServerName = "127.0.0.1"
				attack := start(s)
				var strangers sync.WaitGroup
				for range 4 {
					strangers.Go(attack)
				}
				if strangers.Wait(); s.step.calls.Load() < 4 || s.step.overlapped.Load() {
					t.Errorf("got %d steps, and overlap: %v", s.step.calls.Load(), s.step.overlapped.Load())
				}
			})
		})
	}
}
