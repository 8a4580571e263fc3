package admincmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens"
)

func newAuthorityRaiseEpoch() *cobra.Command {
	var (
		op cli.AdminCall
		to uint32
	)

	cmd := &cobra.Command{
		Use:   "raise-epoch --to EPOCH",
		Short: "Raise the epoch, and with it all future tokens",
		Long: fmt.Sprintf(`Raises the epoch to at least EPOCH (1 to %d). Use this when a data store has
seen higher tokens than the cluster issues. Holders keep their leases and tokens.
The epoch cannot be lowered again, and ends at %d.`, node.MaxRequestedEpoch, tokens.MaxEpoch),
		Example: `  coordd authority raise-epoch --to 500 --data-dir /var/lib/coordd`,
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			switch {
			case !cmd.Flags().Changed("to"):
				return cli.Required("to", fmt.Sprintf("pass the new epoch, from 1 to %d", node.MaxRequestedEpoch))
			case to < 1 || to > node.MaxRequestedEpoch:
				return cli.Usagef("invalid --to %d: want 1 to %d", to, node.MaxRequestedEpoch)
			}
			view, err := raiseEpoch(cmd.Context(), &op.AdminFlags, to)
			if err != nil {
				return err
			}
			return op.Print(cmd.OutOrStdout(), view)
		},
	}

	cmd.Flags().Uint32Var(&to, "to", 0, "the new `epoch` (required)")
	return op.Register(cmd, cli.AdminTimeout)
}

// raiseEpoch raises the cluster's epoch. If to is 0, it only reads the epoch.
func raiseEpoch(ctx context.Context, op *cli.AdminFlags, to uint32) (view RaisedView, err error) {
	err = op.Run(ctx, func(ctx context.Context, c adminv1.AdminClient) error {
		resp, err := c.RaiseEpoch(ctx, &adminv1.RaiseEpochRequest{To: to})
		view = RaisedView{
			Epoch: resp.GetEpoch(), Before: resp.GetPreviousEpoch(), Next: tokens.Token(resp.GetNextToken()),
		}
		return err
	})
	return view, err
}

// RaisedView is the output of authority raise-epoch.
type RaisedView struct {
	Epoch  uint32       `json:"epoch"`
	Before uint32       `json:"before"`
	Next   tokens.Token `json:"next_token"`
}

func (v RaisedView) WriteText(w io.Writer) {
	if v.Epoch == v.Before {
		fmt.Fprintf(w, "nothing to do: the epoch is already %d; the next token is at least %v\n", v.Epoch, v.Next)
		return
	}
	fmt.Fprintf(w, "epoch raised to %d (was %d); the next token is at least %v\n", v.Epoch, v.Before, v.Next)
}
