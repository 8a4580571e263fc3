package statecmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock/checkpoints"
)

func newCheckpointList() *cobra.Command {
	var (
		op      cli.ClientCall
		deleted bool
	)

	cmd := &cobra.Command{
		Use:   "list [PREFIX]",
		Short: "List checkpoints",
		Long:  `Lists one member's checkpoints for the leases whose names start with PREFIX.`,
		Example: `  coordd checkpoint list
  coordd checkpoint list billing/ -o json`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req := checkpoints.ListRequest{Prefix: cli.OptionalArg(args), Limit: checkpoints.MaxPage, Deleted: deleted}
			return op.PrintWithClient(cmd, func(ctx context.Context, c *client.Client) (cli.Document, error) {
				b, err := c.Checkpoints()
				if err != nil {
					return nil, err
				}
				view := checkpointsView{Checkpoints: []CheckpointView{}}
				for {
					page, err := b.List(ctx, req)
					if err != nil {
						return nil, err
					}
					for _, found := range page.Entries {
						view.Checkpoints = append(view.Checkpoints, viewWithoutData(found.View, found.Bytes))
					}
					req.After = page.Next
					if req.After == (checkpoints.Key{}) {
						return view, nil
					}
				}
			})
		},
		ValidArgsFunction: cli.CompleteLease,
	}

	cmd.Flags().BoolVar(&deleted, "deleted", false, "include deleted checkpoints that are not compacted yet")
	return op.Register(cmd)
}

func newCheckpointWatch() *cobra.Command {
	var op cli.ClientCall
	return op.Register(&cobra.Command{
		Use:   "watch [PREFIX]",
		Short: "Stream checkpoint changes",
		Long: `Prints the checkpoints of the leases whose names start with PREFIX, then one line
per change. Rapid changes are coalesced. After a reconnect it prints all again.`,
		Example: `  coordd checkpoint watch
  coordd checkpoint watch billing/ -o json`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := op.Dial()
			if err != nil {
				return err
			}
			defer c.Close()
			print := cli.PrintLines[CheckpointView](cmd.OutOrStdout(), op.JSON())
			return watchCheckpoints(cmd.Context(), c, cli.OptionalArg(args), func(v *checkpoints.View) error {
				if v == nil {
					return nil
				}
				return print(viewWithoutData(*v, -1))
			})
		},
		ValidArgsFunction: cli.CompleteLease,
	})
}

// watchCheckpoints watches the checkpoints under prefix, and starts again after transient errors.
func watchCheckpoints(ctx context.Context, c *transport.Conn, prefix string, on func(*checkpoints.View) error) error {
	for pause := cli.MinRetryDelay; ; pause = min(2*pause, cli.MaxRetryDelay) {
		err := c.Checkpoints().Watch(ctx, prefix, func(v *checkpoints.View) error {
			pause = cli.MinRetryDelay
			return on(v)
		})
		if !cli.Retryable(err) || !cli.Sleep(ctx, pause) {
			return err
		}
	}
}
