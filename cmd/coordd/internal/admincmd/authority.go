package admincmd

import (
	"cmp"
	"fmt"
	"io"
	"strconv"
	"strings"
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
		Short: "Show authority changes or raise the epoch",
		Long: `Authority is the right to grant leases. The Raft leader has it normally, and the
arbiter has it in fallback mode. Each move starts a new epoch with higher tokens.`,
		Example: `  coordd authority history
  coordd authority raise-epoch --to 500 --data-dir /var/lib/coordd`,
		DisableFlagsInUseLine: true,
	}, newAuthorityHistory(), newAuthorityRaiseEpoch())
}

func newAuthorityHistory() *cobra.Command {
	var (
		conn cli.ClientFlags
		out  cli.Output
	)
	cmd := &cobra.Command{
		Use:   "history",
		Short: "Show recent authority changes",
		Long: `Shows the last 32 authority changes, oldest first. Only a cluster with an arbiter
records them.`,
		Example: `  coordd authority history
  coordd authority history -o json | jq -r '.history[-1].reason'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			resp, err := conn.Status(cmd.Context(), knowsRoot)
			if err != nil {
				return err
			}
			return printHistory(cmd.OutOrStdout(), out, resp)
		},
	}
	conn.Register(cmd.Flags())
	out.Register(cmd)
	return cmd
}

// knowsRoot reports whether the node has read the root register, or has no arbiter.
func knowsRoot(r *coorddv1.StatusResponse) bool {
	a := r.GetCluster().GetAuthority()
	return a == nil || a.GetMode() != ""
}

func printHistory(w io.Writer, out cli.Output, resp *coorddv1.StatusResponse) error {
	c := resp.GetCluster()
	if !knowsRoot(resp) {
		health := viewHealth(c.GetAuthority().GetArbiter())
		return cli.Exit(cli.ExitUnavailable, fmt.Errorf("node %s has not read the root register yet: %s", c.GetNode(), health))
	}
	view := HistoryView{Epoch: c.GetEpoch(), Changes: viewChanges(c.GetAuthority().GetHistory())}
	if a := c.GetAuthority(); a != nil {
		view.Epoch, view.arbiter = a.GetEpoch(), true
	}
	return out.Print(w, view)
}

// HistoryView is the output of authority history.
type HistoryView struct {
	Epoch   uint32           `json:"epoch"`
	Changes []transitionView `json:"history"`

	arbiter bool // the cluster has an arbiter
}

// transitionView is one change of mode or epoch.
type transitionView struct {
	Epoch  uint32           `json:"epoch"`
	Mode   authority.Mode   `json:"mode"`
	Node   string           `json:"node"`
	Reason authority.Reason `json:"reason"`
	At     time.Time        `json:"at"`
}

func viewChanges(changes []*coorddv1.AuthorityChange) []transitionView {
	all := []transitionView{}
	for _, c := range changes {
		all = append(all, transitionView{
			Epoch: c.GetEpoch(), Mode: authority.Mode(c.GetMode()), Node: c.GetNode(), Reason: authority.Reason(c.GetReason()),
			At: time.UnixMilli(c.GetAtUnixMs()).UTC(),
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

func writeChanges(w io.Writer, changes []transitionView) {
	cli.WriteTable(w, "EPOCH\tMODE\tREASON\tBY\tAT", len(changes), func(i int) []string {
		c := changes[i]
		return []string{strconv.FormatUint(uint64(c.Epoch), 10), string(c.Mode), string(c.Reason), c.Node, c.At.Format(time.RFC3339)}
	})
}

// authorityView describes the root register and the window as the responding node sees them.
type authorityView struct {
	Mode              authority.Mode   `json:"mode,omitempty"` // empty until the root register has been read
	Epoch             uint32           `json:"epoch"`
	RaftEpoch         uint32           `json:"raft_epoch"`
	Group             string           `json:"group,omitempty"`
	Owner             string           `json:"owner,omitempty"`
	OwnerTerm         uint64           `json:"owner_term,omitempty"`
	Sequence          uint64           `json:"sequence"`
	Candidates        []string         `json:"takeover_candidates"`
	TTLCeilingMS      uint32           `json:"ttl_ceiling_ms"`
	GraceDone         bool             `json:"grace_done"`
	GraceRemainingMS  uint32           `json:"grace_remaining_ms"`
	Pinned            bool             `json:"pinned"`
	RebootstrapWait   string           `json:"rebootstrap_wait,omitempty"`
	FailbackWait      string           `json:"failback_wait,omitempty"`
	LeaseMS           uint32           `json:"lease_ms"`
	MaxClockDrift     float64          `json:"max_clock_drift"`
	WindowRemainingMS uint32           `json:"window_remaining_ms"`
	WindowSource      string           `json:"window_source,omitempty"`
	Arbiter           healthView       `json:"arbiter"`
	Shards            shardsView       `json:"shards"`
	History           []transitionView `json:"history"`
}

// healthView describes the responding node's connection to the arbiter, or to one of its stores.
type healthView struct {
	Store       string `json:"store"`
	Reachable   bool   `json:"reachable"`
	RoundTripUS uint32 `json:"round_trip_us,omitempty"`
	Errors      uint64 `json:"errors"`
	Error       string `json:"error,omitempty"`

	Stores   []healthView `json:"stores,omitempty"`
	Site     string       `json:"site,omitempty"`
	Provider string       `json:"provider,omitempty"`
	Unused   bool         `json:"unused,omitempty"`

	text string
}

type shardsView struct {
	Count        uint32 `json:"count"`
	Bytes        uint32 `json:"bytes"`
	Fullest      uint32 `json:"fullest"`
	FullestBytes uint32 `json:"fullest_bytes"`
}

// viewAuthority returns nil for a cluster without an arbiter.
func viewAuthority(a *coorddv1.Authority) *authorityView {
	if a == nil {
		return nil
	}
	return &authorityView{
		Mode: authority.Mode(a.GetMode()), Epoch: a.GetEpoch(), RaftEpoch: a.GetRaftEpoch(), Group: a.GetGroup(),
		Owner: a.GetOwner(), OwnerTerm: a.GetOwnerTerm(), Sequence: a.GetSequence(), Candidates: append([]string{}, a.GetTakeoverCandidates()...),
		TTLCeilingMS: a.GetTtlCeilingMs(), GraceDone: a.GetGraceDone(), GraceRemainingMS: a.GetGraceRemainingMs(), Pinned: a.GetPinned(),
		LeaseMS: a.GetLeaseMs(), MaxClockDrift: a.GetMaxClockDrift(), WindowRemainingMS: a.GetWindowRemainingMs(), WindowSource: a.GetWindowSource(),
		Arbiter: viewHealth(a.GetArbiter()), RebootstrapWait: a.GetRebootstrapWait(), FailbackWait: a.GetFailbackWait(),
		Shards: shardsView{
			Count: a.GetShards().GetCount(), Bytes: a.GetShards().GetBytes(),
			Fullest: a.GetShards().GetFullest(), FullestBytes: a.GetShards().GetFullestBytes(),
		},
		History: viewChanges(a.GetHistory()),
	}
}

func viewHealth(h *coorddv1.ArbiterHealth) healthView {
	v := healthView{
		Store: h.GetStore(), Reachable: h.GetReachable(), RoundTripUS: h.GetRoundTripUs(),
		Errors: h.GetErrors(), Error: h.GetError(), text: health.DescribeArbiter(h),
		Site: h.GetSite(), Provider: h.GetProvider(), Unused: h.GetUnused(),
	}
	for _, s := range h.GetStores() {
		v.Stores = append(v.Stores, viewHealth(s))
	}
	return v
}

func (v *authorityView) writeStores(w io.Writer) {
	if v == nil || len(v.Arbiter.Stores) == 0 {
		return
	}
	fmt.Fprintln(w)
	cli.WriteTable(w, "STORE\tSITE\tREACHABLE\tROUND TRIP\tNOTE", len(v.Arbiter.Stores), func(i int) []string {
		s := v.Arbiter.Stores[i]
		row := []string{s.Store, dash(cmp.Or(s.Site, s.Provider)), yesNo(s.Reachable), roundTrip(s.RoundTripUS, s.Reachable)}
		if s.Unused {
			return append(row, "unused: "+cmp.Or(s.Error, "not part of the arbiter"))
		}
		cause, _, _ := strings.Cut(s.Error, "; ") // the verdict has the next step
		return append(row, dash(cause))
	})
}

// inGracePeriod reports whether new grants are paused after a takeover.
func (v *authorityView) inGracePeriod() bool {
	return v != nil && v.Mode == authority.Fallback && !v.GraceDone
}

// modeSuffix annotates the status line in fallback mode.
func (v *authorityView) modeSuffix() string {
	if v != nil && v.Mode == authority.Fallback {
		return " (fallback mode)"
	}
	return ""
}

// fields returns the status output as alternating labels and values.
func (v *authorityView) fields(isLeader bool) []string {
	if v == nil {
		return nil
	}
	pairs := []string{"authority", v.text(), "group", v.Group}
	if v.Mode == "" {
		return append(pairs, "arbiter", v.Arbiter.String())
	}
	switch {
	case v.inGracePeriod():
		pairs = append(pairs, "grace period", health.DescribeGrace(v.GraceRemainingMS))
	case v.Mode == authority.Raft && (isLeader || v.WindowRemainingMS > 0):
		pairs = append(pairs, "window", v.window())
	}
	return append(pairs,
		"root register", fmt.Sprintf("version %d, last written by %s", v.Sequence, formatOwner(v.Owner, v.OwnerTerm)),
		"candidates", orNone(strings.Join(v.Candidates, ", ")),
		"rebootstrap", v.RebootstrapWait,
		"failback", v.FailbackWait,
		"TTL ceiling", cli.Milliseconds(v.TTLCeilingMS).String(),
		"arbiter", v.Arbiter.String(),
		"shards", v.Shards.String())
}

func (v *authorityView) text() string {
	if v.Mode == "" {
		return "unknown (root register not read yet)"
	}
	s := fmt.Sprintf("%s, epoch %d", v.Mode, v.Epoch)
	if n := len(v.History); n > 0 {
		last := v.History[n-1]
		s += fmt.Sprintf(" since %s (%s by %s)", last.At.Format(time.RFC3339), last.Reason, last.Node)
	}
	return s + pinnedSuffix(v.Pinned)
}

func (v *authorityView) window() string {
	if v.WindowRemainingMS == 0 {
		return "closed"
	}
	by := map[string]string{"arbiter": "renewed by the arbiter", "unanimity": "promised by all takeover candidates"}[v.WindowSource]
	return fmt.Sprintf("open for %v, %s", cli.Milliseconds(v.WindowRemainingMS), by)
}

func pinnedSuffix(held bool) string {
	if !held {
		return ""
	}
	return ", pinned by an operator (coordd failover --to raft)"
}

// formatOwner describes the last writer of the root register.
func formatOwner(node string, term uint64) string {
	if term == 0 {
		return node
	}
	return fmt.Sprintf("%s in term %d", node, term)
}

func (v healthView) String() string { return v.text }

func (v shardsView) String() string {
	s := fmt.Sprintf("%d of %d bytes each", v.Count, v.Bytes)
	if v.FullestBytes == 0 { // unknown, or no leases
		return s
	}
	return fmt.Sprintf("%s, largest (shard %d) uses %s", s, v.Fullest, formatUsage(v.FullestBytes, v.Bytes))
}

func formatUsage(bytes, limit uint32) string {
	return fmt.Sprintf("%d (%d%%)", bytes, uint64(bytes)*100/uint64(max(limit, 1)))
}
