package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/jobcluster"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// DefaultAddr is where a member listens, and a client connects, by default.
const DefaultAddr = client.DefaultAddr

// ClientFlags holds the flags of commands that connect to a cluster.
type ClientFlags struct {
	Addrs   flagset.Addresses
	Timeout time.Duration // limits the search for a serving node
	cluster IDFlag
	tls     CredentialFlags
}

const clusterFlag = "cluster-id"

func (c *ClientFlags) Register(fs *pflag.FlagSet) {
	c.Addrs = flagset.Addresses{DefaultAddr}
	fs.Var(&c.Addrs, "addr", "addresses of one or more members")
	fs.Var(&c.cluster, clusterFlag, "use only this cluster (default: the first that responds)")
	fs.DurationVar(&c.Timeout, "timeout", 15*time.Second, "time limit for reaching the cluster")
	c.tls.Register(fs)
}

// Env returns the variables that make a child process connect in the same way, from any directory. It passes on a
// client's file instead of its values, which would override the file of a child that has its own.
func (c *ClientFlags) Env() (env []string) {
	config := configOf(c.tls.fs)
	export := func(flag, value string) {
		inFile := config.clientFile != "" && config.values[flag] != ""
		if !inFile && (value != "" || os.Getenv(EnvName(flag)) != "") { // a flag may have overridden the variable
			env = append(env, EnvName(flag)+"="+value)
		}
	}

	export(ConfigFlag, config.clientFile)
	export("addr", c.Addrs.String())
	export(clusterFlag, c.cluster.String())
	for flag, file := range map[string]string{
		"cert": c.tls.Cert, "key": c.tls.Key, "ca": c.tls.CA, tokenFileFlag: c.tls.token,
	} {
		if file != "" {
			file, _ = filepath.Abs(file) // empty without a working directory
		}
		export(flag, file)
	}
	return env
}

// Site returns the site from the environment or the file, for a command without --site.
func (c *ClientFlags) Site() string {
	return cmp.Or(os.Getenv(EnvName("site")), configOf(c.tls.fs).values["site"])
}

// chosenCluster returns the only cluster to use at addrs, or zero.
func chosenCluster(flag IDFlag, addrs flagset.Addresses) leases.ID {
	return cmp.Or(leases.ID(flag), jobcluster.Lookup(addrs))
}

// Dial returns a connection to the cluster. It connects on first use.
func (c *ClientFlags) Dial() (*transport.Conn, error) { return c.dial(transport.DialConfig{}) }

// DialToAcquire is Dial for a command that holds no lease yet, which a busy cluster may turn away.
// Another goroutine writes the connection's warnings to stderr.
func (c *ClientFlags) DialToAcquire(stderr io.Writer) (*transport.Conn, error) {
	return c.dial(transport.DialConfig{NewClient: true, Log: slog.New(warningHandler{stderr})})
}

// CheckAddrs calls transport.Conn.CheckAddrs if b is such a connection, and adds advice on the flags.
func CheckAddrs(ctx context.Context, b leases.Backend) error {
	if conn, ok := b.(*transport.Conn); ok {
		if err := conn.CheckAddrs(ctx); err != nil {
			return errs.Advise(err, "list only one cluster in --addr, or choose one with --"+clusterFlag)
		}
	}
	return nil
}

// CheckAddrsFirst is CheckAddrs for a command whose first call changes something. It waits for a response, because
// the check finds nothing during an outage.
func (c *ClientFlags) CheckAddrsFirst(ctx context.Context, conn *transport.Conn) error {
	if len(c.Addrs) == 1 || !chosenCluster(c.cluster, c.Addrs).IsZero() {
		return nil
	}
	if _, err := conn.Status(ctx, ""); err != nil {
		return err
	}
	return CheckAddrs(ctx, conn)
}

// warningHandler prints the messages of warnings like a command's own.
type warningHandler struct{ w io.Writer }

func (warningHandler) Enabled(_ context.Context, l slog.Level) bool { return l >= slog.LevelWarn }
func (h warningHandler) WithAttrs([]slog.Attr) slog.Handler         { return h }
func (h warningHandler) WithGroup(string) slog.Handler              { return h }

func (h warningHandler) Handle(_ context.Context, r slog.Record) error {
	_, err := fmt.Fprintln(h.w, "coordd:", r.Message)
	return err
}

