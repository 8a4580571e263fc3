package member_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
	"github.com/coordd/coordd/internal/testing/leaks"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/member"
)

func TestMain(m *testing.M) { leaks.VerifyTestMain(m) }

func must(t *testing.T, err error) {
	t.Helper()

	if err != nil {
		t.Fatal(err)
	}
}

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)

	return ctx
}

func writeFile(t *testing.T, text string) string {
	file := filepath.Join(t.TempDir(), "coordd.yaml")
	must(t, os.WriteFile(file, []byte(text), 0o600))

	return file
}

// store is an initialized arbiter in an emulated DynamoDB table.
type store struct {
	id, url     string
	connections atomic.Int32
}

func newStore(t *testing.T) *store {
	t.Setenv("AWS_ACCESS_KEY_ID", "local")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "local")

	s := new(store)
	server := httptest.NewUnstartedServer(fakedynamo.New("coordd"))
	server.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		switch state {
		case http.StateNew:
			s.connections.Add(1)
		case http.StateClosed:
			s.connections.Add(-1)
		}
	}
	server.Start()
	t.Cleanup(server.Close)
	s.url = "dynamodb://coordd?region=local&endpoint=" + server.URL

	replica, err := storeurl.Open(t.Context(), s.url, nil)
	must(t, err)
	defer storeurl.Close(replica.Store)

	settings := setup.Settings{Shards: leases.Shards{Count: 2}}
	info, err := setup.Init(testContext(t), []replicated.Replica{replica}, settings, replicated.Options{})
	must(t, err)
	s.id = info.ID

	return s
}

// open returns a ready, ephemeral member.
func (s *store) open(t *testing.T, file string, opts ...member.Option) *member.Member {
	t.Helper()

	opts = append(opts, member.WithStores(s.id, s.url), member.WithEphemeral(),
		member.WithSetting("listen", ports.Address(t)), member.WithLogger(slog.New(slog.DiscardHandler)))

	ctx, cancel := context.WithCancel(t.Context())
	m, err := member.Open(ctx, file, opts...)
	cancel() // the member must outlive it
	must(t, err)
	t.Cleanup(func() { _ = m.Close(context.Background()) })

	must(t, m.Node().WaitReady(testContext(t)))

	return m
}

func TestOptionsOverrideVariablesWhichOverrideTheFile(t *testing.T) {
	t.Setenv("COORDD_CONFIG", writeFile(t, "name: file\nsite: file\nmax-ttl: 7s\narbiter: [dynamodb://file]\n"))
	t.Setenv("COORDD_NAME", "variable")
	t.Setenv("COORDD_SITE", "variable")
	m := newStore(t).open(t, "", member.WithSetting("name", "option"))

	if self := m.Node().Status().Members[0]; self.Name != "option" || self.Site != "variable" {
		t.Errorf("got name %q and site %q, want option and variable", self.Name, self.Site)
	}

	if _, err := m.Client().Acquire(testContext(t), "job"); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("got %v, want the file's max-ttl to reject the default TTL", err)
	}

	nothing := func(context.Context, client.CronRun) error { return nil }
	if err := m.Client().Cron(testContext(t), "job", "@yearly", nothing); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("got %v, want Cron to report that before its first time", err)
	}

	if address := m.Node().HTTPAddress(); address != "" {
		t.Errorf("HTTP listens on %s, which no setting asked for", address)
	}
}

func TestCloseEndsTheClientTheNodeAndTheStores(t *testing.T) {
	ctx := testContext(t)
	s := newStore(t)
	m := s.open(t, "", member.WithSetting("name", "n1"))

	lease, err := m.Client().Acquire(ctx, "job")
	must(t, err)

	must(t, m.Close(ctx)) // it fails unless the release reaches the node
	must(t, m.Close(ctx))

	if lease.Context().Err() == nil {
		t.Error("the lease is still held")
	}

	listener, err := net.Listen("tcp", m.Node().Address())
	must(t, err)
	must(t, listener.Close())

	for tick := time.Tick(10 * time.Millisecond); s.connections.Load() > 0; <-tick {
		if ctx.Err() != nil {
			t.Fatalf("%d connections to the store are still open", s.connections.Load())
		}
	}
}

