// Package leasecmd implements coordd lease and coordd fence.
package leasecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
)

// NewLease returns the lease command.
func NewLease() *cobra.Command {
	return cli.Group(&cobra.Command{
		Use:   "lease COMMAND",
		Short: "Acquire, renew, release and inspect leases",
		Long: `Manages leases step by step, for scripts. You must renew a lease yourself, using
its session and token. To run one command under a lease, use coordd run instead.`,
		Example: `  vars=$(coordd lease acquire nightly --ttl 1m -o shell) || exit
  eval "$vars"                                # sets the session, token and proof
  ./first-step && coordd lease renew nightly && ./second-step
  coordd lease release nightly`,
		DisableFlagsInUseLine: true,
	}, newLeaseAcquire(), newLeaseRenew(), newLeaseRelease(), newLeaseTransfer(),
		newLeaseGet(), newLeaseList(), newLeaseQueue(), newLeaseWatch(), newLeaseBreak())
}

// holderFlags holds the flags that identify a lease holder.
type holderFlags struct {
	cli.ClientCall
	session cli.IDFlag
	token   cli.TokenFlag
}

// register adds the flags to cmd, and returns cmd.
func (h *holderFlags) register(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().Var(&h.session, "session", "session from lease acquire (required)")
	cmd.Flags().Var(&h.token, "token", "fencing token from lease acquire (required)")
	return h.Register(cmd)
}

// ref validates the flags and returns a reference to the named lease.
func (h *holderFlags) ref(name string) (leases.Ref, error) {
	if err := leases.ValidateAcquirable(name); err != nil {
		return leases.Ref{}, err
	}
	const hint = "pass the value that coordd lease acquire printed"
	if h.session.String() == "" {
		return leases.Ref{}, cli.Required("session", hint)
	}
	if h.token == 0 {
		return leases.Ref{}, cli.Required("token", hint)
	}
	return leases.Ref{Name: name, Token: tokens.Token(h.token)}, nil
}

// inSession retries call until --timeout, each time on a new stream to the node that serves name.
// Leases outlive the stream.
func (h *holderFlags) inSession(
	ctx context.Context, name string, call func(context.Context, leases.Session) error,
) error {
	return h.Call(ctx, func(ctx context.Context, conn *transport.Conn) error {
		s, err := conn.Open(ctx, leases.ID(h.session), leases.DomainOf(name), func(leases.Event) {})
		if err != nil {
			return err
		}
		defer s.Close()
		ctx, cancel := cli.WithRequestTimeout(ctx)
		defer cancel()
		return call(ctx, s)
	})
}

func newLeaseRenew() *cobra.Command {
	var (
		h          holderFlags
		reclaim    time.Duration
		proof      cli.IDFlag
		label      string
		attributes string
	)

	cmd := &cobra.Command{
		Use:   "renew NAME",
		Short: "Renew a lease",
		Long: `Renews lease NAME for its full TTL. Run it four times per TTL. Retry on exit
code 69. On exit code 76 the lease is lost: stop working.

After a takeover, a renewal needs --reclaim. Never pass it once a full TTL has
elapsed since your last successful renewal began.`,
		Example: `  coordd lease renew nightly                 # session and token from the environment
  coordd lease renew nightly --reclaim 1m    # acquired with --ttl 1m`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			held, err := h.ref(args[0])
			if err != nil {
				return err
			}
			r := renewal{held: held}
			if reclaim != 0 {
				r.reclaim = &leases.ReclaimRequest{
					Ref: held, Proof: leases.Proof(proof), TTL: reclaim, Owner: parentOwner(label, h.Site()),
					Attributes: []byte(attributes),
				}
				if err := r.reclaim.Validate(); err != nil {
					return err
				}
				if r.reclaim.Proof.IsZero() {
					return cli.Usagef(
						"--proof (or %s) is required with --reclaim: pass the value that coordd lease acquire printed",
						cli.EnvName("proof"),
					)
				}
			}
			err = h.inSession(cmd.Context(), held.Name, r.call)
			if endReason(err) == leases.ReasonBroken {
				err = errs.Advise(err, "stop working, then release the lease")
			}
			if err != nil {
				return err
			}
			if r.grace != nil {
				return fmt.Errorf("cannot renew lease %q: %w; pass its original TTL as --reclaim", held.Name, r.grace)
			}
			return h.Print(cmd.OutOrStdout(), renewedView{held, r.reclaimed})
		},
		ValidArgsFunction: cli.CompleteLease,
	}

	cmd.Flags().DurationVar(&reclaim, "reclaim", 0, "after a takeover, reclaim the lease with this original TTL")
	cmd.Flags().Var(&proof, "proof", "`proof` from lease acquire, for --reclaim")
	cmd.Flags().StringVar(&label, "label", defaultLabel, "original label `text`, for --reclaim")
	cmd.Flags().StringVar(&attributes, "attributes", "", "original attributes `text`, for --reclaim")
	return h.register(cmd)
}

