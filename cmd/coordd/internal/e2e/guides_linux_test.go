package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/tier"
)

// backupInterval replaces the schedule of the crontab guide's second job, so that it runs during every step.
const backupInterval = 10 * time.Second

var (
	guideMembers = []string{"aws-1", "aws-2", "azure-1", "azure-2"}
	guideSites   = []string{"aws", "azure"}
)

// page is a file of the documentation, or a unit.
type page struct {
	t    *testing.T
	text string
}

func readPage(t *testing.T, path string) page { return page{t, readText(t, "../../../../"+path)} }

// line returns the first line that starts with prefix.
func (p page) line(prefix string) string {
	p.t.Helper()
	for line := range strings.Lines(p.text) {
		if strings.HasPrefix(line, prefix) {
			return strings.TrimSpace(line)
		}
	}

	p.t.Fatalf("no line starts with %q", prefix)
	return ""
}

// block returns the first code block in a language.
func (p page) block(language string) string {
	p.t.Helper()
	match := regexp.MustCompile("(?s)```" + language + "\n(.*?)```").FindStringSubmatch(p.text)
	if match == nil {
		p.t.Fatalf("found no %s block", language)
	}
	return match[1]
}

// guideService is a member or a scheduler on its own machine.
type guideService struct {
	guideMachine
	line    string
	process *process
}

func (s *guideService) launch() { s.process = s.start(s.line) }

func (s *guideService) stop() {
	s.t.Helper()
	s.process.signal(syscall.SIGTERM)
	s.process.wait(2 * changeTimeout)
}

// guideDeployment is what an operator builds by following the guides.
type guideDeployment struct {
	t                *testing.T
	cluster, crontab page
	workstation      guideMachine
	members          map[string]*guideService
	schedulers       map[string]*guideService // by site
	output           string                   // the directory in which each job lists the times that it ran
}

// TestGuidesFitTogether follows the guides on one cluster, and then does a year's maintenance. It runs alone, because
// a busy machine starves the emulators.
func TestGuidesFitTogether(t *testing.T) {
	tier.Require(t, tier.Integration)
	d := &guideDeployment{
		t:           t,
		cluster:     readPage(t, "docs/guides/cluster.md"),
		crontab:     readPage(t, "docs/guides/crontab.md"),
		workstation: newGuideMachine(t),
		members:     map[string]*guideService{},
		schedulers:  map[string]*guideService{},
		output:      t.TempDir(),
	}

	d.startCluster()
	d.scheduleAsInReadme()
	d.scheduleCrontab()
	d.verify("installing the crontab")

	d.operateJobs()
	d.verify("operating the jobs")

	for _, flags := range []string{"--renew", "--rotate-ca start", "--rotate-ca switch", "--rotate-ca finish"} {
		d.reinitialize(flags)
		d.verify("init " + flags)
	}

	thief := d.workstation.copyOut("cluster/clients/billing")
	const steal = "coordd job show billing --timeout 2s --config billing/coordd.yaml"
	thief.run(steal)
	d.reinitialize("--replace-key")
	eventually(t, changeTimeout, "the stolen key is refused", func() bool { return thief.command(steal).Run() != nil })
	d.verify("replacing a key")

	for _, name := range guideMembers {
		d.members[name].stop()
		d.members[name].launch()
		d.waitHealthy()
	}
	d.verify("restarting the members")

	for _, site := range guideSites {
		d.schedulers[site].stop()
		d.schedulers[site].launch()
		d.verify("restarting the scheduler at " + site)
	}

	d.checkOutput()
}

// asOperator returns a command that runs line with the client ops.
func asOperator(line string) string {
	return "env COORDD_CONFIG=cluster/clients/ops/coordd.yaml " + line
}

func (d *guideDeployment) startCluster() {
	w := d.workstation
	w.run(d.cluster.line("coordd init --example"))
	w.write("cluster.yaml", editExample(d.t, w.run("cat cluster.yaml"), newNetwork(d.t)))
	w.write("postgres.password", "secret\n")
	w.run(d.cluster.line("coordd init cluster.yaml"))

	for _, name := range guideMembers {
		d.members[name] = &guideService{
			guideMachine: w.copyOut("cluster/members/" + name),
			line:         strings.ReplaceAll(d.cluster.line("coordd serve"), "aws-1", name),
		}
		d.members[name].launch()
	}
	d.waitHealthy()

	for _, site := range guideSites {
		s := &guideService{guideMachine: w.copyOut("cluster/clients/billing")}
		d.schedulers[site] = s

		for _, program := range []string{"bill", "pg_dump"} {
			s.write(program, fmt.Sprintf("#!/bin/sh\necho $COORDD_RUN_KEY >> %s/%s\n", d.output, program))
		}
		s.run(d.cluster.line("coordd run"))
	}
}

func (d *guideDeployment) waitHealthy() {
	d.t.Helper()
	d.workstation.waitFor(d.cluster.line("coordd status"), "HEALTHY", "loss of aws, loss of azure",
		"\naws-1 ", "\naws-2 ", "\nazure-1 ", "\nazure-2 ")
}

// scheduleAsInReadme runs the README's first command at both sites for a while.
func (d *guideDeployment) scheduleAsInReadme() {
	line := readPage(d.t, "README.md").line("coordd cron")
	for site, s := range d.schedulers {
		s.line = "env COORDD_CONFIG=billing/coordd.yaml COORDD_SITE=" + site + " " + line
		s.launch()
	}

	d.workstation.waitFor(asOperator("coordd job list"), "billing ", "aws", "azure")
	d.waitUntilJobsAreOK("the README's command")

	for _, s := range d.schedulers {
		s.stop()
	}
}