func TestErrorsNameKeys(t *testing.T) {
	const (
		fixed     = "name: n1\ndata-dir: d\n"
		stores    = "name: n1\narbiter: ['dynamodb://t?region=r']\n"
		ephemeral = stores + "arbiter-id: any\nephemeral: true\n"
	)

	for _, c := range []struct{ file, want string }{
		{"", "name (or COORDD_NAME) is required"},
		{"nme: n1", `line 1: unknown key "nme"; did you mean name?`},
		{fixed, "join (or COORDD_JOIN) is required"},
		{fixed + "listen: 10.0.0.1:7420", "set cert, key and ca, or set insecure"},
		{fixed + "cert: c.pem", "cert, key and ca must be used together"},
		{fixed + "max-ttl: 0s", "invalid max-ttl 0"},
		{fixed + "max-delegated-ttl: 1ms", `invalid max-delegated-ttl "1ms"`},
		{fixed + "topic-age: 1ms", `invalid topic-age "1ms"`},
		{fixed + "gossip: 10.0.0.1:7422", "gossip-keyring, or insecure"},
		{fixed + "enable-drills: true", "only in coordd serve"},
		{"arbiter: ['postgres://u:hunter2@h/d']", "invalid arbiter URL 1 of 1: it has a password"},
		{stores, "arbiter-id (or COORDD_ARBITER_ID) is required"},
		{"ephemeral: true", "arbiter (or COORDD_ARBITER) is required"},
		{ephemeral + "data-dir: /d", `invalid data-dir "/d": want none with ephemeral`},
		{ephemeral + "join: 10.0.0.1:1", `invalid join "10.0.0.1:1": want none with ephemeral`},
		{"ephemeral: true\nbootstrap: true", "want false with ephemeral"},
	} {
		if !strings.Contains(c.file, "listen") {
			c.file += "\nlisten: 127.0.0.1:0"
		}

		_, err := member.Open(t.Context(), writeFile(t, c.file))
		if !errors.Is(err, leases.ErrInvalid) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%q: got %v, want %q", c.file, err, c.want)
			continue
		}

		text := strings.ReplaceAll(err.Error(), "--help", "")
		for _, unwanted := range []string{"--", "Config.", "hunter2"} {
			if strings.Contains(text, unwanted) {
				t.Errorf("%q: the error has %q: %v", c.file, unwanted, err)
			}
		}
	}
}

func TestHandlerIsReadOnlyAndWorksUnderAPrefix(t *testing.T) {
	ctx := testContext(t)
	m := newStore(t).open(t, "", member.WithSetting("name", "n1"))

	_, err := m.Client().Acquire(ctx, "held")
	must(t, err)

	server := httptest.NewTLSServer(http.StripPrefix("/coordd", m.Handler()))
	defer server.Close()

	check := func(method, path string, status int, want string) {
		t.Helper()

		req, err := http.NewRequestWithContext(ctx, method, server.URL+"/coordd"+path, nil)
		must(t, err)

		resp, err := server.Client().Do(req)
		must(t, err)
		defer resp.Body.Close()

		body, err := io.ReadAll(resp.Body)
		must(t, err)

		if resp.StatusCode != status || !strings.Contains(string(body), want) {
			t.Errorf("%s %s: got %s %.200s, want %d with %q", method, path, resp.Status, body, status, want)
		}
	}

	check("GET", "/", 200, "app.js") // after a redirect
	check("GET", "/ui/app.js", 200, "fetch")
	check("GET", "/healthz", 200, "true")
	check("GET", "/readyz", 200, "true")
	check("GET", "/metrics", 200, "coordd_")
	check("GET", "/v1/status?verdict=true", 200, "n1")
	check("GET", "/v1/leases", 200, "held")
	check("GET", "/v1/queue?name=held", 200, "")
	check("GET", "/v1/jobs", 200, "jobs")

	check("POST", "/v1/status", 405, "invalid method")
	check("POST", "/v1/acquire", 404, "invalid path")
	check("POST", "/v1/release", 404, "invalid path")
	check("GET", "/v1/checkpoint", 404, "invalid path")

	must(t, m.Close(ctx))
	check("GET", "/healthz", 503, "not running")
}
