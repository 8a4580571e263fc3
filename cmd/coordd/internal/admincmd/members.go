package admincmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
)

// NewRemove returns the member remove command.
func NewRemove() *cobra.Command {
	var (
		op    cli.AdminCall
		force bool
	)

	cmd := &cobra.Command{
		Use:   "remove NAME",
		Short: "Remove a member permanently",
		Long: `Removes member NAME, so that it no longer counts towards the quorum. Stop the
member first. To remove the leader, run coordd member transfer-leadership first.`,
		Example: `  coordd member remove n3 --data-dir /var/lib/coordd
  sudo -u coordd coordd member remove n3 --data-dir /var/lib/coordd --force`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return op.PrintCall(cmd, func(ctx context.Context, c adminv1.AdminClient) (cli.Document, error) {
				resp, err := c.Remove(ctx, &adminv1.RemoveRequest{Name: args[0], Force: force})
				return removedView{args[0], resp.GetServerId(), fmt.Sprintf(stillTrusted, args[0])}, err
			})
		},
	}

	cmd.Flags().BoolVar(&force, "force", false, "remove the member even if it is running")
	return op.Register(cmd, cli.AdminTimeout)
}

const stillTrusted = `Its credentials remain trusted. Unless other members share them:
  - With TLS, add its certificate's common name to every member's policy, as in
    revoked: ["member:%s"]
  - Withdraw its access to the arbiter's stores, and replace the gossip key.
  - Erase its data directory, which holds the key that signs proofs.`

type removedView struct {
	Removed  string `json:"removed"`
	ServerID string `json:"server_id"`
	Warning  string `json:"warning"`
}

func (v removedView) WriteText(w io.Writer) {
	fmt.Fprintf(w, "removed %s (server ID %s)\n%s\n", v.Removed, v.ServerID, v.Warning)
}

// NewTransferLeadership returns the member transfer-leadership command.
func NewTransferLeadership() *cobra.Command {
	var op cli.AdminCall
	cmd := &cobra.Command{
		Use:   "transfer-leadership [NAME]",
		Short: "Make another member the leader",
		Long: `Makes voter NAME the leader, or the most up-to-date voter if NAME is omitted.
Holders keep their leases. Grants pause, usually for less than a second.`,
		Example: `  coordd member transfer-leadership --data-dir /var/lib/coordd
  coordd member transfer-leadership n2 --data-dir /var/lib/coordd`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &adminv1.TransferLeadershipRequest{To: cli.OptionalArg(args)}
			return op.PrintCall(cmd, func(ctx context.Context, c adminv1.AdminClient) (cli.Document, error) {
				resp, err := c.TransferLeadership(ctx, req)
				return LeaderView{Leader: resp.GetLeader()}, err
			})
		},
	}
	return op.Register(cmd, cli.AdminTimeout)
}

type LeaderView struct {
	Leader string `json:"leader"`
}

func (v LeaderView) WriteText(w io.Writer) { fmt.Fprintf(w, "%s is the leader\n", v.Leader) }
