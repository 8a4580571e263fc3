package servecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/memberconfig"
	"github.com/coordd/coordd/internal/logqueue"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Settings of the development cluster. The timeouts are short, so that failovers are quick to
// watch. The two ports after each node's own are for HTTP and gossip.
const (
	devNodes            = 3
	devPortStep         = 10
	devElectionTimeout  = 300 * time.Millisecond
	devRebootstrapAfter = 5 * time.Second
	devStartTimeout     = 15 * time.Second
	devStopTimeout      = 5 * time.Second
)

// NewDev returns the dev command.
func NewDev() *cobra.Command {
	var (
		listen  = flagset.Address(cli.DefaultAddr)
		kind    = flagset.NewChoice("memory", "none")
		limits  node.Config
		verbose bool
	)

	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a local three-member cluster for development",
		Long: `Runs three members and an arbiter in this process, on 127.0.0.1:7420, 7430 and
7440. The port after each serves HTTP. All data is in memory and is lost on exit.`,
		Example: `  coordd dev
  coordd dev --listen 127.0.0.1:9420 -v`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			addrs, err := devAddresses(string(listen))
			if err != nil {
				return err
			}
			if err := memberconfig.RejectZeros(cmd.Flags(), flagset.Flags); err != nil {
				return err
			}
			level := new(slog.LevelVar) // defaults to Info
			onStop := func() {}
			if !verbose {
				level.Set(slog.LevelWarn)
				// During shutdown the last members would warn that they cannot transfer leadership.
				onStop = func() { level.Set(slog.LevelError) }
			}
			log := cli.QueueStderr(cmd).Logger(func(w io.Writer) slog.Handler {
				handler := slog.NewTextHandler(w, &slog.HandlerOptions{Level: level})
				if verbose {
					return handler
				}
				return withoutRaft{handler}
			})
			stdout := logqueue.NewWriter(cmd.OutOrStdout())
			defer stdout.Flush(context.WithoutCancel(cmd.Context()))
			var store arbiter.Store
			if kind.Value == "memory" {
				store = setup.Memory(setup.Settings{})
			}
			sockets, err := os.MkdirTemp("", "coordd-dev-") // mode 0700
			if err != nil {
				return fmt.Errorf("create admin socket directory: %w", err)
			}
			defer os.RemoveAll(sockets)
			members := devMembers(addrs, sockets, store, log)
			for i := range members {
				m := &members[i]
				m.Checkpoints = limits.Checkpoints
				m.Topics = limits.Topics
				m.MaxTopics = limits.MaxTopics
				m.MaxTopicBytes = limits.MaxTopicBytes
				memberconfig.SetJournalLimits(m)
			}
			onReady := func(state string, took time.Duration) {
				fmt.Fprint(stdout, devBanner(os.Args[0], members, state, took))
			}
			return runDev(cmd.Context(), members, onReady, onStop)
		},
	}

	cmd.Flags().Var(&listen, "listen", "address of the first member; the others add 10 and 20 to the port")
	cmd.Flags().BoolVarP(&verbose, "verbose", "v", false, "log at info level")
	cmd.Flags().Var(&kind, "arbiter", "whether the cluster has an arbiter")
	_ = cmd.Flags().SetAnnotation("arbiter", cli.NoEnvAnnotation, []string{}) // the variable has URLs
	flagset.EndSection(cmd.Flags(), "Flags")
	memberconfig.RegisterLimits(cmd.Flags(), &limits)
	flagset.EndSection(cmd.Flags(), "Limits")
	return cmd
}

// devAddresses derives all members' addresses from the first.
func devAddresses(first string) ([]string, error) {
	host, portText, err := net.SplitHostPort(first)
	if err != nil {
		return nil, cli.Usagef("invalid --listen %q: %w", first, err)
	}
	if !memberconfig.IsLoopback(host) {
		return nil, cli.Usagef("invalid --listen %q: want a loopback address; use coordd serve for remote access",
			first)
	}

	port, err := strconv.Atoi(portText)
	const limit = 1<<16 - 1 - devNodes*devPortStep
	if err != nil || port < 1 || port > limit {
		return nil, cli.Usagef("invalid --listen %q: want a port from 1 to %d (the members use three ports, %d apart)",
			first, limit, devPortStep)
	}

	var addrs []string
	for i := range devNodes {
		addrs = append(addrs, net.JoinHostPort(host, strconv.Itoa(port+i*devPortStep)))
	}
	return addrs, nil
}

