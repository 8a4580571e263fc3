package jobcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/transport"
)

func newList() *cobra.Command {
	var (
		op    cli.ClientCall
		check bool
	)

	cmd := &cobra.Command{
		Use:   "list [PREFIX]",
		Short: "List jobs",
		Long: `Lists jobs with their state, schedulers by site, last outcome and next time. A state in
capitals needs attention, and a line below the table says why. A site is "up" if a
scheduler runs there, "draining" while that stops, and "external" if something else,
such as cron, starts each run. Jobs that a scheduler cannot schedule, as when the policy
denies them, follow the table. With PREFIX, only those of your own client do.`,
		Example: `  coordd job list
  coordd job list billing/ --check`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			var list runs.JobList
			err := op.PrintCall(cmd, func(ctx context.Context, c *transport.Conn) (_ cli.Document, err error) {
				list, err = c.Runs().Jobs(ctx, cli.OptionalArg(args))
				view := jobsView{Jobs: []jobView{}, Pause: list.Pause, Unscheduled: list.Unscheduled}
				for _, j := range list.Jobs {
					view.Jobs = append(view.Jobs, viewJob(runs.JobDetails{Job: j}, list))
				}
				return view, err
			})
			switch problems := DescribeProblems(list); {
			case err != nil || !check:
				return err
			case list.Pause.Err() != nil || problems != "":
				return cli.Exit(cli.ExitDegraded, cmp.Or(list.Pause.Err(), errors.New(problems)))
			case len(list.Jobs) == 0: // a monitor with a typo must not pass forever
				return cli.Exit(cli.ExitDegraded, errors.New("there is no job to check; check the prefix and --addr"))
			}
			return nil
		},
	}

	cmd.Flags().BoolVar(&check, "check", false, "exit 1 if a job needs attention, or none is listed")
	return op.Register(withoutEnv(cmd))
}

// DescribeProblems names the first jobs that need attention in one line, or returns "" if there are none.
func DescribeProblems(list runs.JobList) string {
	const limit = 3
	var all []string
	for _, j := range list.Jobs {
		if problems := j.Problems(); len(problems) > 0 {
			all = append(all, fmt.Sprintf("job %q %s", j.Lease, cli.Printable(strings.Join(problems, " and "))))
		}
	}
	if len(all) > limit {
		all = append(all[:limit], fmt.Sprintf("%d jobs need attention in all", len(all)))
	}

	for _, u := range list.Unscheduled[:min(len(list.Unscheduled), limit)] {
		all = append(all, cli.Printable(u.String()))
	}
	return strings.Join(all, "; ")
}

func newShow() *cobra.Command {
	var op cli.ClientCall
	return op.Register(&cobra.Command{
		Use:   "show JOB",
		Short: "Show a job's state, schedulers and last failure",
		Long: `Shows the state of JOB, its schedulers by site, next times, queued triggers, recent
runs and last failure. That includes the output if the job runs with --keep-output.`,
		Example: "  coordd job show billing",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return op.PrintCall(cmd, func(ctx context.Context, c *transport.Conn) (cli.Document, error) {
				j, err := c.Runs().GetJob(ctx, args[0])
				return viewJob(j, runs.JobList{}), err
			})
		},
	})
}

type jobView struct {
	runs.JobDetails
	State    runs.State `json:"state"`
	Problems []string   `json:"problems"`

	format timeFormat
}

// viewJob describes a job of the list. That is zero for a job from GetJob, which already has any
// pause of all jobs.
func viewJob(j runs.JobDetails, list runs.JobList) jobView {
	effective := list.ApplyPause(j.Job)
	return jobView{j, effective.State(), append([]string{}, effective.Problems()...), formatFor(j.Job)}
}

func (j jobView) stateText() string {
	if len(j.Problems) > 0 {
		return strings.ToUpper(string(j.State))
	}
	return string(j.State)
}

func (j jobView) WriteText(w io.Writer) {
	queued := join(j.Triggers[:min(len(j.Triggers), 3)], func(t runs.Trigger) string { return j.format.key(t.Key) })
	if len(j.Triggers) > 3 {
		queued += fmt.Sprintf(" and %d more", len(j.Triggers)-3)
	}

	next := join(j.Next, func(t time.Time) string { return j.format.time(t, "") })
	cli.WriteFields(w, "job", j.Lease, "state", j.stateText(), "problems", strings.Join(j.Problems, "; "),
		"schedule", j.Schedule, "next", next, "triggered", queued,
		"last success", j.format.time(j.LastSuccess, "never"), "warning", strings.Join(j.Warnings, "; "))

	writePause(w, j.Pause, j.format)
	if len(j.Sites) > 0 {
		fmt.Fprintln(w)
		cli.WriteTable(w, "SITE\tSTATE\tLAST CALL\tSCHEDULERS", j.Sites, func(s runs.Site) []string {
			return []string{
				cmp.Or(s.Name, "-"), siteState(s), j.format.time(s.LastCall, "-"),
				cmp.Or(join(s.Schedulers, leases.Owner.String), "-"),
			}
		})
	}

	fmt.Fprintln(w)
	runsView{Runs: j.Recent, format: j.format}.WriteText(w)
	if f := j.LastFailure; f.Run.Key != "" {
		fmt.Fprintln(w)
		cli.WriteFields(w, "last failure", describeAttempt(f.Run, j.format),
			"started", j.format.time(f.Run.StartedAt, ""), "reason", f.Reason)
		for line := range strings.Lines(f.Output) { // the prefix keeps it from posing as this command's output
			fmt.Fprintln(w, "  |", cli.Printable(strings.ReplaceAll(strings.TrimSuffix(line, "\n"), "\t", "    ")))
		}
	}
}

