package main

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
)

func newAuthorityRaiseEpoch() *cobra.Command {
	var (
		op  adminFlags
		out output
		to  uint32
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
				return usagef("--to (or %s) is required: pass the new epoch, from 1 to %d", envName("to"), node.MaxRequestedEpoch)
			case to < 1 || to > node.MaxRequestedEpoch:
				return usagef("invalid --to %d: want 1 to %d", to, node.MaxRequestedEpoch)
			}
			view, err := raiseEpoch(cmd.Context(), &op, to)
			if err != nil {
				return err
			}
			return out.print(cmd.OutOrStdout(), view)
		},
	}
	cmd.Flags().Uint32Var(&to, "to", 0, "the new `epoch` (required)")
	op.register(cmd.Flags(), adminTimeout)
	out.register(cmd)
	return cmd
}

// raiseEpoch raises the cluster's epoch. If to is 0, it only reads the epoch.
func raiseEpoch(ctx context.Context, op *adminFlags, to uint32) (view raisedView, err error) {
	err = op.run(ctx, func(ctx context.Context, c adminv1.AdminClient) error {
		resp, err := c.RaiseEpoch(ctx, &adminv1.RaiseEpochRequest{To: to})
		view = raisedView{Epoch: resp.GetEpoch(), Before: resp.GetPreviousEpoch(), Next: tokens.Token(resp.GetNextToken())}
		return err
	})
	return view, err
}

// raisedView is the output of authority raise-epoch.
type raisedView struct {
	Epoch  uint32       `json:"epoch"`
	Before uint32       `json:"before"`
	Next   tokens.Token `json:"next_token"`
}

func (v raisedView) writeText(w io.Writer) {
	if v.Epoch == v.Before {
		fmt.Fprintf(w, "nothing to do: the epoch is already %d; the next token is at least %v\n", v.Epoch, v.Next)
		return
	}
	fmt.Fprintf(w, "epoch raised to %d (was %d); the next token is at least %v\n", v.Epoch, v.Before, v.Next)
}
