package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/coordd/coordd/arbiter/internal/remote"
	"github.com/coordd/coordd/internal/hostaddr"
)

// DefaultTable is the table's name unless Config.Table is set.
const DefaultTable = "coordd_arbiter"

// Parameters returns the names that Config.Params may have. They are those of pgx, except for passwords,
// and for those that name another server or database or keep unused connections open.
func Parameters() []string {
	return strings.Fields(`application_name channel_binding connect_timeout default_query_exec_mode
		description_cache_capacity max_protocol_version min_protocol_version options passfile pool_max_conn_idle_time
		pool_max_conn_lifetime pool_max_conns require_auth ssl sslcert sslcertmode sslkey sslmode sslnegotiation
		sslrootcert sslsni statement_cache_capacity target_session_attrs user`)
}

// poolerPeriod is how long logins omit tcpSettings after a rejection, which may have had another cause.
const poolerPeriod = time.Hour

var tableName = regexp.MustCompile(`^(\w{1,63}\.)?\w{1,63}$`)

// Config locates the table. Settings that it lacks come from libpq's environment variables, such as
// PGPASSWORD, PGPASSFILE and PGSSLCERT. Files are read again for each new connection.
type Config struct {
	Host, Database string
	Port           string // default: 5432
	User           string
	Table          string        // NAME or SCHEMA.NAME; default: DefaultTable
	PasswordFile   string        // holds only the password
	Timeout        time.Duration // limit per call, including retries; default: 5s
	Log            *slog.Logger  // default: discard

	// Params has further connection parameters; see Parameters. sslmode defaults to PGSSLMODE, or to
	// verify-full unless Host is a loopback address. connect_timeout is capped at 5s. pool_max_conns
	// defaults to an eighth of the server's connection limit, between 2 and 16.
	Params url.Values
}

// Open validates c and returns a store. It opens no connection.
func Open(c Config) (*Store, error) {
	c.Table, c.Port = cmp.Or(c.Table, DefaultTable), cmp.Or(c.Port, "5432")
	switch {
	case c.Host == "" || c.Database == "" || strings.Contains(c.Host, ","):
		return nil, errors.New("one PostgreSQL host and a database are required")
	case !tableName.MatchString(c.Table):
		return nil, errors.New("invalid table: want NAME or SCHEMA.NAME, of letters, digits and underscores")
	case !slices.Contains([]string{"", "any", "primary", "read-write"}, c.Params.Get("target_session_attrs")):
		return nil, errors.New("invalid target_session_attrs: a standby returns stale data; want primary or read-write")
	}

	for name := range c.Params {
		if !slices.Contains(Parameters(), name) {
			return nil, fmt.Errorf("unsupported parameter %.30q; want %s", name, strings.Join(Parameters(), ", "))
		}
	}

	config, err := pgxpool.ParseConfig(c.url())
	if err != nil {
		if e, ok := errors.AsType[*pgconn.ParseConfigError](err); ok {
			e.ConnString = "postgres://..." // the user did not write this URL
		}
		return nil, err
	}

	source := "PGPASSWORD or the PostgreSQL password file"
	if c.PasswordFile != "" {
		source = "password file " + c.PasswordFile
	}

	s := &Store{
		table: pgx.Identifier(strings.Split(c.Table, ".")).Sanitize(), login: remote.NewCredential(source, c.load),
		used: make(chan struct{}, 1),
	}

	config.MaxConnLifetimeJitter = config.MaxConnLifetime / 2
	// A login that hangs keeps its place in the pool, even after the server has recovered.
	timeout := &config.ConnConfig.ConnectTimeout
	*timeout = min(cmp.Or(*timeout, remote.ConnectTimeout), remote.ConnectTimeout)
	config.ShouldPing = func(context.Context, pgxpool.ShouldPingParams) bool { return false } // it costs a round trip
	config.BeforeConnect = s.beforeConnect
	pool, err := pgxpool.NewWithConfig(context.Background(), config)
	if err != nil {
		return nil, err
	}

	s.pool.Store(pool)
	name := fmt.Sprintf("PostgreSQL table %s in %s at %s",
		c.Table, c.Database, net.JoinHostPort(strings.ToLower(c.Host), c.Port))
	s.calls = remote.NewCaller(remote.Options{
		Name: name, Timeout: c.Timeout, Log: c.Log, DropIdle: func() { s.pool.Load().Reset() },
	})

	ctx, stop := context.WithCancel(context.Background())
	s.stopResizer = stop
	if c.Params.Get("pool_max_conns") != "" {
		s.fixedSize = int(config.MaxConns)
	} else {
		s.resizer.Go(func() { s.followLimit(ctx) })
	}
	return s, nil
}

func (c Config) url() string {
	mode := "verify-full"
	if ip, _ := netip.ParseAddr(c.Host); ip.IsLoopback() || c.Host == "localhost" {
		mode = "prefer"
	}

	q := url.Values{
		"sslmode":                 {cmp.Or(os.Getenv("PGSSLMODE"), mode)},
		"pool_max_conns":          {fmt.Sprint(minConns)},
		"pool_max_conn_idle_time": {"1m"},
		"application_name":        {"coordd"},
	}

	for name := range c.Params {
		if value := c.Params.Get(name); value != "" {
			q.Set(name, value)
		}
	}

	query := strings.ReplaceAll(q.Encode(), "+", "%20") // libpq does not read + as a space
	u := url.URL{Scheme: "postgres", Host: net.JoinHostPort(c.Host, c.Port), Path: "/" + c.Database, RawQuery: query}
	if c.User != "" {
		u.User = url.User(c.User)
	}
	return u.String()
}

// load reads the password and certificates. The result expires at once, so that each new connection
// reads them again.
func (c Config) load(context.Context) (*pgconn.Config, time.Time, error) {
	config, err := pgconn.ParseConfig(c.url())
	if err == nil && c.PasswordFile != "" {
		config.Password, err = remote.ReadSecret(c.PasswordFile)
	}
	return config, time.Now(), err
}

// beforeConnect completes the settings of a new connection. The pool opens it in the background, so
// ctx does not end with the call.
func (s *Store) beforeConnect(ctx context.Context, c *pgx.ConnConfig) error {
	login, err := s.login.Get(ctx)
	if err != nil {
		return err
	}

	login = login.Copy()
	login.RuntimeParams = c.RuntimeParams
	login.ConnectTimeout = c.ConnectTimeout
	c.Config = *login // as a whole, because the client certificate is in an unexported field
	c.LookupFunc = hostaddr.Lookup
	if at := s.poolerAt.Load(); at == nil || time.Since(*at) > poolerPeriod {
		maps.Copy(c.RuntimeParams, tcpSettings)
	}

	// After a timeout, pgx dials again to cancel the query. That adds load to a slow server, and can
	// make a commit visible before a synchronous standby has it. statement_timeout ends the query.
	var connected atomic.Bool
	c.AfterConnect = func(context.Context, *pgconn.PgConn) error {
		connected.Store(true)
		return nil
	}

	c.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		if connected.Load() {
			return nil, errors.ErrUnsupported
		}
		return login.DialFunc(ctx, network, address)
	}
	return nil
}
