package e2e

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
)

func TestMigrationGuide(t *testing.T) {
	integration(t, light)
	m := newMigration(t)

	original := workerVersion{name: "original", command: "./worker", oldLock: true, oldToken: true}
	step1 := workerVersion{name: "step 1", command: m.block("1.", "sh"), oldLock: true, oldToken: true}
	step2 := workerVersion{
		name: "step 2", command: m.block("2.", "sh"), oldLock: true, oldToken: true, missedExit: cli.ExitHeld,
	}
	step3 := workerVersion{name: "step 3", command: step2.command, oldLock: true, missedExit: cli.ExitHeld}
	step4 := workerVersion{name: "step 4", command: m.block("4.", "sh")}

	m.locks.setCounter(5 << 32) // above a new cluster's tokens, so that the import is necessary
	m.night(original, original)
	m.deploy(original, step1)
	m.deploy(step1, step2)
	m.run(m.block("3.", "sh"))
	m.night(step3, step3)
	m.deploy(step3, step4)

	m.finish(m.start(step4))
	m.wantInvoices(1, "a late worker")

	m.deploy(step4, step3)
	m.writeFile("raise_counter.py", m.block("Roll back", "python"))
	m.run(m.block("Roll back", "sh"))
	m.night(step2, step2)
	m.deploy(step2, step1)
	m.deploy(step1, original)
}

// workerVersion is the billing worker at one step of the migration guide.
type workerVersion struct {
	name       string
	command    string
	oldLock    bool // it takes the lock in the table
	oldToken   bool // it writes with that lock's token
	missedExit int  // its exit code if that lock is held
}

// migrationScript prints its token and waits for an exit code. The test locks and bills for it in
// between, and so controls how two workers overlap.
const migrationScript = `#!/bin/sh
echo "worker has token ${COORDD_FENCING_TOKEN:-0}."
read -r code
exit "$code"
`

var migrationToken = regexp.MustCompile(`worker has token (\d+)\.`)

// oldLockTTL is the lifetime of a lock in the table. Workers never release it.
const oldLockTTL = 30 * time.Second

// migration is a billing system that moves from a lock table to a cluster.
type migration struct {
	t     *testing.T
	locks *locks
	guide string    // with the test's addresses and paths
	dir   string    // the working directory of the commands
	now   time.Time // the workers' clock, whose date they bill

	lastToken uint64 // of the store, which silently drops a write unless its token is higher
	invoices  int    // stored for the current date
}

func newMigration(t *testing.T) *migration {
	s := startCluster(t, clusterConfig{
		size: 1, arbiter: arbiterTable(t), dataDir: memoryDir(t), waitTimeout: time.Minute,
	})

	setenv(t, "COORDD_ADDR", s.all())
	setenv(t, "PATH", filepath.Dir(binary(t))+":"+os.Getenv("PATH"))

	guide, err := os.ReadFile("../../../../docs/guides/migration.md")
	noError(t, err)
	python, err := filepath.Abs("../../../../scripts/python")
	noError(t, err)

	endpoint := dynamolocal.Endpoint(t)
	local := strings.NewReplacer(
		"--region us-east-1", "--region local --endpoint "+endpoint,
		`"us-east-1"`, `"local", endpoint_url=`+strconv.Quote(endpoint),
		"/var/lib/coordd", s.data(0),
		"python3", python,
	)

	m := &migration{
		t:     t,
		locks: newLocks(t, s, "MulticloudDistributedLocks"),
		guide: local.Replace(string(guide)),
		dir:   t.TempDir(),
		now:   time.Date(2025, time.January, 1, 2, 0, 0, 0, time.UTC),
	}
	m.writeFile("worker", migrationScript)
	return m
}

func (m *migration) writeFile(name, text string) {
	noError(m.t, os.WriteFile(filepath.Join(m.dir, name), []byte(text), 0o700))
}

// block returns the guide's first code block in a language after a heading.
func (m *migration) block(heading, language string) string {
	_, section, _ := strings.Cut(m.guide, "\n## "+heading)
	_, rest, _ := strings.Cut(section, "```"+language+"\n")
	code, _, found := strings.Cut(rest, "```")
	if !found {
		m.t.Fatalf("the guide has no %s block under %q", language, heading)
	}
	return code
}

