package transport_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/gateway"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Each client below sends much less than it makes the member keep, or has no quota.
func TestMemoryIsCountedAgainstItsRule(t *testing.T) {
	runtime.GC() // the live heap is now known, and exceeds the limit below
	type client struct {
		*testing.T
		host *memnet.Host
		tls  *transport.TLS
		cc   *grpc.ClientConn
	}
	watch := func(c client) {
		for range 5 {
			coorddv1.NewCoorddClient(c.cc).Watch(c.Context(), &coorddv1.WatchRequest{Prefix: "job/large"})
		}
	}
	for name, tc := range map[string]struct {
		subject, closed string // the rule that must lose its connections, if any
		act             func(client)
	}{
		"unread watches":         {"tenant", "[job*]", watch},
		"a rule without a quota": {"all", "(max-percent 100)", watch},
		"unread HTTP watches": {"tenant", "[job*]", func(c client) {
			for range 20 {
				conn, _ := c.host.Dial(c.Context(), "n1:7421")
				c.Cleanup(func() { conn.Close() })
				io.WriteString(tls.Client(conn, c.tls.Client), "GET /v1/watch?prefix=job HTTP/1.1\r\nHost: n1\r\n\r\n")
			}
		}},
		"calls without a request": {"tenant", "[job*]", func(c client) {
			for range 50 {
				c.cc.NewStream(c.Context(), &grpc.StreamDesc{ClientStreams: true}, coorddv1.Coordd_Get_FullMethodName)
			}
		}},
		"empty leases in a batch": {"tenant", "[job*]", func(c client) {
			batch := &coorddv1.Renew{Leases: slices.Repeat([]*coorddv1.LeaseRef{{}}, 2000)}
			sendCall(c.T, c.cc, &coorddv1.Call{Call: &coorddv1.Call_Renew{Renew: batch}})
		}},
		"a long certificate": {"tenant", "(unauthenticated)", func(c client) {
			config := c.tls.Client.Clone()
			cert, _ := config.GetClientCertificate(&tls.CertificateRequestInfo{})
			config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
				return &tls.Certificate{Certificate: [][]byte{make([]byte, 200<<10)}, PrivateKey: cert.PrivateKey}, nil
			}
			for range 4 {
				conn, _ := c.host.Dial(c.Context(), "n1:7420")
				tls.Client(conn, config).Handshake()
				io.Copy(io.Discard, conn)
				conn.Close()
			}
		}},
		"finished calls": {"tenant", "", func(c client) {
			for range 100 {
				healthv1.NewHealthClient(c.cc).Check(c.Context(), &healthv1.HealthCheckRequest{})
				time.Sleep(time.Millisecond)
			}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f, ca, log := memnet.New(1), newTestCA(t), new(syncbuf.Buffer)
				serveWithoutMemory(t, f.Host("n1"), ca.load("n1"), slog.New(slog.NewTextHandler(log, nil)))
				c := client{
					T:    t,
					host: f.Host("client"),
					tls:  ca.load(tc.subject, withUsages(x509.ExtKeyUsageClientAuth)),
				}
				c.tls.Client.ServerName = "127.0.0.1"
				var err error
				if c.cc, err = transport.NewClientConn("n1:7420", c.tls, c.host); err != nil {
					t.Fatal(err)
				}
				defer c.cc.Close()
				tc.act(c)
				time.Sleep(time.Second)
				got := log.String()
				if !strings.Contains(got, tc.closed) || tc.closed == "" && got != "" {
					t.Errorf("got the log %q, want closed connections of %q", got, tc.closed)
				}
			})
		})
	}
}

// serveWithoutMemory serves gRPC and HTTP with a memory limit of 1 MiB. A watch starts with 10 KB of
// changes, or 200 KB for the prefix job/large.
func serveWithoutMemory(t *testing.T, h *memnet.Host, member *transport.TLS, log *slog.Logger) {
	file := filepath.Join(t.TempDir(), "policy.yaml")
	os.WriteFile(file, []byte(`rules: [{subjects: ["cert:tenant"], names: ["job*"], verbs: [acquire]},
  {subjects: ["cert:all"], names: ["*"], verbs: [acquire]}]`), 0o600)
	policy, err := auth.LoadPolicy(file)
	if err != nil {
		t.Fatal(err)
	}
	b := &backend{
		watch: func(ctx context.Context, prefix string, _ leases.Position, on func(leases.Batch) error) error {
			change, n := leases.Change{Name: "job/large" + strings.Repeat("x", 490)}, 20
			if prefix == "job/large" {
				n = 400
			}
			on(leases.Batch{Changes: slices.Repeat([]leases.Change{change}, n)})
			<-ctx.Done()
			return ctx.Err()
		},
	}
	gate, authorizer := admission.NewGate(64, policy.CheckRevoked, log), server.NewAuthorizer(policy, log)
	gate.Total = 256
	gate.LimitMemory(1 << 20)
	gate.Certified = authorizer.Certified
	t.Cleanup(serveOn(t, h, b, withTLS(member), func(cfg *server.Config) {
		cfg.Listener, cfg.Authorizer = gate.Listener(cfg.Listener), authorizer
	}))
	l, _ := h.Listen(t.Context(), "n1:7421")
	g, err := gateway.New(gateway.Config{
		Listener: gate.Listener(l), TLS: member.Server, Authorizer: authorizer,
		Cluster: server.NewService(server.ServiceConfig{Backend: b}), Ready: func(context.Context) error { return nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	g.Start()
	t.Cleanup(func() { g.Close(context.Background()) })
}

// sendCall sends call in a new session, and returns the error of the stream's next response.
func sendCall(t *testing.T, cc *grpc.ClientConn, call *coorddv1.Call) error {
	stream, err := coorddv1.NewCoorddClient(cc).Session(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	id := leases.NewID()
	stream.Send(&coorddv1.SessionRequest{Open: &coorddv1.Open{Session: id[:]}})
	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}
	call.Id = 1
	stream.Send(&coorddv1.SessionRequest{Calls: []*coorddv1.Call{call}})
	_, err = stream.Recv()
	return err
}

// A batch that is decoded gets a reply, even if it is invalid.
func TestMessageOfEmptyLeasesIsNotDecoded(t *testing.T) {
	testQuota(t, &backend{}, func(t *testing.T, cfg transport.DialConfig) {
		cc, err := transport.NewClientConn(cfg.Addrs[0], cfg.TLS, cfg.Network)
		if err != nil {
			t.Fatal(err)
		}
		defer cc.Close()
		for n, decoded := range map[int]bool{32767: true, 32768: false} {
			renew := &coorddv1.Renew{Leases: slices.Repeat([]*coorddv1.LeaseRef{{}}, n)}
			reclaim := &coorddv1.Reclaim{Leases: slices.Repeat([]*coorddv1.ReclaimLease{{}}, n)}
			for _, call := range []*coorddv1.Call{
				{Call: &coorddv1.Call_Renew{Renew: renew}}, {Call: &coorddv1.Call_Reclaim{Reclaim: reclaim}},
			} {
				if err := sendCall(t, cc, call); (err == nil) != decoded {
					t.Errorf("%T with %d leases: got %v", call.Call, n, err)
				}
			}
		}
	})
}
