package supervisor

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases/clock"
)

// The test binary also acts as the wrapper and the supervisor.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "wrap" {
		os.Exit(runWrapper(os.Args[2:]))
	}
	if signal.Ignored(syscall.SIGHUP) { // under nohup, child processes would ignore it too
		signal.Notify(make(chan os.Signal, 1), syscall.SIGHUP)
	}
	var err error
	victimDir, err = os.MkdirTemp("", "supervisor-test-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	// Processes that escape a supervisor are reparented to this one and killed after the tests.
	if err := becomeSubreaper(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	// The tests mostly wait.
	tier.SetParallelism(8)
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		new(tree).kill()
		os.RemoveAll(victimDir)
		os.Exit(code)
	}))
}

// Exit codes with which the test wrapper overrides the command's own.
const (
	codeFailed           = 90
	codeLost             = 91
	codeSupervisorKilled = 92
	codeLate             = 93
	codeTimedOut         = 94
	codeSignaled         = 100 // plus Result.Signal
)

const (
	tagVar        = "SUPERVISOR_TEST_TAG"      // finds all processes of one test
	firstVar      = "SUPERVISOR_TEST_FIRST"    // time until the first deadline
	ttlVar        = "SUPERVISOR_TEST_TTL"      // time until each later deadline
	renewVar      = "SUPERVISOR_TEST_RENEW"    // "no" to renew only once
	maxRuntimeVar = "SUPERVISOR_TEST_AT_MOST"  // how long the command may run
	settleVar     = "SUPERVISOR_TEST_SETTLE"   // Limits.Settle, if set
	lingerVar     = "SUPERVISOR_TEST_LINGER"   // if set, Limits.Linger has no limit
	deadlineVar   = "SUPERVISOR_TEST_DEADLINE" // file that receives the latest deadline
)

// The margin is wide: the machine may be busy with the other tests.
var limits = Limits{Margin: 3 * time.Second, Grace: 500 * time.Millisecond}

// runWrapper runs a command under a simulated lease. It forwards SIGTERM and SIGUSR1, calls Kill on
// SIGUSR2, and calls Terminate on SIGHUP.
func runWrapper(argv []string) int {
	signals := make(chan os.Signal, 8)
	signal.Notify(signals, unix.SIGTERM, unix.SIGUSR1, unix.SIGUSR2, unix.SIGHUP)
	ttl, err := time.ParseDuration(os.Getenv(ttlVar))
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return codeFailed
	}
	first, err := time.ParseDuration(os.Getenv(firstVar))
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return codeFailed
	}
	limits := limits
	if os.Getenv(lingerVar) != "" {
		limits.Linger = math.MaxInt64
	}
	limits.Settle, _ = time.ParseDuration(cmp.Or(os.Getenv(settleVar), "1ns"))
	if limits.MaxRuntime, err = time.ParseDuration(os.Getenv(maxRuntimeVar)); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return codeFailed
	}
	t, err := Start(Command{
		Path: argv[0], Args: argv, Env: os.Environ(), Limits: limits, Deadline: clock.System().Now().Add(first),
		Warnf: func(format string, args ...any) { fmt.Printf(format+"\n", args...) },
	})
	switch {
	case errors.Is(err, ErrTooLate):
		return codeLate
	case err != nil:
		fmt.Fprintln(os.Stderr, err)
		return codeFailed
	}
	unix.Close(3) // see wrapper.held
	file := os.Getenv(deadlineVar)
	renew := func() {
		at := clock.System().Now().Add(ttl)
		os.WriteFile(file+".new", fmt.Append(nil, int64(at)), 0o600)
		os.Rename(file+".new", file)
		t.Extend(at)
	}
	renew()
	for tick := time.Tick(200 * time.Millisecond); ; {
		select {
		case <-tick:
			if os.Getenv(renewVar) != "no" {
				renew()
			}
		case sig := <-signals:
			switch sig {
			case unix.SIGUSR2:
				t.Kill()
			case unix.SIGHUP:
				t.Terminate()
			default:
				t.Signal(sig.(syscall.Signal))
			}
		case <-t.Done():
			return wrapperCode(t.Wait())
		}
	}
}

