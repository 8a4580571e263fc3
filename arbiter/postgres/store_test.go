package postgres

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/arbitertest"
	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/internal/testing/emulator/sqllocal"
	"github.com/coordd/coordd/internal/testing/remotetest"
)

func address(t *testing.T) string {
	u, _ := url.Parse(sqllocal.Postgres(t))
	return u.Host
}

func openAt(t *testing.T, address string, c Config) *Store {
	t.Helper()
	c.Host, c.Port, _ = net.SplitHostPort(address)
	c.User, c.Database, c.Timeout = "test", "postgres", 20*time.Second
	c.Params = url.Values{"sslmode": {"disable"}, "pool_max_conns": {fmt.Sprint(maxConns)}}
	s, err := Open(c)
	must(t, err)
	t.Cleanup(s.Close)
	return s
}

// createLocal creates a unique table, whose name needs quotes.
func createLocal(t *testing.T) *Store {
	s := openAt(t, address(t), Config{Table: "public.T" + rand.Text()})
	if _, err := s.Load(t.Context(), "k"); !errors.Is(err, arbiter.ErrNoStore) {
		t.Errorf("got %v without a table, want %v", err, arbiter.ErrNoStore)
	}
	must(t, s.Create(t.Context()))
	return s
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func exec(t *testing.T, s *Store, sql string) {
	t.Helper()
	_, err := s.pool.Load().Exec(t.Context(), fmt.Sprintf(sql, s.table))
	must(t, err)
}

func write(data string) arbiter.Write {
	return arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte(data)}
}

func TestConformance(t *testing.T) {
	s := createLocal(t)
	arbitertest.Run(t, func(*testing.T) arbiter.Store { return s })
}

func TestNetworkFaults(t *testing.T) {
	remotetest.Run(t, address(t), func(t *testing.T, via, name string) remotetest.Store {
		return openAt(t, via, Config{Table: name})
	})
}

func TestChangedRowIsDamaged(t *testing.T) {
	s := createLocal(t)
	must(t, s.CompareAndSwap(t.Context(), "k", 0, write("payroll")))
	exec(t, s, "UPDATE %s SET data = 'qayroll'")
	_, err := s.Load(t.Context(), "k")
	if damaged, ok := errors.AsType[*arbiter.DamagedError](err); !ok || damaged.Version != 1 {
		t.Errorf("got %v, want damage at version 1", err)
	}
	must(t, s.CompareAndSwap(t.Context(), "k", 1, write("repaired")))
}

func TestKeysSpanPages(t *testing.T) {
	s := createLocal(t)
	exec(t, s, "INSERT INTO %s SELECT n::text::bytea, 1, '', '', '' FROM generate_series(1, 2500) n")
	if keys, err := s.Keys(t.Context()); len(keys) != 2500 {
		t.Errorf("got %d keys, %v", len(keys), err)
	}
}

func TestCommitIsSynchronousWhateverTheDefault(t *testing.T) {
	t.Setenv("PGOPTIONS", "-c synchronous_commit=off")
	s := createLocal(t)
	exec(t, s, "ALTER TABLE %s ADD CHECK (current_setting('synchronous_commit') = 'on')")
	must(t, s.CompareAndSwap(t.Context(), "k", 0, write("x")))
}

func TestSettingsThatLoseWrites(t *testing.T) {
	s := createLocal(t) // the test server has fsync off
	exec(t, s, "ALTER TABLE %s SET UNLOGGED")
	if f := s.Settings(t.Context()); len(f) != 3 || f[0].Severity != check.Failed || f[1].Severity != check.Warning {
		t.Errorf("got %v", f)
	}
}

func TestCheckCountsOtherProgramsConnections(t *testing.T) {
	s := createLocal(t)
	before := s.Settings(t.Context())[2]
	newTenant(t).open(url.Values{"application_name": {"other"}})
	if after := s.Settings(t.Context())[2]; after == before || after.Severity != check.OK {
		t.Errorf("got %v and then %v, want fewer connections without a warning", before, after)
	}
}

func TestServerDetectsASilentConnectionBeforeItsFirstQuery(t *testing.T) {
	var idle string
	must(t, openAt(t, address(t), Config{}).pool.Load().QueryRow(t.Context(), "SHOW tcp_keepalives_idle").Scan(&idle))
	if idle != "2" {
		t.Errorf("tcp_keepalives_idle is %s, want 2", idle)
	}
}

func TestLoginAtAPooler(t *testing.T) {
	t.Setenv("PGPASSWORD", "new")
	address, connections := fakeServer(t, 0)
	s := openAt(t, address, Config{})
	remotetest.Eventually(t, 30*time.Second, time.Second/2, func(ctx context.Context) error {
		if err := s.CompareAndSwap(ctx, "k", 0, write("x")); !errors.Is(err, arbiter.ErrUnknown) {
			return fmt.Errorf("got %v, want the write to be sent", err)
		}
		return nil
	})
	if connections.Load() < 2 {
		t.Error("the first login was not rejected")
	}
}

func TestReadOnlyDatabaseIsNamed(t *testing.T) {
	s := createLocal(t)
	exec(t, s, "CREATE TABLE read_only (LIKE %s INCLUDING ALL)")
	defer exec(t, s, "DROP TABLE read_only, %s")
	t.Setenv("PGOPTIONS", "-c default_transaction_read_only=on")
	err := openAt(t, address(t), Config{Table: "read_only"}).CompareAndSwap(t.Context(), "k", 0, arbiter.Write{})
	if !errors.Is(err, errReadOnly) || !errors.Is(err, arbiter.ErrUnreachable) {
		t.Errorf("got %v, want a rejection with %q", err, errReadOnly)
	}
}

