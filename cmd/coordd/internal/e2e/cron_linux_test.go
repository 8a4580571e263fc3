package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/elapse"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const everySecond = "* * * * * *"

// tickScript logs the start and end of its work in directory $0, at site $1. Like many jobs, it exits
// with 0 when it is asked to stop. One run takes the file "hold", and pauses until that is removed.
const tickScript = `cd "$0"; trap 'exit 0' TERM INT HUP
echo "start $COORDD_SCHEDULED_TIME $COORDD_FENCING_TOKEN" >> log
if mv hold held.$$ 2>/dev/null; then
	echo "$1 $$" > held.$$
	while [ -e held.$$ ]; do sleep 0.05; done
fi
echo "end $COORDD_SCHEDULED_TIME $COORDD_FENCING_TOKEN" >> log`

// ticker is a job that is due every second, with a scheduler at each of two sites.
type ticker struct {
	t          *testing.T
	dir        string
	addrs      [2]string
	schedulers [2]*process
	all        []*process // including those that have ended
}

func startTicker(t *testing.T, east, west string) *ticker {
	k := &ticker{t: t, dir: t.TempDir(), addrs: [2]string{east, west}}
	k.write("log")
	k.start(0)
	k.start(1)
	k.progress("both schedulers run")
	return k
}

func (k *ticker) write(file string) {
	if err := os.WriteFile(filepath.Join(k.dir, file), nil, 0o600); err != nil {
		k.t.Fatal(err)
	}
}

func (k *ticker) log() string { return readText(k.t, filepath.Join(k.dir, "log")) }

func (k *ticker) start(site int) {
	cmd := exec.Command(binary(k.t), "cron", "tick", everySecond, "--addr", k.addrs[site],
		"--ttl", "8s", "--timeout", "3s", "--drain", "0",
		"--", "sh", "-c", tickScript, k.dir, fmt.Sprint(site))
	cmd.Env = environ(k.t)
	k.schedulers[site] = startProcess(k.t, cmd)
	k.all = append(k.all, k.schedulers[site])
	k.schedulers[site].waitOutput("next is key", changeTimeout)
}

// progress waits until the work has been done five more times.
func (k *ticker) progress(what string) {
	k.t.Helper()
	start, before := time.Now(), strings.Count(k.log(), "end")
	eventually(k.t, 2*changeTimeout, what+": the job runs", func() bool {
		return strings.Count(k.log(), "end") >= before+5
	})
	k.t.Logf("%5.1f s: %s: the job runs", time.Since(start).Seconds(), what)
}

// hold pauses the next run in the middle of its work.
func (k *ticker) hold() (site, pid int, resume func()) {
	k.t.Helper()
	k.write("hold")
	var held []string
	eventually(k.t, changeTimeout, "a run pauses", func() bool {
		if held, _ = filepath.Glob(filepath.Join(k.dir, "held.*")); len(held) == 0 {
			return false
		}
		n, _ := fmt.Sscanf(readText(k.t, held[0]), "%d %d\n", &site, &pid)
		return n == 2
	})
	return site, pid, func() { os.Remove(held[0]) }
}

// stop stops the waiting scheduler, and then the one whose run is in progress.
func (k *ticker) stop() {
	k.t.Helper()
	site, _, resume := k.hold()
	defer resume()
	k.schedulers[1-site].signal(syscall.SIGTERM)
	if code := k.schedulers[1-site].wait(changeTimeout); code != 0 {
		k.t.Errorf("the waiting scheduler exited with %d, want 0", code)
	}
	k.schedulers[site].signal(syscall.SIGTERM)
	k.schedulers[site].wait(changeTimeout)
}

// interrupt ends a scheduler in the middle of a run, and replaces it.
func (k *ticker) interrupt(sig syscall.Signal) {
	k.t.Helper()
	site, pid, resume := k.hold()
	k.schedulers[site].signal(sig)
	k.schedulers[site].wait(changeTimeout)
	eventually(k.t, changeTimeout, "the run has ended", func() bool { return syscall.Kill(pid, 0) != nil })
	resume()
	k.progress("scheduler " + sig.String())
	k.start(site)
}

