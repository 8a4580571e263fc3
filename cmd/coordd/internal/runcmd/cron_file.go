package runcmd

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/crontab"
	"github.com/coordd/coordd/internal/errs"
)

// checkedTimes is how many of each job's next times --check prints.
const checkedTimes = 3

// cronFile makes a scheduler (a cronJob) for each job of the crontab in --file. The flags of the
// command line are the defaults for all jobs, and the comment that names a job can override them.
// A schedulerGroup runs the schedulers, and loads the file again at each SIGHUP.
type cronFile struct {
	path     string
	stdin    io.Reader // for the path -
	output   cli.Output
	flags    *pflag.FlagSet // of the command line
	defaults *cronOptions   // their values
}

// execute runs, checks or converts the file.
func (f *cronFile) execute(cmd *cobra.Command, check, convert bool) error {
	f.stdin = cmd.InOrStdin()

	switch {
	case check && convert:
		return cli.Usagef("--check and --convert are mutually exclusive; convert the file, and then check the result")
	case check:
		return f.check(cmd)
	case convert:
		return f.convert(cmd)
	case f.path == "-":
		return cli.Usagef("a scheduler cannot reload stdin; give --file a path")
	}
	return f.run(cmd)
}

func (f *cronFile) read() (text []byte, err error) {
	if f.path == "-" {
		text, err = io.ReadAll(f.stdin)
	} else {
		text, err = os.ReadFile(f.path)
	}

	if err != nil {
		return nil, cli.Usagef("--file %s: %w", f.path, cli.WithoutPath(err))
	}
	return text, nil
}

// load returns a scheduler for each job, in the file's order. It prints each bad line to stderr.
func (f *cronFile) load(stderr io.Writer) ([]*cronJob, error) {
	text, err := f.read()
	if err != nil {
		return nil, err
	}

	// Try a job without flags first, so that an error in the command line is not blamed on the file.
	daily, err := f.newScheduler(crontab.Job{Name: "any", Schedule: "@daily"})
	if err != nil {
		return nil, err
	}

	var all []*cronJob
	warnings, problems := crontab.Parse(f.path, string(text), func(entry crontab.Job) error {
		s, err := f.newScheduler(entry)
		if err != nil {
			return fmt.Errorf("job %s: %w", entry.Name, err)
		}

		sameDir := func(other *cronJob) bool { return other.dir.path == s.dir.path }
		if s.dir.path != "" && slices.ContainsFunc(all, sameDir) {
			return fmt.Errorf("another job has --checkpoint-dir %s; give each job its own", s.dir.path)
		}
		all = append(all, s)
		return nil
	})

	for _, warning := range warnings {
		fmt.Fprintln(stderr, "coordd:", warning)
	}

	for _, problem := range problems {
		fmt.Fprintln(stderr, "coordd:", errs.OneLine(problem))
	}
	if len(problems) > 0 {
		return nil, cli.Usagef("%s is not valid", f.path)
	}

	// Unlike cron, schedules default to UTC. Warn if a job's author may have meant another zone.
	hostNotUTC := daily.schedule.ZoneWarning(time.Now(), true) != ""
	mayExpectLocalTime := func(s *cronJob) bool {
		if lookupEnv(s.entry.Env, "CRON_TZ") != "" {
			return false
		}
		return hostNotUTC || lookupEnv(s.entry.Env, "TZ") != ""
	}
	if slices.ContainsFunc(all, mayExpectLocalTime) {
		fmt.Fprintf(stderr, "coordd: schedules are in UTC, not local time; start %s with CRON_TZ=ZONE or CRON_TZ=UTC\n",
			f.path)
	}
	return all, nil
}

// newScheduler applies a job's flags to the defaults.
func (f *cronFile) newScheduler(entry crontab.Job) (*cronJob, error) {
	// Bind a new flag set to o. Registering resets o, so the defaults are copied in afterwards.
	var o cronOptions
	var cmd cobra.Command
	fs := cmd.Flags()
	o.register(fs)
	o = *f.defaults

	err := fs.Parse(entry.Flags)
	if err != nil {
		return nil, cli.FlagError(&cmd, err)
	}
	if fs.NArg() > 0 {
		return nil, fmt.Errorf("unexpected %q after the name; quote a value that has spaces", fs.Arg(0))
	}

	// All jobs share the site and the connection of the process, so a job cannot set their flags.
	var process cobra.Command
	new(cli.ClientFlags).Register(process.Flags())
	fs.Visit(func(flag *pflag.Flag) {
		if flag.Name == "site" || process.Flag(flag.Name) != nil {
			err = fmt.Errorf("--%s applies to all jobs; move it to the command line", flag.Name)
		}
	})
	if err != nil {
		return nil, err
	}

	if dir := o.run.dir.path; dir != "" && !filepath.IsAbs(dir) {
		o.run.dir.path = filepath.Join(entry.Dir, dir)
	}

	// The checkpoint flags may be defaults, although only some jobs have a directory.
	changed := func(flag string) bool {
		inherited := f.flags.Changed(flag) && !slices.Contains(checkpointDirFlags, flag)
		return fs.Changed(flag) || inherited
	}

	s, err := o.newScheduler(entry.Name, entry.Schedule, []string{entry.Shell, "-c", entry.Command}, changed)
	if err != nil {
		return nil, err
	}

	s.entry = entry
	return s, nil
}

// checkView is the output of --check.
type checkView struct {
	Jobs []checkedJob `json:"jobs"`
}

type checkedJob struct {
	Name     string   `json:"name"`
	Schedule string   `json:"schedule"`
	Next     []string `json:"next"`
	Command  string   `json:"command"`
	Input    string   `json:"input,omitempty"`
	Warning  string   `json:"warning,omitempty"`
}

func (v checkView) WriteText(w io.Writer) {
	for _, j := range v.Jobs {
		cli.WriteFields(w, "job", j.Name, "schedule", j.Schedule, "next", strings.Join(j.Next, ", "),
			"command", j.Command, "input", j.Input, "warning", j.Warning)
		fmt.Fprintln(w)
	}

	fmt.Fprintln(w, "the file is valid")
}

// check validates the file and prints each job's next times. It does not contact the cluster.
func (f *cronFile) check(cmd *cobra.Command) error {
	all, err := f.load(cmd.ErrOrStderr())
	if err != nil {
		return err
	}

	view := checkView{Jobs: []checkedJob{}}
	for _, s := range all {
		j := checkedJob{
			Name:     s.name,
			Schedule: s.entry.Schedule,
			Command:  s.entry.Command,
			Input:    s.entry.Input,
			Warning:  s.schedule.Warning(),
		}
		for at := s.schedule.Next(time.Now()); len(j.Next) < checkedTimes; at = s.schedule.Next(at) {
			j.Next = append(j.Next, at.In(s.schedule.Location()).Format(time.RFC3339))
		}
		view.Jobs = append(view.Jobs, j)
	}
	return f.output.Print(cmd.OutOrStdout(), view)
}
