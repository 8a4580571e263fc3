package localstore

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"
)

const (
	// ports is how many are tried: between its choice and its use anybody may take one.
	ports = 3
	// patience is how long one start may take. The longest takes 6 s on an idle machine.
	patience = time.Minute
	// logSize is how many bytes of what a program says are read.
	logSize = 1 << 16
)

// Program is a server to launch.
type Program struct {
	// Command must not have been started. Launch takes it over, with its output.
	Command *exec.Cmd
	// Ready sees what the program has said so far, and returns where it answers as soon as
	// it does. It is called again and again, so it waits for a second at most.
	Ready func(said string) (address string, ok bool)
	// Quit is the signal at which the program ends all its processes by itself. Without it
	// the whole process group is killed.
	Quit syscall.Signal
}

// AddressAfter is a Ready: the address is what the program says in a line after prefix.
func AddressAfter(prefix string) func(said string) (address string, ok bool) {
	return func(said string) (string, bool) {
		_, after, _ := strings.Cut(said, prefix)
		line, _, ok := strings.Cut(after, "\n")
		return strings.TrimSpace(line), ok
	}
}

// Process is a program that runs.
type Process struct {
	Address string // where it answers
	OnStop  func() // called by Stop when the process has ended; nil: nothing

	program Program
	log     *os.File      // what it says
	ended   chan struct{} // closed when the process has ended
}

// LaunchAt launches a program that has to be told its port, on 127.0.0.1.
func LaunchAt(program func(port int) Program) (*Process, error) {
	var errs []error
	for range ports {
		port, err := freePort()
		if err != nil {
			return nil, err
		}
		p, err := Launch(program(port))
		if err == nil {
			return p, nil
		}
		errs = append(errs, err)
	}
	return nil, errors.Join(errs...)
}

func freePort() (int, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return 0, err
	}
	defer l.Close()
	return l.Addr().(*net.TCPAddr).Port, nil
}

// Launch starts a program and waits until it is ready. On Linux it ends with this process,
// however that ends. The caller has to Stop it.
func Launch(program Program) (*Process, error) {
	cmd := program.Command
	log, err := os.CreateTemp("", filepath.Base(cmd.Path)+"-*.log")
	if err != nil {
		return nil, err
	}
	os.Remove(log.Name()) // it goes with the last process that has it open
	cmd.Stdout, cmd.Stderr = log, log
	bind(cmd)
	p := &Process{program: program, log: log, ended: make(chan struct{})}
	started := make(chan error)
	go func() {
		// The kernel ends the process with the thread that has started it.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		defer close(p.ended)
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
	if err := p.ready(); err != nil {
		p.Stop()
		return nil, err
	}
	return p, nil
}

func (p *Process) ready() error {
	limit := time.NewTimer(patience)
	defer limit.Stop()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		var ok bool
		if p.Address, ok = p.program.Ready(p.said()); ok {
			return nil
		}
		select {
		case <-p.ended:
			return fmt.Errorf("%v: %v\n%s", p.program.Command, p.program.Command.ProcessState, p.said())
		case <-limit.C:
			return fmt.Errorf("%v: not ready within %v\n%s", p.program.Command, patience, p.said())
		case <-tick.C:
		}
	}
}

func (p *Process) said() string {
	said, _ := io.ReadAll(io.NewSectionReader(p.log, 0, logSize))
	return string(said)
}

// Stop ends the program and waits for its end.
func (p *Process) Stop() {
	process := p.program.Command.Process
	if p.program.Quit != 0 {
		_ = process.Signal(p.program.Quit)
	} else {
		_ = syscall.Kill(-process.Pid, syscall.SIGKILL)
	}
	<-p.ended
	p.log.Close()
	if p.OnStop != nil {
		p.OnStop()
	}
}

// Run runs a command to its end, which on Linux comes at the latest with that of this
// process. What the command says is in the error.
func Run(cmd *exec.Cmd) error {
	runtime.LockOSThread() // as in Launch
	defer runtime.UnlockOSThread()
	bind(cmd)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%v: %w\n%s", cmd, err, bytes.TrimSpace(out))
	}
	return nil
}