// check compares the records with the work that was done. It returns how many times have each outcome.
func (k *ticker) check() (outcomes map[runs.Outcome]int, violations []string) {
	k.t.Helper()
	records := map[string]runs.Run{}
	for _, r := range listRuns(k.t, k.addrs[0], "tick") {
		records[r.Key] = r
	}
	starts, ends := map[string][]string{}, map[string][]string{} // tokens by key
	for line := range strings.Lines(k.log()) {
		f := strings.Fields(line)
		events := map[string]map[string][]string{"start": starts, "end": ends}[f[0]]
		events[f[1]] = append(events[f[1]], f[2])
	}
	var output string
	for _, p := range k.all {
		output += p.out.String()
	}
	outcomes = map[runs.Outcome]int{}
	keys := slices.Sorted(maps.Keys(starts))
	for at := runs.ScheduledTime(keys[0]); !at.After(runs.ScheduledTime(keys[len(keys)-1])); at = at.Add(time.Second) {
		key := runs.ScheduledKey(at)
		r, listed := records[key]
		outcomes[r.Outcome]++
		// A stalled machine can lose a lease between the work and its record. That retry is announced.
		lostLease := regexp.MustCompile(`lease lost.*` + key + `|` + key + `.*lease lost`).MatchString(output)
		problem := ""
		switch completed := r.Outcome == runs.Completed; {
		case !listed:
			problem = "not reported"
		case completed && !slices.Contains(ends[key], r.Token.String()):
			problem = "cut short"
		case len(ends[key]) > 1 && !lostLease, completed && starts[key][len(starts[key])-1] != r.Token.String():
			problem = "repeated"
		case !completed && len(ends[key]) > 0 && !lostLease, int(r.Attempt) < len(starts[key]):
			problem = "not recorded"
		}
		if problem != "" {
			violations = append(violations, fmt.Sprintf("%s: %s: started with %v, ended with %v, listed as %+v",
				problem, key, starts[key], ends[key], r))
		}
	}
	return outcomes, violations
}

func listRuns(t *testing.T, addr, job string) []runs.Run {
	t.Helper()
	got := command(t, "job", "runs", job, "--addr", addr, "--limit", "0", "--timeout", changeTimeout.String(),
		"-o", "json")
	var page runs.Page
	if err := json.Unmarshal([]byte(got.stdout), &page); err != nil {
		t.Fatalf("job list: %v in %+v", err, got)
	}
	return page.Runs
}

func TestCronRunsEachTimeOnce(t *testing.T) {
	integration(t, heavy)
	at, _ := emptyTable(t, quickSettings...)
	q := startCluster(t, twoSites(t, at))
	k := startTicker(t, strings.Join(q.listen, ","),
		strings.Join(slices.Concat(q.listen[2:], q.listen[:2]), ","))
	start := time.Now()

	_, _, resume := k.hold()
	q.network.partition(q.nodes, theArbiter)
	resume()
	elapse.For(10*time.Second, "the outage must last longer than --timeout and --ttl")
	q.network.heal()
	k.progress("the arbiter was down as the work ended")

	k.interrupt(syscall.SIGTERM)
	k.interrupt(syscall.SIGKILL)

	_, pid, resume := k.hold()
	if err := syscall.Kill(-pid, syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	eventually(t, changeTimeout, "the run has ended", func() bool { return syscall.Kill(pid, 0) != nil })
	resume()
	k.progress("the job's process group was stopped")

	site, pid, resume := k.hold()
	k.schedulers[site].signal(syscall.SIGKILL)
	q.kill(2*site, 2*site+1)
	eventually(t, changeTimeout, "the run has ended", func() bool { return syscall.Kill(pid, 0) != nil })
	resume()
	k.progress("the holder's site is lost")
	q.start(2*site, 2*site+1)
	k.start(site)
	q.failBack(2 * (1 - site))
	q.waitHealthy("the site is back")

	k.stop()
	q.network.partition(q.nodes, theArbiter)
	time.AfterFunc(7*time.Second, q.network.heal)
	k.start(0)
	k.start(1)
	k.progress("the arbiter was down as a scheduler started")

	for time.Since(start) < 50*time.Second {
		k.progress("all is well")
	}
	k.stop()
	outcomes, violations := k.check()
	t.Logf("outcomes: %v", outcomes)
	for _, v := range violations {
		t.Error(v)
	}
	if outcomes[runs.Completed] < 25 || outcomes[runs.Missed] == 0 {
		t.Error("want at least 25 completed times and a missed one")
	}
	q.checkAlive()
}

func TestCronDrainsWhenItsProcessGroupIsTerminated(t *testing.T) {
	integration(t, light)
	k := &ticker{t: t, dir: t.TempDir()}
	addr := devCluster(t)
	cmd := exec.Command(binary(t), "cron", "tick", everySecond, "--addr", addr,
		"--", "sh", "-c", tickScript, k.dir, "0")
	cmd.Env, cmd.SysProcAttr = environ(t), &syscall.SysProcAttr{Setpgid: true}
	p := startProcess(t, cmd)
	_, _, resume := k.hold()
	before := k.log()
	noError(t, syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM))
	p.waitOutput("letting the run finish", changeTimeout)
	resume()
	code := p.wait(changeTimeout)
	after := strings.Fields(strings.TrimPrefix(k.log(), before))
	if code != 0 || len(after) != 3 || !slices.ContainsFunc(listRuns(t, addr, "tick"), func(r runs.Run) bool {
		return r.Key == after[1] && r.Outcome == runs.Completed
	}) {
		t.Errorf("got code %d, %q and %q, want 0, and only the current run completed", code, after, p.out.String())
	}
}

