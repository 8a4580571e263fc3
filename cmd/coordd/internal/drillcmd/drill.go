// Package drillcmd implements coordd drill.
package drillcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/drill"
	"github.com/coordd/coordd/cmd/coordd/internal/drill/report"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/version"
)

// exitViolated is the exit code of a failed drill.
const exitViolated = 1

const exitInterrupted = 128 + int(syscall.SIGINT)

// allDrills is the argument that selects every drill.
const allDrills = "all"

// maxRounds limits --rounds, because all results stay in memory.
const maxRounds = 1000

// NewDrill returns the drill command.
func NewDrill() *cobra.Command {
	return cli.Group(&cobra.Command{
		Use:   "drill COMMAND",
		Short: "Rehearse failures and check the guarantees",
		Long: `A drill injects a failure, such as a killed leader or a lost site, and checks that
coordd's guarantees hold. It runs on a temporary local cluster by default.`,
		Example: `  coordd drill list
  coordd drill run quorum-lost --report quorum-lost.html
  coordd drill run all --cluster 10.0.0.1:7420,10.0.0.2:7420`,
		DisableFlagsInUseLine: true,
	}, newDrillList(), newDrillRun())
}

func newDrillList() *cobra.Command {
	var out cli.Output
	return out.Register(&cobra.Command{
		Use:   "list",
		Short: "List the drills",
		Long:  `Lists each drill with its failure, its purpose and the expected pause in grants.`,
		Example: `  coordd drill list
  coordd drill list -o json | jq -r '.drills[].name'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return out.Print(cmd.OutOrStdout(), DrillsView{drill.Scenarios()})
		},
	})
}

func newDrillRun() *cobra.Command {
	o := drillOptions{rounds: 1}
	cmd := &cobra.Command{
		Use:   "run NAME...|all",
		Short: "Run drills",
		Long: `Runs the named drills in order, 5 to 60 seconds each. It prints a timeline, the
pause in grants and a verdict on each guarantee, and exits with 1 if one fails.

With --cluster it disrupts a staging cluster instead of a temporary one. All its
members must run with coordd serve --enable-drills.`,
		Example: `  coordd drill run leader-killed planned
  coordd drill run quorum-lost --default-timings
  coordd drill run all --report drills.html
  coordd drill run cloud-lost --cluster 10.0.0.1:7420,10.0.0.2:7420`,
		Args:              cobra.MinimumNArgs(1),
		RunE:              o.run,
		ValidArgsFunction: cobra.FixedCompletions(append(drillNames(), allDrills), cobra.ShellCompDirectiveNoFileComp),
	}

	o.register(cmd)
	return cmd
}

// drillOptions holds the flags of drill run.
type drillOptions struct {
	stores   flagset.URLList
	cluster  flagset.Addresses
	tls      cli.CredentialFlags
	report   string
	seed     uint64
	rounds   int
	verbose  bool
	defaults bool
	out      cli.Output
}

func (o *drillOptions) register(cmd *cobra.Command) {
	fs := cmd.Flags()
	fs.StringVar(&o.report, "report", "", "write an HTML report to this `file`")
	fs.Uint64Var(&o.seed, "seed", 0, "seed for the choice of members and names (default: random)")
	fs.IntVar(&o.rounds, "rounds", o.rounds, "number of times to run each drill")
	fs.BoolVar(&o.defaults, "default-timings", false, "use the production defaults instead of shortened timings")
	fs.Var(&o.cluster, "cluster", "addresses of one or more members of a staging cluster")
	o.tls.Register(fs)
	fs.Var(&o.stores, "arbiter", "an existing store's URL, used with a temporary prefix; repeatable (default: memory)")
	fs.BoolVarP(&o.verbose, "verbose", "v", false, "log member and client activity to stderr")
	o.out.Register(cmd)
}

func drillNames() (names []string) {
	for _, s := range drill.Scenarios() {
		names = append(names, s.Name)
	}
	return names
}

// selectDrills returns the drills that args name, without duplicates.
func selectDrills(args []string) (names []string, err error) {
	all := drillNames()
	for _, arg := range args {
		switch {
		case arg == allDrills:
			return all, nil
		case !slices.Contains(all, arg):
			return nil, cli.Usagef("unknown drill %q: want %s or %s", arg, strings.Join(all, ", "), allDrills)
		case !slices.Contains(names, arg):
			names = append(names, arg)
		}
	}
	return names, nil
}

func (o *drillOptions) run(cmd *cobra.Command, args []string) error {
	names, err := selectDrills(args)
	if err != nil {
		return err
	}
	if o.rounds < 1 || o.rounds > maxRounds {
		return cli.Usagef("invalid --rounds %d: want 1 to %d", o.rounds, maxRounds)
	}

	page, err := o.openReport()
	if err != nil {
		return err
	}
	defer page.Close()
	ctx, stop := cli.NotifyShutdown(cmd.Context())
	defer stop()
	log := slog.New(slog.DiscardHandler)
	if o.verbose {
		log = slog.New(slog.NewTextHandler(cmd.ErrOrStderr(), nil))
	}

	config, err := o.config(ctx, cmd.Flags(), log)
	if err != nil {
		return err
	}
	defer storeurl.CloseAll(config.Stores)
	names, skipped, err := filterDrills(ctx, config, names, slices.Contains(args, allDrills))
	if err != nil {
		return err
	}
	if !cmd.Flags().Changed("seed") {
		o.seed = uint64(rand.Uint32())
	}

	head := report.Header{Release: version.Release, Started: time.Now(), Target: o.environment()}
	done, failed := o.runRounds(ctx, config, names, cmd.ErrOrStderr())
	if ctx.Err() != nil && cmd.Context().Err() == nil {
		stop() // let a second signal kill the process
		failed = cli.Interrupted(cli.Exit(exitInterrupted,
			errors.Join(errors.New("interrupted; the remaining drills were skipped"), failed)))
	}
	if len(done) == 0 {
		head.Target = "but no drill finished"
	}

	view := DrillView{Drills: done, Skipped: skipped, eventsPrinted: cli.IsTerminal(cmd.ErrOrStderr())}
	view.OK = failed == nil && !view.failed()
	return o.finish(cmd.OutOrStdout(), page, head, view, failed)
}

// config builds the drill configuration. The caller must close its Stores.
func (o *drillOptions) config(ctx context.Context, fs *pflag.FlagSet, log *slog.Logger) (c drill.Config, err error) {
	c = drill.Config{Production: o.defaults, Log: log}
	if len(o.cluster) == 0 {
		if len(o.stores) > 0 {
			stores := flagset.Arbiter{URLs: o.stores}
			c.Stores, err = stores.Replicas(ctx, log)
		}
		return c, err
	}

	// The command line overrides the environment, which has COORDD_ARBITER in a member's pod.
	fromEnv := func(flag string) bool { return cli.FromEnvOrFile(fs.Lookup(flag)) }
	if overridden := fromEnv("arbiter") && !fromEnv("cluster"); fs.Changed("arbiter") && !overridden {
		return c, cli.Usagef("--cluster and --arbiter are mutually exclusive: a staging cluster has its own arbiter")
	}
	if o.defaults {
		return c, cli.Usagef(
			"--cluster and --default-timings are mutually exclusive: a staging cluster has its own timings",
		)
	}

	tls, err := o.tls.Load()
	c.Staging = &drill.Staging{Addrs: o.cluster, TLS: tls}
	return c, err
}

// filterDrills separates the drills that the cluster supports from those it does not. Unless all is
// set, an unsupported drill is an error.
func filterDrills(
	ctx context.Context, config drill.Config, names []string, all bool,
) (supported []string, skipped []skippedDrill, err error) {
	setting, err := drill.Inspect(ctx, config)
	if err != nil {
		return nil, nil, err
	}

	for _, name := range names {
		switch reason := setting.SkipReason(name); {
		case reason == "":
			supported = append(supported, name)
		case all:
			skipped = append(skipped, skippedDrill{name, reason})
		default:
			return nil, nil, cli.Usagef("drill %s cannot run on this cluster: %s", name, reason)
		}
	}
	return supported, skipped, nil
}

// runRounds runs each drill --rounds times. On error it also returns the finished drills.
func (o *drillOptions) runRounds(
	ctx context.Context, config drill.Config, names []string, stderr io.Writer,
) (done []drill.Summary, err error) {
	progress := cli.IsTerminal(stderr)
	for i, name := range names {
		var rounds []drill.Result
		for round := range o.rounds {
			config.Seed = o.seed + uint64(round)
			var onEvent func(drill.Event)
			if progress {
				fmt.Fprintf(stderr, "drill %d of %d, %s, seed %d\n", i+1, len(names), name, config.Seed)
				onEvent = func(e drill.Event) { fmt.Fprintf(stderr, "%6.1f s  %s\n", float64(e.AtMS)/1000, e.Text) }
			}
			var r drill.Result
			if r, err = drill.Run(ctx, config, name, onEvent); err != nil {
				break
			}
			rounds = append(rounds, r)
		}
		if len(rounds) > 0 {
			done = append(done, drill.Summarize(rounds))
		}
		if err != nil {
			return done, err
		}
	}
	return done, nil
}

// environment describes the cluster or arbiter for the report's header.
func (o *drillOptions) environment() string {
	switch {
	case len(o.cluster) > 0:
		return "in the staging cluster at " + o.cluster.String()
	case len(o.stores) == 0:
		return "with an in-memory arbiter"
	}
	return "with the arbiter in " + strings.Join(o.stores, ", ")
}

// openReport creates the report file before the drills run, to fail early. It returns nil without
// --report.
func (o *drillOptions) openReport() (*os.File, error) {
	if o.report == "" {
		return nil, nil
	}
	file, err := os.Create(o.report)
	if err != nil {
		return nil, cli.Usagef("cannot write --report: %w", err)
	}
	return file, nil
}

// finish prints the results, writes the report and returns the command's error.
func (o *drillOptions) finish(stdout io.Writer, page *os.File, head report.Header, view DrillView, failed error) error {
	if len(view.Drills) > 0 {
		if err := o.out.Print(stdout, view); err != nil {
			return err
		}
	}
	if page != nil {
		if err := errors.Join(report.Write(page, head, view.Drills), page.Close()); err != nil {
			return cli.Exit(cli.ExitInternal, fmt.Errorf("--report %s: %w", o.report, err))
		}
	}

	switch {
	case failed != nil:
		return failed
	case view.failed():
		return cli.Exit(exitViolated, errors.New("drill failed; see the verdicts above"))
	}
	return nil
}
