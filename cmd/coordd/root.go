package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/internal/version"
)

// run executes a command line and returns the exit code.
func run(ctx context.Context, args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	running := false
	root := newRoot()
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		err := applyEnv(cmd.Flags())
		running = err == nil
		return err
	}
	root.SetArgs(args)
	root.SetIn(stdin)
	root.SetOut(stdout)
	root.SetErr(stderr)
	addCompletion(root)
	cmd, err := root.ExecuteContextC(ctx)
	if err == nil {
		return 0
	}
	if !running { // any error before the command runs is a usage error
		err = usagef("%w (see '%s --help')", err, cmd.CommandPath())
	}
	code := exitCode(err)
	if e, ok := errors.AsType[*exitError](err); !ok || e.err != nil {
		if code == exitUsage {
			err = withSource(cmd.Flags(), err)
		}
		fmt.Fprintf(stderr, "coordd: %s\n", oneLine(err))
	}
	if _, ok := errors.AsType[*interruptedError](err); ok {
		interruptSelf()
	}
	return code
}

func newRoot() *cobra.Command {
	root := &cobra.Command{
		Use:   "coordd",
		Short: "Leases that survive their leader, with fencing tokens",
		Long: `coordd grants leases: at any moment at most one of all the processes that ask for
a name holds it. Every grant carries a fencing token, greater than all before, by
which a store can refuse the late write of a former holder.

Every flag can be given as an environment variable too: --election-timeout as
COORDD_ELECTION_TIMEOUT. A flag on the command line comes first. A --token is
COORDD_FENCING_TOKEN, under which coordd run and coordd lease acquire hand it out.
Only what is dangerous has to be typed: --yes, --now, --force, --holders-stopped.

` + exitCodesHelp,
		Example: `  coordd dev                                       # a cluster to play with
  coordd run nightly -- ./backup.sh                # one at a time, on all machines
  coordd status                                    # who leads, who is a member
  coordd lease get nightly                         # who holds the lease
  coordd lease watch                               # every change, as it happens`,
		Version:       version.String(),
		SilenceUsage:  true,
		SilenceErrors: true,
	}
	root.SetVersionTemplate("coordd {{.Version}}\n")
	root.SetFlagErrorFunc(flagError)
	run := newRun()
	run.ValidArgsFunction = completeRun
	group(root, newArbiter(), newAuthority(), newCheckpoint(), newCopyTo(), newDev(), newDrill(), newEvents(), newFailover(), newFence(), newGossip(), newImport(), newLease(), newRecover(), newRemove(), run,
		newServe(), newStatus(), newTakeover(), newTopic(), newTransferLeadership(), newVersion())
	root.SetHelpCommand(newHelp(root))
	for _, cmd := range subcommands(root) {
		cmd.Flags().SortFlags = false
		bindEnv(cmd.Flags())
		if cmd.Args != nil && !cmd.HasSubCommands() {
			cmd.Args = withUsage(cmd.Args)
		}
		completeValues(cmd)
	}
	return root
}

// subcommands returns all descendants of cmd.
func subcommands(cmd *cobra.Command) (all []*cobra.Command) {
	for _, c := range cmd.Commands() {
		all = append(append(all, c), subcommands(c)...)
	}
	return all
}

// group adds subcommands to cmd, which itself only prints its help.
func group(cmd *cobra.Command, commands ...*cobra.Command) *cobra.Command {
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return nil
		}
		return unknownCommand(cmd, args[0])
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) error { return cmd.Help() }
	cmd.SuggestionsMinimumDistance = 2
	cmd.AddCommand(commands...)
	return cmd
}

func newHelp(root *cobra.Command) *cobra.Command {
	return &cobra.Command{
		Use:   "help [COMMAND]",
		Short: "Show help for a command or topic",
		RunE: func(_ *cobra.Command, args []string) error {
			cmd, rest, err := root.Find(args)
			if err != nil || len(rest) > 0 {
				return usagef("%w (see '%s --help')", unknownCommand(cmd, rest[0]), cmd.CommandPath())
			}
			cmd.InitDefaultHelpFlag() // list --help and --version too
			cmd.InitDefaultVersionFlag()
			return cmd.Help()
		},
	}
}

func unknownCommand(root *cobra.Command, name string) error {
	return fmt.Errorf("unknown command %q%s", name, didYouMean(root.SuggestionsFor(name)))
}

// withUsage replaces cobra's argument errors with ones that show the usage line.
func withUsage(check cobra.PositionalArgs) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch {
		case check(cmd, args) == nil:
			return nil
		case len(args) == 0:
			return fmt.Errorf("missing argument; usage: %s", cmd.UseLine())
		}
		return fmt.Errorf("unexpected arguments %q; usage: %s", args, cmd.UseLine())
	}
}

// flagError rewrites a flag parsing error for users, and suggests similar flags.
func flagError(cmd *cobra.Command, err error) error {
	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		return fmt.Errorf("invalid --%s %q: %s", invalid.GetFlag().Name, invalid.GetValue(), expectedValue(invalid.GetFlag(), invalid.Unwrap()))
	}
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok || unknown.GetSpecifiedShortnames() != "" {
		return err
	}
	suggestions := similarFlags(cmd.Flags(), unknown.GetSpecifiedName())
	for i := range suggestions {
		suggestions[i] = "--" + suggestions[i]
	}
	return fmt.Errorf("%w%s", err, didYouMean(suggestions))
}

// similarFlags returns the flag names that are close to name.
func similarFlags(fs *pflag.FlagSet, name string) []string {
	// Cobra only suggests commands, so present the flags as commands.
	flags := &cobra.Command{SuggestionsMinimumDistance: 2}
	fs.VisitAll(func(f *pflag.Flag) {
		flags.AddCommand(&cobra.Command{Use: f.Name, Run: func(*cobra.Command, []string) {}})
	})
	return flags.SuggestionsFor(name)
}

func didYouMean(suggestions []string) string {
	if len(suggestions) == 0 {
		return ""
	}
	return "; did you mean " + strings.Join(suggestions, " or ") + "?"
}