func TestCronCountsAttemptsOfAllSchedulers(t *testing.T) {
	integration(t, light)
	addr := devCluster(t)
	var schedulers []*process
	for range 2 {
		schedulers = append(schedulers, launch(t, "cron", "job", "*/2 * * * * *", "--addr", addr,
			"--retries", "2", "--catch-up", "100", "--", "sh", "-c", "exit 3"))
	}
	for _, s := range schedulers {
		eventually(t, changeTimeout, "a scheduler gives up twice", func() bool {
			return strings.Count(s.out.String(), "giving up after attempt 3") >= 2
		})
	}
	listed := listRuns(t, addr, "job")
	for _, r := range listed {
		if r.Attempt > 3 {
			t.Errorf("got %+v, want at most 3 attempts", r)
		}
	}
	if first := listed[len(listed)-1]; first.Attempt != 3 || first.ExitCode != 3 {
		t.Errorf("got %+v, want 3 attempts that exit with 3", first)
	}

	// Once its pager has exited, a scheduler must not use up the attempts of the others.
	piped := exec.CommandContext(t.Context(),
		"sh", "-c", `"$0" cron piped '* * * * * *' --addr "$1" -- yes | head -1`, binary(t), addr)
	if p := startProcess(t, piped); p.wait(time.Minute) != 0 || !strings.Contains(p.out.String(), "SIGPIPE") {
		t.Errorf("got %q, want a scheduler that exits", p.out.String())
	}

	addr = ports.Loopback(freePorts(t, devSize))
	launch(t, "dev", "--listen", addr, "--arbiter", "none").waitOutput("in two other terminals", time.Minute)
	if got := command(t, "cron", "job", "@yearly", "--addr", addr, "--", "true"); got.code != cli.ExitUsage ||
		!strings.Contains(got.stderr, "needs an arbiter") {
		t.Errorf("without an arbiter: got %+v, want code %d", got, cli.ExitUsage)
	}
}

func TestAddressesOfTwoClustersDoNotRepeatAKey(t *testing.T) {
	integration(t, light)
	right, other := devCluster(t), devCluster(t)
	both := other + "," + right
	run := func(flags ...string) result {
		return command(t, slices.Concat([]string{"run", "job", "--once", "key"}, flags, []string{"--", "env"})...)
	}
	for _, got := range []result{
		run("--addr", both), command(t, "cron", "job", "@yearly", "--addr", both, "--", "env"),
		command(t, "lease", "acquire", "job", "--addr", both), command(t, "job", "clear", "job", "key", "--addr", both),
		command(t, "job", "remove", "job", "--addr", both),
	} {
		if got.code != cli.ExitUsage || got.stdout != "" || !strings.Contains(got.stderr, "2 clusters") {
			t.Errorf("got %+v, want code %d and no run", got, cli.ExitUsage)
		}
	}
	if got := command(t, "job", "list", "--addr", other); !strings.Contains(got.stdout, "no jobs") {
		t.Errorf("got %+v, want no trace of the refused jobs", got)
	}
	warning := command(t, "status", "--addr", both).stdout
	id := regexp.MustCompile(`(\w{32})\s+at\s+` + right).FindStringSubmatch(warning)
	if id == nil {
		t.Fatalf("got %q, want a warning with the ID of each cluster", warning)
	}
	if got := run("--addr", both, "--cluster-id", id[1]); !strings.Contains(got.stdout, "COORDD_CLUSTER_ID="+id[1]) {
		t.Errorf("got %+v, want a command that inherits the ID", got)
	}
	mixed, err := client.Dial([]string{other, right})
	noError(t, err)
	defer mixed.Close(t.Context())
	if _, err := mixed.TryAcquire(t.Context(), "job"); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("in Go: got %v, want invalid addresses", err)
	}
	chosen, _ := leases.ParseID(id[1])
	c, err := client.Dial([]string{other, right}, client.WithClusterID(chosen))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close(t.Context())
	if _, ran, err := c.RunOnce(t.Context(), "job", "key", func(context.Context, runs.Run) error { return nil }); ran ||
		err != nil {
		t.Errorf("got %v, %v, want the key completed in the chosen cluster", ran, err)
	}
	if got := run("--addr", right); got.code != 0 || got.stdout != "" {
		t.Errorf("got %+v, want the key completed in the chosen cluster", got)
	}
	if got := run("--addr", other, "--cluster-id", id[1], "--wait", "forever"); got.code != cli.ExitUsage ||
		got.stdout != "" || !strings.Contains(got.stderr, "wrong cluster") {
		t.Errorf("without the chosen cluster: got %+v, want code %d and no run", got, cli.ExitUsage)
	}
}

