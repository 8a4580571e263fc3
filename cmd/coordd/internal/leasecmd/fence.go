package leasecmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// NewFence returns the fence command.
func NewFence() *cobra.Command {
	return cli.Group(&cobra.Command{
		Use:   "fence COMMAND",
		Short: "Check a fencing token, or prepare a database to check it",
		Long: `Every grant has a higher fencing token than the one before. A data store uses the
token to reject late writes from a former holder.`,
		Example: `  coordd fence check nightly 4294967297
  coordd fence check nightly "$COORDD_FENCING_TOKEN" || exit`,
		DisableFlagsInUseLine: true,
	}, newFenceCheck(), newFenceSchema())
}

func newFenceCheck() *cobra.Command {
	var op cli.ClientCall
	return op.Register(&cobra.Command{
		Use:   "check NAME TOKEN",
		Short: "Show whether a token is current",
		Long: `Exits with 0 if lease NAME is held with TOKEN, 76 if the token is stale and 65 if
it was never issued. The result can be out of date immediately, so it cannot
protect a write. The data store must check the token as part of the write.`,
		Example: `  coordd fence check nightly 4294967297
  coordd fence check nightly "$COORDD_FENCING_TOKEN" -o json | jq -r .token_state`,
		Args: cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := leases.ValidateName(args[0]); err != nil {
				return err
			}
			token, err := tokens.Parse(args[1])
			if err != nil {
				return cli.Exit(cli.ExitUsage, err)
			}
			return checkToken(cmd, &op, args[0], token)
		},
		ValidArgsFunction: cli.CompleteLease,
	})
}

// checkToken prints a token's state and returns the matching exit error.
func checkToken(cmd *cobra.Command, op *cli.ClientCall, name string, token tokens.Token) error {
	var check leases.CheckResult
	err := op.PrintWithClient(cmd, func(ctx context.Context, c *client.Client) (_ cli.Document, err error) {
		check, err = c.Check(ctx, name, token)
		return viewCheck(check), err
	})
	if err != nil {
		return err
	}

	switch check.TokenState {
	case leases.TokenHeld:
		return nil
	case leases.TokenNeverIssued:
		return cli.Exit(cli.ExitNeverIssued, nil)
	default:
		return cli.Exit(cli.ExitLost, nil)
	}
}

// checkView is the output of fence check.
type checkView struct {
	Name   string            `json:"name"`
	Token  tokens.Token      `json:"token"`
	State  leases.TokenState `json:"token_state"`
	Newest tokens.Token      `json:"newest,omitzero"`
	Reason string            `json:"reason,omitempty"`
	Broken bool              `json:"broken,omitempty"`
}

func viewCheck(c leases.CheckResult) checkView {
	view := checkView{Name: c.Name, Token: c.Token, State: c.TokenState, Newest: c.Newest, Broken: c.Broken}
	if c.Reason != leases.ReasonUnknown {
		view.Reason = c.Reason.String()
	}
	return view
}

func (v checkView) WriteText(w io.Writer) {
	fmt.Fprintf(w, "token %v of lease %q %s%s\n", v.Token, v.Name, v.stateText(), v.newestSuffix())
}

func (v checkView) stateText() string {
	switch {
	case v.Broken:
		return "is current, but an operator broke the lease and it cannot be renewed"
	case v.State == leases.TokenHeld:
		return "is current"
	case v.State == leases.TokenNeverIssued:
		return "was never issued by this cluster"
	case v.State == leases.TokenSuperseded && v.Reason != "":
		return fmt.Sprintf("is superseded (%s)", v.Reason)
	case v.State == leases.TokenSuperseded:
		return "is superseded"
	case v.Reason != "":
		return fmt.Sprintf("has ended (%s)", v.Reason)
	default:
		return "is not held: it has ended or was never issued"
	}
}

func (v checkView) newestSuffix() string {
	if v.Newest == 0 || v.Newest == v.Token {
		return ""
	}
	return fmt.Sprintf("; the newest known is %v", v.Newest)
}
