package postgres

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"net"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/testing/remotetest"
)

// tenant is a role with a database of the same name, as on a managed server.
type tenant struct {
	t     *testing.T
	name  string
	admin *Store
}

func newTenant(t *testing.T) tenant {
	n := tenant{t, "t" + strings.ToLower(rand.Text()), openAt(t, address(t), Config{})}
	n.exec("CREATE ROLE @ LOGIN; CREATE DATABASE @ OWNER @")
	return n
}

// exec runs statements as a superuser. @ is the tenant's name.
func (n tenant) exec(statements string) {
	for sql := range strings.SplitSeq(strings.ReplaceAll(statements, "@", n.name), ";") {
		_, err := n.admin.pool.Load().Exec(n.t.Context(), sql)
		must(n.t, err)
	}
}

func (n tenant) open(params url.Values) *Store {
	host, port, _ := net.SplitHostPort(address(n.t))
	s, err := Open(Config{Host: host, Port: port, User: n.name, Database: n.name, Params: params})
	must(n.t, err)
	n.t.Cleanup(s.Close)
	must(n.t, s.Create(n.t.Context()))
	return s
}

const endSessions = "; SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '@'"

func TestPoolFollowsTheLimit(t *testing.T) {
	for _, tt := range []struct {
		limit    string
		params   url.Values
		size     int32
		severity check.Severity
	}{
		{"ROLE @ CONNECTION LIMIT -1", nil, maxConns, check.OK},
		{"ROLE @ CONNECTION LIMIT 25", nil, 3, check.OK},
		{"DATABASE @ CONNECTION LIMIT 40", nil, 5, check.OK},
		{"ROLE @ CONNECTION LIMIT 8", nil, minConns, check.Warning},
		{"ROLE @ CONNECTION LIMIT 25", url.Values{"pool_max_conns": {"6"}}, 6, check.Warning},
	} {
		n := newTenant(t)
		n.exec("ALTER " + tt.limit)
		s := n.open(tt.params)
		remotetest.Eventually(t, 10*time.Second, 10*time.Second, func(ctx context.Context) error {
			var wg sync.WaitGroup
			for range 64 { // no call may fail while the pool is replaced
				wg.Go(func() {
					if err := s.CompareAndSwap(ctx, rand.Text(), 0, write("x")); err != nil {
						t.Error(err)
					}
				})
			}
			wg.Wait()
			if got := s.pool.Load().Stat().MaxConns(); got != tt.size {
				return fmt.Errorf("%+v: got a pool of %d", tt, got)
			}
			return nil
		})
		if f := s.Settings(t.Context())[2]; f.Severity != tt.severity || !strings.Contains(f.Detail, "need up to") {
			t.Errorf("%+v: got %v", tt, f)
		}
	}
}

func TestRecoversFromRefusals(t *testing.T) {
	// A session keeps the settings that it got at its login.
	for _, tt := range []struct{ name, begin, end string }{
		{"read-only", "ALTER DATABASE @ SET default_transaction_read_only = on", "ALTER DATABASE @ RESET ALL"},
		{"no privileges", "GRANT pg_monitor TO @; ALTER ROLE @ SET role = pg_monitor", "ALTER ROLE @ RESET role"},
		{"no table", "ALTER ROLE @ SET search_path = other", "ALTER ROLE @ RESET ALL"},
		{"too many connections", "ALTER ROLE @ CONNECTION LIMIT 0", "ALTER ROLE @ CONNECTION LIMIT -1"},
		{"login denied", "ALTER ROLE @ NOLOGIN", "ALTER ROLE @ LOGIN"},
		{"maintenance", "ALTER DATABASE @ ALLOW_CONNECTIONS false", "ALTER DATABASE @ ALLOW_CONNECTIONS true"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			n := newTenant(t)
			s := n.open(url.Values{"pool_max_conns": {"8"}})
			n.exec(tt.begin + endSessions)
			remotetest.Recovers(t, s, func() { n.exec(tt.end) })
		})
	}
}

// A follower may only read until it has to take over.
func TestReadReplacesReadOnlySessions(t *testing.T) {
	n := newTenant(t)
	n.open(nil)
	n.exec("ALTER DATABASE @ SET default_transaction_read_only = on")
	s := n.open(url.Values{"pool_max_conns": {"1"}}) // reads once
	n.exec("ALTER DATABASE @ RESET ALL")
	must(t, s.CompareAndSwap(t.Context(), "k", 0, write("x")))
}

func TestParameters(t *testing.T) {
	open := func(query string) (*Store, error) {
		params, _ := url.ParseQuery(query)
		return Open(Config{Host: "db.example.com", Database: "d", Params: params})
	}
	for seconds, want := range map[string]time.Duration{"2": 2, "30": 5, "0": 5} {
		s, err := open("sslmode=require&channel_binding=require&options=-c%20a%3Db&connect_timeout=" + seconds)
		must(t, err)
		defer s.Close()
		if c := s.pool.Load().Config().ConnConfig; c.ChannelBinding != "require" ||
			c.RuntimeParams["options"] != "-c a=b" || c.ConnectTimeout != want*time.Second {
			t.Errorf("connect_timeout=%s: got %+v", seconds, c)
		}
	}
	for _, query := range []string{
		"password=hunter2", "sslpassword=hunter2", "host=other", "dbname=other", "synchronous_commit=off",
		"target_session_attrs=standby", "pool_max_conns=0", "connect_timeout=x", "sslcert=missing",
	} {
		name, _, _ := strings.Cut(query, "=")
		if _, err := open(query); err == nil || !strings.Contains(err.Error(), name) ||
			strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: got %v, want an error that names the parameter", query, err)
		}
	}
}

func TestClientCertificateIsSent(t *testing.T) {
	dir := t.TempDir()
	_, err := pki.CreateCA(dir, time.Hour)
	must(t, err)
	files, err := pki.Member(dir, "both", time.Hour, "127.0.0.1")
	must(t, err)
	cert, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	must(t, err)
	listener, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{
		Certificates: []tls.Certificate{cert}, ClientAuth: tls.RequireAnyClientCert, NextProtos: []string{"postgresql"},
	})
	must(t, err)
	host, port, _ := net.SplitHostPort(listener.Addr().String())
	s, err := Open(Config{Host: host, Port: port, Database: "d", Params: url.Values{
		"sslmode": {"verify-full"}, "sslnegotiation": {"direct"},
		"sslrootcert": {files.CA}, "sslcert": {files.Cert}, "sslkey": {files.Key},
	}})
	must(t, err)
	t.Cleanup(s.Close)
	go func() {
		defer listener.Close()
		_, _ = s.Load(t.Context(), "k")
	}()
	conn, err := listener.Accept()
	must(t, err)
	defer conn.Close()
	must(t, conn.(*tls.Conn).Handshake())
}
