package cli

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/client"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	"github.com/coordd/coordd/transport"
)

// ClientCall holds the flags of a command that calls the cluster and prints the result.
type ClientCall struct {
	ClientFlags
	Output
}

// Register adds the flags to cmd, and returns cmd.
func (c *ClientCall) Register(cmd *cobra.Command) *cobra.Command {
	c.ClientFlags.Register(cmd.Flags())
	return c.Output.Register(cmd)
}

// PrintWithClient runs call as WithClient does, and prints its result if it succeeds.
func (c *ClientCall) PrintWithClient(cmd *cobra.Command, call Request[*client.Client]) error {
	return printResult(cmd, &c.Output, c.WithClient, call)
}

// PrintCall runs call with the retries of Call, and prints its result if it succeeds.
func (c *ClientCall) PrintCall(cmd *cobra.Command, call Request[*transport.Conn]) error {
	return printResult(cmd, &c.Output, c.Call, call)
}

// AdminCall holds the flags of a command that sends one admin request and prints the response.
type AdminCall struct {
	AdminFlags
	Output
}

// Register adds the flags to cmd, and returns cmd.
func (a *AdminCall) Register(cmd *cobra.Command, timeout time.Duration) *cobra.Command {
	a.AdminFlags.Register(cmd.Flags(), timeout)
	return a.Output.Register(cmd)
}

// PrintCall runs call with the retries of Run, and prints its result if it succeeds.
func (a *AdminCall) PrintCall(cmd *cobra.Command, call Request[adminv1.AdminClient]) error {
	return printResult(cmd, &a.Output, a.Run, call)
}

// Request gets a command's output from a client of type C. The output is ignored after an error.
type Request[C any] func(context.Context, C) (Document, error)

func printResult[C any](
	cmd *cobra.Command, out *Output, run func(context.Context, func(context.Context, C) error) error, call Request[C],
) error {
	var result Document
	err := run(cmd.Context(), func(ctx context.Context, c C) (err error) {
		result, err = call(ctx, c)
		return err
	})
	if err != nil {
		return err
	}
	return out.Print(cmd.OutOrStdout(), result)
}