func wrapperCode(r Result) int {
	switch {
	case r.Lost:
		return codeLost
	case r.TimedOut:
		return codeTimedOut
	case r.SupervisorKilled:
		return codeSupervisorKilled
	case r.Signal != 0:
		return codeSignaled + int(r.Signal)
	case r.Status.Signaled():
		return 128 + int(r.Status.Signal())
	default:
		return r.Status.ExitStatus()
	}
}

// wrapper controls a wrapper process and its descendants.
type wrapper struct {
	t       *testing.T
	cmd     *exec.Cmd
	tag     string
	file    string // contains the latest deadline
	out     *bufio.Reader
	outPipe *os.File
	held    *os.File // reaches EOF once every process but the wrapper has exited
}

// wrap starts a wrapper in a process group of its own.
func wrap(t *testing.T, env []string, argv ...string) *wrapper {
	t.Helper()
	path, err := exec.LookPath(argv[0])
	if err != nil {
		t.Fatal(err)
	}
	r, w := pipe(t)
	held, hold := pipe(t)
	x := &wrapper{
		t: t, tag: rand.Text(), file: filepath.Join(t.TempDir(), "deadline"), out: bufio.NewReader(r),
		outPipe: r, held: held,
	}
	x.cmd = exec.Command(self(t), append([]string{"wrap", path}, argv[1:]...)...)
	x.cmd.Env = append(os.Environ(), tagVar+"="+x.tag, deadlineVar+"="+x.file, firstVar+"=60s", ttlVar+"=7s",
		maxRuntimeVar+"=0s",
		"GORACE=atexit_sleep_ms=0") // the race detector otherwise delays exit by a second
	x.cmd.Env = append(x.cmd.Env, env...)
	stderr, err := os.Create(filepath.Join(filepath.Dir(x.file), "stderr"))
	if err != nil {
		t.Fatal(err)
	}
	defer stderr.Close()
	x.cmd.Stdout, x.cmd.Stderr = w, stderr
	x.cmd.ExtraFiles = []*os.File{hold} // file 3
	x.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	defer w.Close()
	defer hold.Close()
	if err := x.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(x.cleanup)
	return x
}

func pipe(t *testing.T) (r, w *os.File) {
	t.Helper()
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Close() })
	return r, w
}

