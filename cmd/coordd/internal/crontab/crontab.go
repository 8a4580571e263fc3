// Package crontab parses, checks and converts a user's crontab. It reads commands as Debian's cron does, and CRON_TZ as
// cronie does. In addition, a comment above each job gives its name and flags:
//
//	# coordd: billing --retries 2
//	0 2 * * * ./bill
package crontab

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// Job is a job with the variables that were set above it. The caller validates Name, Flags and Schedule.
type Job struct {
	Name     string
	Flags    []string
	Schedule string // with CRON_TZ=ZONE in front, if that variable is set
	Shell    string
	Command  string   // up to the first unescaped %
	Input    string   // the rest, for stdin
	Dir      string   // the variable HOME, if the file sets it
	Env      []string // sorted, as NAME=VALUE
}

const (
	weekday = `(?i:[\d*?]|sun|mon|tue|wed|thu|fri|sat)`
	// A sixth word belongs to the schedule, which then starts with seconds, if it looks like weekdays.
	expression = `(?:@\w+|[\d*?~H][^\s;]*(?:\s+[^\s;]+){4}(?:\s+` + weekday + `(?:[-,/#L]|` + weekday + `)*)?)`
	quoted     = `'[^']*'|"(?:[^"\\]|\\.)*"|\\.`
)

var (
	nameLine     = regexp.MustCompile(`^#\s*coordd:(.*)`)
	variableLine = regexp.MustCompile(`^([A-Za-z_][^\s=]*)\s*=\s*(.*)`)
	jobLine      = regexp.MustCompile(`^(` + expression + `(?:\s*;\s*` + expression + `)*)(?:\s+(.*))?$`)
	commandPart  = regexp.MustCompile(`^(?:\\.|[^%])*`)
	extraField   = regexp.MustCompile(`^[\d*?][-\d*?,/]*$`)
	word         = regexp.MustCompile(`(?:` + quoted + `|[^\s'"\\])+`)
	quotedPart   = regexp.MustCompile(quoted)
	quotedEscape = regexp.MustCompile("\\\\([\"\\\\$`])")
)

type lineKind int

const (
	otherKind lineKind = iota // a variable, a plain comment or an empty line
	nameKind
	jobKind
)

// line is a parsed line of a crontab.
type line struct {
	number   int
	text     string // as in the file, with its line ending
	kind     lineKind
	words    []string // of a name comment; empty if it is invalid
	job      Job      // without Name and Flags
	err      error
	warnings []string
}

// Parse calls add for each job in text. It returns all errors, including those from add, as "file:line: cause".
// Warnings are about valid lines that are unlikely to work on this host.
func Parse(file, text string, add func(Job) error) (warnings []string, problems []error) {
	report := func(l *line, err error) {
		if err != nil {
			problems = append(problems, fmt.Errorf("%s:%d: %w", file, l.number, err))
		}
	}

	errNoJob := errors.New("no job follows this name; remove the comment, or start it with ##")

	var name *line // until a job uses it
	for _, l := range parseLines(text) {
		switch l.kind {
		case nameKind:
			if name != nil {
				report(name, errNoJob)
			}
			name = &l
		case jobKind:
			if l.err == nil {
				l.err = addNamed(l.job, name, add)
			}
			name = nil
		}

		report(&l, l.err)
		for _, warning := range l.warnings {
			warnings = append(warnings, fmt.Sprintf("%s:%d: warning: %s", file, l.number, warning))
		}
	}

	if name != nil {
		report(name, errNoJob)
	}
	return warnings, problems
}

func addNamed(job Job, name *line, add func(Job) error) error {
	if name == nil {
		return errors.New(`the job has no name; add a line such as "# coordd: billing" above it, or use --convert`)
	}
	if len(name.words) == 0 { // the comment has its own error
		return nil
	}

	job.Name = name.words[0]
	job.Flags = name.words[1:]
	return add(job)
}

// defaultShell runs the commands, as in cron.
const defaultShell = "/bin/sh"

