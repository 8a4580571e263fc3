package main

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func newFence() *cobra.Command {
	return group(&cobra.Command{
		Use:   "fence COMMAND",
		Short: "Ask what a fencing token is worth",
		Long: `Every grant of a lease carries a fencing token, greater than all before. A store
that remembers the greatest token it has seen refuses the late write of a former
holder, whatever clocks and networks do. That check is made by the store, with the
write. What is asked here is for people and scripts, who want to know more.`,
		Example: `  coordd fence check nightly 4294967297
  coordd fence check nightly "$COORDD_FENCING_TOKEN" || exit`,
		DisableFlagsInUseLine: true,
	}, newFenceCheck())
}

func newFenceCheck() *cobra.Command {
	var (
		conn connection
		out  output
	)
	cmd := &cobra.Command{
		Use:   "check NAME TOKEN",
		Short: "Show whether a token is its lease's newest, and held",
		Long: `Asks the cluster what TOKEN is worth for the lease NAME. It says only what is
certain, as of a moment after the call. The exit code is

   0  it is the newest, and the lease is held under it
  65  this cluster never handed it out for that lease: it is greater than all that it did
  69  nothing certain is known within --timeout: no quorum, or the arbiter has taken
      over and the lease may yet be reclaimed, which is said
  76  it is superseded by a greater one, which is printed where it is known; or its
      lease has ended

How a lease ended is remembered for the last 10,000 alone. Where it is not, nobody
holds the lease under that token, and it has ended or was never handed out for that
lease: which of the two is not known.

The answer is advice. A token may be superseded right after it, while the script goes
on: so it guards no write. The check that counts is the store's own, which compares
the token with the greatest it has seen in the same step that writes.

With -o json the fields are name, token, standing (held, superseded, ended, never),
newest (the greatest known token of the lease), why (how the token's lease ended:
released, expired, withdrawn, broken, transferred), broken (true: it is held, and an
operator has broken it). What is not known is left out.`,
		Example: `  coordd fence check nightly 4294967297
  coordd fence check nightly "$COORDD_FENCING_TOKEN" -o json | jq -r .standing`,
		Args: cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := leases.ValidateName(args[0]); err != nil {
				return err
			}
			token, err := tokens.Parse(args[1])
			if err != nil {
				return &exit{exitUsage, err}
			}
			return checkToken(cmd, &conn, out, args[0], token)
		},
		ValidArgsFunction: completeLease,
	}
	conn.register(cmd.Flags())
	out.register(cmd)
	return cmd
}

// checkToken prints what a token is worth. Its error is the exit code for that.
func checkToken(cmd *cobra.Command, conn *connection, out output, name string, token tokens.Token) error {
	var check leases.CheckResult
	err := conn.consult(cmd.Context(), func(ctx context.Context, c *client.Client) (err error) {
		check, err = c.Check(ctx, name, token)
		return err
	})
	if err == nil {
		err = out.print(cmd.OutOrStdout(), viewCheck(check))
	}
	if err != nil {
		return err
	}
	switch check.TokenState {
	case leases.TokenHeld:
		return nil
	case leases.TokenNeverIssued:
		return &exit{code: exitNever}
	default:
		return &exit{code: exitLost}
	}
}

// checkView is what fence check prints.
type checkView struct {
	Name     string            `json:"name"`
	Token    tokens.Token      `json:"token"`
	Standing leases.TokenState `json:"standing"`
	Newest   tokens.Token      `json:"newest,omitzero"`
	Why      string            `json:"why,omitempty"`
	Broken   bool              `json:"broken,omitempty"`
}

func viewCheck(c leases.CheckResult) checkView {
	view := checkView{Name: c.Name, Token: c.Token, Standing: c.TokenState, Newest: c.Newest, Broken: c.Broken}
	if c.Reason != leases.ReasonUnknown {
		view.Why = c.Reason.String()
	}
	return view
}

func (v checkView) writeText(w io.Writer) {
	fmt.Fprintf(w, "token %v of lease %q %s%s\n", v.Token, v.Name, v.worth(), v.beside())
}

// worth is what the token is worth, in words.
func (v checkView) worth() string {
	switch {
	case v.Broken:
		return "is the newest, and held, but an operator has broken it: it is renewed no more"
	case v.Standing == leases.TokenHeld:
		return "is the newest, and held"
	case v.Standing == leases.TokenNeverIssued:
		return "was never handed out for it by this cluster"
	case v.Standing == leases.TokenSuperseded && v.Why != "":
		return fmt.Sprintf("is superseded (%s)", v.Why)
	case v.Standing == leases.TokenSuperseded:
		return "is superseded"
	case v.Why != "":
		return fmt.Sprintf("has ended (%s)", v.Why)
	default:
		return "is not held: it has ended, or was never handed out for this lease"
	}
}

// beside names the lease's newest token, where that is another one.
func (v checkView) beside() string {
	if v.Newest == 0 || v.Newest == v.Token {
		return ""
	}
	return fmt.Sprintf("; the newest known is %v", v.Newest)
}
