// Package cli holds what all coordd commands share: flags, connections, output, help and exit codes.
package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/logqueue"
)

// Execute runs a command line, prints any error and returns the exit code.
func Execute(ctx context.Context, root *cobra.Command, args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	running := false
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		err := flagset.ApplyEnv(cmd.Flags())
		if err == nil {
			err = applyConfig(cmd.Flags())
		}
		running = err == nil
		return err
	}

	root.SetArgs(args)
	root.SetIn(stdin)
	root.SetOut(stdout)
	root.SetErr(stderr)
	addCompletion(root)
	cmd, err := root.ExecuteContextC(ctx)
	if err != nil && !running { // any error before the command runs is a usage error
		err = Usagef("%w (see '%s --help')", err, cmd.CommandPath())
	}

	code := ExitCode(err)
	if e, ok := errors.AsType[*ExitError](err); err != nil && (!ok || e.Err != nil) {
		if code == ExitUsage {
			err = withSource(cmd.Flags(), err)
		}
		fmt.Fprintf(cmd.ErrOrStderr(), "coordd: %s\n", storeurl.Redact(explain(err)))
	}
	if queue, ok := cmd.ErrOrStderr().(*logqueue.Writer); ok {
		queue.Flush(context.WithoutCancel(ctx))
	}
	if _, ok := errors.AsType[*InterruptedError](err); ok {
		interruptSelf()
	}
	return code
}

// Setup adds help, environment variables, completion and usage errors to a finished command tree.
func Setup(root *cobra.Command) *cobra.Command {
	root.SilenceUsage = true
	root.SilenceErrors = true
	root.SetVersionTemplate("coordd {{.Version}}\n")
	root.SetFlagErrorFunc(FlagError)
	root.SetUsageFunc(writeUsage)
	root.SetHelpCommand(newHelp(root))
	Group(root, &cobra.Command{Use: "exit-codes", Long: exitCodesHelp},
		&cobra.Command{Use: "environment", Long: environmentHelp})
	for _, cmd := range Subcommands(root) {
		cmd.Flags().SortFlags = false
		addConfigFlag(cmd)
		BindEnv(cmd.Flags())
		if cmd.Args != nil && !cmd.HasSubCommands() {
			cmd.Args = withUsage(cmd.Args)
		}
		completeValues(cmd)
	}
	return root
}

// Subcommands returns all descendants of cmd, except help topics.
func Subcommands(cmd *cobra.Command) (all []*cobra.Command) {
	for _, c := range cmd.Commands() {
		if c.Runnable() {
			all = append(append(all, c), Subcommands(c)...)
		}
	}
	return all
}

// Group adds subcommands to cmd, which itself only prints its help.
func Group(cmd *cobra.Command, commands ...*cobra.Command) *cobra.Command {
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

func unknownCommand(root *cobra.Command, name string) error {
	if strings.ContainsAny(name, "=:@") { // a connection string may hold a password
		return errors.New("unknown command")
	}
	return fmt.Errorf("unknown command %q%s", name, flagset.DidYouMean(root.SuggestionsFor(name)))
}

// withUsage replaces cobra's argument errors with ones that show the usage line.
func withUsage(check cobra.PositionalArgs) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch {
		case check(cmd, args) == nil:
			return nil
		case len(args) == 0:
			return fmt.Errorf("missing argument; usage: %s", cmd.UseLine())
		case cmd.Parent().Name() == "arbiter" || cmd.Flags().Lookup("arbiter") != nil: // they may hold a password
			return fmt.Errorf("unexpected arguments; usage: %s", cmd.UseLine())
		}
		return fmt.Errorf("unexpected arguments %q; usage: %s", args, cmd.UseLine())
	}
}

// FlagError rewrites a flag parsing error for users, and suggests similar flags.
func FlagError(cmd *cobra.Command, err error) error {
	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		return fmt.Errorf("invalid --%s %q: %s", invalid.GetFlag().Name, invalid.GetValue(),
			flagset.ExpectedValue(invalid.GetFlag(), invalid.Unwrap()))
	}

	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok || unknown.GetSpecifiedShortnames() != "" {
		return err
	}

	suggestions := flagset.Similar(cmd.Flags(), unknown.GetSpecifiedName())
	for i := range suggestions {
		suggestions[i] = "--" + suggestions[i]
	}
	return fmt.Errorf("%w%s", err, flagset.DidYouMean(suggestions))
}
