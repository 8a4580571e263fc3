package gateway_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/gateway"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// A rule gets 512 rejections per 250 ms.
func TestRejectionsAreDelayed(t *testing.T) {
	file := filepath.Join(t.TempDir(), "policy.yaml")
	rules := `rules: [{subjects: ["cert:tenant"], names: [job], verbs: [acquire], max-percent: 25}]`
	if err := os.WriteFile(file, []byte(rules), 0o600); err != nil {
		t.Fatal(err)
	}
	tenant := &tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{{Subject: pkix.Name{CommonName: "tenant"}}}}}
	for target, want := range map[string]int{
		"/v1/watch?prefix=other": http.StatusForbidden,
		"/v1/leases?unknown=1":   http.StatusBadRequest,
	} {
		bubble.Test(t, func(t *testing.T) {
			policy, err := auth.LoadPolicy(file)
			l, listenErr := memnet.New(1).Host("n1").Listen(t.Context(), "n1:7421")
			if err != nil || listenErr != nil {
				t.Fatal(err, listenErr)
			}
			s := serveOn(t, l, &cluster{}, func(cfg *gateway.Config) {
				cfg.Authorizer = server.NewAuthorizer(policy, cfg.Log)
			})
			defer s.stop()
			s.Start()
			start := time.Now()
			for range 600 {
				w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, target, nil)
				r.Host, r.TLS = "localhost", tenant
				if s.ServeHTTP(w, r); w.Code != want {
					t.Fatalf("%s: got %d %s, want %d", target, w.Code, w.Body, want)
				}
			}
			if took := time.Since(start); took != 250*time.Millisecond {
				t.Errorf("%s: 600 rejections took %v, want 250ms", target, took)
			}
		})
	}
}

// A handler that writes nothing responds with 200, which a load balancer takes for ready.
func TestHealthCheckFailsIfItGetsNoTurn(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // one slot
		network := memnet.New(1)
		l, err := network.Host("n1").Listen(t.Context(), "n1:7421")
		if err != nil {
			t.Fatal(err)
		}
		l = admission.NewGate(16, nil, slog.New(slog.DiscardHandler)).Listener(l)
		client, _ := network.Host("client").Dial(t.Context(), "n1:7421")
		defer client.Close()
		conn, _ := l.Accept()
		defer conn.Close()
		admission.Authenticated(conn.LocalAddr(), nil)
		s := serveOn(t, l, &cluster{}, func(cfg *gateway.Config) {
			cfg.Ready = func(context.Context) error { return leases.ErrNoQuorum }
		})
		defer s.stop()
		s.Start()
		admission.AwaitRuleTurn(t.Context(), conn.LocalAddr())
		// net/http cancels a request at its read deadline, or when the client shuts down its side.
		ctx, cancel := context.WithTimeout(
			context.WithValue(t.Context(), http.LocalAddrContextKey, conn.LocalAddr()), time.Millisecond)
		defer cancel()
		w, r := httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, http.MethodGet, "/readyz", nil)
		if s.ServeHTTP(w, r); w.Code != http.StatusServiceUnavailable {
			t.Errorf("got %d %q, want 503", w.Code, w.Body)
		}
	})
}

// holderListener counts each connection of a Gate's listener as a client.
type holderListener struct{ net.Listener }

func (l holderListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}

	admission.Authenticated(conn.LocalAddr(), admission.NewQuota(100))

	return conn, admission.CountClient(conn.LocalAddr(), false)
}

func TestDrainLetsARequestFinish(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		network := memnet.New(1)
		l, err := network.Host("n1").Listen(t.Context(), "n1:7421")
		if err != nil {
			t.Fatal(err)
		}

		slowList := func(context.Context, *coorddv1.ListRequest) (*coorddv1.ListResponse, error) {
			time.Sleep(500 * time.Millisecond)
			return &coorddv1.ListResponse{}, nil
		}
		gate := admission.NewGate(16, nil, slog.New(slog.DiscardHandler))
		s := serveOn(t, holderListener{gate.Listener(l)}, &cluster{list: slowList})
		defer s.stop()
		s.Start()

		conn, _ := network.Host("client").Dial(t.Context(), "n1:7421")
		defer conn.Close()
		io.WriteString(conn, "GET /v1/leases HTTP/1.1\r\nHost: localhost\r\n\r\n")
		synctest.Wait()

		go gate.Clients.Current().Drain(t.Context(), time.Minute)

		got, after := readAll(t, conn)
		if !strings.HasPrefix(got, "HTTP/1.1 200 ") || after >= time.Second {
			t.Errorf("got %q and the connection's end after %v, want 200 within 1s", got, after)
		}
	})
}
