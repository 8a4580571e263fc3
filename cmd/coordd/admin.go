package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"path/filepath"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
)

// adminFlags holds the flags of commands that call a local node through its admin socket.
type adminFlags struct {
	dataDir, socket  string
	timeout          time.Duration
	retryUnavailable bool // also retry while the leader is not serving yet
}

// adminTimeout is the default --timeout of most admin commands.
const adminTimeout = 15 * time.Second

func (o *adminFlags) register(fs *pflag.FlagSet, timeout time.Duration) {
	fs.StringVar(&o.dataDir, "data-dir", "", "data `directory` of any member on this machine")
	fs.StringVar(&o.socket, "admin-socket", "", "admin socket `file` (default: "+node.AdminSocketName+" in --data-dir)")
	fs.DurationVar(&o.timeout, "timeout", timeout, "time limit for the operation")
}

// run calls the node, and retries until --timeout while the cluster has no leader.
func (o *adminFlags) run(ctx context.Context, call func(context.Context, adminv1.AdminClient) error) error {
	if o.timeout <= 0 {
		return usagef("invalid --timeout %v: want more than 0s", o.timeout)
	}
	path := o.socket
	if path == "" {
		if o.dataDir == "" {
			return usagef("--data-dir (or %s) is required: pass the data directory of a local node, or use --admin-socket", envName("data-dir"))
		}
		path = filepath.Join(o.dataDir, node.AdminSocketName)
	}
	conn, err := transport.NewClientConn("coordd", nil, unixSocket(path))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, o.timeout)
	defer cancel()
	for pause := minRetryDelay; ; pause = min(2*pause, maxRetryDelay) {
		err := call(ctx, adminv1.NewAdminClient(conn))
		late := ctx.Err() != nil
		switch {
		case late && errors.Is(err, leases.ErrUnknownOutcome):
			return exit(exitUnavailable, fmt.Errorf("%w: no response within %v; run coordd status before retrying", leases.ErrUnknownOutcome, o.timeout))
		case errors.Is(err, leases.ErrNoQuorum) || errors.Is(err, leases.ErrNotLeader) || errors.Is(err, leases.ErrUnavailable) && (o.retryUnavailable || late):
			if !sleep(ctx, pause) {
				return exit(exitUnavailable, fmt.Errorf("%w (tried for %v, --timeout)", err, o.timeout))
			}
		default:
			return err
		}
	}
}

// unixSocket is a transport.Network that always connects to the socket at this path.
type unixSocket string

var _ transport.Network = unixSocket("")

func (s unixSocket) Listen(ctx context.Context, _ string) (net.Listener, error) {
	return new(net.ListenConfig).Listen(ctx, "unix", string(s))
}

func (s unixSocket) Dial(ctx context.Context, _ string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", string(s))
	switch {
	case err == nil:
		return conn, nil
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("socket %s does not exist; check --data-dir and that the node is running", string(s))
	case errors.Is(err, syscall.ECONNREFUSED):
		return nil, fmt.Errorf("nothing is listening on %s; start the node", string(s))
	case errors.Is(err, fs.ErrPermission):
		return nil, fmt.Errorf("permission denied for %s; run as the node's user or as root", string(s))
	default:
		return nil, fmt.Errorf("socket %s: %w", string(s), err)
	}
}

func newRemove() *cobra.Command {
	var (
		op    adminFlags
		out   output
		force bool
	)
	cmd := &cobra.Command{
		Use:   "remove NAME",
		Short: "Remove a member permanently",
		Long: `Removes member NAME, so that it no longer counts towards the quorum. Stop the
member first. To remove the leader, run coordd transfer-leadership first.`,
		Example: `  coordd remove n3 --data-dir /var/lib/coordd
  sudo -u coordd coordd remove n3 --data-dir /var/lib/coordd --force`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			view := removedView{Removed: args[0]}
			err := op.run(cmd.Context(), func(ctx context.Context, c adminv1.AdminClient) error {
				resp, err := c.Remove(ctx, &adminv1.RemoveRequest{Name: view.Removed, Force: force})
				view.ServerID = resp.GetServerId()
				return err
			})
			if err != nil {
				return err
			}
			return out.print(cmd.OutOrStdout(), view)
		},
	}
	cmd.Flags().BoolVar(&force, "force", false, "remove the member even if it is running")
	op.register(cmd.Flags(), adminTimeout)
	out.register(cmd)
	return cmd
}

type removedView struct {
	Removed  string `json:"removed"`
	ServerID string `json:"server_id"`
}

func (v removedView) writeText(w io.Writer) {
	fmt.Fprintf(w, "removed %s (server ID %s)\n", v.Removed, v.ServerID)
}

func newTransferLeadership() *cobra.Command {
	var (
		op  adminFlags
		out output
	)
	cmd := &cobra.Command{
		Use:   "transfer-leadership [NAME]",
		Short: "Make another member the leader",
		Long: `Makes voter NAME the leader, or the most up-to-date voter if NAME is omitted.
Holders keep their leases. Grants pause, usually for less than a second.`,
		Example: `  coordd transfer-leadership --data-dir /var/lib/coordd
  coordd transfer-leadership n2 --data-dir /var/lib/coordd`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &adminv1.TransferLeadershipRequest{}
			if len(args) == 1 {
				req.To = args[0]
			}
			var view leaderView
			err := op.run(cmd.Context(), func(ctx context.Context, c adminv1.AdminClient) error {
				resp, err := c.TransferLeadership(ctx, req)
				view.Leader = resp.GetLeader()
				return err
			})
			if err != nil {
				return err
			}
			return out.print(cmd.OutOrStdout(), view)
		},
	}
	op.register(cmd.Flags(), adminTimeout)
	out.register(cmd)
	return cmd
}

type leaderView struct {
	Leader string `json:"leader"`
}

func (v leaderView) writeText(w io.Writer) { fmt.Fprintf(w, "%s is the leader\n", v.Leader) }
