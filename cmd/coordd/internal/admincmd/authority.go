package admincmd

import (
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/protocol/authority"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// NewAuthority returns the authority command.
func NewAuthority() *cobra.Command {
	return cli.Group(&cobra.Command{
		Use:   "authority COMMAND",
		Short: "Fail over between Raft and the arbiter, or show past changes",
		Long: `Authority is the right to grant leases. The Raft leader has it normally, and the
arbiter has it in fallback mode. Each move starts a new epoch with higher tokens.`,
		Example: `  coordd authority history
  coordd authority failover --to fallback --data-dir /var/lib/coordd
  coordd authority raise-epoch --to 500 --data-dir /var/lib/coordd`,
		DisableFlagsInUseLine: true,
	}, newAuthorityFailover(), newAuthorityTakeover(), newAuthorityHistory(), newAuthorityRaiseEpoch())
}

func newAuthorityHistory() *cobra.Command {
	var op cli.ClientCall
	return op.Register(&cobra.Command{
		Use:   "history",
		Short: "Show recent authority changes",
		Long: `Shows the last 32 authority changes, oldest first. Only a cluster with an arbiter
records them.`,
		Example: `  coordd authority history
  coordd authority history -o json | jq -r '.history[-1].reason'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			resp, err := op.Status(cmd.Context(), knowsRoot)
			if err != nil {
				return err
			}
			return printHistory(cmd.OutOrStdout(), op.Output, resp)
		},
	})
}

// knowsRoot reports whether the node has read the root register, or has no arbiter.
func knowsRoot(r *coorddv1.StatusResponse) bool {
	a := r.GetCluster().GetAuthority()
	return a == nil || a.GetMode() != ""
}

func printHistory(w io.Writer, out cli.Output, resp *coorddv1.StatusResponse) error {
	c := resp.GetCluster()
	if !knowsRoot(resp) {
		arbiter := health.DescribeArbiter(c.GetAuthority().GetArbiter())
		return cli.Exit(cli.ExitUnavailable, fmt.Errorf("member %s has not read the arbiter yet: %s",
			c.GetNode(), arbiter))
	}
	view := HistoryView{Epoch: c.GetEpoch(), Changes: transitions(c.GetAuthority().GetHistory())}
	if a := c.GetAuthority(); a != nil {
		view.Epoch = a.GetEpoch()
		view.arbiter = true
	}
	return out.Print(w, view)
}

// HistoryView is the output of authority history.
type HistoryView struct {
	Epoch   uint32                 `json:"epoch"`
	Changes []authority.Transition `json:"history"`

	arbiter bool // the cluster has an arbiter
}

func transitions(changes []*coorddv1.AuthorityChange) []authority.Transition {
	all := []authority.Transition{}
	for _, c := range changes {
		all = append(all, authority.Transition{
			Epoch: c.Epoch, Mode: authority.Mode(c.Mode), Node: c.Node, Reason: authority.Reason(c.Reason),
			At: time.UnixMilli(c.AtUnixMs).UTC(),
		})
	}
	return all
}

func (v HistoryView) WriteText(w io.Writer) {
	if !v.arbiter {
		fmt.Fprintf(w, "the cluster has no arbiter; Raft has authority in epoch %d\n", v.Epoch)
		return
	}
	writeChanges(w, v.Changes)
}

func writeChanges(w io.Writer, changes []authority.Transition) {
	cli.WriteTable(w, "EPOCH\tMODE\tREASON\tBY\tAT", changes, func(c authority.Transition) []string {
		return []string{fmt.Sprint(c.Epoch), string(c.Mode), string(c.Reason), c.Node, c.At.Format(time.RFC3339)}
	})
}

func pinnedSuffix(held bool) string {
	if !held {
		return ""
	}
	return ", pinned by an operator (coordd authority failover --to raft)"
}

// formatOwner describes the last writer of the root register.
func formatOwner(node string, term uint64) string {
	if term == 0 {
		return node
	}
	return fmt.Sprintf("%s in term %d", node, term)
}

func formatUsage(bytes, limit uint32) string {
	return fmt.Sprintf("%d (%d%%)", bytes, uint64(bytes)*100/uint64(max(limit, 1)))
}
