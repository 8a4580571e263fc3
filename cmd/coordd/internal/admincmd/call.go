package admincmd

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
)

// adminCall holds the flags of a command that sends one admin request and prints the response.
type adminCall struct {
	cli.AdminFlags
	out cli.Output
}

// register adds the flags to cmd, and returns cmd.
func (a *adminCall) register(cmd *cobra.Command, timeout time.Duration) *cobra.Command {
	a.Register(cmd.Flags(), timeout)
	a.out.Register(cmd)
	return cmd
}

// print runs call with the retries of Run, and prints its result if it succeeds.
func (a *adminCall) print(
	cmd *cobra.Command, call func(context.Context, adminv1.AdminClient) (cli.Document, error),
) error {
	var view cli.Document
	err := a.Run(cmd.Context(), func(ctx context.Context, c adminv1.AdminClient) (err error) {
		view, err = call(ctx, c)
		return err
	})
	if err != nil {
		return err
	}
	return a.out.Print(cmd.OutOrStdout(), view)
}