func self(t *testing.T) string {
	t.Helper()
	path, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// cleanup kills any remaining processes.
func (x *wrapper) cleanup() {
	x.cmd.Process.Kill()
	x.cmd.Wait()
	if text, _ := os.ReadFile(filepath.Join(filepath.Dir(x.file), "stderr")); x.t.Failed() && len(text) > 0 {
		x.t.Logf("stderr:\n%s", text)
	}
	for range 1000 {
		pids := x.alive()
		if len(pids) == 0 {
			break
		}
		for _, pid := range pids {
			unix.Kill(pid, unix.SIGKILL)
		}
	}
}

// line reads a line from the command.
func (x *wrapper) line() string {
	x.t.Helper()
	x.outPipe.SetReadDeadline(time.Now().Add(20 * time.Second))
	line, err := x.out.ReadString('\n')
	if err != nil {
		x.t.Fatalf("command printed %q: %v", line, err)
	}
	return strings.TrimSpace(line)
}

// ready waits for the command to print "ready" and for the first renewal.
func (x *wrapper) ready() {
	x.t.Helper()
	if got := x.line(); got != "ready" {
		x.t.Fatalf("command printed %q, want ready", got)
	}
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for began := time.Now(); time.Since(began) < 20*time.Second; <-tick.C {
		if _, err := os.Stat(x.file); err == nil {
			return
		}
	}
	x.t.Fatal("timed out waiting for the first renewal")
}

// code waits for the wrapper and returns its exit code.
func (x *wrapper) code() int {
	x.t.Helper()
	timer := time.AfterFunc(20*time.Second, func() { x.cmd.Process.Kill() })
	defer timer.Stop()
	x.cmd.Wait()
	return x.cmd.ProcessState.ExitCode()
}

// alive lists the processes that have this test's tag in their environment,
// in whatever session, without zombies (whose environment is empty).
func (x *wrapper) alive() (pids []int) {
	dirs, _ := filepath.Glob("/proc/[0-9]*")
	for _, dir := range dirs {
		env, err := os.ReadFile(dir + "/environ")
		if err == nil && bytes.Contains(env, []byte(tagVar+"="+x.tag)) {
			pid, _ := strconv.Atoi(filepath.Base(dir))
			pids = append(pids, pid)
		}
	}
	return pids
}

// supervisor returns the supervisor's PID.
func (x *wrapper) supervisor() int {
	x.t.Helper()
	for pid := range children(x.cmd.Process.Pid) {
		return pid
	}
	x.t.Fatal("wrapper has no supervisor")
	return 0
}

// waitGone waits until only the wrapper remains, and returns that time.
func (x *wrapper) waitGone() clock.Instant {
	x.t.Helper()
	x.held.SetReadDeadline(time.Now().Add(20 * time.Second))
	_, err := x.held.Read(make([]byte, 1))
	at := clock.System().Now()
	left := slices.DeleteFunc(x.alive(), func(pid int) bool { return pid == x.cmd.Process.Pid })
	if err != io.EOF || len(left) > 0 {
		x.t.Fatalf("processes %v are left (%v)", left, err)
	}
	return at
}

func (x *wrapper) deadline() clock.Instant {
	x.t.Helper()
	text, err := os.ReadFile(x.file)
	if err != nil {
		x.t.Fatal(err)
	}
	at, err := strconv.ParseInt(string(text), 10, 64)
	if err != nil {
		x.t.Fatal(err)
	}
	return clock.Instant(at)
}

// victims are modes of testdata/victim.c.
var victims = []string{
	"plain", "child", "ignore-signals", "sessions", "daemon", "stopped", "many", "fork-loop", "session fork-loop",
}

var victimDir string

var buildVictim = sync.OnceValues(func() ([]byte, error) {
	return exec.Command("gcc", "-O1", "-o", filepath.Join(victimDir, "victim"), "testdata/victim.c").CombinedOutput()
})

// victimPath returns the compiled testdata/victim.c. It needs gcc, so it skips the fast tier.
func victimPath(t *testing.T) string {
	t.Helper()
	tier.Require(t, tier.Integration)
	if out, err := buildVictim(); err != nil {
		t.Fatalf("build victim: %v\n%s", err, out)
	}
	return filepath.Join(victimDir, "victim")
}

// wrapScript wraps a shell script, in which $0 is the victim program.
func wrapScript(t *testing.T, env []string, script string) *wrapper {
	t.Helper()
	if strings.Contains(script, "$0") {
		return wrap(t, env, "sh", "-c", script, victimPath(t))
	}
	return wrap(t, env, "sh", "-c", script)
}

func TestNoProcessSurvivesWrapperOrSupervisorFailure(t *testing.T) {
	faults := map[string]func(*wrapper){
		"wrapper killed": func(x *wrapper) {
			unix.Kill(x.cmd.Process.Pid, unix.SIGKILL)
			x.waitGone()
		},
		"wrapper's group killed": func(x *wrapper) {
			unix.Kill(-x.cmd.Process.Pid, unix.SIGKILL)
			x.waitGone()
		},
		"supervisor killed": func(x *wrapper) {
			unix.Kill(x.supervisor(), unix.SIGKILL)
			if got := x.code(); got != codeSupervisorKilled {
				x.t.Errorf("wrapper exited with %d, want %d (supervisor killed)", got, codeSupervisorKilled)
			}
			if left := x.alive(); len(left) > 0 {
				x.t.Errorf("processes %v outlived the wrapper", left)
			}
		},
		"wrapper stopped": func(x *wrapper) {
			unix.Kill(x.cmd.Process.Pid, unix.SIGSTOP)
			if late := x.waitGone().Sub(x.deadline()); late >= 0 {
				x.t.Errorf("last process exited %v after the deadline", late)
			}
			unix.Kill(x.cmd.Process.Pid, unix.SIGCONT)
			if got := x.code(); got != codeLost {
				x.t.Errorf("resumed wrapper exited with %d, want %d (lost)", got, codeLost)
			}
		},
	}
	for fault, end := range faults {
		for _, victim := range victims {
			t.Run(fault+"/"+victim, func(t *testing.T) {
				t.Parallel()
				x := wrap(t, nil, victimPath(t), victim)
				x.ready()
				end(x)
			})
		}
	}
}

func TestResultReportsExitStatus(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		script string // $0 is the victim
		want   int
	}{
		"success":               {`exit 0`, 0},
		"signals its own group": {`trap "" TERM; kill 0`, 0},
		"exit code":             {`exit 7`, 7},
		"a signal":              {`kill -TERM $$`, 128 + 15},
		"killed":                {`kill -KILL $$`, 128 + 9},
		"leftover children":     {`"$0" child & "$0" sessions & exit 3`, 3},
		"stopped children":      {`"$0" stopped & exit 4`, 4},
		"children ignore TERM":  {`"$0" ignore-signals & "$0" session "$0" ignore-signals; exit 5`, 5},
		"kills its supervisor":  {`kill -KILL $PPID; exec "$0" plain`, codeSupervisorKilled},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			x := wrapScript(t, nil, c.script)
			if got := x.code(); got != c.want {
				t.Errorf("got %d, want %d", got, c.want)
			}
			if left := x.alive(); len(left) > 0 {
				t.Errorf("processes %v are left", left)
			}
		})
	}
}

