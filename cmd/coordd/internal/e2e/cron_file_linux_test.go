package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

func TestCronChecksAFile(t *testing.T) {
	check := func(text string, flags ...string) result {
		return inProcess(t, append([]string{"cron", "--check", "--file", tempFile(t, text)}, flags...)...)
	}
	var view struct{ Jobs []struct{ Next []time.Time } }
	got := check("CRON_TZ=Asia/Tokyo\n# coordd: a\n@daily true", "-o", "json")
	noError(t, json.Unmarshal([]byte(got.stdout), &view))
	if next := view.Jobs[0].Next; len(next) != 3 || next[0].UTC().Hour() != 15 || next[2].Sub(next[0]) != 48*time.Hour {
		t.Errorf("got %v, want three midnights in Tokyo", next)
	}
	if got := check("TZ=Asia/Tokyo\n# coordd: a\n@daily true"); !strings.Contains(got.stderr, "CRON_TZ=") {
		t.Errorf("got %+v, want a warning that TZ does not move the schedule", got)
	}
	for flags, want := range map[string]string{
		"--retrie 3":          "did you mean --retries",
		"--addr a:1":          "applies to all jobs",
		"extra":               `unexpected "extra"`,
		"--ttl 6s":            "invalid --kill-after 4s",
		"--checkpoint-dir d/": "give each job its own",
	} {
		got := check("# coordd: a --checkpoint-dir d\n@daily true\n# coordd: b "+flags+"\n@daily true\n"+
			"# coordd: c\n61 * * * * true", "--kill-after", "4s")
		if got.code != cli.ExitUsage || !regexp.MustCompile(":4: .*"+want+".*\n.*:6: ").MatchString(got.stderr) {
			t.Errorf("%s: got %+v, want %q and a bad schedule", flags, got, want)
		}
	}
}

func TestCronFileIsolatesItsJobs(t *testing.T) {
	integration(t, light)
	text, late := "", filepath.Join(t.TempDir(), "late")
	for i := range 4 {
		text += fmt.Sprintf("# coordd: job%d\n* * * * * * setsid sleep 300 & echo pids $PPID $!; wait\n", i)
	}
	text += "HOME=" + late + "\n# coordd: late\n* * * * * * pwd\n"
	p := launch(t, "cron", "--file", tempFile(t, text), "--addr", devCluster(t))
	var supervisors, daemons [4]int
	for i := range daemons {
		var m []string
		eventually(t, changeTimeout, "a job starts", func() bool {
			m = regexp.MustCompile(fmt.Sprintf(`job%d \S+ stdout: pids (\d+) (\d+)\n`, i)).
				FindStringSubmatch(p.out.String())
			return m != nil
		})
		supervisors[i], _ = strconv.Atoi(m[1])
		daemons[i], _ = strconv.Atoi(m[2])
	}
	p.waitOutput("late - coordd: not scheduled: cannot enter HOME", changeTimeout)
	noError(t, os.Mkdir(late, 0o700))
	p.waitOutput("stdout: "+late, 2*changeTimeout)

	for killed := range 2 {
		noError(t, syscall.Kill(supervisors[killed], syscall.SIGKILL))
		eventually(t, changeTimeout, "the attempt ends", func() bool {
			return strings.Count(p.out.String(), "supervisor process was killed") > killed
		})
		for i, pid := range daemons {
			if alive := syscall.Kill(pid, 0) == nil; alive != (i > killed) {
				t.Errorf("after supervisor %d was killed, job %d is alive: %v", killed, i, alive)
			}
		}
	}
	p.signal(syscall.SIGKILL)
	eventually(t, 5*time.Second, "all jobs stop, well within their leases", func() bool {
		return syscall.Kill(daemons[2], 0) != nil && syscall.Kill(daemons[3], 0) != nil
	})
}

func TestLastFailureExplainsItself(t *testing.T) {
	integration(t, light)
	addr := devCluster(t)
	c, err := client.Dial(strings.Split(addr, ","))
	noError(t, err)
	defer c.Close(t.Context())
	records, err := c.Runs()
	noError(t, err)
	for name, test := range map[string]struct{ flags, end, reason string }{
		"exit":    {"--keep-output", "exit 3", "exited with code 3"},
		"crash":   {"--keep-output", "kill -KILL $$", "killed by SIGKILL"},
		"timeout": {"--keep-output --at-most 3s", "sleep 300", "--at-most 3s"},
		"private": {"", "exit 3", "exited with code 3"},
	} {
		p := launch(t, append(strings.Fields("run "+name+" --once k --addr "+addr+" "+test.flags),
			"--", "sh", "-c", "seq 3000; echo oops >&2; "+test.end)...)
		p.wait(changeTimeout)
		before, _, found := strings.Cut(p.out.String(), "3000\noops\n")
		if !found || strings.Count(before, "\n") < 2999 {
			t.Fatalf("%s: the output was not passed on in order", name)
		}
		want := before[len(before)-4086:] + "3000\noops\n"
		if test.flags == "" {
			want = ""
		}
		job, err := records.GetJob(t.Context(), name)
		if got := job.LastFailure; err != nil || got.Output != want || !strings.Contains(got.Reason, test.reason) {
			t.Errorf("%s: got %+v, %v, want %q and %d bytes", name, got, err, test.reason, len(want))
		}
	}
}

func TestJobDatesAreInItsZone(t *testing.T) {
	integration(t, light)
	setenv(t, "COORDD_ADDR", devCluster(t))
	const show = "echo at $COORDD_SCHEDULED_TIME"
	p := launch(t, "cron", "bill", "CRON_TZ=Asia/Tokyo @daily", "--on-success", show+" hook", "--", "sh", "-c", show)

	day := time.Now().AddDate(0, 0, -3)
	date := day.Format(time.DateOnly)
	local := "at " + date + "T00:00:00+09:00"
	key := day.AddDate(0, 0, -1).Format(time.DateOnly) + "T15:00:00Z"
	eventually(t, changeTimeout, "the day runs", func() bool {
		return command(t, "job", "trigger", "bill", "--time", date, "--wait").code == 0
	})
	p.waitOutput(local+"\n", changeTimeout)
	p.waitOutput(local+" hook", changeTimeout)

	expect := func(want string, args ...string) {
		t.Helper()
		if got := command(t, args...); got.code != 0 || !strings.Contains(got.stdout, want) {
			t.Errorf("%v: got %+v, want %q", args, got, want)
		}
	}
	expect("T00:00:00+09:00", "job", "list")
	expect(key+day.Format(" (Jan 2")+" 00:00 JST)", "job", "runs", "bill", date)
	expect(key, "job", "clear", "bill", date)
	expect(local, "run", "bill", "--once", key, "--wait", "1m", "--", "sh", "-c", show)
}