// runDev runs the members until a signal arrives or one of them fails.
func runDev(
	ctx context.Context, members []node.Config, onReady func(state string, took time.Duration), onStop func(),
) (err error) {
	ctx, stop := cli.NotifyShutdown(ctx)
	defer stop()
	startTime := time.Now() // for display only
	var nodes []*node.Node
	defer func() {
		stop() // let a second signal kill the process
		onStop()
		err = errors.Join(err, closeAll(nodes))
	}()

	for _, config := range members {
		if err := memberconfig.Validate(&config, flagset.Flags); err != nil {
			return err
		}
		n, err := node.New(config)
		if err != nil {
			return err
		}
		nodes = append(nodes, n)
		if err := n.Start(ctx); err != nil {
			if ctx.Err() != nil {
				return nil // interrupted by a signal
			}
			return startError(err, "--listen")
		}
	}

	state, err := devReady(ctx, members)
	if ctx.Err() != nil {
		return nil // interrupted by a signal
	}
	if err != nil {
		return err
	}

	onReady(state, time.Since(startTime))
	return waitForFailure(ctx, nodes)
}

// devMembers returns the members' configurations, with their admin sockets in the directory
// sockets. A nil store means no arbiter.
func devMembers(addrs []string, sockets string, store arbiter.Store, log *slog.Logger) (members []node.Config) {
	for i, addr := range addrs {
		name := fmt.Sprintf("n%d", i+1)
		config := node.Config{
			Name:             name,
			Site:             "dev",
			InMemory:         true,
			Reflection:       true,
			Listen:           addr,
			HTTP:             defaultHTTPAddr(addr, false),
			ElectionTimeout:  devElectionTimeout,
			Arbiter:          store,
			RebootstrapAfter: devRebootstrapAfter,
			AdminSocket:      filepath.Join(sockets, name+".sock"),
			Log:              log,
		}
		if store == nil { // otherwise they discover each other through the arbiter
			config.Join = addrs
			config.Bootstrap = true
		}
		enableMetrics(&config)
		members = append(members, config)
	}
	return members
}

// waitForFailure returns the error of the first node that fails, or nil when ctx is done.
func waitForFailure(ctx context.Context, nodes []*node.Node) error {
	ended := make(chan error, len(nodes))
	for _, n := range nodes {
		go func() {
			select {
			case <-ctx.Done():
			case <-n.Done():
				ended <- n.Err()
			}
		}()
	}

	select {
	case <-ctx.Done():
		return nil
	case err := <-ended:
		return cli.Exit(cli.ExitInternal, err)
	}
}

// closeAll closes the nodes one at a time, so that a leader can transfer its leadership.
func closeAll(nodes []*node.Node) error {
	ctx, cancel := context.WithTimeoutCause(context.Background(), devStopTimeout,
		fmt.Errorf("timed out after %v", devStopTimeout))
	defer cancel()
	var errs []error
	for _, n := range nodes {
		errs = append(errs, n.Close(ctx))
	}
	return errors.Join(errs...)
}

func listenAddrs(members []node.Config) (addrs []string) {
	for _, m := range members {
		addrs = append(addrs, m.Listen)
	}
	return addrs
}

