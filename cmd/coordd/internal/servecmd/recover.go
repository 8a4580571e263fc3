package servecmd

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// NewRecover returns the member recover command.
func NewRecover() *cobra.Command {
	var (
		data                string
		check, yes, stopped bool
		epoch               uint32
		out                 cli.Output
	)

	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Rebuild a cluster from one member after losing quorum",
		Long: `Makes a stopped member the only member of its cluster. This is the last resort
after a majority is permanently lost. If several members survive, compare them
with --check and pick the highest term, then the highest index.

After its restart the member waits about 5 minutes for unknown leases to expire.
Never restart the other members with their old data. Pass --epoch if this log may
have missed an earlier recovery, import or raise-epoch.`,
		Example: `  coordd member recover --data-dir /var/lib/coordd --check
  coordd member recover --data-dir /var/lib/coordd
  coordd member recover --data-dir /var/lib/coordd --holders-stopped --yes -o json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if data == "" {
				return cli.Required("data-dir", "pass the data directory of the member to recover")
			}
			if out.JSON() && !yes && !check {
				return cli.Usagef("-o json requires --check or --yes")
			}
			r, err := node.OpenRecovery(data, nil)
			if err != nil {
				return err
			}
			defer r.Close()
			if epoch != 0 {
				if err := r.SetEpoch(epoch); err != nil {
					return err
				}
			}
			if r.CheckpointsLost {
				fmt.Fprintln(cmd.ErrOrStderr(),
					"Warning: checkpoints.db is missing. Put it back, or the member starts without checkpoints.")
			}
			view := recoveryView{
				Cluster: r.Cluster, Member: r.Name, LastTerm: r.LastTerm, LastIndex: r.LastIndex, Leases: r.Leases,
				Members: r.Members, Epoch: r.Epoch, NewEpoch: r.NewEpoch, HoldersStopped: stopped,
			}
			if err := out.Print(cmd.OutOrStdout(), view); err != nil || check {
				return err
			}
			if !yes &&
				!cli.PromptFor(cmd.InOrStdin(), cmd.ErrOrStderr(), "Type the member's name to continue: ", r.Name) {
				return cli.Usagef("canceled: the name did not match")
			}
			if err := r.Apply(stopped); err != nil {
				return err
			}
			fmt.Fprintf(cmd.ErrOrStderr(), "Done. Start %s, then start the others with empty data directories.\n",
				r.Name)
			return nil
		},
	}

	cmd.Flags().StringVar(&data, "data-dir", "", "data `directory` of the member to recover")
	cmd.Flags().Uint32Var(&epoch, "epoch", 0, "new epoch, above any used before (default: the log's plus 1024)")
	cmd.Flags().BoolVar(&check, "check", false, "show the plan without changing anything")
	cmd.Flags().BoolVar(&stopped, "holders-stopped", false, "confirm that all holders have stopped, and skip the wait")
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "skip the confirmation")
	return out.Register(cmd)
}

type recoveryView struct {
	Cluster        leases.ID `json:"cluster"`
	Member         string    `json:"member"`
	LastTerm       uint64    `json:"last_term"`
	LastIndex      uint64    `json:"last_index"`
	Leases         int       `json:"leases"`
	Members        []string  `json:"members"`
	Epoch          uint32    `json:"epoch"`
	NewEpoch       uint32    `json:"new_epoch"`
	HoldersStopped bool      `json:"holders_stopped"`
}

func (v recoveryView) WriteText(w io.Writer) {
	wait := "after " + leases.AddDrift(leases.MaxTTL).String()
	if v.HoldersStopped {
		wait = "immediately (--holders-stopped)"
	}

	cli.WriteFields(w,
		"cluster", v.Cluster.String(),
		"member", v.Member,
		"last log entry", fmt.Sprintf("term %d, index %d", v.LastTerm, v.LastIndex),
		"leases", fmt.Sprint(v.Leases),
		"old members", strings.Join(v.Members, ", "),
		"new members", v.Member,
		"epoch", fmt.Sprintf("%d, then %d", v.Epoch, v.NewEpoch),
		"serves", wait)
}