func TestLeftoverProcessesGetTermThenKill(t *testing.T) {
	t.Parallel()
	x := wrapScript(t, nil, `
		trap "exit 6" USR1 # before either child prints ready
		"$0" session sh -c 'trap "echo term; exit" TERM; echo ready; while :; do sleep 0.05; done'
		"$0" session "$0" ignore-signals
		while :; do sleep 0.05; done`)
	x.ready()
	x.ready()
	began := time.Now()
	unix.Kill(x.cmd.Process.Pid, unix.SIGUSR1)
	if got := x.line(); got != "term" {
		t.Errorf("got %q, want output from the TERM handler", got)
	}
	if got := x.code(); got != 6 {
		t.Errorf("got code %d, want 6", got)
	}
	if took := time.Since(began); took < cleanupGrace {
		t.Errorf("process ignoring TERM was killed after %v, want at least %v", took, cleanupGrace)
	}
	x.waitGone()
}

func TestBackgroundWorkIsPartOfTheRun(t *testing.T) {
	t.Parallel()

	agent := filepath.Join(t.TempDir(), "gpg-agent")
	if err := os.Symlink("/bin/sleep", agent); err != nil {
		t.Fatal(err)
	}

	for name, tc := range map[string]struct {
		script, limit, line string
		code                int
	}{
		"after a success":      {"(sleep 1.5; echo done) &", "0s", "done", 0},
		"after a failure":      {"(sleep 1.5; echo done) & exit 3", "0s", "done", 3},
		"except for an agent":  {agent + " 100 & (sleep 1.5; kill -0 $! && echo in use) &", "0s", "in use", 0},
		"until the time limit": {"sleep 100 &", "8s", `("sleep"), which it has started`, codeTimedOut},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			x := wrap(t, []string{lingerVar + "=forever", maxRuntimeVar + "=" + tc.limit}, "sh", "-c", tc.script)
			if got := x.line(); !strings.HasSuffix(got, tc.line) {
				t.Errorf("got %q, want it to end with %q", got, tc.line)
			}
			if got := x.code(); got != tc.code {
				t.Errorf("got code %d, want %d", got, tc.code)
			}

			x.waitGone()
		})
	}
}

func TestArgumentsAreNotOnTheSupervisorsCommandLine(t *testing.T) {
	t.Parallel()

	const script = `echo "$# ${#2} $(grep -c nightly-sync /proc/$PPID/cmdline)"`
	long := strings.Repeat("x", 100_000) // more than a pipe holds
	x := wrap(t, nil, "sh", "-c", script, "nightly-sync", "", long)

	if got, want := x.line(), "2 100000 0"; got != want {
		t.Errorf("arguments, length of the last, and matches: got %q, want %q", got, want)
	}
}

func TestWarningNamesProcessThatMayNotBeSignaled(t *testing.T) {
	t.Parallel()

	// Without CAP_KILL, root may not signal the processes of other users. The outer wrapper only starts setpriv.
	withoutKill := []string{"--bounding-set", "-kill", "--inh-caps", "-kill"}
	setpriv, _ := exec.LookPath("setpriv")
	if err := exec.Command(setpriv, append(withoutKill, "--reuid", "4322", "true")...).Run(); err != nil {
		t.Skipf("needs root and setpriv: %v", err)
	}

	x := wrap(t, nil, slices.Concat(
		[]string{"env", maxRuntimeVar + "=2s", setpriv}, withoutKill,
		[]string{self(t), "wrap", setpriv, "--reuid", "4322", "sh", "-c", "echo $$; exec sleep 30"},
	)...)

	want := fmt.Sprintf(`cannot stop process %s ("sleep")`, x.line())
	if got := x.line(); !strings.HasPrefix(got, want) {
		t.Errorf("got %q, want it to start with %q", got, want)
	}
}

