package cli

import (
	"context"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

const (
	// completionTimeout limits how long the Tab key waits for the cluster.
	completionTimeout = time.Second
	maxCompletions    = 200
)

// addCompletion adds cobra's completion command. Call it after SetOut: it captures the writer.
func addCompletion(root *cobra.Command) {
	root.InitDefaultCompletionCmd()
	if cmd, _, err := root.Find([]string{"completion"}); err == nil {
		Group(cmd).Short = "Generate a shell completion script"
	}
}

// completeValues registers a completion for each flag of cmd. Arguments do not complete to file
// names unless cmd asks for that.
func completeValues(cmd *cobra.Command) {
	if cmd.ValidArgsFunction == nil {
		cmd.ValidArgsFunction = cobra.NoFileCompletions
	}

	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		words := strings.Split(f.Value.Type(), "|")
		if _, choice := f.Value.(*flagset.Choice); !choice {
			words = words[1:] // the first word is a type, as in duration|forever
		}
		complete := cobra.FixedCompletions(words, cobra.ShellCompDirectiveNoFileComp)
		switch kind, _ := pflag.UnquoteUsage(f); kind {
		case "directory":
			complete = cobra.FixedCompletions(nil, cobra.ShellCompDirectiveFilterDirs)
		case "file":
			complete = cobra.FixedCompletions(nil, cobra.ShellCompDirectiveDefault)
		}
		// This fails only if the flag is unknown or already has a completion.
		_ = cmd.RegisterFlagCompletionFunc(f.Name, complete)
	})
}

// CompleteLease completes the first argument with the names of held leases.
func CompleteLease(cmd *cobra.Command, args []string, prefix string) (names []string, _ cobra.ShellCompDirective) {
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}

	queryForCompletion(cmd, func(ctx context.Context, c *transport.Conn) {
		page, _ := c.List(ctx, prefix, "", maxCompletions)
		for _, l := range page.Leases {
			names = append(names, l.Name)
			if leases.IsDomain(l.Name) { // leads to the names in the domain
				names = append(names, l.Name+"/")
			}
		}
	})
	return names, cobra.ShellCompDirectiveNoFileComp
}

// CompleteJob completes the first argument with job names.
func CompleteJob(cmd *cobra.Command, args []string, prefix string) (names []string, _ cobra.ShellCompDirective) {
	if len(args) == 0 {
		queryForCompletion(cmd, func(ctx context.Context, c *transport.Conn) {
			list, _ := c.Runs().Jobs(ctx, prefix)
			for _, j := range list.Jobs {
				names = append(names, j.Lease)
			}
		})
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}

// CompletePublish completes a topic name and then a file name.
func CompletePublish(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveDefault
	}
	return CompleteTopic(cmd, args, prefix)
}

// CompleteTopic completes the first argument with topic names.
func CompleteTopic(cmd *cobra.Command, args []string, prefix string) (names []string, _ cobra.ShellCompDirective) {
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	queryForCompletion(cmd, func(ctx context.Context, c *transport.Conn) {
		all, _ := c.Topics().Topics(ctx, prefix)
		for _, t := range all[:min(len(all), maxCompletions)] {
			names = append(names, t.Name)
		}
	})
	return names, cobra.ShellCompDirectiveNoFileComp
}

// queryForCompletion connects to the cluster selected by cmd's flags and the environment. It
// ignores errors, because the command line is still being typed.
func queryForCompletion(cmd *cobra.Command, fn func(context.Context, *transport.Conn)) {
	var conn ClientFlags
	fs := pflag.NewFlagSet(cmd.Name(), pflag.ContinueOnError)
	conn.Register(fs)
	fs.Var(new(config), ConfigFlag, "")
	BindEnv(fs)
	fs.VisitAll(func(f *pflag.Flag) {
		if given := cmd.Flags().Lookup(f.Name); given != nil && given.Changed {
			_ = fs.Set(f.Name, given.Value.String())
		}
	})

	_, _ = flagset.ApplyEnv(fs), applyConfig(fs)
	c, err := conn.Dial()
	if err != nil {
		return
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(cmd.Context(), completionTimeout)
	defer cancel()
	fn(ctx, c)
}
