package statecmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/vclock/checkpoints"
)

func newCheckpointList() *cobra.Command {
	var (
		conn    cli.ClientFlags
		out     cli.Output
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
			view := checkpointsView{Checkpoints: []CheckpointView{}}
			err := conn.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				b, err := c.Checkpoints()
				if err != nil {
					return err
				}
				for l := (checkpoints.ListRequest{
					Prefix: cli.PrefixArg(args), Limit: checkpoints.MaxPage, Deleted: deleted,
				}); ; {
					page, err := b.List(ctx, l)
					if err != nil {
						return err
					}
					for _, found := range page.Entries {
						v := viewCheckpoint(found.View, false)
						v.omitData(found.Bytes)
						view.Checkpoints = append(view.Checkpoints, v)
					}
					if l.After = page.Next; l.After == (checkpoints.Key{}) {
						return nil
					}
				}
			})
			if err != nil {
				return err
			}
			return out.Print(cmd.OutOrStdout(), view)
		},
		ValidArgsFunction: cli.CompleteLease,
	}
	cmd.Flags().BoolVar(&deleted, "deleted", false, "include deleted checkpoints that are not compacted yet")
	conn.Register(cmd.Flags())
	out.Register(cmd)
	return cmd
}

func newCheckpointWatch() *cobra.Command {
	var (
		conn cli.ClientFlags
		out  cli.Output
	)
	cmd := &cobra.Command{
		Use:   "watch [PREFIX]",
		Short: "Stream checkpoint changes",
		Long: `Prints the checkpoints of the leases whose names start with PREFIX, then one line
per change. Rapid changes are coalesced. After a reconnect it prints all again.`,
		Example: `  coordd checkpoint watch
  coordd checkpoint watch billing/ -o json`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			conn, err := conn.Dial()
			if err != nil {
				return err
			}
			defer conn.Close()
			print := cli.PrintLines[CheckpointView](cmd.OutOrStdout(), out.JSON())
			for pause := cli.MinRetryDelay; ; pause = min(2*pause, cli.MaxRetryDelay) {
				err := conn.Checkpoints().Watch(cmd.Context(), cli.PrefixArg(args), func(v *checkpoints.View) error {
					if pause = cli.MinRetryDelay; v == nil {
						return nil
					}
					line := viewCheckpoint(*v, false)
					line.omitData(-1)
					return print(line)
				})
				if !cli.Retryable(err) || !cli.Sleep(cmd.Context(), pause) {
					return err
				}
			}
		},
		ValidArgsFunction: cli.CompleteLease,
	}
	conn.Register(cmd.Flags())
	out.Register(cmd)
	return cmd
}
