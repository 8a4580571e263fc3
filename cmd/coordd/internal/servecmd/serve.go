// Package servecmd implements the commands that run or repair a node: serve, dev and recover.
package servecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/internal/logqueue"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport/auth"
)

// stopTimeout limits graceful shutdown, so that the process exits within 10s of SIGTERM, plus the
// node's CloseDelay.
const stopTimeout = 8 * time.Second

// NewServe returns the serve command.
func NewServe() *cobra.Command {
	var o serveOptions
	cmd := &cobra.Command{
		Use:   "serve",
		Short: "Run a cluster member",
		Long: `Runs one member. To create a cluster, start every member with --bootstrap and the
same --join list. With --arbiter, the members find each other through the arbiter
instead, and keep serving after a loss of quorum. See coordd arbiter --help.

Flags override environment variables, which override the --config file.`,
		Example: `  coordd serve --config /etc/coordd/coordd.yaml
  coordd serve --name n1 --data-dir /var/lib/coordd --listen 10.0.0.1:7420 \
    --bootstrap --join 10.0.0.1:7420,10.0.0.2:7420,10.0.0.3:7420 \
    --cert node.pem --key node.key --ca ca.pem
  coordd serve --config /etc/coordd/coordd.yaml --site aws --arbiter-id "$ID" \
    --arbiter 'dynamodb://coordd?region=eu-central-1&site=aws' \
    --arbiter 'azblob://myaccount/coordd?site=azure' \
    --arbiter 'postgres://coordd@db.example.com/coordd?site=gcp'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			hangups := make(chan os.Signal, 1)
			signal.Notify(hangups, syscall.SIGHUP) // even under nohup, and without a policy: log rotation sends it
			config, err := o.config(cmd.Context(), cmd.Flags(), cli.QueueStderr(cmd))
			defer cli.CloseReplicas(o.stores)
			defer cli.CloseStore(config.Arbiter)
			if err != nil {
				return err
			} else if o.check {
				_, err := fmt.Fprintln(cmd.OutOrStdout(), "The configuration is valid.")
				return err
			}
			if config.Policy != nil {
				go reloadPolicy(cmd.Context(), hangups, config)
			}
			err = serve(cmd.Context(), config, o.drills)
			if o.rejoin && errors.Is(err, node.ErrRemoved) {
				return cli.Exit(cli.ExitInternal, retireData(config.DataDir))
			}
			return err
		},
	}
	o.register(cmd.Flags())
	return cmd
}

// retireData makes the next start that of a new member, and returns the reason to exit. One rename
// does that, so a crash cannot leave a part of the old member's files in use.
func retireData(dir string) error {
	if dir == "" {
		return fmt.Errorf("%w: the next start joins as a new member", node.ErrRemoved)
	}
	retired := filepath.Clean(dir) + ".removed"
	err := os.RemoveAll(retired)
	if err == nil {
		err = os.Rename(dir, retired)
	}
	if err != nil {
		return fmt.Errorf("%w, and --rejoin failed: %w; empty the data directory", node.ErrRemoved, err)
	}
	return fmt.Errorf("%w: moved the data to %s, so the next start joins as a new member", node.ErrRemoved, retired)
}

// policyPoll is how often a member reads its policy file. A change takes two reads.
const policyPoll = 2 * time.Second

// reloadPolicy reloads the policy file when it changes, and at each signal.
func reloadPolicy(ctx context.Context, signals <-chan os.Signal, config node.Config) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-signals:
		case <-time.After(policyPoll):
			if !config.Policy.Changed() {
				continue
			}
		}
		if err := config.Policy.Reload(config.TLS.Status().Leaf); err != nil {
			config.Log.Error("cannot reload the policy; the previous one stays in effect",
				"node", config.Name, "err", err)
		} else {
			config.Log.Info("reloaded the policy", "node", config.Name)
		}
	}
}

// serveOptions holds the flags of coordd serve.
type serveOptions struct {
	node           node.Config // fields that map directly to flags
	file, policy   string
	check          bool
	drills, rejoin bool
	http           httpFlag
	arbiter        cli.ArbiterFlags
	stores         []replicated.Replica // opened by config
	tls            cli.TLSFlags
	log            logFlags
}

func (o *serveOptions) register(fs *pflag.FlagSet) {
	c := &o.node
	c.Listen = cli.DefaultAddr
	fs.StringVar(&o.file, configFlag, "", "YAML `file` with flag names as keys")
	fs.BoolVar(&o.check, "check", false, "validate the configuration, certificates and policy, then exit")
	fs.StringVar(&c.Name, "name", "", "unique member `name` (required)")
	fs.StringVar(&c.Site, "site", "", "failure domain, such as aws or azure-west")
	fs.StringVar(&c.DataDir,
		"data-dir", "", "`directory` for the log, checkpoints and topics (required without an arbiter)")
	fs.BoolVar(&c.InMemory, "memory", false, "keep the log in memory (default with an arbiter and no --data-dir)")
	fs.BoolVar(&c.Ephemeral, "ephemeral", false,
		"members come and go, like replicas of a Deployment; needs an arbiter; set it on all members")
	o.log.register(fs)
	cli.EndFlagSection(fs, "Member")

	fs.Var((*cli.Address)(&c.Listen), "listen", "listen address for clients and members")
	fs.Var((*cli.Address)(&c.Advertise), "advertise", "address announced to others (default: --listen)")
	fs.Var(&o.http,
		"http", "address of the JSON API and status page (default: the next port; without TLS, on loopback)")
	fs.Var((*cli.Address)(&c.MetricsListen),
		"metrics", "address that serves only metrics and health checks, in plaintext")
	fs.StringVar(&c.AdminSocket,
		"admin-socket", "", "admin socket `file` (default: "+node.AdminSocketName+" in --data-dir)")
	fs.BoolVar(&c.Reflection, "reflection", false, "enable gRPC server reflection")
	cli.EndFlagSection(fs, "Network")

	fs.Var((*cli.Addresses)(&c.Join), "join", "member addresses; may include this member")
	fs.BoolVar(&c.Bootstrap, "bootstrap", false, "create the cluster if it does not exist")
	fs.BoolVar(&o.rejoin, "rejoin", false,
		"if this member was removed, set its data aside, so that the next start joins as a new one")
	fs.Uint32Var(&c.FirstEpoch, "first-epoch", 1, "initial epoch; set it above that of a cluster you replace")
	fs.DurationVar(&c.ElectionTimeout, "election-timeout", node.DefaultElectionTimeout,
		"Raft election timeout; use the same on all members")
	cli.EndFlagSection(fs, "Cluster")

	o.tls.Register(fs)
	fs.StringVar(&o.policy, "policy", "", "YAML `file` with OIDC issuers and access rules; reloaded when it changes")
	fs.BoolVar(&c.Insecure, "insecure", false,
		"allow plaintext on non-loopback addresses; anyone who can connect can take any lease")
	fs.BoolVar(&o.drills, "enable-drills", false, "let coordd drill partition and restart this member (staging only)")
	cli.EndFlagSection(fs, "Security")

	o.arbiter.Register(fs)
	fs.DurationVar(&c.RebootstrapAfter, "rebootstrap-after", node.DefaultRebootstrapAfter,
		"time without a leader in fallback mode before a new Raft group forms")
	fs.DurationVar(&c.RunRetention, "run-retention", runs.DefaultRetention,
		"least time to keep the records of run --once")
	cli.EndFlagSection(fs, "Arbiter and failover")

	fs.IntVar(&c.MaxDomains, "max-domains", node.DefaultMaxDomains,
		"maximum domains, such as @jobs, that this member takes; a memory limit lowers the default")
	fs.DurationVar(&c.MaxDelegatedTTL, "max-delegated-ttl", leases.DefaultTTL,
		"longest TTL in a domain, up to --max-ttl; a crash blocks the domain for 7s longer")
	fs.Var((*domainSites)(&c.DomainSites),
		"domain-site", "pin a domain to a site; repeatable; use the same on all members")
	cli.EndFlagSection(fs, "Delegation")

	fs.Var((*cli.Address)(&c.Gossip), "gossip", "IP address and port for gossip over UDP and TCP (default: off)")
	fs.Var((*cli.Address)(&c.GossipAdvertise),
		"gossip-advertise", "gossip address announced to other members (default: --gossip)")
	fs.StringVar(&c.GossipKeyring,
		"gossip-keyring", "", "`file` with the gossip keys; required on non-loopback addresses")
	fs.BoolVar(&c.GossipWAN, "gossip-wan", false, "use timeouts suited to several sites; set it on all members")
	cli.EndFlagSection(fs, "Gossip")

	fs.DurationVar(&c.MaxTTL, "max-ttl", leases.MaxTTL, "longest TTL to grant; use the same value on all members")
	fs.IntVar(&c.MaxInflightAcquires, "max-inflight-acquires", node.DefaultMaxInflightAcquires,
		"maximum acquires in progress")
	fs.IntVar(&c.MaxWaiters, "max-waiters", node.DefaultMaxWaiters, "maximum queued acquires")
	fs.IntVar(&c.MaxWaitersPerName, "max-waiters-per-name", node.DefaultMaxWaitersPerName,
		"maximum queued acquires per lease")
	fs.IntVar(&c.MaxClients, "max-clients", 0,
		fmt.Sprintf("maximum TLS clients in the cluster (default %d per CPU)", node.ClientsPerCPU))
	registerLimits(fs, c)
	cli.EndFlagSection(fs, "Limits")
}

// nodeConfig returns the settings that depend only on flags.
func (o *serveOptions) nodeConfig(fs *pflag.FlagSet) node.Config {
	c := o.node
	setJournalLimits(&c)
	if !fs.Changed("max-delegated-ttl") {
		c.MaxDelegatedTTL = 0 // the node's default follows a lower --max-ttl
	}
	return c
}

// config builds and validates the node's configuration. The caller must close its Arbiter and o.stores.
func (o *serveOptions) config(
	ctx context.Context, fs *pflag.FlagSet, stderr *logqueue.Writer,
) (c node.Config, err error) {
	if o.file != "" {
		if err := applyConfig(fs, o.file); err != nil {
			return c, err
		}
	}
	c = o.nodeConfig(fs)
	if err := rejectZeros(fs); err != nil {
		return c, err
	}
	if c.TLS, err = o.tls.Load(); err != nil {
		return c, err
	}
	if o.policy != "" {
		if c.Policy, err = auth.LoadPolicy(o.policy); err != nil {
			return c, cli.Exit(cli.ExitUsage, err)
		}
	}
	c.HTTP = o.http.address(c.Listen, c.TLS != nil)
	enableMetrics(&c)
	c.Log = stderr.Logger(o.log.handler)
	fitLimits(fs, &c, limitMemory(c.Log))
	c.CPUs = availableCPUs(c.Log)
	if err := o.openArbiter(ctx, &c); err != nil {
		return c, err
	}
	if err := validate(&c); err != nil {
		return c, err
	}
	if host, _, _ := cli.SplitAddress(c.Listen); o.drills && c.TLS == nil && !isLoopback(host) {
		return c, cli.Usagef("--enable-drills requires TLS on non-loopback address %s, even with --insecure; "+
			"set --cert, --key and --ca", c.Listen)
	}
	return c, nil
}

// openArbiter checks the arbiter-related flags and sets c.Arbiter.
func (o *serveOptions) openArbiter(ctx context.Context, c *node.Config) (err error) {
	arbiter := len(o.arbiter.URLs) > 0
	switch {
	case o.arbiter.ID != "" && !arbiter:
		return cli.Usagef("--arbiter-id is set without --arbiter; pass the URL of each store")
	case c.InMemory && !arbiter:
		return cli.Usagef("--memory requires --arbiter; without an arbiter, use --data-dir")
	case c.InMemory && c.DataDir != "":
		return cli.Usagef("--memory and --data-dir are mutually exclusive")
	case arbiter && c.Bootstrap:
		return cli.Usagef("--bootstrap and --arbiter are mutually exclusive; " +
			"remove --bootstrap, since the members bootstrap through the arbiter")
	case arbiter && c.FirstEpoch != 1:
		return cli.Usagef("--first-epoch and --arbiter are mutually exclusive; " +
			"bootstrap without an arbiter, then run coordd arbiter adopt")
	case !arbiter:
		return nil
	}
	c.InMemory = c.DataDir == ""
	missingID := o.arbiter.RequireID()
	if o.stores, err = o.arbiter.Replicas(ctx, c.Log); err != nil {
		return err
	} else if o.drills {
		c.Arbiter = subject.NewArbiter(o.arbiter.ID, o.stores, c.Log)
	} else {
		c.Arbiter = replicated.New(o.arbiter.ID, o.stores, c.Log)
	}
	return missingID
}

// service is a *node.Node, or a wrapper that lets drills control it.
type service interface {
	Start(context.Context) error
	Done() <-chan struct{}
	Err() error
	CloseDelay() time.Duration
	Close(context.Context) error
}

func newService(config node.Config, drills bool) (service, error) {
	if !drills {
		return node.New(config)
	}
	config.Log.Warn("DRILLS: coordd drill can partition or restart this member and trigger a failover; "+
		"never use --enable-drills in production",
		"listen", config.Listen)
	return subject.NewService(config)
}

func warnInsecure(config node.Config) {
	if config.TLS == nil && config.Insecure {
		config.Log.Warn("INSECURE: TLS is off, so anyone who can connect can take any lease; "+
			"set --cert, --key and --ca",
			"listen", config.Listen)
	}
	if host, _, err := cli.SplitAddress(config.HTTP); err == nil && config.TLS == nil && !isLoopback(host) {
		config.Log.Warn(
			"INSECURE: HTTP is exposed without authentication, so anyone who can connect can take any lease",
			"http", config.HTTP,
		)
	}
	if host, _, err := cli.SplitAddress(config.Gossip); err == nil && !isLoopback(host) && config.GossipKeyring == "" {
		config.Log.Warn("INSECURE: gossip is unencrypted, so anyone who can connect can impersonate a member; "+
			"set --gossip-keyring", "gossip", config.Gossip)
	}
}

// serve runs a node until a signal arrives or the node fails.
func serve(ctx context.Context, config node.Config, drills bool) error {
	warnInsecure(config)
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer stop()
	n, err := newService(config, drills)
	if err != nil {
		return err
	}
	config.Log.Info("coordd "+version.String(), "node", config.Name, "listen", config.Listen,
		"http", cmp.Or(config.HTTP, httpOff), "data", cmp.Or(config.DataDir, "in memory"),
		"checkpoint_total_bytes", config.Checkpoints.Total, "topic_total_bytes", config.MaxTopicBytes)
	if err := n.Start(ctx); err != nil {
		if ctx.Err() != nil {
			return nil // interrupted by a signal
		}
		return startError(err, "--listen, --http or --metrics")
	}
	select {
	case <-n.Done():
	case <-ctx.Done():
	}
	stop() // let a second signal kill the process
	if err = n.Err(); err == nil {
		config.Log.Info("stopping; signal again to exit immediately", "reason", context.Cause(ctx))
	}
	timeout := stopTimeout + n.CloseDelay()
	closing, cancel := context.WithTimeoutCause(context.WithoutCancel(ctx), timeout,
		fmt.Errorf("timed out after %v", timeout))
	defer cancel()
	if closed := n.Close(closing); err == nil && closed != nil {
		err = fmt.Errorf("graceful shutdown failed: %w", closed)
	}
	if err != nil {
		return cli.Exit(cli.ExitInternal, err)
	}
	config.Log.Info("stopped", "node", config.Name)
	return nil
}

// validate checks the configuration and reports its problems in terms of flags.
func validate(config *node.Config) error {
	var problems []string
	for _, problem := range cli.SplitErrors(config.Validate()) {
		problems = append(problems, describeProblem(problem))
	}
	if len(problems) > 0 {
		return cli.Usagef("%s", strings.Join(problems, "; "))
	}
	return nil
}

// rejectZeros rejects a number or duration that was set to zero, because node.Config would silently
// replace it with the default.
func rejectZeros(fs *pflag.FlagSet) (err error) {
	fs.VisitAll(func(f *pflag.Flag) {
		if value := f.Value.String(); f.Value.Type() != "string" && value != f.DefValue &&
			(value == "0" || value == "0s") {
			err = cli.Usagef("invalid --%s 0: want more than 0 (the default is %s)", f.Name, f.DefValue)
		}
	})
	return err
}

// describeProblem returns the text of a configuration error. For a missing flag, it adds the variable.
func describeProblem(problem error) string {
	if e, ok := errors.AsType[*leases.InvalidError](problem); ok && e.Value == "" {
		return fmt.Sprintf("%s (or %s) is required: want %s",
			e.Field, cli.EnvName(strings.TrimPrefix(e.Field, "--")), e.Want)
	}
	return problem.Error()
}

type logFlags struct{ format, level cli.Choice }

func (l *logFlags) register(fs *pflag.FlagSet) {
	l.format = cli.NewChoice("text", "json")
	l.level = cli.NewChoice("debug", "info", "warn", "error")
	l.level.Value = "info"
	fs.Var(&l.format, "log-format", "format of the log on stderr")
	fs.Var(&l.level, "log-level", "minimum log level")
}

func (l *logFlags) handler(w io.Writer) slog.Handler {
	var level slog.Level
	// The flag accepts only valid levels.
	_ = level.UnmarshalText([]byte(l.level.Value))
	options := &slog.HandlerOptions{Level: level}
	if l.format.Value == "json" {
		return slog.NewJSONHandler(w, options)
	}
	return slog.NewTextHandler(w, options)
}
