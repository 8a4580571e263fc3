package jobcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases/runs"
)

const (
	pollInterval = time.Second
	maxLookups   = 8 // at once
)

func newTrigger() *cobra.Command {
	var (
		op           cli.ClientCall
		at, from, to timeArg
		site         string
		wait         bool
	)

	cmd := &cobra.Command{
		Use:   "trigger JOB",
		Short: "Run a job now, or run past scheduled times",
		Long: `Asks a coordd cron that schedules JOB for an extra run. With --time, or --from and
--to, it runs those scheduled times in order, except for completed ones. A date means
that whole day in the job's time zone. An accepted request survives the loss of a site.

With --site, only that site runs it, which tests a standby. Such a request is dropped
if the site loses its schedulers.`,
		Example: `  coordd job trigger billing --wait
  coordd job trigger billing --site azure --wait
  coordd job trigger billing --time 2026-12-25T02:00:00Z
  coordd job trigger billing --from 2026-12-20 --to 2026-12-24`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if from.at.IsZero() != to.at.IsZero() || !at.at.IsZero() && !from.at.IsZero() {
				return cli.Usagef("use either --time, or both --from and --to")
			}
			if cmd.Flags().Changed("site") && site == "" { // an unset variable must not test the wrong site
				return cli.Usagef("--site is empty; name a site, or omit it to let any site run the job")
			}

			req := runs.TriggerRequest{Lease: args[0], ID: runs.NewTriggerID(), Site: site}
			return trigger(cmd, &op, req, cmp.Or(at, from), cmp.Or(at, to), wait)
		},
	}

	cmd.Flags().Var(&at, "time", "scheduled time to run")
	cmd.Flags().Var(&from, "from", "start of a range of scheduled times")
	cmd.Flags().Var(&to, "to", "end of that range, inclusive")
	cmd.Flags().StringVar(&site, "site", "", "`name` of the only site that may run it")
	cmd.Flags().BoolVar(&wait, "wait", false, "wait for the runs, and exit 1 unless all are completed")
	return op.Register(withoutEnv(cmd))
}

func trigger(cmd *cobra.Command, op *cli.ClientCall, req runs.TriggerRequest, from, to timeArg, wait bool) error {
	if from.isDate == to.isDate { // otherwise their order depends on the zone
		req.From = from.at
		req.To = to.at
	}
	if err := req.Validate(); err != nil {
		return err
	}

	zone := time.UTC
	if !from.at.IsZero() {
		job, err := readJob(cmd.Context(), &op.ClientFlags, req.Lease)
		if err != nil {
			return err
		}
		if zone, err = job.Location(); err != nil {
			return err
		}
	}

	req.From, _ = from.bounds(zone)
	_, req.To = to.bounds(zone)

	conn, err := op.Dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx := cmd.Context()
	var queued []runs.Trigger
	err = cli.Retry(ctx, op.Timeout, "--timeout", func(ctx context.Context) (err error) {
		if err = op.CheckAddrsFirst(ctx, conn); err == nil {
			queued, err = conn.Runs().Trigger(ctx, req)
		}
		return err
	})
	if cli.Retryable(err) {
		return errs.Advise(err, "the request may be queued, so check coordd job show before you repeat it")
	} else if err != nil {
		return err
	}

	w := triggerWatcher{backend: conn.Runs(), job: req.Lease, timeout: op.Timeout, stderr: cmd.ErrOrStderr()}
	w.format = timeFormat{zone}
	view := triggerView{Job: req.Lease, Keys: w.lookUp(ctx, queued)}
	if wait {
		err = w.wait(ctx, view.Keys, pollInterval)
	}
	return cmp.Or(op.Print(cmd.OutOrStdout(), view), err)
}

type triggerView struct {
	Job  string         `json:"job"`
	Keys []triggeredKey `json:"keys"`
}

// triggeredKey is the progress of a trigger.
type triggeredKey struct {
	runs.Trigger
	State string   `json:"state"`        // "queued", "already completed" or an outcome
	Run   runs.Run `json:"run,omitzero"` // unset while the key has only earlier, unsuccessful attempts

	format timeFormat
}