func parseLines(text string) (lines []line) {
	vars := map[string]string{"SHELL": defaultShell}
	names := map[string]int{}

	for raw := range strings.Lines(strings.TrimLeft(text, "\ufeff")) {
		l := line{number: len(lines) + 1, text: raw}
		trimmed := strings.TrimSpace(raw)

		if strings.ContainsRune(trimmed, 0) {
			l.err = errors.New("the line has a NUL byte; save the file as UTF-8")
		} else if m := nameLine.FindStringSubmatch(trimmed); m != nil {
			l.kind = nameKind
			l.err = l.parseName(m[1], names)
		} else if m := variableLine.FindStringSubmatch(trimmed); m != nil {
			vars[m[1]], l.err = parseValue(m[1], m[2])
			l.warnings = checkVariable(m[1], vars[m[1]])
		} else if trimmed != "" && trimmed[0] != '#' {
			l.kind = jobKind
			l.err = l.parseJob(trimmed, vars)
		}
		lines = append(lines, l)
	}
	return lines
}

// parseName parses a name comment, and adds its line number to names.
func (l *line) parseName(text string, names map[string]int) (err error) {
	l.words, err = splitWords(text)
	if err != nil {
		return err
	}

	name := l.words[0]
	if names[name] != 0 {
		return fmt.Errorf("line %d already has the name %q; give each job its own", names[name], name)
	}
	names[name] = l.number
	return nil
}

// splitWords splits a name and its flags as a shell does, but expands nothing.
func splitWords(text string) ([]string, error) {
	words := word.FindAllString(text, -1)
	if strings.TrimSpace(word.ReplaceAllString(text, "")) != "" {
		return nil, errors.New("a quote is not closed, or the line ends with a backslash")
	} else if len(words) == 0 || words[0][0] == '-' {
		return nil, errors.New(`the name is missing; write "# coordd: NAME [flags]"`)
	}

	for i := range words {
		words[i] = quotedPart.ReplaceAllStringFunc(words[i], func(part string) string {
			switch part[0] {
			case '\\':
				return part[1:]
			case '"':
				part = quotedEscape.ReplaceAllString(part, "$1")
			}
			return part[1 : len(part)-1]
		})
	}
	return words, nil
}

func parseValue(name, value string) (string, error) {
	if strings.IndexAny(value, `"'`) == 0 {
		var closed bool
		value, closed = strings.CutSuffix(value[1:], value[:1])
		if !closed {
			return "", fmt.Errorf("the value of %s starts with a quote; end the line with the same one", name)
		}
	}
	if name == "MAILTO" && value != "" {
		return "", errors.New("coordd sends no mail; replace MAILTO with --on-failure COMMAND")
	}
	return value, nil
}

// parseJob also sets l.job after an error that removing a field would correct, so that Convert can name the job.
func (l *line) parseJob(text string, vars map[string]string) error {
	m := jobLine.FindStringSubmatch(text)
	switch {
	case m == nil || m[2] == "" || m[2][0] == '%':
		return errors.New(`want NAME=VALUE, or a schedule and a command such as "0 2 * * * ./bill"`)
	case m[1] == "@reboot":
		return errors.New("@reboot has no times; leave it in cron, or keep one copy running with coordd run --elect")
	}

	job := Job{Schedule: strings.Join(strings.Fields(m[1]), " "), Dir: vars["HOME"]}
	job.Shell = cmp.Or(vars["SHELL"], defaultShell) // the file may set it to ""
	if zone := vars["CRON_TZ"]; zone != "" {
		job.Schedule = "CRON_TZ=" + zone + " " + job.Schedule
	}

	for _, name := range slices.Sorted(maps.Keys(vars)) {
		job.Env = append(job.Env, name+"="+vars[name])
	}

	var hasPercent bool
	job.Command, job.Input, hasPercent = splitInput(m[2])
	l.job = job

	first := strings.Fields(m[2])[0]
	if extraField.MatchString(first) {
		return fmt.Errorf("the schedule has an extra field, %q; remove it, because years are not supported", first)
	}
	if slices.Contains(commonUsers, first) {
		return fmt.Errorf("jobs run as the scheduler's user; remove the user field %q", first)
	}

	if hasPercent {
		l.warnings = append(l.warnings, `% ends the command and starts its input; write \% for a percent sign`)
	}

	l.warnings = append(l.warnings, checkCommand(job.Command, vars["PATH"])...)
	return nil
}

// splitInput cuts text at the first unescaped %, and reports whether there is one.
func splitInput(text string) (command, input string, found bool) {
	command = commandPart.FindString(text)
	input, found = strings.CutPrefix(text[len(command):], "%")

	command = strings.NewReplacer(`\\`, `\`, `\%`, "%").Replace(command)
	input = strings.NewReplacer(`\%`, "%", "%", "\n").Replace(input)
	if input != "" && !strings.HasSuffix(input, "\n") {
		input += "\n"
	}
	return command, input, found
}
