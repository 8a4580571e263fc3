// Package admincmd implements the commands that inspect and administer a running cluster.
package admincmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/jobcmd"
	"github.com/coordd/coordd/cmd/coordd/internal/leasecmd"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// refusedTimeout allows a few retries, because a load balancer may pick a member that is restarting.
const refusedTimeout = 500 * time.Millisecond

// NewStatus returns the status command.
func NewStatus() *cobra.Command {
	var (
		op   cli.ClientCall
		view statusView
	)

	cmd := &cobra.Command{
		Use:   "status [NAME]",
		Short: "Show the cluster's status, or a lease",
		Long: `Prints a verdict with its cause and the next step, the failures that the cluster
would survive now, and then the members, stores, jobs and domains. The exit code is
0 for HEALTHY, 1 for DEGRADED (leases are still granted) and 69 for UNAVAILABLE. With
NAME, it acts as coordd lease get. Jobs that need attention add only a warning; to
check them, use coordd job list --check.

If every address refuses the connection, it fails within a second. Set --timeout to
wait for a member that is starting.`,
		Example: `  coordd status
  coordd status nightly
  coordd status --addr 10.0.0.1:7420,10.0.0.2:7420 --verbose
  coordd status -o json | jq -r .verdict.health`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 {
				return leasecmd.PrintLease(cmd, &op, args[0])
			}
			began := time.Now()
			var refused error
			err := op.Call(cmd.Context(), func(ctx context.Context, c *transport.Conn) error {
				cluster, err := c.ClusterStatus(ctx)
				if errors.Is(err, transport.ErrNoServer) && time.Since(began) > refusedTimeout &&
					!cmd.Flags().Changed("timeout") {
					refused = err
					return nil // ends the retries
				} else if err != nil {
					return err
				}
				view.cluster, view.verdict = cluster, health.Assess(cluster)
				if view.granting() && view.cluster.Authority != nil {
					view.addJobs(ctx, c.Runs())
				}
				if mixed := cli.CheckAddrs(ctx, c); mixed != nil {
					cause, next := errs.Split(mixed)
					view.verdict.Problems = append(view.verdict.Problems,
						&coorddv1.Problem{Cause: cause, NextStep: next})
				}
				return nil
			})
			if err = cmp.Or(err, refused); cli.ExitCode(err) == cli.ExitUnavailable {
				view.verdict = &coorddv1.Verdict{Health: health.Unavailable, Problems: []*coorddv1.Problem{{
					Cause:    "no member returned its status at " + op.Addrs.String(),
					NextStep: "check the members, --addr, the network and the certificates",
				}}}
			} else if err != nil {
				return err
			}
			return cmp.Or(op.Print(cmd.OutOrStdout(), view), err, view.err())
		},
		ValidArgsFunction: cli.CompleteLease,
	}

	cmd.Flags().BoolVarP(&view.verbose, "verbose", "v", false,
		"also show the state of the protocol, checkpoints and topics")
	return op.Register(cmd)
}

// addJobs adds the jobs that the caller may read. They do not change the cluster's health.
func (v *statusView) addJobs(ctx context.Context, records runs.Backend) {
	ctx, cancel := cli.WithRequestTimeout(ctx)
	defer cancel()
	list, err := records.Jobs(ctx, "")
	if err != nil && !errs.IsAny(err, leases.ErrDenied, leases.ErrInvalid) {
		v.jobs = "unknown, because the list is slow or cannot be read; run coordd job list"
		if s := v.verdict.Survival; len(s.Survives) > 0 {
			s.Hint = strings.TrimPrefix(s.Hint+"; the jobs' schedulers are unknown", "; ")
		}
		return
	}
	if cause := jobcmd.DescribeProblems(list); cause != "" {
		v.verdict.Problems = append(v.verdict.Problems,
			&coorddv1.Problem{Cause: cause, NextStep: "run coordd job list, then coordd job show JOB"})
	}

	health.ExceptJobs(v.verdict.Survival, list.Jobs)
	counts := map[runs.State]int{}
	for _, j := range list.Jobs {
		state := list.ApplyPause(j).State()
		counts[state]++
	}

	for _, state := range slices.Sorted(maps.Keys(counts)) {
		v.jobs = strings.TrimPrefix(fmt.Sprintf("%s, %d %s", v.jobs, counts[state], state), ", ")
	}
}

// statusView is the output of coordd status.
type statusView struct {
	cluster *coorddv1.ClusterStatus // nil if no member returned it
	verdict *coorddv1.Verdict
	jobs    string // their number in each state
	verbose bool
}

func (v statusView) granting() bool { return v.verdict.Health != health.Unavailable }

// err returns the error that sets the exit code.
func (v statusView) err() error {
	switch v.verdict.Health {
	case health.Degraded:
		return cli.Exit(cli.ExitDegraded, nil)
	case health.Unavailable:
		p := v.verdict.Problems[0]
		return cli.Exit(cli.ExitUnavailable, fmt.Errorf("cannot grant leases: %s; %s", p.Cause, p.NextStep))
	}
	return nil
}

// MarshalJSON returns the response of GET /v1/status?verdict=true.
func (v statusView) MarshalJSON() ([]byte, error) {
	format := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}
	return format.Marshal(&coorddv1.StatusResponse{Cluster: v.cluster, Verdict: v.verdict})
}