func renew(ctx context.Context, s leases.Session, held leases.Ref) error {
	each, err := s.Renew(ctx, []leases.Ref{held})
	if err != nil {
		return err
	}
	return each[0]
}

// renewal renews one lease, and reclaims it if that is necessary and allowed.
type renewal struct {
	held    leases.Ref
	reclaim *leases.ReclaimRequest // nil without --reclaim

	reclaimed bool
	grace     *leases.GraceError // set if a reclaim was necessary but not allowed
}

func (r *renewal) call(ctx context.Context, s leases.Session) error {
	err := renew(ctx, s, r.held)
	grace, ok := errors.AsType[*leases.GraceError](err)
	if !ok {
		return err
	}
	if r.reclaim == nil { // retrying would not help
		r.grace = grace
		return nil
	}

	each, err := s.Reclaim(ctx, grace.Epoch, []leases.ReclaimRequest{*r.reclaim})
	if err != nil {
		return err
	}

	r.reclaimed = each[0] == nil
	return each[0]
}

type renewedView struct {
	leases.Ref
	Reclaimed bool `json:"reclaimed,omitempty"`
}

func (v renewedView) WriteText(w io.Writer) {
	how := "renewed"
	if v.Reclaimed {
		how = "reclaimed after a takeover"
	}
	fmt.Fprintf(w, "lease %q %s (token %v)\n", v.Name, how, v.Token)
}

func newLeaseRelease() *cobra.Command {
	var h holderFlags
	return h.register(&cobra.Command{
		Use:   "release NAME",
		Short: "Release a lease",
		Long: `Releases lease NAME to the next waiter. It is safe to repeat. Whatever the exit
code, you no longer hold the lease.`,
		Example: `  coordd lease release nightly    # session and token from the environment`,
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			held, err := h.ref(args[0])
			if err != nil {
				return err
			}
			err = h.inSession(cmd.Context(), held.Name, func(ctx context.Context, s leases.Session) error {
				return s.Release(ctx, held)
			})
			if err != nil && endReason(err) != leases.ReasonReleased {
				return err
			}
			return h.Print(cmd.OutOrStdout(), releasedView{held})
		},
		ValidArgsFunction: cli.CompleteLease,
	})
}

type releasedView struct{ leases.Ref }

func (v releasedView) WriteText(w io.Writer) {
	fmt.Fprintf(w, "lease %q released (token %v)\n", v.Name, v.Token)
}

// endReason returns the reason in a NotHeldError. A retried request uses it to detect that an
// earlier try succeeded.
func endReason(err error) leases.EndReason {
	if notHeld, ok := errors.AsType[*leases.NotHeldError](err); ok {
		return notHeld.Reason
	}
	return leases.ReasonUnknown
}

func newLeaseTransfer() *cobra.Command {
	var (
		h  holderFlags
		to cli.IDFlag
	)

	cmd := &cobra.Command{
		Use:   "transfer NAME --to ID",
		Short: "Transfer a lease to a waiter",
		Long: `Transfers lease NAME to a waiter, ahead of the queue and with a new token. If that
is not possible, it releases the lease. Either way, you no longer hold it.`,
		Example: `  coordd lease queue nightly
  coordd lease transfer nightly --to 6b0f7a5c0d1e4f2a9b8c7d6e5f4a3b2c \
    --session "$COORDD_SESSION" --token "$COORDD_FENCING_TOKEN"`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			held, err := h.ref(args[0])
			if err != nil {
				return err
			}
			if to.String() == "" {
				return cli.Required("to", "pass an ID from coordd lease queue "+args[0])
			}
			view := TransferredView{Ref: held}
			err = h.inSession(cmd.Context(), held.Name, func(ctx context.Context, s leases.Session) (err error) {
				view.Transferred, err = s.Transfer(ctx, held, leases.ID(to))
				return err
			})
			if reason := endReason(err); reason == leases.ReasonTransferred || reason == leases.ReasonReleased {
				view.Transferred = reason == leases.ReasonTransferred
				err = nil
			}
			if err != nil {
				return err
			}
			return h.Print(cmd.OutOrStdout(), view)
		},
		ValidArgsFunction: cli.CompleteLease,
	}

	cmd.Flags().Var(&to, "to", "the successor's ID, from lease queue (required)")
	return h.register(cmd)
}

type TransferredView struct {
	leases.Ref
	Transferred bool `json:"transferred"`
}

func (v TransferredView) WriteText(w io.Writer) {
	if v.Transferred {
		fmt.Fprintf(w, "lease %q transferred (token %v is now stale)\n", v.Name, v.Token)
		return
	}
	fmt.Fprintf(w, "lease %q released (token %v) because it could not be transferred\n", v.Name, v.Token)
}
