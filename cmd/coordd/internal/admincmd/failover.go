package admincmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/errs"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Values of failover --to.
const (
	ToFallback = "fallback"
	ToRaft     = "raft"
)

func newAuthorityFailover() *cobra.Command {
	var (
		op    cli.AdminCall
		force bool
		to    = flagset.Choice{Options: []string{ToFallback, ToRaft}}
	)

	cmd := &cobra.Command{
		Use:   "failover --to fallback|raft",
		Short: "Switch to fallback mode, or back to Raft",
		Long: `--to fallback moves the leases to the arbiter, so that you can stop a majority of
the members. The cluster stays pinned there until you run --to raft. Grants pause
briefly, and holders keep their leases and tokens.

A partition that leaves no quorum keeps the cluster in fallback mode, so that both
sides serve. --to raft --force forms a new Raft group on the called member's side.
Clients that reach only the other side then lose their leases.

Both directions are refused if a shard is lost or the arbiter is too slow. After
such a refusal, --to raft --force allows an import of up to a minute, during which
leases may expire.`,
		Example: `  coordd authority failover --to fallback --data-dir /var/lib/coordd
  coordd authority failover --to raft --data-dir /var/lib/coordd`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if to.Value == "" {
				return cli.Required("to", "pass "+ToFallback+" or "+ToRaft)
			}
			if force && to.Value != ToRaft {
				return cli.Usagef("--force requires --to %s", ToRaft)
			}
			op.OneMember = force
			what := "switching to fallback mode"
			if to.Value == ToRaft {
				what = "switching to Raft"
			}
			defer showProgress(cmd.ErrOrStderr(), what, op.Timeout)()
			return op.PrintCall(cmd, func(ctx context.Context, c adminv1.AdminClient) (cli.Document, error) {
				resp, err := c.Handover(ctx, &adminv1.HandoverRequest{To: to.Value, Force: force})
				return FailoverView{To: to.Value, Epoch: resp.GetEpoch(), TookMS: resp.GetPauseMs()}, err
			})
		},
	}

	cmd.Flags().Var(&to, "to", "target mode (required)")
	cmd.Flags().BoolVar(&force, "force", false, "with --to raft, do not wait for unreachable members")
	return op.Register(cmd, failoverTimeout)
}

// failoverTimeout allows for an authority lease to expire and for several writes to each shard.
const failoverTimeout = 2 * time.Minute

type FailoverView struct {
	To     string `json:"to"`
	Epoch  uint32 `json:"epoch"`
	TookMS uint32 `json:"took_ms"`
}

func (v FailoverView) WriteText(w io.Writer) {
	summary := "switched to Raft"
	if v.To == ToFallback {
		summary = "switched to fallback mode"
	}
	fmt.Fprintf(w, "%s in epoch %d; grants paused for %v\n", summary, v.Epoch, cli.Milliseconds(v.TookMS))
}

func newAuthorityTakeover() *cobra.Command {
	var (
		op    cli.AdminCall
		force bool
	)

	cmd := &cobra.Command{
		Use:   "takeover --force",
		Short: "Force a takeover after losing all takeover candidates",
		Long: `Switches the cluster to fallback mode from the called member. Use it only if every
takeover candidate is permanently lost. If they are merely cut off from the
arbiter, both sides may grant the same lease, and only fencing protects your data.`,
		Example: `  coordd arbiter show    # lists the candidates
  coordd authority takeover --force --data-dir /var/lib/coordd`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !force {
				return cli.Usagef("--force is required to confirm that all takeover candidates are permanently lost; " +
					"coordd arbiter show lists them")
			}
			op.OneMember = true
			defer showProgress(cmd.ErrOrStderr(), "waiting for the authority lease to expire", op.Timeout)()
			err := op.PrintCall(cmd, func(ctx context.Context, c adminv1.AdminClient) (cli.Document, error) {
				resp, err := c.Takeover(ctx, &adminv1.TakeoverRequest{})
				return takeoverView{Epoch: resp.GetEpoch()}, err
			})
			if errors.Is(err, leases.ErrUnknownOutcome) {
				err = errs.Advise(err, "coordd authority history shows whether the takeover happened")
			}
			return err
		},
	}

	cmd.Flags().BoolVar(&force, "force", false, "confirm that all takeover candidates are permanently lost")
	return op.Register(cmd, failoverTimeout)
}

type takeoverView struct {
	Epoch uint32 `json:"epoch"`
}

func (v takeoverView) WriteText(w io.Writer) {
	fmt.Fprintf(w, "took over in epoch %d; coordd status shows when new grants resume\n", v.Epoch)
}

// showProgress shows the elapsed time if w is a terminal. The returned function erases it.
func showProgress(w io.Writer, what string, timeout time.Duration) (end func()) {
	if !cli.IsTerminal(w) {
		return func() {}
	}

	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		const clearLine = "\r\x1b[K"
		c := clock.System()
		startTime := c.Now()
		for next := startTime; clock.Wait(ctx, c, next) == nil; next = next.Add(time.Second) {
			fmt.Fprintf(w, "%s%s: %v of at most %v", clearLine, what, next.Sub(startTime), timeout)
		}
		fmt.Fprint(w, clearLine)
	}()
	return func() {
		cancel()
		<-done
	}
}