func (v statusView) WriteText(w io.Writer) {
	writeVerdict(w, v.verdict)
	c := v.cluster
	if c == nil {
		return
	}

	writeMembers(w, slices.Concat(c.Members, c.Unjoined))
	writeStores(w, c.Authority.GetArbiter().GetStores())
	held := fmt.Sprintf("%d held", c.Leases)
	if authority.Mode(c.Authority.GetMode()) == authority.Fallback { // no member tracks every shard
		held = "not counted in fallback mode; run coordd lease list"
	} else if v.granting() {
		held += fmt.Sprintf(", %d waiting", c.Waiters)
	}

	var drilled []string
	for _, m := range c.Members {
		if m.Settings["enable-drills"] != "" || c.Drills && m.Name == c.Node {
			drilled = append(drilled, m.Name)
		}
	}

	slices.Sort(drilled)
	drills := strings.Join(drilled, ", ")
	if drills != "" {
		drills = "coordd drill can partition or restart " + drills + " (--enable-drills)"
	}

	fmt.Fprintln(w)
	cli.WriteFields(w, "jobs", v.jobs, "leases", held, "releases", mixedReleases(c), "DRILLS", drills)
	writeDomains(w, c)
	if v.verbose {
		fmt.Fprintln(w)
		cli.WriteFields(w, slices.Concat(clusterFields(c), authorityFields(c), jobStateFields(c.JobState))...)
	}
}

// mixedReleases lists the members by release, or returns "" unless they differ.
func mixedReleases(c *coorddv1.ClusterStatus) string {
	names := map[string][]string{}
	for _, m := range c.Members {
		if m.Release != "" {
			names[m.Release] = append(names[m.Release], m.Name)
		}
	}
	if len(names) < 2 {
		return ""
	}

	text := "MIXED: "
	for _, release := range slices.Sorted(maps.Keys(names)) {
		slices.Sort(names[release])
		text += fmt.Sprintf("%s on %s; ", release, strings.Join(names[release], ", "))
	}
	return fmt.Sprintf("%susing feature level %d", text, c.FeatureLevel)
}

func writeVerdict(w io.Writer, v *coorddv1.Verdict) {
	label := v.Health
	if v.Health == health.Healthy {
		fmt.Fprintf(w, "%s: leases are granted and all members are reachable\n", v.Health)
		label = "warning"
	}
	for _, p := range v.Problems {
		fmt.Fprintf(w, "%s: %s\n  next step: %s\n", label, p.Cause, p.NextStep)
		label = "also"
	}
	if v.Survival != nil {
		fmt.Fprintln(w, cli.Printable(health.DescribeSurvival(v.Survival)))
	}
}

// writeSection writes a blank line and a table, or nothing if there are no items.
func writeSection[T any](w io.Writer, head string, items []T, row func(T) []string) {
	if len(items) > 0 {
		fmt.Fprintln(w)
		cli.WriteTable(w, head, items, row)
	}
}

func writeMembers(w io.Writer, members []*coorddv1.Member) {
	byName := func(a, b *coorddv1.Member) int { return strings.Compare(a.Name, b.Name) }
	members = slices.SortedStableFunc(slices.Values(members), byName)
	writeSection(w, "MEMBER\tADDRESS\tSITE\tROLE\tREACHABLE\tROUND TRIP\tNOTE", members,
		func(m *coorddv1.Member) []string {
			note := m.Note
			if m.Unsynced && m.Reachable { // an unreachable member's report may be outdated
				note = strings.TrimPrefix(note+"; not synced", "; ")
			}
			latency := roundTrip(m.RoundTripUs, m.Reachable)
			return []string{m.Name, m.Address, dash(m.Site), role(m), yesNo(m.Reachable), latency, dash(note)}
		})
}

func role(m *coorddv1.Member) string {
	switch {
	case m.Leader:
		return "leader"
	case m.Excluded:
		return "-"
	case m.Voter:
		return "voter"
	}
	return "non-voter"
}

func writeStores(w io.Writer, stores []*coorddv1.ArbiterHealth) {
	writeSection(w, "STORE\tSITE\tREACHABLE\tROUND TRIP\tNOTE", stores, func(s *coorddv1.ArbiterHealth) []string {
		note := s.Error // the verdict has the next step
		if s.Unused {
			note = "unused: " + errs.Join(cmp.Or(s.Error, "not part of the arbiter"), s.NextStep)
		}
		latency := roundTrip(s.RoundTripUs, s.Reachable)
		return []string{s.Store, dash(cmp.Or(s.Site, s.Provider)), yesNo(s.Reachable), latency, dash(note)}
	})
}

func writeDomains(w io.Writer, c *coorddv1.ClusterStatus) {
	writeSection(w, "DOMAIN\tDELEGATE\tLEASES\tWAITERS", c.Domains, func(d *coorddv1.Domain) []string {
		reachable := func(m *coorddv1.Member) bool { return m.Name == d.Delegate && m.Reachable }
		switch {
		case !d.Reported && !slices.ContainsFunc(c.Members, reachable):
			return []string{d.Name, d.Delegate + " (unreachable)", "-", "-"}
		case d.Blocked:
			return []string{d.Name, d.Delegate + " (not serving)", "-", "-"}
		case !d.Reported:
			return []string{d.Name, d.Delegate, "-", "-"}
		}
		return []string{d.Name, d.Delegate, fmt.Sprint(d.Leases), fmt.Sprint(d.Waiters)}
	})
}

func roundTrip(us uint32, reachable bool) string {
	if us == 0 || !reachable { // the last measurement is outdated
		return "-"
	}
	return fmt.Sprintf("%.1fms", float64(us)/1000)
}

func orNone(s string) string { return cmp.Or(s, "none") }

func dash(s string) string { return cmp.Or(s, "-") }

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}