// A nested command that read the other cluster would find no checkpoint, and repeat the work.
func TestNestedCommandsStayInTheJobsCluster(t *testing.T) {
	integration(t, light)
	late, started := ports.Loopback(freePorts(t, devSize)), filepath.Join(t.TempDir(), "started")
	job := launch(t, "run", "job", "--addr", late+","+devCluster(t), "--", "sh", "-c", `
		echo waiting; until [ -e "$1" ]; do sleep 0.05; done
		echo "own: $("$0" lease get job -o json | grep -c '"held": true')"
		"$0" run job --addr "$2" -- echo elsewhere`, binary(t), started, late)
	job.waitOutput("waiting", time.Minute)
	launch(t, "dev", "--listen", late).waitOutput("in two other terminals", time.Minute)
	noError(t, os.WriteFile(started, nil, 0o600))
	job.waitOutput("own: 1", time.Minute)
	job.waitOutput("elsewhere", time.Minute)
}

func TestCronWithTwoSchedulesRunsEachPeriodOnce(t *testing.T) {
	integration(t, light)
	addr, log := devCluster(t), filepath.Join(t.TempDir(), "log")
	for _, schedule := range []string{"0/4 * * * * *", "1/4 * * * * *"} {
		launch(t, "cron", "billing", schedule, "--addr", addr, "--", "sh", "-c", "echo $COORDD_SCHEDULED_TIME >>"+log)
	}
	var keys []string
	eventually(t, time.Minute, "three runs", func() bool {
		data, _ := os.ReadFile(log)
		keys = strings.Fields(string(data))
		return len(keys) >= 3
	})
	periods := map[int64]bool{}
	for _, key := range keys {
		periods[runs.ScheduledTime(key).Unix()/4] = true
	}
	if len(periods) != len(keys) {
		t.Errorf("got %v, want one run in each period", keys)
	}
	eventually(t, time.Minute, "the check reports the difference", func() bool {
		got := command(t, "job", "list", "--check", "--addr", addr)
		return got.code == 1 && strings.Contains(got.stdout, "has schedulers that differ")
	})
}

func TestTriggerRunsAtTheGivenSite(t *testing.T) {
	integration(t, light)
	addr := devCluster(t)
	for site, delay := range map[string]string{"preferred": "0s", "standby": "3s"} {
		launch(t, "cron", "billing", "@yearly", "--addr", addr, "--site", site, "--start-delay", delay, "--", "true")
	}
	eventually(t, time.Minute, "both sites are up", func() bool {
		return strings.Contains(command(t, "job", "list", "--addr", addr).stdout, "preferred up, standby up")
	})

	p := launch(t, "job", "trigger", "billing", "--site", "standby", "--wait", "--addr", addr)
	if code := p.wait(time.Minute); code != 0 {
		t.Fatalf("the trigger exited with %d", code)
	}
	if all := listRuns(t, addr, "billing"); len(all) != 1 || all[0].Owner.Site != "standby" {
		t.Errorf("got %v, want one run at the standby", all)
	}
}
