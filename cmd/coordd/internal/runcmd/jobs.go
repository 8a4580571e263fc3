package runcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/transport"
)

func listJobs(ctx context.Context, c *transport.Conn) (cli.Document, error) {
	jobs, err := c.Runs().Jobs(ctx, "")
	view := jobsView{Jobs: []jobView{}}
	for _, j := range jobs {
		view.Jobs = append(view.Jobs, jobView{j, j.Failing()})
	}
	return view, err
}

type jobView struct {
	runs.Job
	IsFailing bool `json:"failing"`
}

type jobsView struct {
	Jobs []jobView `json:"jobs"`
}

func (v jobsView) WriteText(w io.Writer) {
	if len(v.Jobs) == 0 {
		fmt.Fprintln(w, "no jobs are recorded; start one with coordd cron, or coordd run with --schedule or --once")
		return
	}
	cli.WriteTable(w, "JOB\tSTATE\tSCHEDULE\tLAST KEY\tOUTCOME\tSITE\tLAST SUCCESS\tNEXT DUE", v.Jobs, jobRow)
	for _, j := range v.Jobs {
		if warning := j.Warning(); warning != "" {
			fmt.Fprintln(w, "warning:", warning)
		}
	}
}

func jobRow(j jobView) []string {
	last := runs.Run{Key: "-", Outcome: "-"}
	if len(j.Recent) > 0 { // a run in progress explains why later times are missed
		last = j.Recent[max(slices.IndexFunc(j.Recent, func(r runs.Run) bool { return r.Outcome == runs.Started }), 0)]
	}
	state := "ok"
	if j.Overdue {
		state = "OVERDUE"
	} else if j.Failing() {
		state = "FAILING"
		if last.Outcome != runs.Started {
			last = j.Failure()
		}
	}
	return []string{
		j.Lease, state, cmp.Or(j.Schedule, "-"), last.Key, describeOutcome(last), cmp.Or(last.Owner.Site, "-"),
		formatTime(j.LastSuccess, "never"), formatTime(j.NextDue, "-"),
	}
}

func formatTime(t time.Time, zero string) string {
	if t.IsZero() {
		return zero
	}
	return t.Format(time.RFC3339)
}

func describeOutcome(r runs.Run) string {
	if r.Unsaved() {
		return "completed (state not saved)"
	}
	if r.ExitCode != 0 {
		return fmt.Sprintf("%s (exit %d)", r.Outcome, r.ExitCode)
	}
	return string(r.Outcome)
}

func newRunsRemove() *cobra.Command {
	var op cli.ClientCall
	return op.Register(&cobra.Command{
		Use:   "remove NAME",
		Short: "Remove a job from the list",
		Long: `Removes job NAME from the list, the metrics and the status page. Stop its schedulers
first, or its next run adds it again. Its completed keys stay completed.`,
		Example: "  coordd runs remove billing",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return op.PrintCall(cmd, func(ctx context.Context, c *transport.Conn) (cli.Document, error) {
				if err := op.CheckAddrsFirst(ctx, c); err != nil {
					return nil, err
				}
				removed, err := c.Runs().RemoveJob(ctx, args[0])
				return removedView{Job: args[0], Removed: removed}, err
			})
		},
		ValidArgsFunction: cli.CompleteLease,
	})
}

type removedView struct {
	Job     string `json:"job"`
	Removed bool   `json:"removed"` // false if it was not listed
}

func (v removedView) WriteText(w io.Writer) {
	if v.Removed {
		fmt.Fprintf(w, "removed job %q\n", v.Job)
	} else {
		fmt.Fprintf(w, "job %q is not listed; coordd runs list shows the names\n", v.Job)
	}
}