// devReady waits until the cluster serves and all members are synced voters, or until it has taken
// over from an earlier run with the same name. It returns the state for the banner.
func devReady(ctx context.Context, members []node.Config) (state string, err error) {
	c := cli.ClientFlags{Addrs: listenAddrs(members), Timeout: devStartTimeout}
	fallback := func(c *coorddv1.ClusterStatus) bool { return c.GetAuthority().GetMode() == string(authority.Fallback) }
	ready := func(r *coorddv1.StatusResponse) bool { return r.GetCluster().GetServing() || fallback(r.GetCluster()) }
	synced := func(r *coorddv1.StatusResponse) bool {
		all := r.GetCluster().GetMembers()
		unsynced := func(m *coorddv1.Member) bool { return m.GetUnsynced() || !m.GetVoter() }
		return fallback(r.GetCluster()) || ready(r) && len(all) == len(members) && !slices.ContainsFunc(all, unsynced)
	}

	resp, err := c.Status(ctx, synced)
	if err == nil && !ready(resp) {
		err = fmt.Errorf("no leader elected within %v; run with -v to see the logs", devStartTimeout)
	}

	switch {
	case err != nil:
		return "", cli.Exit(cli.ExitInternal, err)
	case fallback(resp.GetCluster()):
		return "resumed an earlier run in fallback mode", nil
	}
	return resp.GetCluster().GetLeader() + " is the leader", nil
}

// devBanner describes the cluster and suggests commands. self is the program's name.
func devBanner(self string, members []node.Config, state string, took time.Duration) string {
	var b strings.Builder
	addrs := listenAddrs(members)
	fmt.Fprintf(&b, "Three members on %s; %s, ready after %.1fs.\n", strings.Join(addrs, ", "), state, took.Seconds())
	fmt.Fprintf(&b, "All data is in memory and is lost on exit (Ctrl-C).\n\n")
	fmt.Fprintf(&b, "Status page: http://%s/ui/\n\n", defaultHTTPAddr(addrs[0], false))
	fmt.Fprintf(&b, "Type this in two other terminals; the second waits until the first is done:\n\n")
	if addrs[0] != cli.DefaultAddr {
		fmt.Fprintf(&b, "  export COORDD_ADDR=%s\n", strings.Join(addrs, ","))
	}

	fmt.Fprintf(&b,
		"  %s run nightly --wait forever -- sh -c 'echo \"my token is $COORDD_FENCING_TOKEN\"; sleep 10'\n\n", self)
	fmt.Fprintf(&b, "Inspect the cluster and the lease:\n\n")
	fmt.Fprintf(&b, "  %s status\n", self)
	fmt.Fprintf(&b, "  %s status nightly\n", self)
	fmt.Fprintf(&b, "  curl '%s/v1/lease?name=nightly'\n", defaultHTTPAddr(addrs[0], false))
	if members[0].Arbiter == nil {
		return b.String()
	}

	fmt.Fprintf(&b, "\nFail over to the arbiter and back; holders keep their leases:\n\n")
	for _, to := range []string{admincmd.ToFallback, admincmd.ToRaft} {
		fmt.Fprintf(&b, "  %s authority failover --to %s --admin-socket %s\n", self, to, members[0].AdminSocket)
	}

	fmt.Fprintf(&b, "  %s authority history\n", self)
	return b.String()
}

// startError rewrites a node's startup error in terms of flags. The flags argument names those that
// set its listen addresses.
func startError(err error, flags string) error {
	if errors.Is(err, leases.ErrInvalid) {
		return memberconfig.Explain(err, flagset.Flags)
	}
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "listen" {
		switch {
		case errors.Is(err, syscall.EADDRINUSE):
			err = fmt.Errorf("%v is in use; stop the other process or change %s", op.Addr, flags)
		case errors.Is(err, syscall.EADDRNOTAVAIL):
			err = fmt.Errorf("%v is not a local address; change %s, and set the public address with --advertise",
				op.Addr, flags)
		}
	}
	return cli.Exit(cli.ExitInternal, err)
}

// withoutRaft drops the Raft library's logs. It warns about every election and closed connection,
// which are routine here.
type withoutRaft struct{ slog.Handler }

func (h withoutRaft) WithAttrs(attrs []slog.Attr) slog.Handler {
	if slices.ContainsFunc(attrs, slog.String("component", "raft").Equal) {
		return slog.DiscardHandler
	}
	return withoutRaft{h.Handler.WithAttrs(attrs)}
}

func (h withoutRaft) WithGroup(name string) slog.Handler {
	return withoutRaft{h.Handler.WithGroup(name)}
}
