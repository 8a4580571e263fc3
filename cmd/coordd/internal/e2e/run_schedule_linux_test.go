package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases/runs"
)

func TestRunSchedule(t *testing.T) {
	integration(t, light)
	addr := ports.Loopback(freePorts(t, devSize))
	due := time.Now().UTC().Truncate(time.Minute).Add(-time.Minute)
	nightly, key := fmt.Sprintf("%d %d * * *", due.Minute(), due.Hour()), runs.ScheduledKey(due)
	start := func(zone, schedule, script string) *process {
		setenv(t, "TZ", zone)
		return launch(t, "run", "billing", "--addr", addr, "--ttl", "5s", "--schedule", schedule,
			"--", "sh", "-c", `echo "billing $COORDD_SCHEDULED_TIME, attempt $COORDD_RUN_ATTEMPT"; `+script)
	}
	succeeds := func(p *process, text string) {
		t.Helper()
		if code := p.wait(time.Minute); code != 0 || !strings.Contains(p.out.String(), text) {
			t.Errorf("got code %d and %q, want 0 and %q", code, p.out.String(), text)
		}
	}

	// With no further flags, a call outlasts an outage, and stands by while another site has the lease.
	first := start("Pacific/Kiritimati", nightly, "exec sleep 60")
	first.waitOutput("ignores TZ=Pacific/Kiritimati", time.Minute)
	first.waitOutput("retrying", time.Minute)
	launch(t, "dev", "--listen", addr)
	first.waitOutput("billing "+key+", attempt 1", time.Minute)
	second := start("Pacific/Pago_Pago", nightly, "true")
	second.waitOutput("waiting for lease", time.Minute)
	third := start("UTC", nightly, "false")
	third.waitOutput("waiting for lease", time.Minute)
	first.signal(syscall.SIGKILL)
	succeeds(second, "billing "+key+", attempt 2")
	succeeds(third, "skipped")

	if got := command(t, "run", "--schedule", "@daily", "x", "--schedule", "@hourly", "--", "true"); got.code != 64 ||
		!strings.Contains(got.stderr, "'@daily; @hourly'") {
		t.Errorf("two schedules: got %+v, want an error that joins them", got)
	}

	// Only a Job that a CronJob created may skip the command and succeed.
	for name, want := range map[string]int{
		fmt.Sprint("billing-", due.Unix()/60): 0, fmt.Sprint("billing-", due.Unix()): 73,
		"billing-20261225": 73, "now": 73,
	} {
		got := command(t, "run", "billing", "--addr", addr, "--schedule", nightly, "--kubernetes-job", name,
			"--", "false")
		if got.code != want || strings.Contains(got.stderr, "coordd job clear") != (want != 0) {
			t.Errorf("Job %s: got %+v, want code %d", name, got, want)
		}
	}

	succeeds(start("UTC", "@yearly", "true"), `has the schedule "@yearly", but had "`+nightly)

	// A first call does not run a time that is over a day old.
	old := due.AddDate(0, 0, -2)
	weekly := fmt.Sprintf("%d %d * * %d", old.Minute(), old.Hour(), old.Weekday())
	succeeds(launch(t, "run", "weekly", "--addr", addr, "--schedule", weekly, "--", "false"),
		"--once "+runs.ScheduledKey(old))
}

// Each recipe runs through the shell at two sites, with cron's bare environment.
func TestDocumentedSchedules(t *testing.T) {
	integration(t, light)
	addr, dir := devCluster(t), t.TempDir()
	bill := filepath.Join(dir, "bill")
	if err := os.WriteFile(bill, []byte("#!/bin/sh\necho billed $COORDD_SCHEDULED_TIME\n"), 0o700); err != nil {
		t.Fatal(err)
	}
	recipe := regexp.MustCompile(
		`(?m)^(?:ExecStart=|(?:[*/\d]+ ){5})?(coordd (?:cron|run) billing .*'0 2 \* \* \*' -- (?:sh -c )?\S+bill'?)$`,
	)
	for i, c := range []struct {
		file    string
		recipes int
	}{{"README.md", 1}, {"docs/guides/jobs.md", 2}, {"deploy/systemd/nightly-job.service", 1}} {
		found := recipe.FindAllStringSubmatch(readText(t, "../../../../"+c.file), -1)
		if len(found) != c.recipes {
			t.Errorf("%s: got %d recipes, want %d", c.file, len(found), c.recipes)
		}
		for n, m := range found {
			if strings.Contains(m[1], "%") {
				t.Errorf("%s: cron and systemd would replace the %% in %s", c.file, m[1])
			}
			line := strings.NewReplacer("billing", fmt.Sprintf("billing%d-%d", i, n),
				"/usr/local/bin/bill", bill).Replace(m[1])
			crontab := strings.HasPrefix(m[0], "*")
			if crontab { // the skipped call must neither empty the file nor send it
				line = strings.Replace(line, bill, bill+" > out && cat out", 1)
			}
			var output string
			for range 2 {
				cmd := exec.Command("/bin/sh", "-c", "exec "+line)
				cmd.Dir = dir
				cmd.Env = []string{"PATH=" + filepath.Dir(binary(t)) + ":/usr/bin:/bin", "COORDD_ADDR=" + addr}
				p := startProcess(t, cmd)
				if strings.HasPrefix(line, "coordd cron") {
					p.waitOutput("T02:00:00Z", time.Minute)
					p.signal(syscall.SIGTERM)
				}
				if code := p.wait(time.Minute); code != 0 {
					t.Errorf("%s: %s exited with %d", c.file, line, code)
				}
				output += p.out.String()
			}
			if crontab && readText(t, filepath.Join(dir, "out")) == "" {
				t.Errorf("%s: %s emptied its output file", c.file, line)
			}
			if strings.HasPrefix(line, "coordd run") && strings.Count(output, "billed") != 1 ||
				strings.Contains(line, "--quiet") && strings.Contains(output, "coordd:") {
				t.Errorf("%s: got %q from %s, want one run, and with --quiet nothing else", c.file, output, line)
			}
		}
	}
}