func TestStandbyIsRefused(t *testing.T) {
	s := createLocal(t)
	exec(t, s, "CREATE SCHEMA IF NOT EXISTS standby; CREATE TABLE standby.copy (LIKE %s);"+
		"CREATE FUNCTION standby.pg_is_in_recovery() RETURNS bool LANGUAGE sql AS 'SELECT true'")
	defer exec(t, s, "DROP SCHEMA standby CASCADE; DROP TABLE %s")
	t.Setenv("PGOPTIONS", "-c search_path=standby,pg_catalog")
	if _, err := openAt(t, address(t), Config{Table: "copy"}).Load(t.Context(), "k"); !errors.Is(err, errStandby) {
		t.Errorf("got %v, want %v", err, errStandby)
	}
}

func TestTLSIsVerifiedBeyondLoopback(t *testing.T) {
	t.Setenv("PGSSLMODE", "")
	for host, want := range map[string]bool{
		"db.example.com": true, "10.0.0.1": true, "127.0.0.1": false, "::1": false,
	} {
		c, _, err := Config{Host: host, Port: "5432", Database: "d"}.load(t.Context())
		must(t, err)
		if got := c.TLSConfig != nil && !c.TLSConfig.InsecureSkipVerify && len(c.Fallbacks) == 0; got != want {
			t.Errorf("%s: verified is %v, want %v", host, got, want)
		}
	}
}

// fakeServer accepts the password "new" after a delay, and then never responds. Like PgBouncer, it rejects
// TCP settings.
func fakeServer(t *testing.T, delay time.Duration) (address string, connections *atomic.Int32) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	t.Cleanup(func() { listener.Close() })
	connections = new(atomic.Int32)
	serve := func(conn net.Conn) {
		defer conn.Close()
		b := pgproto3.NewBackend(conn, conn)
		first, _ := b.ReceiveStartupMessage()
		if m, ok := first.(*pgproto3.StartupMessage); ok && m.Parameters["tcp_user_timeout"] != "" {
			b.Send(&pgproto3.ErrorResponse{Severity: "FATAL", Code: "08P01", Message: "unsupported startup parameter"})
			_ = b.Flush()
			return
		}
		<-time.After(delay) // latency
		b.Send(&pgproto3.AuthenticationCleartextPassword{})
		_, _ = b.Flush(), b.SetAuthType(pgproto3.AuthTypeCleartextPassword)
		m, _ := b.Receive()
		if p, ok := m.(*pgproto3.PasswordMessage); ok && p.Password == "new" {
			b.Send(&pgproto3.AuthenticationOk{})
			b.Send(&pgproto3.BackendKeyData{ProcessID: 1, SecretKey: []byte("1234")})
			b.Send(&pgproto3.ReadyForQuery{TxStatus: 'I'})
		} else {
			b.Send(&pgproto3.ErrorResponse{Severity: "FATAL", Code: "28P01", Message: "wrong password"})
		}
		for err := b.Flush(); err == nil; {
			_, err = b.Receive()
		}
	}
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			connections.Add(1)
			go serve(conn)
		}
	}()
	return listener.Addr().String(), connections
}

// The login takes longer than a call may. A write is sent once its outcome is unknown.
func TestReplacedPasswordIsReadInTheBackground(t *testing.T) {
	const timeout = 50 * time.Millisecond
	file := filepath.Join(t.TempDir(), "password")
	t.Setenv("PGPASSWORD", "")
	t.Setenv("PGPASSFILE", file)
	for prefix, c := range map[string]Config{"": {PasswordFile: file}, "*:*:*:*:": {}} {
		address, _ := fakeServer(t, 2*timeout)
		must(t, os.WriteFile(file, []byte(prefix+"hunter2\n"), 0o600))
		s := openAt(t, address, c)
		if _, err := s.Load(t.Context(), "k"); err == nil || !strings.Contains(err.Error(), "password file") ||
			strings.Contains(err.Error(), "hunter2") {
			t.Errorf("got %v, want an error that names the file", err)
		}
		must(t, os.WriteFile(file, []byte(prefix+"new\n"), 0o600))
		remotetest.Eventually(t, 30*time.Second, timeout, func(ctx context.Context) error {
			if err := s.CompareAndSwap(ctx, "k", 0, write("x")); !errors.Is(err, arbiter.ErrUnknown) {
				return fmt.Errorf("got %v, want the write to be sent", err)
			}
			return nil
		})
	}
}

func TestTimeoutSendsNoCancelRequest(t *testing.T) {
	t.Setenv("PGPASSWORD", "new")
	address, connections := fakeServer(t, 0)
	s := openAt(t, address, Config{})
	s.poolerAt.Store(new(time.Now()))
	conn, err := s.pool.Load().Acquire(t.Context())
	must(t, err)
	closed := conn.Conn().PgConn().CleanupDone()
	conn.Release()
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	_, _ = s.Load(ctx, "k")
	if <-closed; connections.Load() != 1 {
		t.Errorf("got %d connections, want 1", connections.Load())
	}
}
