package admincmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
)

func newArbiterAdopt() *cobra.Command {
	var op cli.AdminCall
	cmd := &cobra.Command{
		Use:   "adopt",
		Short: "Add an arbiter to a running cluster",
		Long: `Permanently adds an arbiter to a cluster that was started with --bootstrap.
Holders keep their leases and tokens. First run coordd arbiter init, and restart
the members one at a time with --arbiter and --arbiter-id, and without --bootstrap.
Then run this once, on any member.`,
		Example: `  coordd arbiter check                        # on every member's machine
  coordd arbiter adopt --data-dir /var/lib/coordd`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return op.PrintCall(cmd, func(ctx context.Context, c adminv1.AdminClient) (cli.Document, error) {
				resp, err := c.Adopt(ctx, &adminv1.AdoptRequest{})
				return AdoptedView{Epoch: resp.GetEpoch()}, err
			})
		},
	}
	return op.Register(cmd, cli.AdminTimeout)
}

// AdoptedView is the output of arbiter adopt.
type AdoptedView struct {
	Epoch uint32 `json:"epoch"`
}

func (v AdoptedView) WriteText(w io.Writer) {
	fmt.Fprintf(w, "arbiter adopted in epoch %d\n", v.Epoch)
}
