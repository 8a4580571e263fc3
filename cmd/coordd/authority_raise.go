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
		op  operation
		out output
		to  uint32
	)
	cmd := &cobra.Command{
		Use:   "raise-epoch --to EPOCH",
		Short: "Begin a greater epoch, so that every later token is greater",
		Long: fmt.Sprintf(`Makes the cluster's epoch at least EPOCH, from 1 to %d. A token is its epoch
times 2^32, and a number that counts within the epoch: so every token that is granted from
then on is EPOCH times 4294967296 or more. It is for stores that have seen greater tokens than
this cluster's: of another cluster, or of the locks that were there before (coordd import
chooses the epoch by itself). To pass a token, EPOCH is the token divided by 4294967296,
rounded down, plus 1. An epoch never gets smaller again, and there are %d in all.

Leases that are held stay, with their tokens, and holders go on; nothing is stopped.
Where the epoch is as great already nothing is done, so it may be called again. While
the arbiter's registers have authority it is refused: first coordd failover --to raft.

Of a cluster without an arbiter write the epoch down: coordd recover, from a log that is
older than this, has to be told of a greater one (--epoch).

The exit code is 0 when it is done. With 69 it was not, or that is not known: call it again.

It speaks to a node on this machine over the socket in its data folder, which only
that node's user and root may open. The node passes the call on to the leader.

With -o json the fields are epoch (the cluster's now), before (it was this before), next_token
(the least that a grant can get from now on).`, node.MaxRequestedEpoch, tokens.MaxEpoch),
		Example: `  coordd authority raise-epoch --to 500 --data-dir /var/lib/coordd`,
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			switch {
			case !cmd.Flags().Changed("to"):
				return usagef("--to (or %s) is missing: want the epoch to begin, from 1 to %d", envName("to"), node.MaxRequestedEpoch)
			case to < 1 || to > node.MaxRequestedEpoch:
				return usagef("invalid --to %d: want 1 to %d", to, node.MaxRequestedEpoch)
			}
			view, err := raise(cmd.Context(), &op, to)
			if err != nil {
				return err
			}
			return out.print(cmd.OutOrStdout(), view)
		},
	}
	cmd.Flags().Uint32Var(&to, "to", 0, "the `epoch` to begin (required)")
	op.register(cmd.Flags(), operationTimeout)
	out.register(cmd)
	return cmd
}

// raise has the cluster's epoch raised; to 0: just told.
func raise(ctx context.Context, op *operation, to uint32) (view raisedView, err error) {
	err = op.run(ctx, func(ctx context.Context, c adminv1.AdminClient) error {
		resp, err := c.RaiseEpoch(ctx, &adminv1.RaiseEpochRequest{To: to})
		view = raisedView{Epoch: resp.GetEpoch(), Before: resp.GetBefore(), Next: tokens.Token(resp.GetNext())}
		return err
	})
	return view, err
}

// raisedView is what authority raise-epoch prints.
type raisedView struct {
	Epoch  uint32       `json:"epoch"`
	Before uint32       `json:"before"`
	Next   tokens.Token `json:"next_token"`
}

func (v raisedView) writeText(w io.Writer) {
	if v.Epoch == v.Before {
		fmt.Fprintf(w, "nothing to do: the cluster is in epoch %d already, and its next token is %v or greater\n", v.Epoch, v.Next)
		return
	}
	fmt.Fprintf(w, "epoch %d has begun, after %d: every token from now on is %v or greater\n", v.Epoch, v.Before, v.Next)
}
