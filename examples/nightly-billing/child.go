package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"time"
)

// child is a subprocess whose output is forwarded. On Linux it is killed when this process exits.
type child struct {
	cmd    *exec.Cmd
	in     io.WriteCloser
	lines  chan string // lines of standard output; closed at EOF
	exited chan struct{}
}

func start(out io.Writer, cmd *exec.Cmd) (*child, error) {
	c := &child{cmd: cmd, lines: make(chan string, 100), exited: make(chan struct{})} // more than any child prints
	output, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if c.in, err = cmd.StdinPipe(); err != nil {
		return nil, err
	}
	if cmd.Stderr == nil {
		cmd.Stderr = os.Stderr
	}

	killWithParent(cmd)
	started := make(chan error)
	go func() {
		// Pdeathsig fires when the starting thread exits, so keep the thread alive.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		err := cmd.Start()
		started <- err
		if err == nil {
			c.forward(out, output)
		}
	}()
	if err := <-started; err != nil {
		return nil, err
	}
	return c, nil
}

// forward copies the process's output and then waits for it to exit.
func (c *child) forward(out io.Writer, output io.Reader) {
	for s := bufio.NewScanner(output); s.Scan(); c.lines <- s.Text() {
		fmt.Fprintln(out, s.Text())
	}
	close(c.lines)
	_ = c.cmd.Wait() // the exit code is in ProcessState
	close(c.exited)
}

// waitForLine returns the next output line that contains text.
func (c *child) waitForLine(ctx context.Context, text string) (line string, err error) {
	for {
		select {
		case line, ok := <-c.lines:
			if !ok {
				return "", fmt.Errorf("%s exited before printing %q", c.cmd, text)
			}
			if strings.Contains(line, text) {
				return line, nil
			}
		case <-ctx.Done():
			return "", fmt.Errorf("waiting for %s to print %q: %w", c.cmd, text, context.Cause(ctx))
		}
	}
}

// wait waits for the process to exit and returns its exit code.
func (c *child) wait(ctx context.Context) (code int, err error) {
	select {
	case <-c.exited:
		return c.cmd.ProcessState.ExitCode(), nil
	case <-ctx.Done():
		return 0, fmt.Errorf("waiting for %s to exit: %w", c.cmd, context.Cause(ctx))
	}
}

// suspend sends SIGSTOP and waits until the process has stopped.
func (c *child) suspend() error {
	if err := c.cmd.Process.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	var status syscall.WaitStatus
	if _, err := syscall.Wait4(c.cmd.Process.Pid, &status, syscall.WUNTRACED, nil); err != nil {
		return err
	}
	if !status.Stopped() {
		return fmt.Errorf("%s has exited", c.cmd)
	}
	return nil
}

func (c *child) resume() error { return c.cmd.Process.Signal(syscall.SIGCONT) }

// enter writes a newline to the process's standard input.
func (c *child) enter() error {
	_, err := io.WriteString(c.in, "\n")
	return err
}

// terminate sends SIGTERM and waits for the exit. It kills the process after 10 seconds.
func (c *child) terminate() {
	_ = c.cmd.Process.Signal(syscall.SIGTERM) // it may have exited already
	select {
	case <-c.exited:
	case <-time.After(10 * time.Second):
		c.kill()
	}
}

func (c *child) kill() {
	_ = c.cmd.Process.Kill()
	<-c.exited
}