func TestCommandIsKilledWithoutFileDescriptors(t *testing.T) {
	t.Parallel()
	x := wrap(t, nil, "sh", "-c", `sleep 300 & setsid sh -c 'setsid sh -c "echo ready; exec sleep 300" & wait' & wait`)
	x.ready()
	if err := unix.Prlimit(x.supervisor(), unix.RLIMIT_NOFILE, &unix.Rlimit{Cur: 3, Max: 3}, nil); err != nil {
		t.Fatal(err)
	}
	unix.Kill(x.cmd.Process.Pid, unix.SIGKILL)
	x.waitGone()
}

// The command may use up the limit on processes, and the runtime crashes if it then needs a thread.
func TestThreadsExistBeforeTheCommandStarts(t *testing.T) {
	t.Parallel()
	x := wrap(t, nil, "sh", "-c", "echo ready; exec sleep 300")
	x.ready()
	for _, pid := range []int{x.cmd.Process.Pid, x.supervisor()} {
		// Besides the reserve, there are the main thread and the runtime's monitor and signal threads.
		if threads, err := os.ReadDir(fmt.Sprintf("/proc/%d/task", pid)); len(threads) < blockedThreads+4 {
			t.Errorf("process %d has %d threads (%v), want at least %d", pid, len(threads), err, blockedThreads+4)
		}
	}
}

// The wrapper keeps running but stops renewing.
func TestCommandEndsBeforeLeaseExpires(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ script, output string }{
		"exits on TERM": {`trap "echo term; exit 0" TERM; echo ready; while :; do sleep 0.05; done`, "term"},
		"stopped": {
			`trap "echo term; exit 0" TERM; echo ready; kill -STOP $$; while :; do sleep 0.05; done`, "term",
		},
		"survives TERM": {`trap "echo term" TERM; echo ready; while :; do sleep 0.05; done`, "term"},
		"leaves children": {
			`(trap "echo term; exit" TERM; while :; do sleep 0.05; done) & echo ready; sleep 300`, "term",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			x := wrap(t, []string{renewVar + "=no"}, "sh", "-c", c.script)
			x.ready()
			if got := x.line(); got != c.output {
				t.Errorf("command printed %q, want %q", got, c.output)
			}
			if early := x.deadline().Add(-limits.Margin - limits.Grace).Sub(clock.System().Now()); early > 0 {
				t.Errorf("TERM arrived %v too early", early)
			}
			if got := x.code(); got != codeLost {
				t.Errorf("got code %d, want %d (lost)", got, codeLost)
			}
			if late := clock.System().Now().Sub(x.deadline()); late >= 0 {
				t.Errorf("wrapper exited %v after the deadline", late)
			}
			if left := x.alive(); len(left) > 0 {
				t.Errorf("processes %v are left", left)
			}
		})
	}
}

func TestMaxRuntimeEndsCommandDespiteRenewals(t *testing.T) {
	t.Parallel()
	const maxRuntime = 3 * time.Second
	for name, c := range map[string]struct {
		script      string // $0 is the victim
		output      []string
		minDuration time.Duration
	}{
		"exits on TERM": {
			`trap "echo term; exit 0" TERM; echo ready; while :; do sleep 0.05; done`, []string{"term"}, maxRuntime,
		},
		"survives TERM": {
			`trap "echo term" TERM; echo ready; while :; do sleep 0.05; done`,
			[]string{"term"},
			maxRuntime + limits.Grace,
		},
		"ignore-signals": {`exec "$0" ignore-signals`, nil, maxRuntime + limits.Grace},
		"stopped":        {`exec "$0" stopped`, nil, maxRuntime},
		"grandchildren":  {`exec "$0" sessions`, nil, maxRuntime},
		"leaves children": {
			`(trap "echo term; exit" TERM; while :; do sleep 0.05; done) & echo ready; sleep 300`,
			[]string{"term"},
			maxRuntime,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			began := clock.System().Now()
			x := wrapScript(t, []string{maxRuntimeVar + "=" + maxRuntime.String(), ttlVar + "=60s"}, c.script)
			x.ready()
			for _, want := range c.output {
				if got := x.line(); got != want {
					t.Errorf("command printed %q, want %q", got, want)
				}
			}
			if got := x.code(); got != codeTimedOut {
				t.Errorf("got code %d, want %d (timed out)", got, codeTimedOut)
			}
			if took := clock.System().Now().Sub(began); took < c.minDuration {
				t.Errorf("it took %v, want at least %v", took, c.minDuration)
			}
			if left := x.alive(); len(left) > 0 {
				t.Errorf("processes %v are left", left)
			}
		})
	}
}

