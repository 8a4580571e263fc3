package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/internal/config/flagset"
)

const environmentHelp = `Every flag has an environment variable: --election-timeout is
COORDD_ELECTION_TIMEOUT. The command line overrides variables, which override the
file in --config or COORDD_CONFIG. These flags have other variables:

  --token                      COORDD_FENCING_TOKEN, which coordd run exports
  --cluster-id of              none, because it sets the ID instead of
  coordd arbiter recover       checking it
  coordd job list, pause,      none for their own flags, such as --site
  trigger and remove           and --wait
  --yes, --now, --force and    none, because they override safety checks
  --holders-stopped`

const helpWidth = 100

// AddSection adds commands to root, under a common heading in its help.
func AddSection(root *cobra.Command, title string, commands ...*cobra.Command) {
	root.AddGroup(&cobra.Group{ID: title, Title: title})
	for _, cmd := range commands {
		cmd.GroupID = title
	}
	root.AddCommand(commands...)
}

// writeUsage prints the part of the help that follows a command's description.
func writeUsage(cmd *cobra.Command) error {
	w := cmd.OutOrStderr()
	fmt.Fprintf(w, "Usage: %s\n", cmd.UseLine())
	if cmd.HasExample() {
		fmt.Fprintf(w, "\nExamples:\n%s\n", cmd.Example)
	}
	if !cmd.HasSubCommands() {
		writeFlags(w, cmd)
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

	fmt.Fprintf(w, "\nMore help: %s COMMAND --help, coordd help exit-codes, coordd help environment\n",
		cmd.CommandPath())
	return nil
}

// commonFlagsAnnotation holds the names that SetCommonFlags got, separated by spaces.
const commonFlagsAnnotation = "common flags"

// SetCommonFlags names the flags that most users of cmd need. Its help lists them first, in this
// order.
func SetCommonFlags(cmd *cobra.Command, names ...string) {
	if cmd.Annotations == nil {
		cmd.Annotations = map[string]string{}
	}
	cmd.Annotations[commonFlagsAnnotation] = strings.Join(names, " ")
}

// writeFlags prints the common flags, and then the others in registration order, with a heading for
// each section.
func writeFlags(w io.Writer, cmd *cobra.Command) {
	var titles []string
	sections := map[string]*pflag.FlagSet{}
	add := func(title string, f *pflag.Flag) {
		if sections[title] == nil {
			titles = append(titles, title)
			sections[title] = new(pflag.FlagSet)
		}
		sections[title].AddFlag(f)
	}

	common := strings.Fields(cmd.Annotations[commonFlagsAnnotation])
	for _, name := range common {
		add("Common flags", cmd.Flag(name))
	}

	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if f.Name == "help" || slices.Contains(common, f.Name) {
			return
		}

		title := "Flags"
		if section := f.Annotations[flagset.SectionAnnotation]; section != nil {
			title = section[0]
		}
		add(title, f)
	})

	for _, title := range titles {
		fmt.Fprintf(w, "\n%s:\n%s", title, sections[title].FlagUsagesWrapped(helpWidth))
	}
}

func newHelp(root *cobra.Command) *cobra.Command {
	return &cobra.Command{
		Use:   "help [COMMAND]",
		Short: "Show help for a command or topic",
		RunE: func(_ *cobra.Command, args []string) error {
			cmd, rest, err := root.Find(args)
			if err != nil || len(rest) > 0 {
				return Usagef("%w (see '%s --help')", unknownCommand(cmd, rest[0]), cmd.CommandPath())
			}
			return cmd.Help()
		},
	}
}
