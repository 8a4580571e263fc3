// Package runcmd implements coordd run, which runs a command under a lease, coordd cron, which does
// that at each time of a schedule, and coordd copy-to.
//
// This file parses and validates the flags of coordd run, most of which coordd cron shares. Type job
// in job.go describes how a command is run.
package runcmd

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/supervisor"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
)

// NewRun returns the run command.
func NewRun() *cobra.Command {
	var (
		o       runOptions
		name    string
		argv    []string
		badArgs error
	)

	cmd := &cobra.Command{
		Use:   "run NAME [flags] [--] COMMAND [ARGUMENT...]",
		Short: "Run a command while holding a lease",
		Long: `Acquires lease NAME, runs COMMAND and releases the lease when the command and its
children have exited. If another client holds the lease, the exit code is 75.

If the lease cannot be renewed, the command gets SIGTERM and then SIGKILL before
another client can acquire it, and the exit code is 76. The command receives its
fencing token in COORDD_FENCING_TOKEN. Pass that to the stores it writes to.

With --slots N, up to N commands run at a time. Each holds one of the leases NAME/0
to NAME/N-1, and receives that number in COORDD_SLOT.`,
		Example: `  coordd run nightly -- ./backup.sh             # skip if it runs elsewhere
  coordd run billing --schedule '0 2 * * *' -- ./bill  # once per night
  coordd run billing --once 2026-12-25 -- ./bill  # skip if that date is done
  coordd run --wait forever billing ./worker    # wait for the current holder
  coordd run --elect billing ./worker           # also restart after each exit
  coordd run encode --slots 4 --wait 1h -- ./encode  # at most four at a time
  coordd run nightly --at-least 10m --at-most 2h -- ./backup.sh
  coordd run --checkpoint-dir ./state import -- ./import.sh`,
		DisableFlagsInUseLine: true,
		ValidArgsFunction:     completeRun,
		// All flags must be parsed before the environment and --config fill in the rest.
		Args: func(cmd *cobra.Command, args []string) error {
			name, argv, badArgs = splitArgs(cmd.Flags(), args)
			return nil
		},
		RunE: func(cmd *cobra.Command, _ []string) error {
			if help, _ := cmd.Flags().GetBool("help"); help {
				return cmd.Help()
			}
			if badArgs != nil {
				return cli.Usagef("%w (see 'coordd run --help')", cli.FlagError(cmd, badArgs))
			}
			if err := o.validate(name, cmd.Flags().Changed); err != nil {
				return err
			}
			j := &job{runOptions: o, name: name, argv: argv, stderr: cli.QueueStderr(cmd)}
			return j.run(cmd.Context(), j.runTerms)
		},
	}

	o.register(cmd.Flags())
	cli.SetCommonFlags(cmd, cli.ConfigFlag, "addr", "schedule", "once", "wait", "elect", "at-most", "ttl")
	return cmd
}

// runOptions holds the flags of coordd run.
type runOptions struct {
	conn       cli.ClientFlags
	ttl        time.Duration
	wait       cli.WaitFlag
	drainLimit cli.WaitFlag // 0 forwards SIGTERM at once
	elect      bool
	slots      int // 0 without --slots
	killAfter  time.Duration
	atLeast    time.Duration // 0 releases the lease when the command exits
	atMost     time.Duration // 0 means no limit
	linger     cli.WaitFlag
	label      string
	site       string
	heldExit   int
	quiet      bool
	once       onceFlags
	dir        dirFlags
	schedule   scheduleFlag
	limits     supervisor.Limits // derived by setLimits

	ttlSet       bool // --ttl was given; otherwise the granted TTL replaces ttl (see job.useTTL)
	killAfterSet bool // --kill-after was given; otherwise the TTL determines that time
}

