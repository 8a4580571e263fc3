package crontab

import (
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"
)

func parse(t *testing.T, text string) (jobs []Job) {
	t.Helper()
	if _, problems := Parse("f", text, func(j Job) error { jobs = append(jobs, j); return nil }); problems != nil {
		t.Fatalf("%q: %v", text, problems)
	}
	return jobs
}

func TestJobLines(t *testing.T) {
	for line, want := range map[string][3]string{
		"0 2 * * * a | b > c # d":     {"0 2 * * *", "a | b > c # d"},
		" 0\t2  * * MON\tA=1  b\r":    {"0 2 * * MON", "A=1  b"},
		"@daily a; b":                 {"@daily", "a; b"},
		"0 2 * * * 7z a":              {"0 2 * * *", "7z a"},
		"0 2 * * * monitor":           {"0 2 * * *", "monitor"},
		"*/5 * * * * mon-fri a":       {"*/5 * * * * mon-fri", "a"},
		"0 9 * * *; 30 14 * * * a; b": {"0 9 * * *; 30 14 * * *", "a; b"},
		`@daily date +\%F '\n'`:       {"@daily", `date +%F '\n'`},
		`@daily cat%a%%100\%`:         {"@daily", "cat", "a\n\n100%\n"},
		`@daily echo \\%a%`:           {"@daily", `echo \`, "a\n"},
	} {
		j := parse(t, "# coordd: job\n"+line)[0]
		if got := [3]string{j.Schedule, j.Command, j.Input}; got != want {
			t.Errorf("%q: got %q, want %q", line, got, want)
		}
	}
}

func TestVariablesApplyToLaterJobs(t *testing.T) {
	got := parse(t, `A = " a "
MAILTO=""
#coordd: one --x 'a "b"' --y="c \"$d\" \n" e\ f ''
# Another comment.
@daily a
A=$HOME/x # y
SHELL='/bin/bash'
HOME=/srv
CRON_TZ=Asia/Tokyo
## coordd: disabled
# coordd: two
@daily b`)
	want := []Job{{
		Name: "one", Flags: []string{"--x", `a "b"`, `--y=c "$d" \n`, "e f", ""}, Schedule: "@daily",
		Shell: "/bin/sh", Command: "a", Env: []string{"A= a ", "MAILTO=", "SHELL=/bin/sh"},
	}, {
		Name: "two", Flags: []string{}, Schedule: "CRON_TZ=Asia/Tokyo @daily", Shell: "/bin/bash", Command: "b",
		Dir: "/srv", Env: []string{"A=$HOME/x # y", "CRON_TZ=Asia/Tokyo", "HOME=/srv", "MAILTO=", "SHELL=/bin/bash"},
	}}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestAllErrorsHaveLineNumbers(t *testing.T) {
	lines := [][2]string{
		{"MAILTO=ops", "--on-failure"},
		{"@reboot a", "run --elect"},
		{"@daily a", "no name"},
		{"# coordd: a"},
		{"@daily a", "rejected"},
		{"# coordd: a", "line 4"},
		{"0 2 * * *", "a command"},
		{"# coordd: --quiet", "name is missing"},
		{"@daily a"},
		{"# coordd: b 'c", "quote"},
		{"@daily root a", "user field"},
		{"0 2 * * * www-data php a", "user field"},
		{"0 0 2 * * * * a", "extra field"},
		{"0 0 2 ? * MON 2027-2030 a", "extra field"},
		{`A="`, "quote"},
		{"export A=b", "NAME=VALUE"},
		{"A=\x00", "NUL"},
		{"# coordd: c", "no job"},
		{"# coordd: d", "no job"},
	}
	var text string
	for _, line := range lines {
		text += line[0] + "\n"
	}
	_, problems := Parse("f", text, func(Job) error { return errors.New("rejected") })
	for i, line := range lines {
		if line[1] == "" {
			continue
		}
		if len(problems) == 0 || !strings.HasPrefix(problems[0].Error(), fmt.Sprintf("f:%d: ", i+1)) ||
			!strings.Contains(problems[0].Error(), line[1]) {
			t.Fatalf("line %d: got %v, want %q first", i+1, problems, line[1])
		}
		problems = problems[1:]
	}
}