func (c *ClientFlags) dial(cfg transport.DialConfig) (*transport.Conn, error) {
	if c.Timeout <= 0 {
		return nil, Usagef("invalid --timeout %v: want more than 0s", c.Timeout)
	}
	tls, err := c.tls.Load()
	if err != nil {
		return nil, err
	}
	cfg.Addrs, cfg.Cluster, cfg.TLS, cfg.FailOnMismatch = c.Addrs, chosenCluster(c.cluster, c.Addrs), tls, true
	return transport.Dial(cfg)
}

// WithClient calls fn with a new client and a context limited by --timeout.
func (c *ClientFlags) WithClient(ctx context.Context, fn func(context.Context, *client.Client) error) error {
	conn, err := c.Dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	cl := client.New(conn)
	defer cl.Close(ctx)
	ctx, cancel := WithFlagTimeout(ctx, c.Timeout, "--timeout")
	defer cancel()
	return fn(ctx, cl)
}

// Status polls the cluster status until done accepts it. After --timeout it returns the last
// response, or an error if there was none.
func (c *ClientFlags) Status(
	ctx context.Context, done func(*coorddv1.StatusResponse) bool,
) (*coorddv1.StatusResponse, error) {
	var last *coorddv1.StatusResponse
	err := c.Call(ctx, func(ctx context.Context, conn *transport.Conn) error {
		resp, err := conn.Status(ctx, "")
		if err != nil {
			return err
		}
		last = resp
		if !done(resp) {
			return leases.ErrUnavailable
		}
		return nil
	})
	if last != nil && (err == nil || Retryable(err)) {
		return last, nil
	}
	return nil, err
}

// Call connects to the cluster and retries call until --timeout.
func (c *ClientFlags) Call(ctx context.Context, call func(context.Context, *transport.Conn) error) error {
	conn, err := c.Dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	return Retry(ctx, c.Timeout, "--timeout", func(ctx context.Context) error { return call(ctx, conn) })
}

// CredentialFlags holds the flags with which a client authenticates: a certificate or a token.
type CredentialFlags struct {
	flagset.TLS
	token string
	fs    *pflag.FlagSet
}

const tokenFileFlag = "auth-token-file"

func (f *CredentialFlags) Register(fs *pflag.FlagSet) {
	f.fs = fs
	f.TLS.Register(fs)
	fs.StringVar(&f.token, tokenFileFlag, "", "`file` with an OIDC token to use instead of --cert and --key")
}

// Load reads the files. It returns nil, for plaintext, if none of the flags is set.
func (f *CredentialFlags) Load() (*transport.TLS, error) {
	fromEnv := func(flag string) bool { return FromEnvOrFile(f.fs.Lookup(flag)) }
	switch { // one kind of credentials on the command line overrides the other in the environment
	case f.token == "" || f.Cert == "" || fromEnv("cert") == fromEnv(tokenFileFlag):
	case fromEnv("cert"):
		f.Cert = ""
		f.Key = ""
	default:
		f.token = ""
	}

	switch {
	case f.token == "" && f.CA != "" && f.Cert == "" && f.Key == "":
		return nil, Usagef("--ca needs credentials: add --cert and --key, or --%s", tokenFileFlag)
	case f.token == "":
		return f.TLS.Load(flagset.Flags)
	case f.Cert != "" || f.Key != "":
		return nil, Usagef("--%s and --cert or --key are mutually exclusive; unset one", tokenFileFlag)
	case f.CA == "":
		return nil, Usagef("--%s requires --ca, so that the token is sent only to members", tokenFileFlag)
	}

	tls, err := transport.LoadTokenTLS(f.token, f.CA)
	if err != nil {
		return nil, Exit(ExitUsage, err)
	}
	return tls, nil
}

// TTLWarning returns a warning if a holder that needs killAfter to shut down may not survive a
// takeover, and "" otherwise.
func TTLWarning(info leases.Info, ttl, killAfter time.Duration) string {
	if !timing.TooShort(ttl, killAfter, info.AuthorityLease) {
		return ""
	}
	advice := "raise it or lower --kill-after"
	if safe := timing.SurvivingTTL(info.AuthorityLease); !timing.TooShort(safe, killAfter, info.AuthorityLease) {
		advice = "use at least " + safe.String()
	}
	return fmt.Sprintf("--ttl %v is short and may not survive a takeover; %s", ttl, advice)
}
