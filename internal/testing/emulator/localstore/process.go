package localstore

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"github.com/coordd/coordd/internal/testing/ports"
)

const (
	// portAttempts allows for another program taking a port before the server binds it.
	portAttempts = 3
	// startTimeout is generous: the slowest server starts in 6s on an idle machine.
	startTimeout = time.Minute
	// logSize limits how many bytes of a program's output are read.
	logSize = 1 << 16
)

// Program is a server to launch.
type Program struct {
	// Command must not have been started. Launch redirects its output.
	Command *exec.Cmd
	// Ready is polled with the program's output so far, and returns the server's address once it
	// accepts requests. It must not block for more than a second.
	Ready func(output string) (address string, ok bool)
	// Quit is the signal that makes the program stop its children and exit. If it is zero, Stop
	// kills the process group.
	Quit syscall.Signal
}

// AddressAfter returns a Ready function that reads the address from the output after prefix.
func AddressAfter(prefix string) func(output string) (address string, ok bool) {
	return func(output string) (string, bool) {
		_, after, _ := strings.Cut(output, prefix)
		line, _, ok := strings.Cut(after, "\n")
		return strings.TrimSpace(line), ok
	}
}

// Process is a running Program.
type Process struct {
	Address string // as returned by Ready
	OnStop  func() // optional; Stop calls it after the process exits

	program Program
	log     *os.File      // stdout and stderr
	exited  chan struct{} // closed when the process exits
}

// LaunchAt launches a program on a free loopback port.
func LaunchAt(program func(port int) Program) (*Process, error) {
	var errs []error
	for range portAttempts {
		port, release, err := ports.Reserve(1)
		if err != nil {
			return nil, err
		}
		p, err := Launch(program(port))
		release() // the server now holds the port, or has exited
		if err == nil {
			return p, nil
		}
		errs = append(errs, err)
	}
	return nil, errors.Join(errs...)
}

// Launch starts a program and waits until it is ready. The caller must call Stop. On Linux the
// program is also killed when this process exits.
func Launch(program Program) (*Process, error) {
	cmd := program.Command
	log, err := os.CreateTemp("", filepath.Base(cmd.Path)+"-*.log")
	if err != nil {
		return nil, err
	}

	os.Remove(log.Name()) // the file lives until its last descriptor is closed
	cmd.Stdout = log
	cmd.Stderr = log
	setProcAttr(cmd)
	p := &Process{program: program, log: log, exited: make(chan struct{})}
	started := make(chan error)
	go func() {
		// The kernel sends Pdeathsig when the thread that started the child exits.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		defer close(p.exited)
		err := cmd.Start()
		started <- err
		if err == nil {
			_ = cmd.Wait()
		}
	}()
	if err := <-started; err != nil {
		log.Close()
		return nil, err
	}
	if err := p.waitReady(); err != nil {
		p.Stop()
		return nil, err
	}
	return p, nil
}

func (p *Process) waitReady() error {
	limit := time.After(startTimeout)
	for {
		var ok bool
		if p.Address, ok = p.program.Ready(p.output()); ok {
			return nil
		}
		select {
		case <-p.exited:
			return fmt.Errorf("%v: %v\n%s", p.program.Command, p.program.Command.ProcessState, p.output())
		case <-limit:
			return fmt.Errorf("%v: not ready within %v\n%s", p.program.Command, startTimeout, p.output())
		case <-time.After(20 * time.Millisecond):
		}
	}
}

func (p *Process) output() string {
	output, _ := io.ReadAll(io.NewSectionReader(p.log, 0, logSize))
	return string(output)
}

// Stop terminates the program and waits for it to exit.
func (p *Process) Stop() {
	process := p.program.Command.Process
	if p.program.Quit != 0 {
		_ = process.Signal(p.program.Quit)
	} else {
		_ = syscall.Kill(-process.Pid, syscall.SIGKILL)
	}
	<-p.exited
	p.log.Close()
	if p.OnStop != nil {
		p.OnStop()
	}
}

// Run runs cmd to completion and includes its output in any error. On Linux the command is killed
// when this process exits.
func Run(cmd *exec.Cmd) error {
	runtime.LockOSThread() // as in Launch
	defer runtime.UnlockOSThread()
	setProcAttr(cmd)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%v: %w\n%s", cmd, err, bytes.TrimSpace(out))
	}
	return nil
}
