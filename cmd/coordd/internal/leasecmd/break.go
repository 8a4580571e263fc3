package leasecmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func newLeaseBreak() *cobra.Command {
	var (
		op    cli.AdminCall
		token cli.TokenFlag
		now   bool
		yes   bool
	)

	cmd := &cobra.Command{
		Use:   "break NAME --token TOKEN",
		Short: "Revoke a lease",
		Long: `Revokes lease NAME if it is held with TOKEN. The holder is notified and cannot
renew it. The name becomes free when the holder releases it or the lease expires.
Breaking a domain, such as @jobs, ends all leases in it and blocks it until it expires.

--now frees the name immediately. The old and new holders may then overlap for up
to the TTL, and only fencing protects your data.`,
		Example: `  coordd lease get nightly                    # shows the token
  coordd lease break nightly --token 4294967297 --data-dir /var/lib/coordd
  coordd lease break nightly --token 4294967297 --data-dir /var/lib/coordd --now`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			held := leases.Ref{Name: args[0], Token: tokens.Token(token)}
			if err := leases.ValidateName(held.Name); err != nil {
				return err
			}
			if token == 0 {
				return cli.Required("token", "coordd lease get "+held.Name+" shows it")
			}
			if now && !yes {
				if err := confirmNow(cmd.InOrStdin(), cmd.ErrOrStderr(), held); err != nil {
					return err
				}
			}
			view := BrokenView{Ref: held}
			op.RetryUnavailable = true // a break is idempotent
			err := op.Run(cmd.Context(), func(ctx context.Context, c adminv1.AdminClient) error {
				resp, err := c.Break(ctx, &adminv1.BreakRequest{Name: held.Name, Token: uint64(held.Token), Now: now})
				view.MaxRemainingMS = resp.GetMaxRemainingMs()
				view.Ended = resp.GetEnded()
				return err
			})
			if endReason(err) == leases.ReasonBroken { // by an earlier request
				view.Ended = true
				err = nil
			}
			if err != nil {
				return err
			}
			return op.Print(cmd.OutOrStdout(), view)
		},
		ValidArgsFunction: cli.CompleteLease,
	}

	cmd.Flags().Var(&token, "token", "the lease's fencing token (required)")
	cmd.Flags().BoolVar(&now, "now", false, "free the name immediately, even if the holder is still working")
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "skip the confirmation for --now")
	return op.Register(cmd, cli.AdminTimeout)
}

// confirmNow asks the user to retype the lease name. It fails without a terminal.
func confirmNow(in io.Reader, out io.Writer, held leases.Ref) error {
	if !cli.IsTerminal(in) {
		return cli.Usagef("--now lets two holders of lease %q overlap, protected only by fencing; "+
			"pass --yes to confirm", held.Name)
	}
	fmt.Fprintf(out, "Two holders of lease %q may overlap; only stores that check fencing tokens are protected.\n",
		held.Name)
	if !cli.PromptFor(in, out, "Type the lease's name to free it now: ", held.Name) {
		return cli.Usagef("canceled: the name did not match")
	}
	return nil
}

// BrokenView is the output of lease break.
type BrokenView struct {
	leases.Ref
	Ended          bool   `json:"ended"`
	MaxRemainingMS uint32 `json:"max_remaining_ms,omitempty"`
}

func (v BrokenView) WriteText(w io.Writer) {
	if v.Ended {
		fmt.Fprintf(w, "lease %q is broken and has ended (token %v)\n", v.Name, v.Token)
		return
	}
	fmt.Fprintf(w, "lease %q is broken (token %v); the name will be free within %v\n",
		v.Name, v.Token, cli.Milliseconds(v.MaxRemainingMS))
	if leases.IsDomain(v.Name) {
		fmt.Fprintf(w, "Until then the domain grants and renews nothing, so all leases in %s end.\n", v.Name)
	}
}