func TestExpiryBeforeMaxRuntimeReportsLost(t *testing.T) {
	t.Parallel()
	x := wrap(t, []string{maxRuntimeVar + "=60s", renewVar + "=no"}, victimPath(t), "plain")
	x.ready()
	if got := x.code(); got != codeLost {
		t.Errorf("got code %d, want %d (lost)", got, codeLost)
	}
}

func TestExitBeforeMaxRuntimeKeepsStatus(t *testing.T) {
	t.Parallel()
	x := wrapScript(t, []string{maxRuntimeVar + "=60s"}, `"$0" session "$0" ignore-signals; exit 5`)
	if got := x.code(); got != 5 {
		t.Errorf("got code %d, want 5", got)
	}
}

func TestKillEndsCommandImmediately(t *testing.T) {
	t.Parallel()
	x := wrap(t, []string{ttlVar + "=100s"}, victimPath(t), "ignore-signals")
	x.ready()
	began := time.Now()
	unix.Kill(x.cmd.Process.Pid, unix.SIGUSR2)
	if got := x.code(); got != codeLost {
		t.Errorf("got code %d, want %d (lost)", got, codeLost)
	}
	if took := time.Since(began); took > 10*time.Second {
		t.Errorf("it took %v", took)
	}
	x.waitGone()
}

func TestWrapperTakesOverFromStoppedSupervisor(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		env  string
		want int
	}{
		"lease expires": {renewVar + "=no", codeLost},
		"max runtime":   {maxRuntimeVar + "=3s", codeTimedOut},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			x := wrap(t, []string{c.env}, victimPath(t), "sessions")
			x.ready()
			unix.Kill(x.supervisor(), unix.SIGSTOP)
			if got := x.code(); got != c.want {
				t.Errorf("got code %d, want %d", got, c.want)
			}
			if late := clock.System().Now().Sub(x.deadline()); late >= 0 {
				t.Errorf("last process exited %v after the deadline", late)
			}
			x.waitGone()
		})
	}
}

// Callers take ErrTooLate as proof that no work was done.
func TestSupervisorThatNeverReportedMayHaveStartedTheCommand(t *testing.T) {
	tree := &Tree{started: make(chan frame), done: make(chan struct{})}
	tree.result = Result{SupervisorKilled: true, Lost: true}
	close(tree.started)
	close(tree.done)
	if got, err := tree.awaitStart("job"); err != nil || !got.Wait().Lost {
		t.Errorf("got %v, want a tree whose lease was lost", err)
	}
}

func TestTerminateSendsTermFirst(t *testing.T) {
	t.Parallel()
	for name, script := range map[string]string{
		"exits on TERM": `trap "echo term; exit 0" TERM; echo ready; while :; do sleep 0.05; done`,
		"survives TERM": `trap "echo term" TERM; echo ready; while :; do sleep 0.05; done`,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			x := wrap(t, []string{ttlVar + "=100s"}, "sh", "-c", script)
			x.ready()
			unix.Kill(x.cmd.Process.Pid, unix.SIGHUP)
			if got := x.line(); got != "term" {
				t.Errorf("got %q, want output from the TERM handler", got)
			}
			if got := x.code(); got != codeLost {
				t.Errorf("got code %d, want %d (lost)", got, codeLost)
			}
			if left := x.alive(); len(left) > 0 {
				t.Errorf("processes %v are left", left)
			}
		})
	}
}

