// Package admincmd implements the commands that inspect and administer a running cluster.
package admincmd

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/leasecmd"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/protocol/authority"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// NewStatus returns the status command.
func NewStatus() *cobra.Command {
	var (
		conn cli.ClientFlags
		out  cli.Output
	)
	cmd := &cobra.Command{
		Use:   "status [NAME]",
		Short: "Show the cluster's status, or a lease",
		Long: `Prints a verdict with its cause and the next step, the failures that the cluster
would survive now, and then the leader, members, stores and domains. The exit code is
0 for HEALTHY, 1 for DEGRADED (leases are still granted) and 69 for UNAVAILABLE. With
NAME, it acts as coordd lease get.`,
		Example: `  coordd status
  coordd status nightly
  coordd status --addr 10.0.0.1:7420,10.0.0.2:7420 -o json`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 {
				return leasecmd.PrintLease(cmd, &conn, out, args[0])
			}
			resp, err := conn.Status(cmd.Context(), func(*coorddv1.StatusResponse) bool { return true })
			if cli.ExitCode(err) == cli.ExitUnavailable {
				problem := health.Problem{Cause: "no member responded at " + conn.Addrs.String(), NextStep: "check the members, --addr, the network and the certificates"}
				return cmp.Or(out.Print(cmd.OutOrStdout(), Verdict{Health: health.Unavailable, Problems: []health.Problem{problem}}), err)
			}
			if err != nil {
				return err
			}
			view := viewCluster(resp.GetCluster())
			if view.Authority != nil && view.Serving {
				view.Jobs = countJobs(cmd.Context(), conn)
			}
			return printCluster(cmd.OutOrStdout(), out, view)
		},
		ValidArgsFunction: cli.CompleteLease,
	}
	conn.Register(cmd.Flags())
	out.Register(cmd)
	return cmd
}

func printCluster(w io.Writer, out cli.Output, view ClusterView) error {
	if err := out.Print(w, view); err != nil {
		return err
	}
	return view.err()
}

// ClusterView is the output of coordd status.
type ClusterView struct {
	Verdict
	Serving           bool         `json:"serving"`
	Cluster           string       `json:"cluster,omitempty"`
	Leader            string       `json:"leader,omitempty"`
	LeaderAddress     string       `json:"leader_address,omitempty"`
	Term              uint64       `json:"term"`
	Epoch             uint32       `json:"epoch"`
	Revision          uint64       `json:"revision"`
	Leases            uint64       `json:"leases"`
	Waiters           *uint64      `json:"waiters,omitempty"` // known only to a serving node
	ElectionTimeoutMS uint32       `json:"election_timeout_ms"`
	Members           []MemberView `json:"members"`
	Domains           []DomainView `json:"domains,omitempty"`
	ReportedBy        string       `json:"reported_by"`
	Release           string       `json:"release"`
	State             string       `json:"state,omitempty"`
	Drills            bool         `json:"drills,omitempty"` // the responding node has --enable-drills

	Authority *authorityView `json:"authority,omitempty"` // nil without an arbiter
	Jobs      *jobCounts     `json:"jobs,omitempty"`      // nil if there are none, or they cannot be read
	JobState  *jobStateView  `json:"job_state,omitempty"` // nil until the responding node has joined
}

type MemberView struct {
	Name        string `json:"name"`
	ServerID    string `json:"server_id"`
	Address     string `json:"address"`
	Site        string `json:"site,omitempty"`
	Voter       bool   `json:"voter"`
	Leader      bool   `json:"leader"`
	Reachable   bool   `json:"reachable"`
	RoundTripUS uint32 `json:"round_trip_us,omitempty"`
	Note        string `json:"note,omitempty"`
	Unsynced    bool   `json:"unsynced,omitempty"`

	Excluded    bool     `json:"excluded,omitempty"`
	CatchingUp  bool     `json:"catching_up,omitempty"`
	NoArbiter   bool     `json:"no_arbiter,omitempty"`
	Partitioned bool     `json:"partitioned,omitempty"` // unreachable, but alive at the arbiter
	Duplicates  []string `json:"duplicates,omitempty"`

	FailedStores []string `json:"failed_stores,omitempty"`
}

// DomainView describes a domain. The counts are nil unless its delegate has reported them.
type DomainView struct {
	Name      string  `json:"name"`
	Delegate  string  `json:"delegate"`
	Reachable bool    `json:"reachable"`
	Blocked   bool    `json:"blocked,omitempty"`
	Leases    *uint64 `json:"leases,omitempty"`
	Waiters   *uint64 `json:"waiters,omitempty"`
}

