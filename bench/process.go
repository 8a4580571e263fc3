package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/rpc"
	"os"
	"os/exec"
	"sync"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
)

// process is a child process that runs one role.
type process struct {
	*harness.Process
	role string
	rpc  *rpc.Client
}

// launch re-executes this program in a role.
func launch(role string, stderr io.Writer) (*process, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	cmd := exec.Command(self)
	cmd.Env = append(os.Environ(), roleVariable+"="+role)
	cmd.Stderr = stderr
	in, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	child, err := harness.StartProcess(cmd) // its exit closes the pipes, which fails pending calls
	if err != nil {
		return nil, err
	}
	return &process{Process: child, role: role, rpc: rpc.NewClient(stdio{out, in})}, nil
}

// call makes an RPC to the process.
func (p *process) call(ctx context.Context, method string, args, reply any) error {
	if reply == nil {
		reply = new(None)
	}
	call := p.rpc.Go("Role."+method, args, reply, make(chan *rpc.Call, 1))
	select {
	case <-call.Done:
		if call.Error != nil {
			return fmt.Errorf("%s of %s (process %d): %w", method, p.role, p.PID, call.Error)
		}
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%s of %s (process %d): no response: %w", method, p.role, p.PID, context.Cause(ctx))
	}
}

// stop asks the process to exit and kills it after a timeout. It returns an error on an unclean
// exit.
func (p *process) stop() error {
	p.rpc.Close() // closes the child's standard input
	if err := p.Wait(closeTimeout + time.Second); err != nil {
		return fmt.Errorf("process %d (%s) failed: %w", p.PID, p.role, err)
	}
	return nil
}

// fleet manages the child processes and starts them on demand. It is not safe for concurrent use.
type fleet struct {
	dir      string // for the members' data
	stderr   io.Writer
	all      []*process
	testbeds map[string]*testbed
	driver   *process
}

func newFleet(dir string, stderr io.Writer) *fleet {
	return &fleet{dir: dir, stderr: stderr, testbeds: map[string]*testbed{}}
}

// start launches a process in a role and calls the role's Start.
func (f *fleet) start(ctx context.Context, role string, args any) (p *process, addr string, err error) {
	if p, err = launch(role, f.stderr); err != nil {
		return nil, "", err
	}
	f.all = append(f.all, p)
	return p, addr, p.call(ctx, "Start", args, &addr)
}

// callAll calls a method on all processes concurrently. reply returns each one's response value.
func (f *fleet) callAll(ctx context.Context, method string, args func(*process) any, reply func(*process) any) error {
	var wg sync.WaitGroup
	errs := make([]error, len(f.all))
	for i, p := range f.all {
		a, r := args(p), reply(p)
		wg.Go(func() { errs[i] = p.call(ctx, method, a, r) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

func (f *fleet) stop() error {
	var wg sync.WaitGroup
	errs := make([]error, len(f.all))
	for i, p := range f.all {
		wg.Go(func() { errs[i] = p.stop() })
	}
	wg.Wait()
	f.all, f.driver, f.testbeds = nil, nil, map[string]*testbed{}
	return errors.Join(errs...)
}