// scheduleCrontab installs the guide's crontab at both sites, and starts it as the unit would.
func (d *guideDeployment) scheduleCrontab() {
	unit := readPage(d.t, "deploy/systemd/coordd-cron@.service")
	setting := func(name string) string { return strings.TrimPrefix(unit.line(name), name) }

	for site, s := range d.schedulers {
		crontab := strings.NewReplacer(
			"@daily", fmt.Sprintf("*/%.0f * * * * *", backupInterval.Seconds()),
			"pg_dump", "./pg_dump", "/backup/", "",
		).Replace(d.crontab.block("crontab"))
		s.write("crontab", crontab)
		s.run(d.crontab.line("coordd cron --file crontab --check"))

		s.run(withoutRoot(d.crontab.line("install ")))
		s.run(strings.Replace(withoutRoot(d.crontab.line("echo COORDD_SITE")), "aws", site, 1))

		s.line = withoutRoot(fmt.Sprintf("env %s $(cat %s) %s",
			setting("Environment="), setting("EnvironmentFile=-"), setting("ExecStart=")))
		s.launch()
	}

	d.workstation.waitFor(asOperator("coordd job list"), "billing/backup ")
}

// withoutRoot makes a line of the systemd instructions use the machine's directory and the current user.
var withoutRoot = strings.NewReplacer("/etc/", "etc/", "-o app ", "", "%i", "app").Replace

// operateJobs runs the commands of the operations guide, with recent dates. It does not cancel or retire the job.
func (d *guideDeployment) operateJobs() {
	daysAgo := func(n int) string { return time.Now().UTC().AddDate(0, 0, -n).Format(time.DateOnly) }

	// The job is new, so only a date can name a time before its first.
	guide := readPage(d.t, "docs/guides/job-operations.md")
	guide.text = strings.NewReplacer(
		"2026-12-23T02:00:00Z", daysAgo(4), "2026-12-20", daysAgo(5), "2026-12-24", daysAgo(3),
	).Replace(guide.text)

	for _, command := range []string{
		"list", "show", "trigger billing --wait", "trigger billing --time", "trigger billing --from",
	} {
		d.workstation.run(asOperator(guide.line("coordd job " + command)))
	}

	last := daysAgo(3)
	eventually(d.t, 2*changeTimeout, "the triggered times have run", func() bool {
		return slices.ContainsFunc(d.keys("bill"), func(key string) bool { return strings.HasPrefix(key, last) })
	})
	d.waitUntilJobsAreOK("the triggers")

	d.workstation.run(asOperator(guide.line("coordd job pause")))
	d.workstation.run(asOperator(guide.line("coordd job resume")))
}

// reinitialize runs the guide's init command with the flags, and copies every directory to its machines.
func (d *guideDeployment) reinitialize(flags string) {
	d.workstation.run(d.cluster.line("coordd init cluster.yaml " + flags))

	for _, s := range d.schedulers {
		d.workstation.run("cp -r cluster/clients/billing " + s.dir)
		s.run(withoutRoot(d.crontab.line("install ")))
	}

	for name, m := range d.members {
		d.workstation.run("cp -r cluster/members/" + name + " " + m.dir)
	}
}

func (d *guideDeployment) waitUntilJobsAreOK(after string) {
	d.t.Helper()
	var out []byte
	defer func() { d.t.Logf("jobs after %s:\n%s", after, out) }()

	eventually(d.t, 2*changeTimeout, "the check passes after "+after, func() bool {
		var err error
		out, err = d.workstation.command(asOperator("coordd job list --check")).CombinedOutput()
		return err == nil && !strings.Contains(string(out), "draining")
	})
}

// verify checks that the jobs are reported as ok, and that each site can indeed run one.
func (d *guideDeployment) verify(after string) {
	d.t.Helper()
	d.waitUntilJobsAreOK(after)

	for _, site := range guideSites {
		d.workstation.run(asOperator("coordd job trigger billing --wait --site " + site))
	}

	d.workstation.run(asOperator("coordd job list --check"))
}

// keys returns the keys for which a program has run, in order.
func (d *guideDeployment) keys(program string) []string {
	text, _ := os.ReadFile(filepath.Join(d.output, program)) // it is missing before the first run
	return slices.Sorted(strings.FieldsSeq(string(text)))
}

// checkOutput checks that no key has run twice, and that the frequent job has missed no time.
func (d *guideDeployment) checkOutput() {
	before := len(d.keys("pg_dump"))
	eventually(d.t, changeTimeout, "another time runs", func() bool { return len(d.keys("pg_dump")) > before })

	if keys := d.keys("bill"); len(slices.Compact(slices.Clone(keys))) != len(keys) {
		d.t.Errorf("billing ran twice for a key: %v", keys)
	}

	keys := d.keys("pg_dump")
	first, err := time.Parse(time.RFC3339, keys[0])
	noError(d.t, err)

	for i, key := range keys {
		if want := first.Add(time.Duration(i) * backupInterval).Format(time.RFC3339); key != want {
			d.t.Fatalf("got the time %s, want %s, in %v", key, want, keys)
		}
	}
}
