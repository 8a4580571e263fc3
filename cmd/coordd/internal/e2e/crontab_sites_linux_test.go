package e2e

import (
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// twelveJobs record their work with ./work. ./gate waits while the test holds the job.
const twelveJobs = `
GREETING = "hello world"
# coordd: plain --on-success 'echo "hook $GREETING"'
0/6 * * * * * ./work "$GREETING"
# coordd: percent
1/6 * * * * * ./work "$(tr a-z A-Z | paste -s -d +)" 2>/dev/null%one%100\%
# coordd: retried --retries 1 --retry-delay 100ms
2/10 * * * * * [ $COORDD_RUN_ATTEMPT -gt 1 ] && ./work
# coordd: flood
3/10 * * * * * seq 100; printf '\%050000d' 0 >&2; ./work
# coordd: edited --drain 0
4/6 * * * * * ./gate; ./work old
# coordd: deployed
5/6 * * * * * ./gate; ./work
# coordd: paused
0/3 * * * * * ./work
` + removedJob + `
CRON_TZ=Asia/Tokyo
# coordd: failing --retries 1 --retry-delay 1s --keep-output --on-failure './work $COORDD_RUN_OUTCOME'
DAILY echo disk full >&2; exit 3
# coordd: canceled
DAILY ./work; sleep 300
# coordd: extra
DAILY ./gate; ./work
SHELL=bash
# coordd: zoned
DAILY [[ -n $BASH ]] && ./work $COORDD_SCHEDULED_TIME
`

const removedJob = "# coordd: removed --drain 0\n2/6 * * * * * ./gate; ./work"

// crontabSites runs one file at both sites of a cluster.
type crontabSites struct {
	*cluster
	dir        string
	daily      time.Time           // the next time of the schedule DAILY, long after the test
	schedulers map[string]*process // by site
	started    []*process          // including those that have ended
}

// workDone is one call of ./work.
type workDone struct{ key, site, previous, args string }

func (c *crontabSites) write(file, text string) {
	noError(c.t, os.WriteFile(filepath.Join(c.dir, file), []byte(text), 0o700))
}

func (c *crontabSites) startScheduler(site string) {
	addrs := c.listen
	if site == "west" {
		addrs = slices.Concat(addrs[2:], addrs[:2])
	}
	p := startProcess(c.t, soakRaceCommand(c.t, "cron", "--file", filepath.Join(c.dir, "crontab"), "--site", site,
		"-o", "json", "--addr", strings.Join(addrs, ","), "--catch-up", "100"))
	c.schedulers[site], c.started = p, append(c.started, p)
	p.waitOutput("jobs: 12", changeTimeout)
}

// job runs coordd job, at an east member while there is one, and returns its output.
func (c *crontabSites) job(args ...string) string {
	c.t.Helper()
	p := launch(c.t, slices.Concat([]string{"job"}, args,
		[]string{"--addr", strings.Join(c.listen, ","), "--timeout", changeTimeout.String()})...)
	if code := p.wait(2 * changeTimeout); code != 0 {
		c.t.Fatalf("job %v: got code %d, want 0", args, code)
	}
	return p.out.String()
}

func (c *crontabSites) work(job string) (done []workDone) {
	text, _ := os.ReadFile(filepath.Join(c.dir, job+".work")) // the first run creates it
	for line := range strings.Lines(string(text)) {
		f := strings.Split(strings.TrimSpace(line), ",")
		done = append(done, workDone{f[0], f[1], f[2], f[3]})
	}
	return done
}

func (c *crontabSites) await(what string, isTrue func() bool) {
	c.t.Helper()
	start := time.Now()
	eventually(c.t, 2*changeTimeout, what, isTrue)
	c.t.Logf("%5.1f s: %s", time.Since(start).Seconds(), what)
}

// holder waits until a job is at its closed gate, and returns the site.
func (c *crontabSites) holder(job string) (site string) {
	c.await(job+" is running", func() bool {
		text, _ := os.ReadFile(filepath.Join(c.dir, job+".at"))
		site = string(text)
		return site != ""
	})
	return site
}

func (c *crontabSites) open(job string) { noError(c.t, os.Remove(filepath.Join(c.dir, job+".gate"))) }

func (c *crontabSites) output() (text string) {
	for _, p := range c.started {
		text += p.out.String()
	}
	return text
}

// useControls uses each control. Rounds count from 1.
func (c *crontabSites) useControls(round int) {
	c.job("pause", "paused", "--reason", "maintenance")
	skipped := time.Now().Add(4 * time.Second).Truncate(3 * time.Second)
	c.job("trigger", "canceled")
	c.job("trigger", "failing")
	tokyo := time.FixedZone("JST", 9*60*60)
	day := func(n int) string { return c.daily.In(tokyo).AddDate(0, 0, n-3*round).Format(time.RFC3339) }
	c.job("trigger", "zoned", "--time", day(1))
	c.job("trigger", "zoned", "--from", day(0), "--to", day(2), "--wait")
	var got []string
	for _, w := range c.work("zoned")[3*(round-1):] {
		got = append(got, w.args)
	}
	if want := []string{day(1), day(0), day(2)}; !slices.Equal(got, want) {
		c.t.Errorf("got the backfill %v, want %v", got, want)
	}
	c.await("the triggered jobs run", func() bool {
		return len(c.work("canceled")) >= round && len(c.work("failing")) >= round
	})
	c.job("cancel", "canceled")
	c.await("the canceled run stops", func() bool {
		return strings.Count(c.output(), "because it was canceled") >= round && time.Since(skipped) > time.Second
	})
	c.job("resume", "paused")
	if !slices.ContainsFunc(listRuns(c.t, c.listen[2], "paused"), func(r runs.Run) bool {
		return r.Key == runs.ScheduledKey(skipped) && r.Outcome == runs.Skipped
	}) {
		c.t.Errorf("%v is not listed as skipped", skipped)
	}
	if got := c.job("show", "failing"); !strings.Contains(got, "disk full") || !strings.Contains(got, "code 3") {
		c.t.Errorf("got %q, want the failure's output and reason", got)
	}
}

// checkTimes checks that a job did its work once for each time that was not skipped. The exception is the last run
// of the killed scheduler, which may have had no time to record its result.
func (c *crontabSites) checkTimes(job string, period time.Duration) {
	done, count := c.work(job), map[string]int{}
	for i, w := range done {
		retry := i > 0 && done[i-1].key == w.key && done[i-1].site == "east" && w.previous == "interrupted"
		if !retry || slices.ContainsFunc(done[i:], func(w workDone) bool { return w.site == "east" }) {
			count[w.key]++
		}
	}
	for _, r := range listRuns(c.t, c.listen[2], job) {
		if r.Outcome == runs.Skipped {
			count[r.Key]++
		}
	}
	keys := slices.Sorted(maps.Keys(count))
	for i, key := range keys {
		if count[key] != 1 || i > 0 && runs.ScheduledTime(key).Sub(runs.ScheduledTime(keys[i-1])) != period {
			c.t.Errorf("%s: %s is repeated or follows a gap: %v", job, key, done)
		}
	}
}

func TestCrontabRunsEachTimeOnceAtTwoSites(t *testing.T) {
	integration(t, heavy)
	config := twoSites(t, arbiterTable(t))
	config.electionTimeout = time.Second
	config.rebootstrapAfter = time.Hour // the surviving site stays in fallback mode
	c := &crontabSites{cluster: newCluster(t, config), dir: t.TempDir(), schedulers: map[string]*process{}}
	c.write("work", `echo "$COORDD_RUN_KEY,$COORDD_SITE,$COORDD_RUN_PREVIOUS,$*" >> $COORDD_LEASE.work`)
	c.write("gate", `printf $COORDD_SITE > $COORDD_LEASE.at; while [ -e $COORDD_LEASE.gate ]; do sleep 0.2; done`)
	c.daily = time.Now().UTC().Add(6 * time.Hour).Truncate(time.Hour)
	text := "HOME=" + c.dir + strings.ReplaceAll(twelveJobs, "DAILY", c.daily.Add(9*time.Hour).Format("0 15 * * *"))
	c.write("crontab", text)
	for _, job := range []string{"edited", "removed", "deployed", "extra"} {
		c.write(job+".gate", "")
	}
	c.start(0, 1, 2, 3)
	c.waitHealthy("bootstrap")
	c.startScheduler("east")
	c.startScheduler("west")

	// Reload while the edited and the removed job run.
	reload := func(text, want string) {
		c.write("crontab", text)
		for _, p := range c.schedulers {
			p.signal(syscall.SIGHUP)
			p.waitOutput(want, changeTimeout)
		}
	}
	reload("MAILTO=ops", "the previous jobs stay in effect")
	c.await(
		"the list shows the failed reload",
		func() bool { return strings.Contains(c.job("list"), "failed to reload") },
	)
	c.holder("edited")
	c.holder("removed")
	site := c.holder("deployed")
	edits := strings.NewReplacer("work old", "work new", "edited --drain 0", "edited",
		removedJob, "# coordd: added\n2/6 * * * * * ./work")
	reload(edits.Replace(text), "coordd job remove 'removed'")
	c.await("both sites have reloaded", func() bool { return strings.Count(c.output(), "jobs: 12") == 4 })
	c.open("edited")
	c.open("removed")
	c.await("the old schedulers end", func() bool { return strings.Count(c.output(), "stopped by") >= 4 })
	if n := strings.Count(c.output(), "changed in the file"); n != 2 {
		t.Errorf("got %d changes, want one at each site", n)
	}
	c.job("remove", "removed")

	// Deploy while a job runs.
	c.schedulers[site].signal(syscall.SIGTERM)
	c.schedulers[site].waitOutput(`"deployed","stream":"coordd","message":"letting the run finish`, changeTimeout)
	c.open("deployed")
	if code := c.schedulers[site].wait(changeTimeout); code > 1 { // "retried" may be at its first attempt
		t.Errorf("the scheduler exited with %d", code)
	}
	c.startScheduler(site)
	c.useControls(1)
	c.job("list", "extra", "--check")

	// Lose the site that has just accepted a trigger.
	c.job("trigger", "extra")
	c.schedulers["east"].signal(syscall.SIGKILL)
	c.kill(0, 1)
	c.waitFallback(westNodes...)
	c.open("extra")
	c.waitGraceEnd(westNodes...)
	c.useControls(2)
	recovered := runs.ScheduledKey(time.Now())
	c.await("the check names the lost site", func() bool {
		got := command(t, "job", "list", "extra", "--check", "--addr", c.listen[2])
		return got.code == 1 && regexp.MustCompile(`(?is)site lost.*east`).MatchString(got.stdout+got.stderr)
	})
	periods := map[string]time.Duration{
		"plain": 6, "percent": 6, "retried": 10, "flood": 10, "edited": 6, "deployed": 6, "paused": 3, "added": 6,
	}
	for job := range periods {
		c.await(job+" has caught up", func() bool {
			return slices.ContainsFunc(c.work(job), func(w workDone) bool { return w.key >= recovered })
		})
	}
	c.await("the accepted trigger runs", func() bool { return len(c.work("extra")) > 0 })
	c.schedulers["west"].signal(syscall.SIGTERM)
	c.schedulers["west"].wait(changeTimeout)

	for job, seconds := range periods {
		c.checkTimes(job, seconds*time.Second)
	}
	for job, want := range map[string]string{
		"plain": "(hello world;)+", "percent": `(ONE\+100%;)+`, "edited": "old;(new;)+", "removed": ";", "extra": ";",
		"canceled": ";;", "failing": "failed;failed;",
	} {
		got := ""
		for _, w := range c.work(job) {
			got += w.args + ";"
		}
		if !regexp.MustCompile("^" + want + "$").MatchString(got) {
			t.Errorf("%s: got the runs %q, want %q", job, got, want)
		}
	}
	if first := c.work("deployed")[0]; first.site != site || first.previous != "" {
		t.Errorf("got %+v, want a first attempt that %s has drained", first, site)
	}
	hooks := 0
	for text := range strings.Lines(c.schedulers["west"].out.String()) {
		var line struct{ Job, Key, Message string }
		if json.Unmarshal([]byte(text), &line) == nil && line.Job == "plain" && line.Key >= recovered &&
			line.Message == "hook hello world" {
			hooks++
		}
	}
	if hooks == 0 {
		t.Error("no hook has printed the file's variable with its job and key")
	}
}
