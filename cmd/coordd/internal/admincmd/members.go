package admincmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
)

// NewRemove returns the remove command.
func NewRemove() *cobra.Command {
	var (
		op    cli.AdminFlags
		out   cli.Output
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
			err := op.Run(cmd.Context(), func(ctx context.Context, c adminv1.AdminClient) error {
				resp, err := c.Remove(ctx, &adminv1.RemoveRequest{Name: view.Removed, Force: force})
				view.ServerID = resp.GetServerId()
				return err
			})
			if err != nil {
				return err
			}
			return out.Print(cmd.OutOrStdout(), view)
		},
	}
	cmd.Flags().BoolVar(&force, "force", false, "remove the member even if it is running")
	op.Register(cmd.Flags(), cli.AdminTimeout)
	out.Register(cmd)
	return cmd
}

type removedView struct {
	Removed  string `json:"removed"`
	ServerID string `json:"server_id"`
}

func (v removedView) WriteText(w io.Writer) {
	fmt.Fprintf(w, "removed %s (server ID %s)\n", v.Removed, v.ServerID)
}

// NewTransferLeadership returns the transfer-leadership command.
func NewTransferLeadership() *cobra.Command {
	var (
		op  cli.AdminFlags
		out cli.Output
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
			var view LeaderView
			err := op.Run(cmd.Context(), func(ctx context.Context, c adminv1.AdminClient) error {
				resp, err := c.TransferLeadership(ctx, req)
				view.Leader = resp.GetLeader()
				return err
			})
			if err != nil {
				return err
			}
			return out.Print(cmd.OutOrStdout(), view)
		},
	}
	op.Register(cmd.Flags(), cli.AdminTimeout)
	out.Register(cmd)
	return cmd
}

type LeaderView struct {
	Leader string `json:"leader"`
}

func (v LeaderView) WriteText(w io.Writer) { fmt.Fprintf(w, "%s is the leader\n", v.Leader) }
