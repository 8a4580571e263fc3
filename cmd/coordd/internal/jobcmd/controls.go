package jobcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/transport"
)

// Advice after an unknown outcome.
const (
	checkList = "check coordd job list"
	checkShow = "check coordd job show before you repeat it"
)

func newPause() *cobra.Command {
	var (
		op     cli.ClientCall
		length time.Duration
		reason string
	)

	cmd := &cobra.Command{
		Use:   "pause JOB",
		Short: "Keep a job from starting at any site",
		Long: `Pauses JOB until coordd job resume, or for the given time. Scheduled times in the
pause are skipped: they are not overdue, and do not run later. A running attempt
continues; coordd job cancel stops it. A second pause replaces the end and the reason.`,
		Example: "  coordd job pause billing --for 2h --reason 'database upgrade'",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("for") && length < time.Second {
				return cli.Usagef("invalid --for %v: want at least 1s", length)
			}
			return printChange(cmd, &op, checkShow, func(ctx context.Context, b runs.Backend) (cli.Document, error) {
				p, err := b.Pause(ctx, args[0], length, reason)
				if err != nil {
					return nil, err
				}
				return pausedView{p, lookUpFormat(ctx, b, args[0])}, nil
			})
		},
	}

	cmd.Flags().DurationVar(&length, "for", 0, "resume the job after this long")
	cmd.Flags().StringVar(&reason, "reason", "", "`text` to show with the pause")
	return op.Register(withoutEnv(cmd))
}

type pausedView struct {
	Pause runs.Pause `json:"pause"`

	format timeFormat
}

func (v pausedView) WriteText(w io.Writer) { writePause(w, v.Pause, v.format) }

func newCancel() *cobra.Command {
	var op cli.ClientCall
	return op.Register(&cobra.Command{
		Use:   "cancel JOB",
		Short: "Stop a job's attempt and its retries",
		Long: `Cancels the key of JOB that is running, or else the latest that awaits a retry. The
attempt stops at its next renewal, and no site retries it. Queued triggers are dropped.
Later scheduled times still run; coordd job pause skips them.`,
		Example: "  coordd job cancel billing",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return printChange(cmd, &op, checkShow, func(ctx context.Context, b runs.Backend) (cli.Document, error) {
				c, err := b.Cancel(ctx, args[0])
				if err != nil {
					return nil, err
				}
				return canceledView{c, lookUpFormat(ctx, b, args[0])}, nil
			})
		},
	})
}

type canceledView struct {
	runs.Cancellation

	format timeFormat
}

func (v canceledView) WriteText(w io.Writer) {
	local := v.format.localTime(v.Run.Key)
	switch {
	case v.Stopping:
		fmt.Fprintf(w, "canceled key %q%s; %s stops at its next renewal\n",
			v.Run.Key, local, cli.Printable(v.Run.Owner.String()))
	case v.Run.Key != "":
		fmt.Fprintf(w, "canceled key %q%s, which was not running; no site retries it\n", v.Run.Key, local)
	default:
		fmt.Fprintln(w, "no attempt to cancel")
	}
	if v.Triggers > 0 {
		fmt.Fprintf(w, "triggers removed from the queue: %d\n", v.Triggers)
	}
}

func newRemove() *cobra.Command {
	var (
		op   cli.ClientCall
		site string
	)

	cmd := &cobra.Command{
		Use:   "remove JOB",
		Short: "Forget a retired job, or one of its sites",
		Long: `Removes JOB from the list, the metrics and the status page, and forgets its schedule.
Stop its schedulers first, or its next run adds it again. Its completed keys stay
completed.

With --site, it only stops expecting a scheduler there. Use that to retire a site, or
to declare that a job is meant to run at only one.`,
		Example: `  coordd job remove billing
  coordd job remove billing --site azure`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("site") && site == "" { // an unset variable must not remove the job
				return cli.Usagef("--site is empty; name a site, or omit it to remove the whole job")
			}
			return printChange(cmd, &op, checkList, func(ctx context.Context, b runs.Backend) (cli.Document, error) {
				view := removedView{Job: args[0], Site: site}
				removed, err := b.RemoveJob(ctx, args[0], site)
				if err == nil && !removed {
					err = errs.Errorf(leases.ErrInvalid, "%v is not listed; coordd job list shows the names", view)
				}
				return view, err
			})
		},
	}

	cmd.Flags().StringVar(&site, "site", "", "only stop expecting a scheduler at the site with this `name`")
	return op.Register(withoutEnv(cmd))
}

type removedView struct {
	Job  string `json:"job"`
	Site string `json:"site,omitempty"`
}

func (v removedView) String() string {
	if v.Site != "" {
		return fmt.Sprintf("site %q of job %q", v.Site, v.Job)
	}
	return fmt.Sprintf("job %q", v.Job)
}

func (v removedView) WriteText(w io.Writer) { fmt.Fprintln(w, "removed", v) }

