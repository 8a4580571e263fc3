package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/internal/version"
)

// execute runs a command line, prints any error and returns the exit code.
func execute(ctx context.Context, root *cobra.Command, args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	running := false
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
		Use:  "coordd COMMAND",
		Long: "coordd grants exclusive leases with fencing tokens, and survives the loss of a site.",
		Example: `  coordd dev                           # start a local cluster
  coordd run nightly -- ./backup.sh    # run a job on one machine at a time`,
		Version: version.String(),
	}
	addSection(root, "Jobs and leases",
		newRun(), newLease(), newFence(),
		newCheckpoint(), newTopic())
	addSection(root, "Cluster",
		newDev(), newServe(), newStatus(), newEvents(),
		newTransferLeadership(), newRemove(), newGossip())
	addSection(root, "Failover and recovery",
		newArbiter(), newAuthority(), newFailover(),
		newTakeover(), newRecover(), newDrill())
	root.AddCommand(newImport(), newCopyTo(), newVersion())
	return setup(root)
}

// setup adds help, environment variables, completion and usage errors to a finished command tree.
func setup(root *cobra.Command) *cobra.Command {
	root.SilenceUsage, root.SilenceErrors = true, true
	root.SetVersionTemplate("coordd {{.Version}}\n")
	root.SetFlagErrorFunc(flagError)
	root.SetUsageFunc(writeUsage)
	root.SetHelpCommand(newHelp(root))
	group(root, &cobra.Command{Use: "exit-codes", Long: exitCodesHelp}, &cobra.Command{Use: "environment", Long: environmentHelp})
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

const environmentHelp = `Every flag has an environment variable: --election-timeout is
COORDD_ELECTION_TIMEOUT. The command line takes precedence. The exceptions are:

  --token                      COORDD_FENCING_TOKEN, which coordd run exports
  coordd arbiter --table ...   COORDD_ARBITER_TABLE ..., as for coordd serve
  --yes, --now, --force and    none, because they override safety checks
  --holders-stopped`

const (
	helpWidth         = 100
	sectionAnnotation = "section" // a flag's heading in the help
)

// addSection adds commands to root, under a common heading in its help.
func addSection(root *cobra.Command, title string, commands ...*cobra.Command) {
	root.AddGroup(&cobra.Group{ID: title, Title: title})
	for _, cmd := range commands {
		cmd.GroupID = title
	}
	root.AddCommand(commands...)
}

// endFlagSection puts the flags registered since the previous call under a heading in the help.
func endFlagSection(fs *pflag.FlagSet, title string) {
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Annotations[sectionAnnotation] == nil {
			_ = fs.SetAnnotation(f.Name, sectionAnnotation, []string{title}) // f exists
		}
	})
}

// writeUsage prints the part of the help that follows a command's description.
func writeUsage(cmd *cobra.Command) error {
	w := cmd.OutOrStderr()
	fmt.Fprintf(w, "Usage: %s\n", cmd.UseLine())
	if cmd.HasExample() {
		fmt.Fprintf(w, "\nExamples:\n%s\n", cmd.Example)
	}
	if !cmd.HasSubCommands() {
		writeFlags(w, cmd.Flags())
		return nil
	}
	ungrouped := &cobra.Group{Title: "Commands"}
	if len(cmd.Groups()) > 0 {
		ungrouped.Title = "Other"
	}
	for _, g := range append(slices.Clone(cmd.Groups()), ungrouped) {
		fmt.Fprintf(w, "\n%s:\n", g.Title)
		for _, c := range cmd.Commands() {
			if c.GroupID == g.ID && c.IsAvailableCommand() {
				fmt.Fprintf(w, "  %-*s  %s\n", c.NamePadding(), c.Name(), c.Short)
			}
		}
	}
	fmt.Fprintf(w, "\nMore help: %s COMMAND --help, coordd help exit-codes, coordd help environment\n", cmd.CommandPath())
	return nil
}

// writeFlags prints the flags in registration order, with a heading for each section.
func writeFlags(w io.Writer, fs *pflag.FlagSet) {
	var titles []string
	sections := map[string]*pflag.FlagSet{}
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Name == "help" {
			return
		}
		title := "Flags"
		if section := f.Annotations[sectionAnnotation]; section != nil {
			title = section[0]
		}
		if sections[title] == nil {
			titles, sections[title] = append(titles, title), new(pflag.FlagSet)
		}
		sections[title].AddFlag(f)
	})
	for _, title := range titles {
		fmt.Fprintf(w, "\n%s:\n%s", title, sections[title].FlagUsagesWrapped(helpWidth))
	}
}

// subcommands returns all descendants of cmd, except help topics.
func subcommands(cmd *cobra.Command) (all []*cobra.Command) {
	for _, c := range cmd.Commands() {
		if c.Runnable() {
			all = append(append(all, c), subcommands(c)...)
		}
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
