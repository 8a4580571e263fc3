package gateway_test

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/transport/auth"
	"github.com/coordd/coordd/transport/gateway"
	"github.com/coordd/coordd/transport/server"
)

// A rule gets 512 rejections per 250 ms.
func TestRejectionsAreDelayed(t *testing.T) {
	file := filepath.Join(t.TempDir(), "policy.yaml")
	rules := `rules: [{subjects: ["cert:tenant"], names: [job], verbs: [acquire]}]`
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
