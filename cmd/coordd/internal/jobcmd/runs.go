// Package jobcmd implements coordd job, which shows and controls jobs.
package jobcmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/transport"
)

// NewJob returns the job command.
func NewJob() *cobra.Command {
	all := []*cobra.Command{
		newList(), newShow(), newRuns(), newPause(), newResume(), newTrigger(), newCancel(), newClear(), newRemove(),
	}

	for _, cmd := range all {
		cmd.ValidArgsFunction = cli.CompleteJob
	}
	return cli.Group(&cobra.Command{
		Use:   "job COMMAND",
		Short: "Show and control jobs",
		Long: `A job is a name that coordd cron runs, or coordd run with --schedule or --once. The
controls apply to all sites, and coordd events shows who used them.
Dates and times are in the time zone of the job's schedule. Keys and JSON are in UTC.`,
		Example: `  coordd job list
  coordd job show billing
  coordd job trigger billing --wait`,
		DisableFlagsInUseLine: true,
	}, all...)
}

func newRuns() *cobra.Command {
	var (
		op    cli.ClientCall
		limit int
	)

	cmd := &cobra.Command{
		Use:   "runs JOB [KEY]",
		Short: "List a job's runs",
		Long: `Lists the latest attempt for each key of JOB, and the scheduled times that it missed.
A date as KEY selects the scheduled times of that day, in the job's time zone.`,
		Example: `  coordd job runs billing
  coordd job runs billing 2026-12-25 -o json`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if limit < 0 {
				return cli.Usagef("invalid --limit %d: want 1 or more, or 0 for all", limit)
			}
			view, err := selectRuns(cmd.Context(), &op.ClientFlags, args[0], cli.OptionalArg(args[1:]), limit)
			if err != nil {
				return err
			}
			return op.Print(cmd.OutOrStdout(), view)
		},
	}

	cmd.Flags().IntVar(&limit, "limit", runs.MaxRecent,
		"maximum number of runs, or 0 for all; more than the default is slow")
	return op.Register(cmd)
}

// selectRuns lists all runs if key is empty. A key without a record may be a date, or a time with an offset.
func selectRuns(ctx context.Context, conn *cli.ClientFlags, name, key string, limit int) (runsView, error) {
	view, err := listRuns(ctx, conn, runs.ListRequest{Lease: name, Key: key}, limit)
	if err != nil {
		return view, err
	}

	job, err := readJob(ctx, conn, name)
	if err != nil {
		return view, err
	}

	zone, err := job.Location()
	if err != nil {
		return view, err
	}

	var when timeArg
	if len(view.Runs) == 0 && runs.ScheduledTime(key).IsZero() && when.Set(key) == nil {
		first, last := when.bounds(zone)
		view, err = listRuns(ctx, conn, runs.ListRequest{Lease: name}, 0)
		view.Runs = slices.DeleteFunc(view.Runs, func(r runs.Run) bool {
			at := runs.ScheduledTime(r.Key)
			return at.Before(first) || at.After(last)
		})
	}

	view.format = timeFormat{zone}
	return view, err
}

// listRuns reads pages until it has limit runs, or all if limit is 0.
func listRuns(ctx context.Context, conn *cli.ClientFlags, req runs.ListRequest, limit int) (runsView, error) {
	view := runsView{Runs: []runs.Run{}}
	for first := true; first || view.More && len(view.Runs) != limit; first = false {
		req.Limit = runs.MaxPage
		if limit > 0 {
			req.Limit = min(req.Limit, limit-len(view.Runs))
		}
		err := conn.Call(ctx, func(ctx context.Context, c *transport.Conn) error {
			page, err := c.Runs().List(ctx, req)
			if err == nil && first && len(page.Runs) == 0 {
				_, err = c.Runs().GetJob(ctx, req.Lease) // it fails for an unknown job
			}
			if err == nil {
				view.Runs = append(view.Runs, page.Runs...)
				view.More = page.Next != ""
				req.After = page.Next
				view.Pause = page.Pause
			}
			return err
		})
		if err != nil {
			return view, err
		}
	}
	return view, nil
}

type runsView struct {
	Runs  []runs.Run `json:"runs"`
	More  bool       `json:"more"`
	Pause runs.Pause `json:"pause,omitzero"`

	format timeFormat
}

func (v runsView) WriteText(w io.Writer) {
	defer writePause(w, v.Pause, v.format)
	if len(v.Runs) == 0 {
		fmt.Fprintln(w, "no runs are recorded")
		return
	}

	cli.WriteTable(w, "KEY\tOUTCOME\tATTEMPT\tSTARTED\tTOOK\tTOKEN\tHOLDER", v.Runs, func(r runs.Run) []string {
		took := "-"
		if r.Attempt == 0 {
			return []string{v.format.key(r.Key), describeOutcome(r), "-", "-", "-", "-", "-"}
		}
		if !r.FinishedAt.IsZero() && r.Outcome != runs.Cleared {
			took = max(r.FinishedAt.Sub(r.StartedAt), 0).Round(100 * time.Millisecond).String()
		} else if r.Outcome == runs.Started {
			took = max(time.Since(r.StartedAt), 0).Round(time.Second).String() + " so far"
		}
		return []string{
			v.format.key(r.Key), describeOutcome(r), strconv.Itoa(int(r.Attempt)), v.format.time(r.StartedAt, "-"),
			took, r.Token.String(), r.Owner.String(),
		}
	})
	if v.More {
		fmt.Fprintln(w, "there are earlier runs; raise --limit")
	}
}