func siteState(s runs.Site) string {
	switch {
	case s.Draining:
		return "draining"
	case !s.Live:
		return "LOST"
	case len(s.Schedulers) == 0: // it has called for the last time, but no known process waits for the next
		return "external"
	default:
		return "up"
	}
}

func join[T any](items []T, text func(T) string) string {
	var all []string
	for _, item := range items {
		all = append(all, text(item))
	}
	return strings.Join(all, ", ")
}

type jobsView struct {
	Jobs  []jobView  `json:"jobs"`
	Pause runs.Pause `json:"pause,omitzero"` // of all jobs

	Unscheduled []runs.Unscheduled `json:"unscheduled,omitempty"`
}

func (v jobsView) WriteText(w io.Writer) {
	defer writePause(w, v.Pause, timeFormat{})
	defer v.writeUnscheduled(w)
	if len(v.Jobs) == 0 {
		fmt.Fprintln(w, "no jobs found; start one with coordd cron, or coordd run with --schedule or --once")
		return
	}

	cli.WriteTable(w, "JOB\tSTATE\tSCHEDULE\tSCHEDULERS\tLAST KEY\tOUTCOME\tLAST SUCCESS\tNEXT DUE", v.Jobs, v.row)
	for _, j := range v.Jobs {
		if problems := DescribeProblems(runs.JobList{Jobs: []runs.Job{j.Job}}); problems != "" {
			fmt.Fprintln(w, problems)
		}
		if j.Pause.Manual { // any other pause is a problem
			writePause(w, j.Pause, j.format)
		}
		for _, warning := range j.Warnings {
			fmt.Fprintln(w, "warning:", warning)
		}
	}
}

func (v jobsView) writeUnscheduled(w io.Writer) {
	for _, u := range v.Unscheduled {
		fmt.Fprintln(w, cli.Printable(u.String()))
	}
}

func writePause(w io.Writer, p runs.Pause, format timeFormat) {
	if p.Manual {
		fmt.Fprintf(w, "job %q is paused from %s until %s: %s\n", p.Lease, format.time(p.Since, ""),
			format.time(p.Until, "coordd job resume"), cli.Printable(p.Reason))
	} else if err := p.Err(); err != nil {
		fmt.Fprintf(w, "since %s, %v\n", format.time(p.Since, "an unknown time"), err)
	}
}

func (v jobsView) row(j jobView) []string {
	last := runs.Run{Key: "-", Outcome: "-"}
	j.Recent = slices.DeleteFunc(slices.Clone(j.Recent), func(r runs.Run) bool { return r.Dropped })
	if len(j.Recent) > 0 { // a run in progress explains why later times are missed
		last = j.Recent[max(slices.IndexFunc(j.Recent, func(r runs.Run) bool { return r.Outcome == runs.Started }), 0)]
	}
	if last.Attempt > 0 { // a backfill is listed by its scheduled time
		last = slices.MaxFunc(j.Recent, func(a, b runs.Run) int { return cmp.Compare(a.Token, b.Token) })
	}
	if j.Failing() && j.State != runs.StateOverdue && last.Outcome != runs.Started {
		last = j.Failure()
	}

	sites := join(j.Sites, func(s runs.Site) string { return strings.TrimSpace(s.Name + " " + siteState(s)) })
	return []string{
		j.Lease, j.stateText(), cmp.Or(j.Schedule, "-"), cmp.Or(sites, "-"), j.format.key(last.Key),
		describeOutcome(last), j.format.time(j.LastSuccess, "never"), j.format.time(j.NextDue, "-"),
	}
}

func describeAttempt(r runs.Run, format timeFormat) string {
	return fmt.Sprintf("%s: %s, attempt %d by %v", format.key(r.Key), describeOutcome(r), r.Attempt, r.Owner)
}

func describeOutcome(r runs.Run) string {
	if r.Dropped {
		return "missed (schedule changed)"
	}
	if r.ExitCode != 0 {
		return fmt.Sprintf("%s (exit %d)", r.Outcome, r.ExitCode)
	}
	return string(r.Outcome)
}