func TestSignalsAreForwardedToProcessGroup(t *testing.T) {
	t.Parallel()
	// The command's child, in its group, gets the signal as well.
	x := wrap(t, nil, "sh", "-c", `
		sh -c 'trap "echo child; exit" USR1; echo ready; while :; do sleep 0.05; done' &
		trap "wait; exit 8" USR1; echo ready; while :; do sleep 0.05; done`)
	x.ready()
	x.ready()
	// Signals sent directly to the supervisor have no effect.
	for _, sig := range []syscall.Signal{
		unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT, unix.SIGINT, unix.SIGTSTP,
		unix.SIGUSR1, unix.SIGUSR2, unix.SIGPIPE, unix.SIGALRM,
	} {
		unix.Kill(x.supervisor(), sig)
	}
	unix.Kill(x.cmd.Process.Pid, unix.SIGUSR1)
	if got := x.line(); got != "child" {
		t.Errorf("got %q, want child", got)
	}
	if got := x.code(); got != 8 {
		t.Errorf("got code %d, want 8", got)
	}
}

func TestCommandHasDefaultSignalHandling(t *testing.T) {
	t.Parallel()
	x := wrap(t, nil, "cat", "/proc/self/status")
	x.code()
	status, err := io.ReadAll(x.out)
	if err != nil {
		t.Fatal(err)
	}
	seen := 0
	for line := range strings.Lines(string(status)) {
		name, mask, _ := strings.Cut(strings.TrimSpace(line), ":")
		if name != "SigIgn" && name != "SigCgt" && name != "SigBlk" {
			continue
		}
		seen++
		if n, err := strconv.ParseUint(strings.TrimSpace(mask), 16, 64); err != nil || n&0x7fffffff != 0 {
			t.Errorf("%s: got %s, want no standard signals", name, mask)
		}
	}
	if seen != 3 {
		t.Errorf("got %q, want three lines about signals", status)
	}
}

func TestStartReportsFailures(t *testing.T) {
	text := filepath.Join(t.TempDir(), "text")
	if err := os.WriteFile(text, []byte("no program\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		env  []string
		path string
		want int
	}{
		"invalid executable": {nil, text, codeFailed},
		"too late":           {[]string{firstVar + "=1400ms"}, "/bin/true", codeLate},
		"past":               {[]string{firstVar + "=-1s"}, "/bin/true", codeLate},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			x := wrap(t, c.env, c.path)
			if got := x.code(); got != c.want {
				t.Errorf("got code %d, want %d", got, c.want)
			}
		})
	}
}

// A wrapper can inherit children, as in sh -c 'sleep 9 & exec coordd run ...'.
func TestUnrelatedChildrenSurvive(t *testing.T) {
	t.Parallel()
	r, w := pipe(t)
	x := wrap(t, nil, "/bin/true") // only for its environment and cleanup
	x.code()
	cmd := exec.Command("sh", "-c", `sleep 300 & echo $!; exec "$0" wrap "$1" sessions`, self(t), victimPath(t))
	cmd.Env, cmd.Stdout, cmd.Stderr = x.cmd.Env, w, os.Stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	w.Close()
	out := bufio.NewReader(r)
	line, err := out.ReadString('\n')
	if err != nil {
		t.Fatal(err)
	}
	spare, err := strconv.Atoi(strings.TrimSpace(line))
	if err != nil {
		t.Fatal(err)
	}
	if line, err = out.ReadString('\n'); err != nil || line != "ready\n" {
		t.Fatalf("got %q, %v, want ready", line, err)
	}
	for pid := range children(cmd.Process.Pid) {
		if pid != spare {
			unix.Kill(pid, unix.SIGKILL)
		}
	}
	cmd.Wait()
	if got := cmd.ProcessState.ExitCode(); got != codeSupervisorKilled {
		t.Errorf("got code %d, want %d (supervisor killed)", got, codeSupervisorKilled)
	}
	if left := x.alive(); len(left) != 1 || left[0] != spare {
		t.Errorf("processes %v are left, want only %d", left, spare)
	}
}

