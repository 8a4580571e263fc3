// Package servecmd implements the commands that run or repair a node: serve, dev and recover.
package servecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/cmd/coordd/internal/systemd"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/memberconfig"
	"github.com/coordd/coordd/internal/logqueue"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/node"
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
			defer o.member.Close()
			if err != nil {
				return err
			} else if o.check {
				_, err := fmt.Fprintln(cmd.OutOrStdout(), "The configuration is valid.")
				return err
			}
			if config.Policy != nil {
				go memberconfig.ReloadPolicy(cmd.Context(), hangups, config)
			}
			err = serve(cmd.Context(), config, o.member.Drills)
			if o.member.Rejoin && errors.Is(err, node.ErrRemoved) {
				return cli.Exit(cli.ExitInternal, retireData(config.DataDir))
			}
			return err
		},
	}

	o.register(cmd.Flags())
	cli.SetCommonFlags(cmd,
		cli.ConfigFlag, "check", "name", "site", "data-dir", "listen", "arbiter", "arbiter-id", "cert", "key", "ca")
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

// serveOptions holds the flags of coordd serve.
type serveOptions struct {
	member *memberconfig.Settings
	file   string
	check  bool
}

func (o *serveOptions) register(fs *pflag.FlagSet) {
	fs.StringVar(&o.file, cli.ConfigFlag, "", "YAML `file` with flag names as keys")
	fs.BoolVar(&o.check, "check", false, "validate the configuration, certificates and policy, then exit")
	o.member = memberconfig.Register(fs, flagset.Flags)
}

// config builds and validates the configuration of a node that has the process to itself. The caller must close
// o.member.
func (o *serveOptions) config(
	ctx context.Context, fs *pflag.FlagSet, stderr *logqueue.Writer,
) (c node.Config, err error) {
	if o.file != "" {
		if err := memberconfig.ApplyFile(fs, o.file); err != nil {
			return c, err
		}
	}

	log := stderr.Logger(o.member.LogHandler)
	limitMemory(log)

	if o.member.Drills {
		o.member.NewArbiter = func(id string, stores []replicated.Replica, log *slog.Logger) arbiter.Store {
			return subject.NewArbiter(id, stores, log)
		}
	}

	if c, err = o.member.Load(ctx, log); err != nil {
		return c, err
	}

	if !fs.Changed("http") {
		c.HTTP = defaultHTTPAddr(c.Listen, c.TLS != nil)
	}

	enableMetrics(&c)
	c.CPUs = availableCPUs(log)

	if err := memberconfig.Validate(&c, flagset.Flags); err != nil {
		return c, err
	}

	if host, _, _ := flagset.SplitAddress(c.Listen); o.member.Drills && c.TLS == nil && !memberconfig.IsLoopback(host) {
		return c, cli.Usagef("--enable-drills requires TLS on non-loopback address %s, even with --insecure; "+
			"set --cert, --key and --ca", c.Listen)
	}

	return c, nil
}

// service is a *node.Node, or a wrapper that lets drills control it.
type service interface {
	Start(context.Context) error
	CheckReady(context.Context) error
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

// serve runs a node until a signal arrives or the node fails.
func serve(ctx context.Context, config node.Config, drills bool) error {
	memberconfig.WarnInsecure(config, flagset.Flags)
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer stop()
	n, err := newService(config, drills)
	if err != nil {
		return err
	}

	config.Log.Info("coordd "+version.String(), "node", config.Name, "listen", config.Listen,
		"http", cmp.Or(config.HTTP, "off"), "data", cmp.Or(config.DataDir, "in memory"),
		"checkpoint_total_bytes", config.Checkpoints.Total, "topic_total_bytes", config.MaxTopicBytes)
	if err := n.Start(ctx); err != nil {
		if ctx.Err() != nil {
			return nil // interrupted by a signal
		}
		return startError(err, "--listen, --http or --metrics")
	}

	unit := systemd.FromEnv()
	var notifying sync.WaitGroup
	notifying.Go(func() {
		if err := unit.StartedWhenReady(ctx, n.CheckReady); err != nil {
			config.Log.Error("cannot report the start to systemd", "err", err)
		}
	})

	select {
	case <-n.Done():
	case <-ctx.Done():
	}

	stop() // let a second signal kill the process
	notifying.Wait()

	if err = n.Err(); err == nil {
		config.Log.Info("stopping; signal again to exit immediately", "reason", context.Cause(ctx))
		if err := unit.Stopping(); err != nil {
			config.Log.Warn("systemctl restart will not wait until this member is ready", "err", err)
		}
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
