package e2e

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/syncbuf"
)

// ptySession is a program on a pseudo-terminal.
type ptySession struct {
	t      *testing.T
	cmd    *exec.Cmd
	screen *os.File
	shown  syncbuf.Buffer
	ended  chan struct{}
}

// startOnPTY starts a program as the session leader of a new terminal.
func startOnPTY(t *testing.T, args ...string) *ptySession {
	t.Helper()
	p := &ptySession{t: t, cmd: exec.Command(args[0], args[1:]...), ended: make(chan struct{})}
	var tty *os.File
	p.screen, tty = openPTY(t)
	p.cmd.Stdin, p.cmd.Stdout, p.cmd.Stderr = tty, tty, tty
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	if err := p.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	tty.Close()
	go func() {
		_, _ = io.Copy(&p.shown, p.screen) // until all processes have closed the terminal
		_ = p.cmd.Wait()
		close(p.ended)
	}()
	t.Cleanup(func() {
		_ = p.cmd.Process.Kill() // it may have exited already
		<-p.ended
		if t.Failed() {
			t.Logf("the terminal shows:\n%s", &p.shown)
		}
	})
	return p
}

func (p *ptySession) send(text string) { fmt.Fprint(p.screen, text) }

func (p *ptySession) waitOutput(text string) {
	p.t.Helper()
	eventually(p.t, 20*time.Second, "the terminal shows "+text, func() bool {
		return strings.Contains(p.shown.String(), text)
	})
}

func (p *ptySession) foreground() int {
	p.t.Helper()
	group, err := unix.IoctlGetInt(int(p.screen.Fd()), unix.TIOCGPGRP)
	if err != nil {
		p.t.Fatal(err)
	}
	return group
}

func (p *ptySession) waitForeground(group int) {
	p.t.Helper()
	eventually(p.t, 20*time.Second, fmt.Sprintf("group %d is in the foreground", group), func() bool {
		return p.foreground() == group
	})
}

func (p *ptySession) waitSuspended() {
	p.t.Helper()
	eventually(p.t, 20*time.Second, "the program is stopped", func() bool {
		stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", p.cmd.Process.Pid))
		return strings.Contains(string(stat), ") T ")
	})
}

func (p *ptySession) wait() syscall.WaitStatus {
	p.t.Helper()
	select {
	case <-p.ended:
		return p.cmd.ProcessState.Sys().(syscall.WaitStatus)
	case <-time.After(60 * time.Second):
		p.t.Fatal("the program has not ended")
		return 0
	}
}

func TestRunSharesTerminalWithCommand(t *testing.T) {
	integration(t, light)
	addr := devCluster(t)
	for name, f := range map[string]func(*testing.T, string){
		"command":         testTerminalCommand,
		"caught Ctrl-C":   testTerminalCaught,
		"pager":           testTerminalPager,
		"foreground":      testTerminalForeground,
		"at least":        testTerminalAtLeast,
		"elected":         testTerminalElected,
		"elected, reads":  testTerminalElectedReads,
		"elected, Ctrl-Z": testTerminalElectedStops,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f(t, addr)
		})
	}
}

// The command can read from the terminal and receives Ctrl-C and Ctrl-Z. coordd stops along with
// it.
func testTerminalCommand(t *testing.T, addr string) {
	p := startOnPTY(t, binary(t), "run", "--addr", addr, "terminal", "--", "sh", "-c",
		`echo ready; read x; echo "got $x"; read x; echo "got $x"; exec sleep 300`)
	p.waitOutput("ready")
	p.send("hello\n")
	p.waitOutput("got hello")
	p.send("\x1a") // Ctrl-Z
	p.waitSuspended()
	_ = p.cmd.Process.Signal(unix.SIGCONT) // as fg does
	p.send("again\n")
	p.waitOutput("got again")
	p.send("\x03") // Ctrl-C
	if got := p.wait(); !got.Signaled() || got.Signal() != unix.SIGINT {
		t.Errorf("got %v, want the wrapper ended by SIGINT, as its command was", p.cmd.ProcessState)
	}
}

// A command that catches Ctrl-C and exits with 0 does not complete its key.
func testTerminalCaught(t *testing.T, addr string) {
	p := startOnPTY(t, binary(t), "run", "--addr", addr, "caught", "--once", "key", "--", "sh", "-c",
		`trap "exit 0" INT; read x; echo "got $x"; while :; do sleep 0.05; done`)
	p.send("it\n")
	p.waitOutput("got it")
	p.send("\x03")
	if got := p.wait(); got.ExitStatus() != cli.ExitUnsaved {
		t.Errorf("got %v, want code %d", p.cmd.ProcessState, cli.ExitUnsaved)
	}
}

// The other end of a pipeline can read from the terminal, both before and after the command has.
func testTerminalPager(t *testing.T, addr string) {
	p := startOnPTY(t, "bash", "-mc", `"$0" run --addr "$1" pager -- sh -c '
			echo; until [ -e "$0" ]; do sleep 0.05; done; read x; echo "$x"; while [ -e "$0" ]; do sleep 0.05; done' "$2" |
		{ read; sleep 0.2; stty -echo </dev/tty; read a </dev/tty; touch "$2"; read b; echo "got $a $b"; read c </dev/tty; rm "$2"; echo "got $c"; }
		echo "codes ${PIPESTATUS[*]}"`, binary(t), addr, filepath.Join(t.TempDir(), "file"))
	p.send("one\ntwo\n")
	p.waitOutput("got one two")
	p.send("three\n")
	p.waitOutput("got three")
	p.waitOutput("codes 0 0")
}

