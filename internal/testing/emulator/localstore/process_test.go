package localstore

import (
	"bufio"
	"errors"
	"io"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"
)

// pipe returns a pipe with a read deadline of 20s.
func pipe(t *testing.T) (r, w *os.File) {
	t.Helper()
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Close() })
	if err := r.SetReadDeadline(time.Now().Add(20 * time.Second)); err != nil {
		t.Fatal(err)
	}
	return r, w
}

// This must also hold for a server that runs as another user.
func TestServerExitsWithParent(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux kills a process when its parent exits")
	}
	roles := []string{"parent"}
	if os.Geteuid() == 0 {
		roles = append(roles, "parent as nobody")
	}
	for _, role := range roles {
		r, w := pipe(t)
		cmd := exec.CommandContext(t.Context(), os.Args[0])
		cmd.Env = append(os.Environ(), envRole+"="+role)
		cmd.Stdout, cmd.Stderr = w, os.Stderr
		err := cmd.Start()
		w.Close()
		if err != nil {
			t.Fatal(err)
		}
		out := bufio.NewReader(r)
		if line, err := out.ReadString('\n'); err != nil || line != "there\n" {
			t.Errorf("%s: got %q, %v", role, line, err)
		}
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
		if _, err := io.Copy(io.Discard, out); err != nil { // the server holds the pipe open
			t.Errorf("%s: the server outlived its parent: %v", role, err)
		}
	}
}

func TestStopTerminatesChildren(t *testing.T) {
	const children = "sleep 60 & echo listening 1; wait"
	for _, tt := range []struct {
		name, script string
		quit         syscall.Signal
		want         string
	}{
		{"kill process group", "trap 'echo quit >&3' QUIT; " + children, 0, ""},
		{"quit signal", "trap 'kill $!; echo quit >&3; exit' QUIT; " + children, syscall.SIGQUIT, "quit\n"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r, w := pipe(t)
			cmd := shell(tt.script)
			cmd.ExtraFiles = []*os.File{w}
			p, err := Launch(Program{Command: cmd, Ready: AddressAfter("listening "), Quit: tt.quit})
			w.Close()
			if err != nil {
				t.Fatal(err)
			}
			stopped := 0
			p.OnStop = func() { stopped++ }
			p.Stop()
			if output, err := io.ReadAll(r); err != nil || string(output) != tt.want || stopped != 1 {
				t.Errorf("got %q, %v, %d OnStop calls; want %q, no process left, 1 call", output, err, stopped, tt.want)
			}
		})
	}
}

func TestLaunchErrorIncludesOutput(t *testing.T) {
	never := func(string) (string, bool) { return "", false }
	p, err := Launch(Program{Command: shell("echo no memory; exit 3"), Ready: never})
	if err == nil {
		p.Stop()
	}
	for _, want := range []string{"exit status 3", "no memory"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	if _, err := Launch(Program{Command: exec.Command("/no/such/program"), Ready: never}); !errors.Is(err,
		os.ErrNotExist) {
		t.Errorf("got %v, want %v", err, os.ErrNotExist)
	}
}

func TestLaunchAtRetriesOtherPorts(t *testing.T) {
	for _, tt := range []struct {
		taken int
		works bool
	}{{0, true}, {portAttempts - 1, true}, {portAttempts, false}} {
		var used []int
		p, err := LaunchAt(func(port int) Program {
			used = append(used, port)
			script := "echo listening 1; exec sleep 60"
			if len(used) <= tt.taken {
				script = "exit 1"
			}
			return Program{Command: shell(script), Ready: AddressAfter("listening ")}
		})
		if err == nil {
			p.Stop()
		}
		if want := min(tt.taken+1, portAttempts); (err == nil) != tt.works || len(used) != want {
			t.Errorf("%d ports taken: got %v after ports %v, want success=%v after %d ports",
				tt.taken, err, used, tt.works, want)
		}
	}
}

func TestRunErrorIncludesOutput(t *testing.T) {
	if err := Run(shell("echo fine")); err != nil {
		t.Error(err)
	}
	if err := Run(shell("echo no space >&2; exit 4")); err == nil ||
		!strings.Contains(err.Error(), "exit status 4\nno space") {
		t.Errorf("got %v, want the exit status and output", err)
	}
}

func TestAddressAfterNeedsCompleteLine(t *testing.T) {
	for _, tt := range []struct {
		output, want string
		ok           bool
	}{
		{"", "", false},
		{"hello\n", "", false},
		{"hello\nlistening http://127.0.0.1:8", "", false}, // incomplete line
		{"hello\nlistening http://127.0.0.1:80 \r\nmore\n", "http://127.0.0.1:80", true},
	} {
		if got, ok := AddressAfter("listening ")(tt.output); ok != tt.ok || ok && got != tt.want {
			t.Errorf("%q: got %q, %v, want %q, %v", tt.output, got, ok, tt.want, tt.ok)
		}
	}
}