func viewCluster(c *coorddv1.ClusterStatus) ClusterView {
	view := ClusterView{
		Verdict:           Verdict(health.Assess(c)),
		Cluster:           c.GetCluster(),
		Leader:            c.GetLeader(),
		LeaderAddress:     c.GetLeaderAddress(),
		Term:              c.GetTerm(),
		Epoch:             c.GetEpoch(),
		Revision:          c.GetRevision(),
		Leases:            c.GetLeases(),
		ElectionTimeoutMS: c.GetElectionTimeoutMs(),
		Members:           []MemberView{},
		ReportedBy:        c.GetNode(),
		Release:           c.GetVersion(),
		State:             c.GetState(),
		Drills:            c.GetDrills(),
		Authority:         viewAuthority(c.GetAuthority()),
		JobState:          viewJobState(c.GetJobState()),
	}
	view.Serving = view.Health != health.Unavailable
	if view.Serving {
		view.Waiters = new(c.GetWaiters())
	}
	for _, m := range c.GetMembers() {
		view.Members = append(view.Members, MemberView{
			Name:        m.GetName(),
			ServerID:    m.GetServerId(),
			Address:     m.GetAddress(),
			Site:        m.GetSite(),
			Voter:       m.GetVoter(),
			Leader:      m.GetLeader(),
			Reachable:   m.GetReachable(),
			RoundTripUS: m.GetRoundTripUs(),
			Note:        m.GetNote(),
			Unsynced:    m.GetUnsynced(),

			Excluded: m.GetExcluded(), CatchingUp: m.GetCatchingUp(), NoArbiter: m.GetNoArbiter(),
			Duplicates: m.GetDuplicates(), Partitioned: slices.Contains(c.GetAuthority().GetPartitioned(), m.GetName()),
			FailedStores: m.GetFailedStores(),
		})
	}
	slices.SortStableFunc(view.Members, func(a, b MemberView) int { return strings.Compare(a.Name, b.Name) })
	for _, d := range c.GetDomains() {
		domain := DomainView{Name: d.GetName(), Delegate: d.GetDelegate(), Blocked: d.GetBlocked()}
		domain.Reachable = d.GetReported() || slices.ContainsFunc(view.Members, func(m MemberView) bool { return m.Name == domain.Delegate && m.Reachable })
		if d.GetReported() {
			domain.Leases, domain.Waiters = new(d.GetLeases()), new(d.GetWaiters())
		}
		view.Domains = append(view.Domains, domain)
	}
	return view
}

// isLeader reports whether the responding node is the leader.
func (v ClusterView) isLeader() bool { return v.Leader != "" && v.Leader == v.ReportedBy }

func (v ClusterView) WriteText(w io.Writer) {
	v.Verdict.WriteText(w)
	fmt.Fprintln(w)
	held := fmt.Sprintf("%d held", v.Leases)
	if v.Waiters != nil {
		held += fmt.Sprintf(", %d waiting", *v.Waiters)
	}
	if v.Authority != nil && v.Authority.Mode == authority.Fallback { // no member tracks every shard
		held = "not counted in fallback mode; run coordd lease list"
	}
	leader := v.Leader
	if leader != "" {
		leader += fmt.Sprintf(" at %s, term %d, epoch %d", v.LeaderAddress, v.Term, v.Epoch)
	}
	reporter := v.ReportedBy + ", release " + v.Release
	if v.State != "" {
		reporter += ", " + v.State
	}
	grants := yesNo(v.Serving)
	if v.Serving {
		grants += v.Authority.modeSuffix()
	}
	pairs := []string{"grants leases", grants, "leader", orNone(leader), "leases", held}
	if v.Jobs != nil {
		pairs = append(pairs, "jobs", v.Jobs.String())
	}
	pairs = append(pairs, v.Authority.fields(v.isLeader())...)
	pairs = append(pairs,
		"cluster", orNone(v.Cluster),
		"election timeout", cli.Milliseconds(v.ElectionTimeoutMS).String(),
		"reported by", reporter)
	if v.Drills {
		pairs = append(pairs, "DRILLS", "enabled on "+v.ReportedBy+" (--enable-drills): coordd drill can partition or restart it")
	}
	cli.WriteFields(w, pairs...)
	v.writeMembers(w)
	v.Authority.writeStores(w)
	v.writeDomains(w)
	v.JobState.WriteText(w)
}

func (v ClusterView) writeDomains(w io.Writer) {
	if len(v.Domains) == 0 {
		return
	}
	fmt.Fprintln(w)
	cli.WriteTable(w, "DOMAIN\tDELEGATE\tLEASES\tWAITERS", len(v.Domains), func(i int) []string {
		switch d := v.Domains[i]; {
		case !d.Reachable:
			return []string{d.Name, d.Delegate + " (unreachable)", "-", "-"}
		case d.Blocked:
			return []string{d.Name, d.Delegate + " (not serving)", "-", "-"}
		case d.Leases == nil:
			return []string{d.Name, d.Delegate, "-", "-"}
		default:
			return []string{d.Name, d.Delegate, fmt.Sprint(*d.Leases), fmt.Sprint(*d.Waiters)}
		}
	})
}

func (v ClusterView) writeMembers(w io.Writer) {
	if len(v.Members) == 0 {
		return
	}
	fmt.Fprintln(w)
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	defer t.Flush()
	fmt.Fprintln(t, "MEMBER\tADDRESS\tSITE\tROLE\tREACHABLE\tROUND TRIP\tNOTE")
	for _, m := range v.Members {
		fmt.Fprintln(t, strings.TrimRight(strings.Join(
			[]string{m.Name, m.Address, dash(m.Site), m.role(), yesNo(m.Reachable), roundTrip(m.RoundTripUS, m.Reachable), m.note()}, "\t"), "\t"))
	}
}

func (m MemberView) role() string {
	switch {
	case m.Leader:
		return "leader"
	case m.Excluded:
		return "-"
	case m.Voter:
		return "voter"
	default:
		return "non-voter"
	}
}

// note omits the sync state of an unreachable member, which may be outdated.
func (m MemberView) note() string {
	if !m.Unsynced || !m.Reachable {
		return m.Note
	}
	return strings.TrimPrefix(m.Note+"; not synced", "; ")
}

func roundTrip(us uint32, reachable bool) string {
	if us == 0 || !reachable { // the last measurement is outdated
		return "-"
	}
	return fmt.Sprintf("%.1fms", float64(us)/1000)
}

func orNone(s string) string {
	if s == "" {
		return "none"
	}
	return s
}

func dash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}