// The foreground passes to the command and then back to the enclosing script.
func testTerminalForeground(t *testing.T, addr string) {
	p := startOnPTY(t,
		"sh", "-c", `"$0" run --addr "$1" foreground -- sh -c 'echo "command $$"; read x; echo "got $x"; exit 3'
		echo "code $?"; read y; echo "the script got $y"`, binary(t), addr)
	p.waitOutput("command ")
	var command int
	eventually(t, 20*time.Second, "the command prints its PID", func() bool {
		_, text, _ := strings.Cut(p.shown.String(), "command ")
		n, _ := fmt.Sscanf(text, "%d\r\n", &command)
		return n == 1
	})
	p.waitForeground(command)
	p.send("one\n")
	p.waitOutput("got one")
	p.waitOutput("code 3")
	p.waitForeground(p.cmd.Process.Pid)
	p.send("two\n")
	p.waitOutput("the script got two")
	if got := p.wait(); got != 0 {
		t.Errorf("the script exited with %v, want 0", p.cmd.ProcessState)
	}
}

// Ctrl-C during --at-least kills coordd with SIGINT, so that an enclosing script stops.
func testTerminalAtLeast(t *testing.T, addr string) {
	p := startOnPTY(t, binary(t), "run", "--addr", addr, "--at-least", "5m", "kept", "true")
	p.waitOutput("keeping the lease")
	p.waitForeground(p.cmd.Process.Pid)
	p.send("\x03")
	if got := p.wait(); !got.Signaled() || got.Signal() != unix.SIGINT {
		t.Errorf("got %v, want the wrapper ended by SIGINT", p.cmd.ProcessState)
	}
	if got := leaseStatus(t, addr, "kept"); !got.Held {
		t.Error("the lease was released, want it left to expire")
	}
}

// With --elect, coordd stays in the foreground, so Ctrl-C ends the campaign even if the command
// exits with 0.
func testTerminalElected(t *testing.T, addr string) {
	p := startOnPTY(t, binary(t), "run", "--addr", addr, "--elect", "elected", "--", "sh", "-c",
		`trap "echo bye; exit 0" INT; echo ready; while :; do sleep 0.05; done`)
	p.waitOutput("ready")
	p.waitForeground(p.cmd.Process.Pid)
	p.send("\x03")
	p.waitOutput("bye")
	if got := p.wait(); got != 0 {
		t.Errorf("got %v, want the command's code 0", p.cmd.ProcessState)
	}
}

// In each term the command gets the terminal when it reads, and starts with no ignored signals.
func testTerminalElectedReads(t *testing.T, addr string) {
	p := startOnPTY(t, binary(t), "run", "--addr", addr, "--elect", "elected-reads", "--", "sh", "-c",
		`grep SigIgn: /proc/self/status; read x; echo "got $x"; exit 1`)
	for _, text := range []string{"one", "two"} {
		p.send(text + "\n")
		p.waitOutput("got " + text)
		p.waitForeground(p.cmd.Process.Pid)
	}
	p.waitOutput("campaigning again in 2s")
	p.send("\x03")
	if got := p.wait(); !got.Signaled() || got.Signal() != unix.SIGINT {
		t.Errorf("got %v, want it ended by SIGINT between two terms", p.cmd.ProcessState)
	}
	got := p.shown.String()
	masks := regexp.MustCompile(`SigIgn:\t([0-9a-f]{16})`).FindAllStringSubmatch(got, -1)
	if len(masks) < 2 {
		t.Errorf("got %d terms, want two", len(masks))
	}
	for _, m := range masks {
		// The C library's internal signals 32 and 33 may be inherited as ignored.
		if mask, err := strconv.ParseUint(m[1], 16, 64); err != nil || mask&(1<<31-1) != 0 {
			t.Errorf("the signals %s are ignored, want none", m[1])
		}
	}
}

// Ctrl-Z suspends both coordd and the elected command, and SIGCONT resumes both.
func testTerminalElectedStops(t *testing.T, addr string) {
	p := startOnPTY(t, binary(t), "run", "--addr", addr, "--elect", "elected-stops", "--", "sh", "-c",
		`trap "echo again" USR1; echo ready; while :; do sleep 0.05; done`)
	p.waitOutput("ready")
	p.send("\x1a")
	p.waitSuspended()
	_ = p.cmd.Process.Signal(unix.SIGCONT)
	_ = p.cmd.Process.Signal(unix.SIGUSR1)
	p.waitOutput("again")
	p.send("\x03")
	if got := p.wait(); !got.Exited() || got.ExitStatus() != 128+2 {
		t.Errorf("got %v, want code %d", p.cmd.ProcessState, 128+2)
	}
}

// openPTY returns the user's side and the program's side of a new pseudo-terminal.
func openPTY(t *testing.T) (screen, tty *os.File) {
	t.Helper()
	screen, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skipf("no pseudo terminals here: %v", err)
	}
	t.Cleanup(func() { screen.Close() })
	if err := unix.IoctlSetPointerInt(int(screen.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	n, err := unix.IoctlGetInt(int(screen.Fd()), unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}
	tty, err = os.OpenFile(fmt.Sprintf("/dev/pts/%d", n), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	return screen, tty
}