// Inherited descriptors keep their numbers, and the supervisor's pipes do not leak.
func TestCommandInheritsFileDescriptors(t *testing.T) {
	t.Parallel()
	x := wrap(t, nil, "/bin/true")
	x.code()
	list := func(command string) map[string]string {
		cmd := exec.Command("sh", "-c", `exec 5</etc/passwd 7</etc/hosts; exec `+command+
			` /bin/sh -c 'for f in /proc/$$/fd/*; do echo ${f##*/}=$(readlink $f); done'`, self(t))
		cmd.Env = x.cmd.Env
		out, err := cmd.Output()
		if err != nil {
			t.Fatal(err)
		}
		files := map[string]string{}
		for line := range strings.Lines(string(out)) {
			fd, name, _ := strings.Cut(strings.TrimSpace(line), "=")
			if strings.HasPrefix(name, "pipe:") {
				name = "pipe" // the inode differs between runs
			}
			files[fd] = name
		}
		return files
	}
	want, got := list(""), list(`"$0" wrap`)
	if got["5"] != "/etc/passwd" || !maps.Equal(got, want) {
		t.Errorf("got files %v, want the same as without a supervisor: %v", got, want)
	}
}

func TestHookRejectsManualInvocation(t *testing.T) {
	for _, args := range [][]string{
		{}, {"1000", "1001", "1s", "1s", "0s", "/bin/true", "true"}, {"a", "b", "c", "d", "e", "f", "g"},
	} {
		out, err := exec.Command(self(t), append([]string{subcommand}, args...)...).CombinedOutput()
		if err == nil || !strings.Contains(string(out), "internal use") {
			t.Errorf("%v: got %q, %v, want a usage error", args, out, err)
		}
	}
}

func TestSendDoesNotWaitForFullPipe(t *testing.T) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	defer w.Close()
	tree, want := &Tree{requests: w}, frame{requestDeadline, 7}
	for range 2 << 20 / frameSize {
		tree.send(want)
	}
	if got, err := readFrame(r); err != nil || got != want {
		t.Errorf("got %v, %v, want %v", got, err, want)
	}
}

// The command exits with 0 as soon as it is signaled.
func TestResultReportsStopSignals(t *testing.T) {
	t.Parallel()
	rounds := tier.Size(8, 500)
	for name, c := range map[string]struct {
		settle string
		send   func(command, witness int, sig syscall.Signal)
	}{
		"group": {"1ns", func(command, _ int, sig syscall.Signal) { unix.Kill(-command, sig) }},
		"command last": {
			"1ns", func(command, witness int, sig syscall.Signal) { unix.Kill(witness, sig); unix.Kill(command, sig) },
		},
		"stopped group": {"1ns", func(command, _ int, sig syscall.Signal) {
			unix.Kill(-command, unix.SIGSTOP)
			unix.Kill(-command, sig)
			unix.Kill(command, unix.SIGCONT)
		}},
		"command first": {"2s", func(command, witness int, sig syscall.Signal) {
			unix.Kill(command, sig)
			for tick := time.Tick(time.Millisecond); unix.Kill(command, 0) == nil; {
				<-tick
			}
			unix.Kill(witness, sig)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for i := range rounds {
				sig := []syscall.Signal{unix.SIGTERM, unix.SIGHUP, unix.SIGINT, unix.SIGQUIT}[i%4]
				if signal.Ignored(sig) { // the test runs in a script's background
					continue
				}
				if c.settle != "1ns" && i > 1 {
					break
				}
				x := wrapScript(t, []string{settleVar + "=" + c.settle},
					fmt.Sprintf(`trap "exit %d" TERM HUP INT QUIT; echo ready; echo $$; while :; do :; done`, i%2))
				x.ready()
				command, _ := strconv.Atoi(x.line())
				pids := children(x.supervisor())
				delete(pids, command)
				for witness := range pids {
					c.send(command, witness, sig)
				}
				if got := x.code(); got != codeSignaled+int(sig) {
					t.Fatalf("round %d, %v: got code %d, want %d", i, sig, got, codeSignaled+int(sig))
				}
			}
		})
	}
}

// A signal may follow the command's first instruction.
func TestWitnessJoinsBeforeCommandRuns(t *testing.T) {
	t.Parallel()
	for range tier.Size(10, 200) {
		x := wrapScript(
			t,
			nil,
			`for p in $(cat /proc/$PPID/task/*/children); do read _ _ _ _ group _ </proc/$p/stat; [ $group = $$ ] || exit 1; done`,
		)
		if got := x.code(); got != 0 {
			t.Fatalf("got code %d, want all of the supervisor's children in the command's group", got)
		}
	}
}