func newResume() *cobra.Command {
	var op cli.ClientCall
	return op.Register(&cobra.Command{
		Use:   "resume [JOB]",
		Short: "End the pause of a job, or of all jobs",
		Long: `Lets JOB start keys again. Times that coordd job pause has skipped do not run.
If the job was paused because its final state was not saved, save that first, or the
next key starts from older state.
See "A failed final save" in docs/guides/state-recovery.md.

Without JOB, it ends the pause of all runs and restores after coordd arbiter recover.
Reconnect all sites first, or a restore may miss the latest save.

If records were lost or damaged, a completed key may run again, so first stop any script
that may retry one. A scheduled time from before the loss also needs coordd job clear.`,
		Example: `  coordd job resume billing
  coordd job resume`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 && args[0] == "" { // an unset variable must not resume all jobs
				return leases.ValidateName("")
			}
			return printChange(cmd, &op, checkList, func(ctx context.Context, b runs.Backend) (cli.Document, error) {
				ended, err := b.Resume(ctx, cli.OptionalArg(args))
				return resumedView{Resumed: ended.Reason != "", Ended: ended}, err
			})
		},
	})
}

type resumedView struct {
	Resumed bool       `json:"resumed"` // false if there was no such pause
	Ended   runs.Pause `json:"ended,omitzero"`
}

func (v resumedView) WriteText(w io.Writer) {
	switch {
	case !v.Resumed:
		fmt.Fprintln(w, "nothing to resume; coordd job list shows the names of paused jobs")
	case v.Ended.Lease == "":
		fmt.Fprintf(w, "resumed runs and restores; a scheduled time up to %s first needs coordd job clear\n",
			runs.ScheduledKey(v.Ended.Since))
	default:
		fmt.Fprintf(w, "resumed job %q\n", v.Ended.Lease)
	}
}

func newClear() *cobra.Command {
	var op cli.ClientCall
	return op.Register(&cobra.Command{
		Use:   "clear JOB KEY",
		Short: "Let a key run again",
		Long: `Records KEY as cleared, so that it can run as a first attempt. This starts nothing:
use coordd job trigger --time for a scheduled time, or else coordd run --once.
It fails while the key is running. After a loss of records, it also lets a scheduled
time from before the loss run.

For a scheduled job, KEY may be a date with one scheduled time, in the job's time zone.`,
		Example: "  coordd job clear billing 2026-12-25",
		Args:    cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			const advice = "clear it again, unless coordd job runs shows a later run"
			return printChange(cmd, &op, advice, func(ctx context.Context, b runs.Backend) (cli.Document, error) {
				key, err := resolveKey(ctx, b, args[0], args[1])
				if err != nil {
					return nil, err
				}

				cleared, err := b.Clear(ctx, args[0], key)
				if err != nil {
					return nil, err
				}
				return clearedView{cleared, lookUpFormat(ctx, b, args[0])}, nil
			})
		},
	})
}

type clearedView struct {
	Cleared runs.Run `json:"cleared"`

	format timeFormat
}

func (v clearedView) WriteText(w io.Writer) {
	what := v.Cleared.String()
	if v.Cleared.Outcome == runs.Missed || v.Cleared.Outcome == runs.Evicted { // it may have run
		what = fmt.Sprintf("key %q has no record, and may now run once", v.Cleared.Key)
	}
	how := "coordd run with --once " + cli.ShellQuote(v.Cleared.Key)
	if !runs.ScheduledTime(v.Cleared.Key).IsZero() {
		how = "coordd job trigger with --time " + v.Cleared.Key
	}
	fmt.Fprintf(w, "cleared%s: %s\nto run it now, use %s\n", v.format.localTime(v.Cleared.Key), what, how)
}

// printChange makes an operator's change and prints its result. After an unknown outcome it gives the advice, because
// a retry could undo a later run or pause.
func printChange(
	cmd *cobra.Command, op *cli.ClientCall, advice string,
	change func(context.Context, runs.Backend) (cli.Document, error),
) error {
	var view cli.Document
	var unknown error
	err := op.Call(cmd.Context(), func(ctx context.Context, c *transport.Conn) (err error) {
		if err := op.CheckAddrsFirst(ctx, c); err != nil {
			return err
		}
		if view, err = change(ctx, c.Runs()); errors.Is(err, leases.ErrUnknownOutcome) {
			unknown = errs.Advise(err, advice)
			err = nil
		}
		return err
	})
	if err := cmp.Or(err, unknown); err != nil {
		return err
	}
	return op.Print(cmd.OutOrStdout(), view)
}

// withoutEnv limits cmd's flags so far to the command line. COORDD_SITE and COORDD_WAIT are meant for coordd run.
func withoutEnv(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().VisitAll(func(f *pflag.Flag) { f.Annotations = map[string][]string{cli.NoEnvAnnotation: {"true"}} })
	return cmd
}