func (k *triggeredKey) update(r runs.Run) {
	if r.Trigger == k.ID || r.Outcome == runs.Evicted {
		k.State = string(r.Outcome)
		k.Run = r
	} else if r.Outcome == runs.Completed {
		k.State = "already completed"
		k.Run = r
	}
}

func (k triggeredKey) String() string {
	if k.Run.Trigger != k.ID {
		return k.format.key(k.Key) + ": " + k.State
	}
	return cli.Printable(describeAttempt(k.Run, k.format))
}

func (v triggerView) WriteText(w io.Writer) {
	for _, k := range v.Keys {
		fmt.Fprintln(w, k)
	}
}

// triggerWatcher follows the keys of an accepted request.
type triggerWatcher struct {
	backend runs.Backend
	job     string
	timeout time.Duration // of each poll
	stderr  io.Writer
	format  timeFormat
}

func (w triggerWatcher) read(ctx context.Context, key string) (runs.Run, error) {
	page, err := w.backend.List(ctx, runs.ListRequest{Lease: w.job, Key: key, Limit: 1})
	return cmp.Or(page.Runs...), err
}

// lookUp finds the keys that are already completed. A failure is only a warning, because the request stands.
func (w triggerWatcher) lookUp(ctx context.Context, queued []runs.Trigger) []triggeredKey {
	ctx, cancel := cli.WithTimeout(ctx, w.timeout)
	defer cancel()
	keys := make([]triggeredKey, len(queued))
	var g errgroup.Group
	g.SetLimit(maxLookups)
	for i, t := range queued {
		keys[i] = triggeredKey{Trigger: t, State: "queued", format: w.format}
		g.Go(func() error {
			r, err := w.read(ctx, t.Key)
			keys[i].update(r)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		fmt.Fprintf(w.stderr, "coordd: some queued keys may be already completed: %s\n", errs.OneLine(err))
	}
	return keys
}

// wait updates each key until it has ended, through any outage. It fails unless all are completed.
func (w triggerWatcher) wait(ctx context.Context, keys []triggeredKey, interval time.Duration) error {
	incomplete := 0
	for i := range keys {
		for shown := ""; keys[i].Run.Outcome != runs.Completed; cli.Sleep(ctx, interval) {
			progress, err := w.poll(ctx, &keys[i])
			if cli.ExitCode(err) == cli.ExitUnavailable && ctx.Err() == nil {
				progress = "still waiting: " + errs.OneLine(err)
			} else if err := cmp.Or(context.Cause(ctx), err); err != nil {
				return errs.Advise(err, "queued keys still run, unless you use coordd job cancel")
			} else if progress == "" {
				break
			}
			if progress != shown {
				fmt.Fprintf(w.stderr, "coordd: [%d/%d] %s\n", i+1, len(keys), progress)
			}
			shown = progress
		}
		if keys[i].Run.Outcome != runs.Completed {
			incomplete++
		}
	}
	if incomplete > 0 {
		return cli.Exit(cli.ExitDegraded, fmt.Errorf("%d of %d keys did not complete; see coordd job show %s",
			incomplete, len(keys), cli.ShellQuote(w.job)))
	}
	return nil
}

// poll updates k. It returns a line of progress, or "" if k has ended.
func (w triggerWatcher) poll(ctx context.Context, k *triggeredKey) (string, error) {
	ctx, cancel := cli.WithTimeout(ctx, w.timeout)
	defer cancel()
	job, err := w.backend.GetJob(ctx, w.job) // first, because a key leaves the queue after its record is written
	if err != nil {
		return "", err
	}

	r, err := w.read(ctx, k.Key)
	if err != nil {
		return "", err
	}

	k.update(r)
	queued := slices.ContainsFunc(job.Triggers, func(t runs.Trigger) bool { return t.ID == k.ID && t.Key == k.Key })
	switch {
	case r.Outcome == runs.Started:
	case k.Done(r):
		return "", nil
	case !queued:
		k.State = string(runs.Canceled)
		k.Run = runs.Run{}
		return "", nil
	case job.Pause.Reason != "" || job.NoScheduler():
		return fmt.Sprintf("%v (%s)", k, job.State()), nil
	}
	return k.String(), nil
}