func (o *runOptions) register(fs *pflag.FlagSet) {
	fs.SetInterspersed(false) // leave COMMAND's flags unparsed
	fs.DurationVar(&o.ttl, "ttl", client.DefaultTTL, "lease lifetime without a renewal, from 3s to 5m")
	fs.Var(&o.wait, "wait", "how long to wait for the holder, or for an outage to end, before the command starts")
	fs.BoolVar(&o.elect, "elect", false, "keep campaigning for the lease, and run the command in each term")
	fs.IntVar(&o.slots, "slots", 0, "let up to `N` commands run at a time, each with its number in COORDD_SLOT")
	fs.Lookup("slots").DefValue = "" // 0 is not a valid value
	fs.Var(&o.schedule, "schedule", "run once for the latest time of this crontab `expression`, which is the key")
	o.once.register(fs)
	fs.DurationVar(&o.atLeast, "at-least", 0, "hold the lease for this long even if the command exits sooner")
	fs.DurationVar(&o.atMost, "at-most", 0, "terminate the command after this long")
	fs.Var(&o.drainLimit, "drain", "on SIGTERM, give the command this long to finish before it gets the signal")
	fs.DurationVar(&o.killAfter, "kill-after", 0,
		"time from SIGTERM to SIGKILL, up to a third of the TTL (default: a quarter, at most 3s)")
	fs.Var(&o.linger, "linger",
		"time for processes that outlive the command (default: forever with a schedule, else 10s)")
	fs.Lookup("linger").DefValue = "" // see defaultLinger
	fs.StringVar(&o.label, "label", "", "`name` shown for the holder (default: the program or script, or else NAME)")
	fs.StringVar(&o.site, "site", "", "`name` of this machine's site, shown for the holder")
	fs.IntVar(&o.heldExit, "held-exit", cli.ExitHeld, "exit code if another client holds the lease")
	fs.BoolVarP(&o.quiet, "quiet", "q", false, "do not report a held lease, late renewals, a signal or the exit code")
	flagset.EndSection(fs, "Running the command")
	o.dir.register(fs)
	flagset.EndSection(fs, "Checkpoints")
	o.conn.Register(fs)
	flagset.EndSection(fs, "Connection")
}

// splitArgs splits args into the lease name and the command, and parses the flags between them.
// Cobra has already parsed the flags before the name.
func splitArgs(fs *pflag.FlagSet, args []string) (name string, argv []string, err error) {
	if len(args) == 0 {
		return "", nil, errors.New("run needs a lease NAME and a COMMAND")
	}

	name = args[0]
	argv = args[1:]
	switch {
	case fs.ArgsLenAtDash() != 0: // no -- has ended the flags yet
		if err := fs.Parse(argv); err != nil {
			return "", nil, err
		}
		argv = fs.Args()
	case len(argv) > 0 && argv[0] == "--":
		argv = argv[1:]
	default:
		return "", nil, fmt.Errorf("run needs a lease NAME before --; use %s", commandLine(fs, "NAME", nil, args))
	}
	if len(argv) == 0 {
		return name, nil, fmt.Errorf("run %s needs a COMMAND", name)
	}

	// Without --, one of coordd's flags after the command was probably meant for coordd.
	flags, rest := extractFlags(fs, argv)
	if len(flags) > 0 && fs.ArgsLenAtDash() != 0 {
		return name, nil,
			fmt.Errorf("%s follows the command; use %s, or put -- before the command to pass the flag to it",
				flags[0], commandLine(fs, name, flags, rest))
	}
	return name, argv, nil
}

// extractFlags separates the long flags of fs, with their values, from the other arguments.
func extractFlags(fs *pflag.FlagSet, args []string) (flags, rest []string) {
	for i := 0; i < len(args); i++ {
		long, isLong := strings.CutPrefix(args[i], "--")
		name, _, hasValue := strings.Cut(long, "=")
		flag := fs.Lookup(name)
		if !isLong || flag == nil || name == "help" {
			rest = append(rest, args[i])
			continue
		}

		needsValue := !hasValue && flag.NoOptDefVal == ""
		if !needsValue || i+1 == len(args) {
			flags = append(flags, args[i])
		} else {
			flags = append(flags, args[i], args[i+1])
			i++
		}
	}
	return flags, rest
}