// shell starts a command of the guide, and returns it with its standard input.
func (m *migration) shell(line string) (*process, io.Writer) {
	cmd := commandOf(m.t, "sh", "-c", "exec "+line)
	cmd.Dir = m.dir
	cmd.Env = append(cmd.Env, "BILLING_DATE="+m.now.Format(time.DateOnly))
	stdin, err := cmd.StdinPipe()
	noError(m.t, err)
	return startProcess(m.t, cmd), stdin
}

func (m *migration) run(line string) {
	p, _ := m.shell(line)
	if code := p.wait(time.Minute); code != 0 {
		m.t.Fatalf("got exit code %d from %s", code, line)
	}
}

// deploy replaces the workers of two clouds one at a time. Either may start first in between.
func (m *migration) deploy(from, to workerVersion) {
	m.t.Helper()
	m.night(from, to)
	m.night(to, from)
	m.night(to, to)
	if to.oldLock {
		m.nightWithLeftoverLock(to)
	}
}

// night starts the second worker while the first is billing.
func (m *migration) night(first, second workerVersion) {
	m.t.Helper()
	m.nextDate()
	winner := m.start(first)
	loser := m.start(second)
	m.finish(winner)
	m.finish(loser)
	m.wantInvoices(1, first.name+" before "+second.name)
}

// nightWithLeftoverLock checks that a worker that misses the old lock does not prevent a retry.
func (m *migration) nightWithLeftoverLock(v workerVersion) {
	m.t.Helper()
	m.nextDate()
	m.locks.Acquire("billing", "crashed", m.now, m.now.Add(oldLockTTL))
	m.finish(m.start(v))
	m.wantInvoices(0, v.name+" with a leftover lock")

	m.finish(m.start(v))
	m.wantInvoices(1, v.name+" after a leftover lock")
}

func (m *migration) nextDate() {
	m.now = m.now.AddDate(0, 0, 1)
	m.invoices = 0
}

func (m *migration) wantInvoices(want int, what string) {
	m.t.Helper()
	if m.invoices != want {
		m.t.Fatalf("%s: got %d invoices, want %d", what, m.invoices, want)
	}
}

// migrationWorker is one start of a worker's command.
type migrationWorker struct {
	workerVersion
	process *process
	stdin   io.Writer
	token   uint64 // 0 until it has all its locks
}

func (m *migration) exit(w *migrationWorker, code int) {
	fmt.Fprintln(w.stdin, code)
	if got := w.process.wait(time.Minute); got != code {
		m.t.Fatalf("%s: got exit code %d, want %d", w.name, got, code)
	}
}

// start returns a worker that has its locks, has exited or is waiting for the lease.
func (m *migration) start(v workerVersion) *migrationWorker {
	w := &migrationWorker{workerVersion: v}
	w.process, w.stdin = m.shell(v.command)
	eventually(m.t, time.Minute, v.name+" starts, exits or waits", func() bool {
		return m.advance(w) || len(queueAt(m.t, m.locks.cluster.url(0), "billing")) > 0
	})
	return w
}

// advance takes the old lock once the script runs. It reports whether w has its locks or has exited.
func (m *migration) advance(w *migrationWorker) bool {
	if w.token != 0 || w.process.exited() {
		return true
	}
	match := migrationToken.FindStringSubmatch(w.process.out.String())
	if match == nil {
		return false
	}
	token, err := strconv.ParseUint(match[1], 10, 64)
	noError(m.t, err)

	if w.oldLock {
		oldToken, acquired := m.locks.Acquire("billing", w.name, m.now, m.now.Add(oldLockTTL))
		if !acquired {
			m.exit(w, w.missedExit)
			return true
		}
		if w.oldToken {
			token = oldToken
		}
	}
	w.token = token
	return true
}

// finish lets w bill if it gets its locks. Any old lock has expired afterwards.
func (m *migration) finish(w *migrationWorker) {
	eventually(m.t, time.Minute, w.name+" starts or exits", func() bool { return m.advance(w) })
	m.now = m.now.Add(2 * oldLockTTL)
	if w.process.exited() {
		return
	}

	if w.token > m.lastToken {
		m.lastToken = w.token
		m.invoices++
	}
	m.exit(w, 0)
}