// shellWord matches an argument that needs no quotes.
var shellWord = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

// commandLine formats a corrected invocation, which includes the flags that fs has parsed.
func commandLine(fs *pflag.FlagSet, name string, flags, argv []string) string {
	words := []string{"coordd", "run", name}
	fs.Visit(func(f *pflag.Flag) { words = append(words, "--"+f.Name+"="+f.Value.String()) })
	words = slices.Concat(words, flags, []string{"--"}, argv)
	for i, word := range words {
		if !shellWord.MatchString(word) {
			words[i] = cli.ShellQuote(word)
		}
	}
	return strings.Join(words, " ")
}

// validate checks the flags and sets the derived fields. given reports whether a flag was set.
func (o *runOptions) validate(name string, given func(flag string) bool) error {
	if err := leases.ValidateAcquirable(name); err != nil {
		return err
	}
	if name != strings.TrimSpace(name) { // it would be a second job that looks like the first
		return cli.Usagef("invalid name %q: remove the space at its start or end", name)
	}
	if err := validateOwner(leases.Owner{Label: o.label, Site: o.site}); err != nil {
		return err
	}
	if !given("linger") {
		o.linger = defaultLinger(given("schedule"))
	}

	o.ttlSet = given("ttl")
	o.killAfterSet = given("kill-after")
	if err := o.setLimits(); err != nil {
		return err
	}
	if o.elect {
		if given("wait") || given("held-exit") {
			return cli.Usagef("--elect always waits for the lease; remove --wait and --held-exit")
		}
		o.wait = cli.WaitFlag(leases.Forever)
	}
	if o.heldExit < 0 || o.heldExit > 255 {
		return cli.Usagef("invalid --held-exit %d: want from 0 to 255", o.heldExit)
	}
	if err := o.validateSlots(given); err != nil {
		return err
	}
	if err := o.applySchedule(time.Now(), given); err != nil {
		return err
	}
	if err := o.once.validate(o.elect, given); err != nil {
		return err
	}
	return o.dir.validate(name, given)
}

// defaultLinger returns how long processes may outlive the command. A scheduled command may leave
// its work in the background indefinitely, as it can under cron.
func defaultLinger(scheduled bool) cli.WaitFlag {
	if scheduled {
		return cli.WaitFlag(leases.Forever)
	}

	return cli.WaitFlag(10 * time.Second)
}

// setLimits validates the durations and derives the supervisor's limits.
func (o *runOptions) setLimits() error {
	if o.ttl < timing.MinCommandTTL || o.ttl > leases.MaxTTL || o.ttl%time.Millisecond != 0 {
		return cli.Usagef("invalid --ttl %v: want from %v to %v, in whole milliseconds",
			o.ttl, timing.MinCommandTTL, leases.MaxTTL)
	}

	o.limits = supervisor.LimitsFor(o.ttl)
	if o.killAfterSet {
		// Leave a renewal at least a third of the TTL to complete.
		if limit := o.ttl / 3; o.killAfter < 0 || o.killAfter > limit {
			return cli.Usagef("invalid --kill-after %v: want from 0s to a third of the TTL, %v", o.killAfter, limit)
		}
		o.limits.Grace = o.killAfter
	}

	switch {
	case o.atLeast < 0:
		return cli.Usagef("invalid --at-least %v: want more than 0s", o.atLeast)
	case o.atMost < 0:
		return cli.Usagef("invalid --at-most %v: want more than 0s", o.atMost)
	case o.atMost > 0 && o.atLeast > o.atMost:
		return cli.Usagef("invalid --at-least %v: it exceeds --at-most %v", o.atLeast, o.atMost)
	}

	o.limits.MaxRuntime = o.atMost
	o.limits.Linger = time.Duration(o.linger)
	return nil
}

// completeRun completes a lease name and then the command.
func completeRun(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveDefault
	}
	return cli.CompleteLease(cmd, args, prefix)
}
